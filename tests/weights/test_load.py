"""Weights get into a model from runs and files, and out of it."""

import io
import json
import shutil
import zipfile

import equinox as eqx
import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import orbax.checkpoint as ocp
import pytest
from flax import nnx
from jax.sharding import PartitionSpec as P
from rich.console import Console
from safetensors import safe_open
from safetensors.numpy import load_file, save_file

import jdml
from jdml.aggregate import average_params
from jdml.compiler.costs.chips.device_memory import MemoryBudget
from jdml.models import add_lora, save_adapters
from jdml.train import all_but
from jdml.weight_files.hub import DownloadedWeights
from tests.trainer.programs import EQUINOX, LINEAR, NNX, WIDTH, arrays_of, batch_at, make
from tests.weights.tensors import drawn, trainer_of

pytestmark = pytest.mark.usefixtures("without_pictures")


BASE = {"w": drawn(WIDTH, 8) / 16, "b": drawn(8)}


def assert_same(model, expected):
    floats = [[x for x in arrays_of(m) if x.dtype != np.uint32] for m in (model, expected)]
    for x, y in zip(*floats, strict=True):
        np.testing.assert_allclose(x, y, atol=1e-6)  # means are rounded in another order


@pytest.mark.parametrize("kind", ["folder", "index", "list", "run", "orbax"])
def test_tensors_of_pytorch_are_renamed_transposed_and_split_into_shards(kind, tmp_path):
    tensors = {"conv.weight": drawn(8, 4, 3, 2), "q.weight": drawn(8, 8), "fc.weight": drawn(9, 8)}
    tensors["scale"] = np.array(1.5, np.float16)
    files = {name: f"{name}.safetensors" for name in tensors}
    if kind == "orbax":
        ocp.PyTreeCheckpointer().save(tmp_path / "1", tensors)
    else:
        for name, x in tensors.items():
            save_file({name: x}, tmp_path / files[name])
    if kind == "index":
        save_file(tensors, tmp_path / "consolidated.safetensors")
        (tmp_path / "model.safetensors.index.json").write_text(json.dumps({"weight_map": files}))
    if kind == "run":
        with jdml.train.Checkpointer(tmp_path / "checkpoints") as saved:
            saved.save(0, {"params": jax.device_put(tensors)})
    shapes = {"conv/kernel": (3, 2, 4, 8), "q/kernel": (8, 2, 4), "fc/kernel": (8, 2), "scale": ()}
    specs = {"conv/kernel": P(None, None, "fsdp"), "q/kernel": P("fsdp", None, "model")}
    model = jdml.load(
        lambda: {name: jnp.ones(shape) for name, shape in shapes.items()},
        [tmp_path / file for file in files.values()] if kind == "list" else tmp_path,
        rename={r"\.": "/", "weight": "kernel"},
        transpose="kernel",
        reshape="^q/",
        skip="^fc/",
        mesh={"fsdp": 4, "model": 2},
        specs=dict.fromkeys(shapes) | specs,
    )
    np.testing.assert_array_equal(
        model["conv/kernel"], tensors["conv.weight"].transpose(2, 3, 1, 0)
    )
    np.testing.assert_array_equal(model["q/kernel"], tensors["q.weight"].T.reshape(8, 2, 4))
    np.testing.assert_array_equal(model["fc/kernel"], 1)
    np.testing.assert_array_equal(model["scale"], np.float32(1.5), strict=True)
    assert model["q/kernel"].addressable_data(0).shape == (2, 2, 2)


@pytest.mark.parametrize(
    ("source", "options", "words"),
    [
        ({"w": BASE["w"].T, "c": BASE["b"]}, {}, r"missing.*: b\n.*unused.*: c\n.*w is \[8, 256\]"),
        (BASE | {"b": np.ones(8, np.int8)}, {}, "b is int8, and float32 in the model"),
        (BASE, {"rename": {"w": "b"}}, r"b \(from w and b\)"),
        (BASE, {"rename": len}, "expected a name or None"),
        (BASE, {"skip": "head"}, "matches no weight"),
        (BASE, {"skip": 1}, "expected a pattern"),
        (BASE, {"skip": ["w", "head"]}, "'head' matches no weight"),
        (BASE, {"skip": "*"}, "expected a regular expression"),
        (BASE, {"skip": "."}, "leaves no weight"),
        (BASE, {"transpose": {"w": (1, 1)}}, "orders as in"),
        (BASE, {"transpose": {"w": (1, 0, 2)}}, "before transposing"),
        (BASE, {"step": "best"}, "the weights of a run"),
        ({"w": object()}, {}, "convert it to a NumPy or JAX array"),
        ({"a/w": BASE["w"], "a": BASE}, {}, "2 arrays of the source are named 'a/w'"),
        (BASE, {"grow": "table"}, "matches no weight"),
        (BASE | {"b": drawn(9)}, {"grow": "b"}, r"b is \[9\], and \[8\].*cannot shrink"),
        (BASE | {"b": drawn(9)}, {}, r'\.\.\.,  # "\^b\$" if it is new.*check its shape'),
        ("./no/such/run", {}, "no file or folder"),
    ],
)
def test_what_does_not_fit_is_named(source, options, words):
    with pytest.raises((ValueError, FileNotFoundError), match=words):
        jdml.load(LINEAR.create, source, **options)


