"""An export is the inverse of a load, and nothing hides it."""

import json
import tracemalloc
from pathlib import Path
from unittest import mock

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen, nnx
from flax.training.train_state import TrainState
from jax.sharding import AxisType, NamedSharding
from jax.sharding import PartitionSpec as P
from safetensors import safe_open
from safetensors.numpy import load_file, save_file

import jdml
from jdml.models import add_lora
from jdml.weight_files import write_arrays
from jdml.weight_files.folder import INDEX
from tests.weights.tensors import ONES, drawn, trainer_of

ONE_DEVICE = {"mesh": {"data": 1}}
TABLE = {
    "rename": {r"\.": "/", "weight": "kernel"},
    "transpose": "kernel",
    "reshape": ["^q/", "^o/"],
    "skip": "count|^pooler/",
}
SHAPES = {
    "conv/kernel": (3, 2, 4, 8),
    "q/kernel": (8, 2, 4),
    "q/bias": (2, 4),
    "o/kernel": (2, 4, 8),
    "scale": (),
}
SPECS = {
    "conv/kernel": P(None, None, "model", "fsdp"),
    "q/kernel": P("fsdp", None, "model"),
    "q/bias": P(),
    "scale": P(),
    "o/kernel": P("model", None, "fsdp"),
}


def published(dtype=np.float32):
    shapes = {
        "conv.weight": (8, 4, 3, 2),
        "q.weight": (8, 8),
        "q.bias": (8,),
        "pooler.weight": (5, 8),
    }
    tensors = {name: drawn(*shape) for name, shape in shapes.items()} | {"o.weight": -drawn(8, 8)}
    tensors["scale"] = np.array(0.7)
    tensors = {name: np.array(np.float64(x) / 3, dtype) for name, x in tensors.items()}
    return tensors | {"count": np.array(2**40)}


def save_in_shards(tensors, folder):
    folder.mkdir(exist_ok=True)
    files = {name: f"model-{number % 2}.safetensors" for number, name in enumerate(tensors)}
    for file in set(files.values()):
        shard = {name: x for name, x in tensors.items() if files[name] == file}
        save_file(shard, folder / file, {"format": "pt"})
    (folder / INDEX).write_text(json.dumps({"weight_map": files}))
    (folder / "config.json").write_text('{"model_type": "net", "num_labels": 5}')
    (folder / "vocab.txt").write_text("word")
    return folder


def zeros(shapes, dtype=np.float32):
    return {name: np.zeros(shape, dtype) for name, shape in shapes.items()}


def bits(tensors):
    return {name: (x.dtype, x.shape, x.tobytes()) for name, x in tensors.items()}


@pytest.mark.quick("bfloat16-float32")
@pytest.mark.parametrize(
    ("stored", "own"),
    [
        ("bfloat16", "float32"),
        ("float16", "float32"),
        ("float32", "float32"),
        ("float64", "float32"),
        ("float32", "bfloat16"),
        ("float16", "bfloat16"),
    ],
)
def test_an_unchanged_model_goes_round_with_the_same_bits(stored, own, tmp_path, monkeypatch):
    monkeypatch.setattr("jdml.weight_files.write_arrays._BLOCK", 100)
    tensors = published(jnp.dtype(stored))
    source = save_in_shards(tensors, tmp_path / "source")
    trainer = trainer_of(zeros(SHAPES, jnp.dtype(own)), mesh={"fsdp": 4, "model": 2}, specs=SPECS)
    trainer.load(source, **TABLE)
    file = trainer.export(tmp_path / "out", like=source, **TABLE)
    assert bits(load_file(file)) == bits(tensors)
    assert safe_open(file, "numpy").metadata()["format"] == "pt"
    assert {x.name for x in file.parent.iterdir()} == {file.name, "config.json", "vocab.txt"}
    assert (file.parent / "config.json").read_text() == (source / "config.json").read_text()


