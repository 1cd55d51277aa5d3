"""``stack`` and ``split`` give what NumPy gives, and ``export`` inverts them."""

import tracemalloc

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
from safetensors.numpy import load_file

import jdml
from jdml.weight_files import write_arrays
from jdml.weights.loading import assembled_shards, uncommitted
from tests.weights.stacked import (
    EXPERTS,
    GROUPS,
    HEAD_DIM,
    HIDDEN,
    SPLIT,
    TABLE,
    WIDTH,
    check_round_trip,
    fused,
    published,
    scanned,
    tensor,
    zeros_like,
)
from tests.weights.tensors import error_of, pasted, save_folder, trainer_of

SOURCE = published(range(4))
UP = published(range(4), ["up"])


@pytest.mark.quick("1")
@pytest.mark.parametrize("dim", [0, 1, -1])
def test_layers_are_stacked_in_the_order_of_their_numbers(tmp_path, dim):
    source = published(range(12), ["up"])
    check_round_trip(source, scanned(source, dim), tmp_path, TABLE | {"stack": {"layers": dim}})


@pytest.mark.parametrize("numbers", [range(3, 7), range(1, 9, 2)])
def test_numbers_may_start_anywhere_and_have_any_step(tmp_path, numbers):
    source = published(numbers, ["up"])
    check_round_trip(source, scanned(source), tmp_path, TABLE)


@pytest.mark.quick("spec1-*-2")
@pytest.mark.parametrize("num_groups", [1, GROUPS])
@pytest.mark.parametrize("fused_side", ["source", "model"])
@pytest.mark.parametrize(
    "spec", [P(), P("fsdp", "model"), P(None, "fsdp", None, "model"), P(None, None, "model")]
)
def test_each_shard_gets_its_part_of_a_fused_tensor(
    tmp_path, monkeypatch, spec, fused_side, num_groups
):
    # One layer at a time, in several blocks, as for a large model.
    monkeypatch.setattr(assembled_shards, "_BATCH_BYTES", 0)
    monkeypatch.setattr(write_arrays, "_BLOCK", 200)
    apart = published(range(4), "qkv")
    joined = fused(apart, num_groups)
    source, layers = (joined, apart) if fused_side == "source" else (apart, joined)
    expected = {name: x.reshape(4, WIDTH, -1, HEAD_DIM) for name, x in scanned(layers).items()}
    table = TABLE | {"split": {"qkv": SPLIT["qkv"] * num_groups}, "reshape": "kernel"}
    mesh = {"data": 2, "fsdp": 2, "model": 2}
    specs = dict.fromkeys(expected, spec)
    model = check_round_trip(source, expected, tmp_path, table, mesh=mesh, specs=specs)
    assert all(array.sharding.spec == spec for array in model.values())


def test_a_single_accelerator_gets_an_ordinary_array_in_blocks(monkeypatch):
    monkeypatch.setattr(uncommitted, "is_whole_on_cpu", lambda array: False)
    monkeypatch.setattr(write_arrays, "_BLOCK", 3 * UP["layers.0.up.weight"].nbytes)
    model = jdml.load(zeros_like(scanned(UP)), UP, **TABLE)
    assert not model["layers/up/kernel"].committed
    np.testing.assert_equal(jax.device_get(model), scanned(UP))


def test_square_tensors_are_joined_along_their_outputs(tmp_path):
    source = {f"{part}.weight": tensor(part, (4, 4)) for part in "qkv"}
    expected = {"qkv/kernel": np.stack([x.T for x in source.values()], 1)}
    table = TABLE | {"stack": None, "split": {"qkv": SPLIT["qkv"]}, "reshape": "qkv"}
    check_round_trip(source, expected, tmp_path, table)


def experts():
    source = {}
    for layer, expert in np.ndindex(2, EXPERTS):
        for part in ("gate", "up"):
            name = f"layers.{layer}.experts.{expert}.{part}.weight"
            source[name] = tensor(name, (HIDDEN, WIDTH))
    kernels = np.stack(list(source.values())).reshape(2, EXPERTS, 2 * HIDDEN, WIDTH)
    return source, kernels.swapaxes(2, 3)