def test_a_tensor_fills_the_start_of_a_grown_shard():
    model = jdml.load({"b": drawn(8)}, {"b": drawn(5)}, grow="b")
    np.testing.assert_array_equal(model["b"], [*drawn(5), *drawn(8)[5:]])


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["dict", "run", "orbax"])
def test_a_grown_vocabulary_keeps_its_trained_rows(kind, tmp_path):
    old = {"wte.weight": drawn(5, 4), "lm_head.weight": drawn(5, 4) + 1, "lm_head.bias": drawn(5)}
    if kind == "run":
        with jdml.train.Checkpointer(tmp_path) as saved:
            saved.save(0, {"params": jax.device_put(old)})
    if kind == "orbax":
        ocp.PyTreeCheckpointer().save(tmp_path / "1", old)
    source = old if kind == "dict" else tmp_path
    model = {"tokens/embedding": drawn(8, 4), "head/kernel": drawn(4, 8), "head/bias": drawn(8)}
    specs = dict.fromkeys(model, P("fsdp")) | {"head/kernel": P(None, "fsdp")}
    rename = {r"wte\.weight": "tokens/embedding", r"lm_head\.": "head/", "weight": "kernel"}
    table = {"rename": rename, "transpose": "kernel", "grow": "tokens|head"}
    trainer = trainer_of(model, mesh={"fsdp": 4}, specs=specs)
    trainer.load(source, **table)
    initial = model["tokens/embedding"], model["head/kernel"].T, model["head/bias"]
    expected = {x: np.concatenate([old[x], y[5:]]) for x, y in zip(old, initial, strict=True)}
    np.testing.assert_array_equal(trainer.model["head/kernel"], expected["lm_head.weight"].T)
    np.testing.assert_equal(load_file(trainer.export(tmp_path, like=old, **table)), expected)


@pytest.mark.parametrize("kind", ["dict", "run"])
def test_a_conversion_that_overflows_is_refused(kind, tmp_path):
    source = {"w": np.float32([1e5, 1]), "mask": np.float32([-np.inf, 1])}
    model = dict.fromkeys(source, np.ones(2, np.float16))
    if kind == "run":
        with jdml.train.Checkpointer(tmp_path) as saved:
            saved.save(0, {"params": jax.device_put(source)})
    with pytest.raises(ValueError, match=r"values of w \(float16\) overflow"):
        jdml.load(model, tmp_path if kind == "run" else source)


def test_a_file_of_pytorch_is_named_for_what_it_is(tmp_path):
    with zipfile.ZipFile(tmp_path / "pytorch_model.bin", "w") as archive:
        archive.writestr("data.pkl", "")
    for source in (tmp_path, tmp_path / "pytorch_model.bin"):
        with pytest.raises((ValueError, FileNotFoundError), match="bin is a pickle of PyTorch"):
            jdml.load(BASE, source)


def test_a_name_on_the_hub_is_a_source_but_a_missing_run_is_not_asked_for(tmp_path, monkeypatch):
    def download(model, path):
        if model.name != "owner/model":
            raise ValueError(f"{model.name}: no such model")
        return DownloadedWeights(tmp_path / "model.safetensors", is_cache_only=False)

    monkeypatch.setattr("jdml.weight_files.hub.download_model", download)
    monkeypatch.chdir(tmp_path)
    save_file(BASE, "model.safetensors")
    assert_same(jdml.load(LINEAR.create, "owner/model"), BASE)
    with pytest.raises(FileNotFoundError, match=r"no file or folder out/mine in .*no such model"):
        jdml.load(BASE, "out/mine")
    with pytest.raises(
        FileNotFoundError, match=r"outputs/trial/best\. Check that the run has started"
    ):
        jdml.load(BASE, "outputs/trial/best")
    with pytest.raises(FileNotFoundError, match="outputs/trial: no such model"):
        jdml.load(BASE, "outputs/trial/best@main")
    (tmp_path / "out").mkdir()
    with pytest.raises(FileNotFoundError, match=r"no file or folder out/mine/best\.$"):
        jdml.load(BASE, "out/mine/best")
    with pytest.raises(FileNotFoundError, match="not taken for a name on the hub"):
        jdml.load(BASE, "out/mine")
    with pytest.raises(FileNotFoundError, match="Check that the run"):
        jdml.load(BASE, "runs/mine")
    with jdml.train.Checkpointer("runs/mine/checkpoints") as saved:
        saved.claim()
        with pytest.raises(FileNotFoundError, match="not saved a checkpoint yet"):
            jdml.load(BASE, "runs/mine")