@pytest.mark.slow
def test_trained_weights_and_new_heads_get_the_layouts_of_the_source(tmp_path, capsys):
    tensors = published(np.float64)
    source = save_in_shards(tensors, tmp_path / "source")
    heads = {"pooler/kernel": drawn(8, 2), "head/kernel": drawn(8, 3), "head/bias": drawn(3)}
    table = TABLE | {"skip": "count|^pooler/|^head/"}
    trainer = trainer_of(zeros(SHAPES) | heads, **ONE_DEVICE)
    trainer.load(source, **table)
    trainer.step(ONES)
    options = {"new_names": {"^head/kernel": "classifier.weight"}, "config": {"num_labels": 3}}
    with pytest.raises(ValueError, match="would ignore head/bias, which"):
        trainer.export(tmp_path / "out", like=source, **table, **options)
    options["new_names"]["head/bias"] = "head/bias"
    file = trainer.export(tmp_path / "out", like=source, **table, **options)
    expected = {name: np.float64(np.float32(x) + 1) for name, x in tensors.items()}
    expected["count"] = tensors["count"]
    expected["pooler.weight"] = np.float64(drawn(8, 2).T + 1)
    expected |= {"classifier.weight": drawn(8, 3).T + 1, "head/bias": drawn(3) + 1}
    assert bits(load_file(file)) == bits(expected)
    config = json.loads((file.parent / "config.json").read_text())
    assert config == {"model_type": "net", "num_labels": 3}
    assert capsys.readouterr().out.splitlines()[-4:] == [
        "jdml: tensors that the model lacks are copied from the source: count",
        "jdml: the model's own weights replace the tensors in skip=: pooler.weight [2, 8]",
        "jdml: new, under the model's names (see new_names= and drop=): head/bias [3]",
        "jdml: new, under the given names: classifier.weight [3, 8]",
    ]
    file = trainer.export(tmp_path / "out", like=source, **table, drop=["^head/", "count"])
    assert load_file(file).keys() == tensors.keys() - {"count"}
    earlier = file.read_bytes()
    with pytest.raises(ValueError, match=r"holds a model that its config\.json describes"):
        trainer.export(tmp_path / "out")
    assert file.read_bytes() == earlier


class Tied(nnx.Module):
    def __init__(self):
        self.embed = self.head = nnx.Param(drawn(4, 2))


def test_tied_weights_stay_as_the_source_has_them(tmp_path):
    x, alias, out = drawn(4, 2), tmp_path / "alias.safetensors", tmp_path / "out"
    both = {"embed": x, "head": x}
    save_file({"head": x}, alias, {"embed": "head"})
    tied = trainer_of(Tied, **ONE_DEVICE)
    assert bits(load_file(tied.export(out, like=both))) == bits(both)
    for trainer in (tied, trainer_of(both, **ONE_DEVICE)):
        file = trainer.export(out, like=alias)
        assert bits(load_file(file)) == bits({"head": x})
        assert safe_open(file, "numpy").metadata()["embed"] == "head"

    apart = {"embed": x, "head": -x}
    file = jdml.export(apart, out, like=alias)
    assert bits(load_file(file)) == bits(apart)
    assert "embed" not in safe_open(file, "numpy").metadata()


@pytest.mark.slow
def test_the_configuration_always_matches_the_weights(tmp_path):
    x, out = drawn(4, 2), tmp_path / "out"
    source = save_in_shards({"wte.weight": x}, tmp_path / "source")
    old = {"tie_word_embeddings": True, "id2label": {"0": "a"}, "label2id": {"a": 0}}
    (source / "config.json").write_text(json.dumps(old))
    tied, untied = (
        trainer_of({"wte.weight": x, "lm_head.weight": y}, **ONE_DEVICE) for y in (x, -x)
    )

    def config_of(trainer, **config):
        trainer.export(out, like=source, config=config or None)
        return json.loads((out / "config.json").read_text())

    assert config_of(untied, num_labels=2) == {"tie_word_embeddings": False, "num_labels": 2}
    assert config_of(tied, id2label={0: "b"})["label2id"] == {"b": 0}
    assert config_of(tied, num_labels=1) == old | {"num_labels": 1}
    earlier, replace = {file: file.read_bytes() for file in out.iterdir()}, Path.replace
    fail = mock.Mock(side_effect=OSError("full"))
    for failure in (
        ("os.fsync", fail),
        ("pathlib.Path.replace", lambda a, b: fail() if b.stem == "model" else replace(a, b)),
    ):
        with mock.patch(*failure), pytest.raises(OSError, match="full"):
            config_of(untied)
        assert {file: file.read_bytes() for file in out.iterdir()} == earlier
    assert config_of(untied) == old | {"tie_word_embeddings": False}
    assert len(list(out.glob("config*"))) == 1