@pytest.mark.parametrize("stack", [["experts", "layers"], {"layers": 1, "experts": 0}])
def test_experts_are_stacked_inside_layers(tmp_path, stack):
    source, kernels = experts()
    kernels = kernels.swapaxes(0, 1) if isinstance(stack, dict) else kernels
    table = TABLE | {"stack": stack, "split": {"gate_up": SPLIT["gate_up"]}}
    check_round_trip(source, {"layers/experts/gate_up/kernel": kernels}, tmp_path, table)


def test_a_model_with_fewer_layers_exports_the_others_from_the_source(tmp_path):
    table = TABLE | {"skip": "^layers/[23]/"}
    expected = scanned(published(range(2), ["up"]))
    np.testing.assert_equal(jdml.load(zeros_like(expected), UP, **table), expected)
    exported = load_file(jdml.export(zeros_like(expected), tmp_path, like=UP, **table))
    np.testing.assert_equal(exported, UP | zeros_like(published(range(2), ["up"])))


def test_a_skipped_part_keeps_its_values_and_is_exported(tmp_path):
    source, expected = fused(SOURCE), scanned(SOURCE)
    table = TABLE | {"split": SPLIT, "skip": "/k/"}
    expected["layers/k/kernel"] *= 0
    np.testing.assert_equal(jdml.load(zeros_like(expected), source, **table), expected)
    exported = load_file(jdml.export(expected, tmp_path, like=source, **table))
    without_k = {name: values * (".k." not in name) for name, values in SOURCE.items()}
    np.testing.assert_equal(exported, fused(without_k))


def test_a_new_stacked_weight_is_exported_layer_by_layer(tmp_path):
    source = published(range(1, 5), ["up", "down"])
    like = published(range(1, 5), ["up"])
    new_names = {"/": ".", "kernel": "weight"}
    file = jdml.export(scanned(source), tmp_path, like=like, **TABLE, new_names=new_names)
    np.testing.assert_equal(load_file(file), source)
    with pytest.raises(ValueError, match="would ignore layers/1/down/kernel"):
        jdml.export(scanned(source), tmp_path, like=like, **TABLE)


def test_each_layer_keeps_the_precision_and_range_that_it_needs(tmp_path):
    narrow = {name: x.astype(jnp.bfloat16) for name, x in scanned(UP).items()}
    narrow["layers/up/kernel"][1] = 1
    exported = load_file(jdml.export(narrow, tmp_path, like=UP, **TABLE))
    np.testing.assert_equal(exported, UP | {"layers.1.up.weight": np.ones((HIDDEN, WIDTH))})
    like = {name: x.astype(np.float16) for name, x in UP.items()}
    wide = {name: x.astype(np.float32) for name, x in scanned(like).items()}
    wide["layers/up/kernel"][1] = 1e5
    exported = load_file(jdml.export(wide, tmp_path, like=like, **TABLE))
    assert [exported[name].dtype.itemsize for name in UP] == [2, 4, 2, 2]


def test_fused_fp8_layers_are_multiplied_by_their_scales():
    codes = {name: x.astype(jnp.float8_e4m3fn) for name, x in fused(SOURCE).items()}
    scales = {f"{name}_scale": tensor(name, (len(x), 1)) for name, x in codes.items()}
    values = {name: x.astype(np.float32) * scales[f"{name}_scale"] for name, x in codes.items()}
    model, table = zeros_like(scanned(SOURCE)), TABLE | {"split": SPLIT}
    loaded = [jax.device_get(jdml.load(model, x, **table)) for x in (codes | scales, values)]
    np.testing.assert_equal(*loaded)
    with pytest.raises(ValueError, match="raw FP8 values"):
        jdml.load(model, codes | scales, **table, skip="_scale")


def without(source, name):
    return {other: values for other, values in source.items() if other != name}