@pytest.mark.slow
def test_the_arrays_that_a_checkpointer_has_saved_are_offered_by_their_paths(tmp_path):
    model = nnx.Linear(4, 4, rngs=nnx.Rngs(1))
    with jdml.train.Checkpointer(tmp_path) as saved:
        saved.save(1, nnx.state((model, nnx.Optimizer(model, optax.adam(1e-3), wrt=nnx.Param))))
    other = nnx.Linear(4, 4, rngs=nnx.Rngs(0))
    with pytest.raises(ValueError, match=r"unused.*0/kernel"):
        jdml.load(other, tmp_path)
    assert_same(jdml.load(other, tmp_path, rename={"^0/": ""}, skip="^1/"), model)


def test_a_model_is_sharded_only_if_it_was_or_fits_no_device(monkeypatch):
    create, source = lambda: {"w": jnp.zeros((256, 256))}, {"w": drawn(256, 256)}
    assert not jdml.load(create, source)["w"].committed
    with monkeypatch.context() as patch:
        small = MemoryBudget(1e5, 1e5)
        patch.setattr("jdml.weights.loading.layout.get_memory_budget", lambda _: small)
        sharded = jdml.load(create, source)
    assert sharded["w"].addressable_data(0).size == 256 * 256 // 8
    assert jdml.load(sharded, source)["w"].sharding == sharded["w"].sharding


def test_loaded_frozen_weights_come_back_from_the_run_alone(tmp_path):
    def script(num_steps):
        trainer = make(LINEAR, optax.sgd(0.5), frozen="w", mesh={"data": 2})
        trainer.load(BASE)
        trainer.fit(batch_at, tmp_path, num_steps, validation=held_out, best="val_loss")

    biases = [BASE["b"]]
    for batch in map(batch_at, range(3)):
        errors = batch["x"] @ BASE["w"] + biases[-1] - batch["y"]
        biases.append(biases[-1] - 0.5 * 2 * errors.mean(0) / 8)
    held_out = {"x": batch["x"], "y": batch["x"] @ BASE["w"] + biases[1]}
    script(2)
    script(3)
    assert [x.name for x in (tmp_path / "frozen").glob("[0-9]*")] == ["0"]
    for path, step, number in [("", None, 3), ("", "best", 1), ("best", None, 1), ("", 2, 2)]:
        model = jdml.load(LINEAR.create, tmp_path / path, step=step)
        assert_same(model, BASE | {"b": biases[number]})
    other = make(LINEAR, optax.sgd(0.5), frozen="w", mesh={"data": 2})
    with pytest.raises(FileNotFoundError, match=r"use load\(\)"):
        other.restore(tmp_path / "best")
    with pytest.raises(FileNotFoundError, match=r"its steps are \[1, 2, 3\]"):
        other.load(tmp_path, step=7)
    other.restore(tmp_path)
    assert_same(other.model, BASE | {"b": biases[3]})

    shutil.rmtree(tmp_path / "frozen")
    with pytest.raises(ValueError, match="does not hold the frozen weights w"):
        jdml.load(LINEAR.create, tmp_path, step="best")
    assert_same(jdml.load(BASE, tmp_path), other.model)


@pytest.mark.slow
def test_a_load_after_training_starts_anew_and_a_failed_one_changes_nothing(tmp_path):
    said = io.StringIO()
    trainer = make(LINEAR, frozen="w", console=Console(file=said))
    trainer.step(batch_at(0))
    expected = {"w": BASE["w"], "b": np.asarray(trainer.model["b"])}
    trainer.load({"w": BASE["w"]}, missing_ok=True)
    assert trainer.step_number == 0
    trainer.step(batch_at(1))
    expected["b"] = expected["b"] - 0.1 * jax.grad(LINEAR.loss_fn)(expected, batch_at(1))["b"]
    trainer.save(tmp_path)
    trainer.load({"w": -BASE["w"]}, skip="b")
    trainer.restore(tmp_path)
    assert "overrule the loaded ones in w" in said.getvalue()
    assert_same(trainer.model, expected)

    trainer.load({"w": -BASE["w"]}, skip="b")
    trainer.step(batch_at(2))
    before = trainer.model
    shutil.rmtree(tmp_path / "checkpoints/1/state")
    with pytest.raises(OSError, match="is damaged"):
        trainer.load(tmp_path)
    with pytest.raises(OSError, match="could be restored"), pytest.warns(match="skipped"):
        trainer.restore(tmp_path)
    assert_same(trainer.model, before)