@pytest.mark.slow
def test_adapters_are_merged_for_a_source_without_them(tmp_path):
    model = add_lora(nnx.Sequential(nnx.Linear(4, 3, rngs=nnx.Rngs(0))), rank=2, alpha=4)
    model.layers[0].lora.b.set_value(jnp.ones((2, 3)))
    source = {"layers/0/kernel": drawn(3, 4), "layers/0/bias": drawn(3)}
    table = {"transpose": "kernel", "skip": "/lora/"}
    trainer = trainer_of(model, **ONE_DEVICE)
    trainer.load(source, **table)
    found = load_file(trainer.export(tmp_path, like=source, **table))
    assert found.keys() == source.keys()
    outputs = drawn(5, 4) @ found["layers/0/kernel"].T + found["layers/0/bias"]
    # The products are summed in another order.
    np.testing.assert_allclose(outputs, trainer.model(drawn(5, 4)), atol=1e-5)
    model = jax.tree.map(on_explicit_mesh, trainer.model)
    for name, array in load_file(jdml.export(model, tmp_path, like=source, **table)).items():
        np.testing.assert_allclose(array, found[name], atol=1e-6)


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"like": None, "transpose": "w"}, "give like="),
        ({"like": {"v": drawn(2, 3)}}, "export: the given dict does not fit"),
        ({"like": {"w": drawn(3, 2)}}, "misshapen"),
        ({"new_names": {"head": "fc"}}, "changes no name.*which are: b"),
        ({"new_names": {"b": "bias", "^haed/": "fc."}}, "'.haed/' changes no name"),
        ({"new_names": {"b": "w"}}, "both w and b"),
        ({"drop": "head"}, "matches no weight"),
        ({"config": {"num_labels": 3}, "drop": "b"}, "none to copy"),
        ({"config": {"dtype": np.float32}}, "a dict of fields"),
    ],
)
def test_bad_arguments_are_refused_before_anything_is_written(options, words, tmp_path):
    model = {"w": drawn(2, 3), "b": drawn(3)}
    with pytest.raises(ValueError, match=words):
        jdml.export(model, tmp_path, **{"like": {"w": drawn(2, 3)}} | options)
    assert not list(tmp_path.iterdir())


def on_explicit_mesh(x):
    mesh = jax.make_mesh((2,), ("x",), axis_types=(AxisType.Explicit,))
    return jax.device_put(x, NamedSharding(mesh, P() if len(x) % 2 else P("x")))


class Layer(eqx.Module):
    w: jax.Array
    activation: object = jax.nn.relu


def train_state(w):
    return TrainState(np.int32(3), None, {"w": w}, None, optax.TraceState({"w": w}))


@pytest.mark.parametrize("place", [np.asarray, jax.device_put, on_explicit_mesh])
@pytest.mark.parametrize(
    ("create", "name"),
    [
        (lambda w: nnx.Dict(w=nnx.Param(w)), "w"),
        (lambda w: {"params": {"w": linen.Partitioned(w, ("x", None))}}, "params/w"),
        (train_state, "params/w"),
        (Layer, "w"),
        (lambda w: w, "weights"),
    ],
)
def test_any_model_is_exported_without_a_trainer(create, name, place, tmp_path):
    rounded = np.float16(drawn(4, 2))
    model = create(place(rounded))
    assert bits(load_file(jdml.export(model, tmp_path))) == bits({name: rounded})
    source = {"theirs": drawn(4, 2).T}
    file = jdml.export(model, tmp_path, like=source, rename={"theirs": name}, transpose=name)
    assert bits(load_file(file)) == bits(source)
    with pytest.raises(ValueError, match=f"'{name}' have NaNs"):
        jdml.export(create(place(rounded * np.nan)), tmp_path)


def test_anything_but_one_model_with_values_is_refused(tmp_path):
    params = {"w": drawn(2)}
    deleted = jax.device_put(drawn(2))
    deleted.delete()
    for model, words in [
        (tmp_path, r"call jdml.export\(model, path\)"),
        (Tied, "got the class Tied"),
        (len, "has no arrays"),
        (linen.Dense(2), "Linen's variables"),
        ((Tied(), nnx.Optimizer(Tied(), optax.sgd(1), wrt=nnx.Param)), "pass only the model"),
        ((params, optax.sgd(1).init(params)), "pass only the model"),
        ({"w": deleted}, "'w' was deleted, or donated"),
        (nnx.eval_shape(Tied), "only a shape for 'embed'"),
    ]:
        with pytest.raises(ValueError, match=words):
            jdml.export(model, tmp_path)
    with pytest.raises(ValueError, match="inside jit"):
        jax.jit(lambda: jdml.export(params, tmp_path))()
    assert not list(tmp_path.iterdir())