QKV = {"qkv": SPLIT["qkv"]}
ONE = UP["layers.0.up.weight"]
MISTAKES = {
    "needs layers/2/up/kernel, but": (without(SOURCE, "layers.2.up.weight"), {}),
    "needs layers/3/down/kernel, but": (without(SOURCE, "layers.3.down.weight"), {}),
    "needs layers/0/up/kernel, but": (
        without(SOURCE, "layers.0.up.weight") | {"layers.4.up.weight": ONE},
        {},
    ),
    "needs layers/1/down/kernel, but": (SOURCE, {"skip": "/1/", "missing_ok": True}),
    "has 5 layers for .* has 4; skip=": (published(range(5)), {}),
    "as in stack={'layers': 0}": (SOURCE, {"stack": {"layers": 1}}),
    r"the stacked dims \[3\]": (SOURCE, {"stack": {"layers": 3}}),
    "both layers.1.up.weight and layers.01.up.weight": (SOURCE | {"layers.01.up.weight": ONE}, {}),
    "two tensors are named layers/2/": (SOURCE, {"rename": TABLE["rename"] | {"3": "2"}}),
    "their shapes differ": (SOURCE | {"layers.1.up.weight": ONE[1:]}, {}),
    "stack='blocks' matches no weight": (SOURCE, {"stack": "blocks"}),
    "no number follows stack='up'": (SOURCE, {"stack": ["layers", "up"]}),
    "split='qkv' matches no weight": (SOURCE, {"split": QKV}),
    "split='up' has no effect": (SOURCE, {"split": {"up": ["a", "b"]}}),
    "cannot divide layers/qkv/kernel": (fused(SOURCE), {"split": SPLIT | {"qkv": ["q", "k"]}}),
    "the model has no layers/w/": (fused(SOURCE), {"split": SPLIT | {"qkv": ["q", "k", "w"]}}),
    "and another tensor fill layers/k/": (
        fused(SOURCE) | published(range(4), "k"),
        {"split": SPLIT},
    ),
    "3 times, which does not": (fused(SOURCE), {"split": SPLIT | {"qkv": SPLIT["qkv"] * 3}}),
    "stack.*a pattern": (SOURCE, {"stack": 0}),
    "split.*that list repeated": (SOURCE, {"split": {"qkv": ["q", "q", "k", "v"]}}),
}


@pytest.mark.parametrize("message", MISTAKES)
def test_a_mistake_gives_one_line_before_anything_is_written(tmp_path, message):
    source, arguments = MISTAKES[message]
    with pytest.raises(ValueError, match=rf"\Aload\b.*{message}.*\Z"):
        jdml.load(scanned(SOURCE), source, **TABLE | arguments)
    with pytest.raises(ValueError, match=rf"\Aexport\b.*{message}.*\Z"):
        jdml.export(scanned(SOURCE), tmp_path, like=source, **TABLE | arguments)
    assert not any(tmp_path.iterdir())


def test_a_joined_array_needs_all_parts_and_the_order_of_square_ones():
    source = published(range(4), ["k", "v", "down"])
    model = scanned(fused(SOURCE))
    with pytest.raises(ValueError, match="the source has no layers/q/kernel"):
        jdml.load(model, source, **TABLE, split=QKV, missing_ok=True)
    with pytest.raises(ValueError, match="needs layers/0/k/kernel"):
        jdml.load(model, SOURCE, **TABLE, split=SPLIT, skip="/k/")
    source = {f"{part}/kernel": tensor(part, (4, 4)) for part in "qkvo"}
    model = {"qkv/kernel": np.zeros((4, 12)), "o/kernel": np.zeros((4, 4))}
    with pytest.raises(ValueError, match="square ones are not: qkv/kernel"):
        jdml.load(model, source, split=QKV, transpose="o/")


class Block(nnx.Module):
    def __init__(self, rngs):
        self.up = nnx.Linear(WIDTH, HIDDEN, use_bias=False, rngs=rngs)