@pytest.mark.slow
@pytest.mark.parametrize("program", [NNX, EQUINOX], ids=["nnx", "equinox"])
def test_a_run_of_workers_gives_their_mean_and_its_moving_average(program, tmp_path):
    local = optax.chain(optax.sgd(0.1), average_params("data", every=5))
    trainer = make(program, local, mesh={"data": 2}, ema=0.2, loss_per_part=True)
    for number in range(2):
        trainer.step(batch_at(number))
    trainer.save(tmp_path)
    assert_same(jdml.load(program.create, tmp_path), trainer.ema_model)
    assert_same(jdml.load(program.create, trainer.export(tmp_path)), trainer.ema_model)
    other = make(program, mesh={"fsdp": 8})
    other.load(tmp_path, ema=False)
    assert_same(other.model, trainer.model)


@pytest.mark.slow
def test_adapters_alone_need_a_model_with_their_scale(tmp_path):
    base = nnx.Sequential(nnx.Linear(4, 4, rngs=nnx.Rngs(0)))
    trained = add_lora(base, rank=2, alpha=4)
    trained.layers[0].lora.b.set_value(jnp.ones((2, 4)))
    save_adapters(trained, tmp_path)
    assert_same(jdml.load(add_lora(base, rank=2, alpha=4), tmp_path, missing_ok=True), trained)
    for other in (base, add_lora(base, rank=2, alpha=8)):
        with pytest.raises(ValueError, match="rank 2 with alpha 4"):
            jdml.load(other, tmp_path, missing_ok=True)


class Tied(nnx.Module):
    def __init__(self, is_tied=True):
        self.embed = nnx.Param(drawn(4))
        self.head = self.embed if is_tied else nnx.Param(drawn(4) + 1)


def test_a_tied_weight_goes_by_each_of_its_names(tmp_path):
    untied = jdml.load(Tied(False), trainer_of(Tied).export(tmp_path))
    np.testing.assert_array_equal(untied.head[...], drawn(4))
    ones = np.ones(4, np.float32)
    for source in ({"head": ones}, {"head": ones, "embed": ones}):
        model = jdml.load(Tied, source)
        assert model.head is model.embed
        np.testing.assert_array_equal(model.embed[...], ones)
    with pytest.raises(ValueError, match="ties embed to head, but they differ"):
        jdml.load(Tied, {"head": ones, "embed": -ones})


def test_rare_dtypes_and_arrays_in_several_blocks_come_back(tmp_path, monkeypatch):
    monkeypatch.setattr("jdml.weight_files.write_arrays._BLOCK", 48)
    model = {
        "w": drawn(8, 4),
        "half": drawn(4).astype(jnp.bfloat16),
        "turns": np.exp(1j * drawn(4)),
        "codes": np.arange(-8, 8).astype(jnp.int4),
    }
    layout = {
        "mesh": {"fsdp": 2, "model": 2},
        "specs": dict.fromkeys(model) | {"w": P("fsdp", "model")},
    }
    file = trainer_of(model, frozen=all_but("w"), **layout).export(tmp_path)
    assert load_file(file)["codes"].tolist() == list(range(-8, 8))
    for name, x in jdml.load(jax.eval_shape(lambda: model), file).items():
        np.testing.assert_array_equal(x, model[name], strict=True)
    with pytest.raises(ValueError, match="outside the model's int4"):
        jdml.load(model, model | {"codes": np.arange(16)})


@pytest.mark.slow
def test_keys_with_slashes_and_fields_called_value_keep_their_names(tmp_path):
    class Net(nn.Module):
        @nn.compact
        def __call__(self, x):
            return nn.SpectralNorm(nn.Dense(2))(x, update_stats=False)

    shapes = jax.eval_shape(Net().init, jax.random.key(0), drawn(1, 2))
    variables = jax.tree.map(lambda x: drawn(*x.shape), shapes)
    file = trainer_of(variables).export(tmp_path)
    assert_same(jdml.load(shapes, file), variables)
    keys = json.loads(safe_open(file, "numpy").metadata()["jdml.keys.1"])
    assert ["batch_stats", "SpectralNorm_0", "Dense_0/kernel/u"] in keys.values()

    class Attention(eqx.Module):
        value: dict

    with jdml.train.Checkpointer(tmp_path / "checkpoints") as saved:
        saved.save(0, {"params": Attention(jax.device_put(BASE))})
    assert_same(jdml.load(lambda: Attention(LINEAR.create()), tmp_path), BASE)