def test_a_configuration_of_something_else_is_not_replaced(tmp_path):
    source = save_in_shards({"w": drawn(2)}, tmp_path / "source")
    (tmp_path / "config.json").write_text("{}")
    with pytest.raises(ValueError, match="belongs to no earlier export"):
        jdml.export({"w": drawn(2)}, tmp_path, like=source)


def test_published_weights_are_not_overwritten(tmp_path):
    (blobs := tmp_path / "blobs").mkdir()
    (snapshot := tmp_path / "snapshot").mkdir()
    save_file({"w": drawn(2)}, blobs / "digest")
    (link := snapshot / "model.safetensors").symlink_to(blobs / "digest")
    trainer = trainer_of({"w": -drawn(2)}, **ONE_DEVICE)
    for path, like in ((snapshot, snapshot), (link, snapshot), (snapshot, None)):
        with pytest.raises(ValueError, match="would be overwritten"):
            trainer.export(path, like=like)
    np.testing.assert_array_equal(load_file(link)["w"], drawn(2))


def test_a_new_head_that_lies_the_other_way_gets_a_warning(tmp_path):
    trainer = trainer_of({"w": drawn(2), "head": drawn(8, 2)}, **ONE_DEVICE)
    source = {"w": drawn(2), "head": drawn(5, 8)}
    trainer.export(tmp_path, like=source, skip="head", transpose="head")
    with pytest.warns(UserWarning, match=r"head is written as \[8, 2\]"):
        trainer.export(tmp_path, like=source, skip="head")


def test_an_older_index_does_not_hide_an_export(tmp_path, monkeypatch):
    old, new = zeros({"a": 2, "b": 2}), {"a": drawn(2), "b": -drawn(2)}
    shards = {x: x.read_bytes() for x in save_in_shards(old, tmp_path).glob("*.safetensors")}
    with monkeypatch.context() as patch:
        patch.setattr("jdml.weights.exporting.export._MAX_FILE_BYTES", 8)
        with pytest.raises(ValueError, match="export has not written"):
            jdml.export(new, tmp_path)
    jdml.export(new, tmp_path)
    assert {x: x.read_bytes() for x in shards} == shards
    np.testing.assert_equal(jdml.load(old, tmp_path), new)
    (tmp_path / f"{INDEX}.old").rename(tmp_path / INDEX)  # as 0.5 left it
    with pytest.raises(ValueError, match="holds two models"):
        jdml.load(old, tmp_path)
    np.testing.assert_equal(jdml.load(new, tmp_path / INDEX), old)


def test_an_export_has_no_random_counters(tmp_path):
    def create():
        rngs = nnx.Rngs(0)
        return nnx.Sequential(nnx.Linear(2, 2, rngs=rngs), nnx.Dropout(0.1, rngs=rngs))

    tensors = load_file(trainer_of(create, **ONE_DEVICE).export(tmp_path))
    assert tensors.keys() == {"layers/0/kernel", "layers/0/bias"}
    model = jdml.load(create, tensors | {"layers/1/rngs/count": np.uint32(7)})  # as 0.5 wrote it
    assert model.layers[1].rngs.count[...] == 0


def test_the_suffix_of_another_format_gets_a_warning(tmp_path):
    with pytest.warns(jdml.WeightsWarning, match="'x.pt' becomes a folder"):
        jdml.export({"w": np.ones(2, np.float32)}, tmp_path / "x.pt")


@pytest.mark.parametrize("dtype", ["float32", "bfloat16", "float16"])
def test_the_checks_read_all_of_an_array_and_copy_none_of_it(tmp_path, dtype):
    values = np.full((16, 2**18), -jnp.finfo(dtype).max, jnp.dtype(dtype))
    model = {"stack": jax.device_put(values.copy())}
    jdml.export(model, tmp_path)  # imports
    tracemalloc.start()
    try:
        jdml.export(model, tmp_path)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak - write_arrays._WRITE_BUFFER < 2 * values[0].nbytes
    for last, message in [(-np.inf, "are finite in"), (-np.nan, "have NaNs")]:
        values[-1, -1] = last
        with pytest.raises(ValueError, match=message):
            jdml.export({"stack": jax.device_put(values.copy())}, tmp_path)