class Scanned(nnx.Module):
    def __init__(self):
        self.layers = nnx.vmap(lambda key: Block(nnx.Rngs(key)))(split_key())


class LinenBlock(nn.Module):
    @nn.compact
    def __call__(self, x, _):
        return x, nn.Dense(HIDDEN, use_bias=False, name="up")(x)


class LinenScanned(nn.Module):
    @nn.compact
    def __call__(self, x):
        layers = nn.scan(
            LinenBlock, variable_axes={"params": 1}, split_rngs={"params": True}, length=4
        )
        return layers(name="layers")(x, None)


def create_equinox():
    def create_layer(key):
        return {"up": eqx.nn.Linear(WIDTH, HIDDEN, use_bias=False, key=key)}

    return {"layers": eqx.filter_vmap(create_layer)(split_key())}


def split_key():
    return jax.random.split(jax.random.key(0), 4)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("create", "order"),
    [
        (Scanned, (0, 1, 2)),
        (lambda: LinenScanned().init(jax.random.key(0), np.ones(WIDTH)), (1, 0, 2)),
        (create_equinox, (0, 2, 1)),
    ],
    ids=["nnx", "linen", "equinox"],
)
def test_each_framework_trains_and_exports_with_the_proposed_arguments(tmp_path, create, order):
    table = pasted(error_of(create, UP))
    expected = scanned(UP)["layers/up/kernel"].transpose(order)
    step = jdml.jit(lambda model, x: jax.tree.leaves(model)[0].sum() * x.mean(), mesh={"fsdp": -1})
    model = step.init(lambda: jdml.load(create, UP, **table), np.ones(8))
    np.testing.assert_array_equal(jax.tree.leaves(model)[0], expected)
    trainer = trainer_of(create, mesh={"fsdp": -1})
    trainer.load(UP, **table)
    trainer.step(np.ones(8, np.float32))
    exported = load_file(trainer.export(tmp_path, like=UP, **table))
    np.testing.assert_equal(exported, {name: values + 1 for name, values in UP.items()})


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["run", "loop", "orbax"])
@pytest.mark.parametrize("fused_side", ["source", "model"])
def test_checkpoints_of_separate_layers_are_stacked_too(tmp_path, kind, fused_side):
    apart = published(range(4), "qkv")
    joined = fused(apart, GROUPS)
    source, layers = (joined, apart) if fused_side == "source" else (apart, joined)
    if kind == "run":
        trainer_of(source).save(tmp_path / "run")
    elif kind == "loop":
        with jdml.train.Checkpointer(tmp_path / "run") as checkpointer:
            checkpointer.save(0, {"params": source, "opt_state": optax.sgd(1).init(source)})
    else:
        with ocp.StandardCheckpointer() as checkpointer:
            checkpointer.save(tmp_path / "run", source)
    expected = scanned(layers, 1)
    table = TABLE | {"stack": {"layers": 1}, "split": {"qkv": SPLIT["qkv"] * GROUPS}}
    placement = {"mesh": {"fsdp": -1}, "specs": dict.fromkeys(expected, P("fsdp"))}
    model = jdml.load(zeros_like(expected), tmp_path / "run", **table, **placement)
    np.testing.assert_equal(jax.device_get(model), expected)


@pytest.mark.slow
def test_the_host_holds_about_one_layer(tmp_path, monkeypatch):
    monkeypatch.setattr(assembled_shards, "_BATCH_BYTES", 0)
    layer = np.ones((1024, 1024), np.float32)
    source = save_folder(tmp_path / "source", {f"layers.{n}.weight": layer for n in range(32)})
    abstract = {"layers/kernel": jax.ShapeDtypeStruct((32, *layer.shape), layer.dtype)}
    tracemalloc.start()  # It sees NumPy's buffers, but not those of the devices.
    try:
        model = jdml.load(abstract, source, **TABLE, mesh={"fsdp": -1})
        jdml.export(model, tmp_path / "out", like=source, **TABLE)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 6 * layer.nbytes
