"""LoRA on plain NNX models. The reference is Flax's own layer with a changed kernel."""

import json

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from safetensors import safe_open

import jdml
from jdml.models import add_lora, load_adapters, merge_lora, save_adapters
from jdml.train import all_but
from tests.support.sharded import assert_split, assert_work_split

X = np.random.default_rng(0).normal(size=(2, 3, 4)).astype("f4")
ROUNDING = {"rtol": 1e-5, "atol": 1e-5}  # of float32 sums in another order


class Renamed(nnx.Linear, pytree=False):
    pass


class Squashed(nnx.Linear):
    def __call__(self, x):
        return jnp.tanh(super().__call__(x)) / jnp.linalg.norm(self.kernel[...])


class Block(nnx.Module):
    def __init__(self, rngs):
        # Wide enough for FSDP, which leaves small weights whole.
        self.attention = nnx.MultiHeadAttention(
            2, 16, 2048, decode=False, keep_rngs=False, rngs=rngs
        )
        self.norm = nnx.LayerNorm(16, rngs=rngs)


class Encoder(nnx.Module):
    def __init__(self, rngs, classes=2):
        self.blocks = nnx.vmap(Block)(rngs.split(2))
        self.first = self.last = Squashed(16, 16, rngs=rngs)
        self.norm = nnx.BatchNorm(16, rngs=rngs)
        self.head = nnx.Linear(16, classes, rngs=rngs)

    def __call__(self, x):
        @nnx.scan(out_axes=nnx.Carry, transform_metadata={nnx.PARTITION_NAME: "layers"})
        def layers(x, block):
            return x + block.attention(block.norm(x))

        return self.head(self.norm(self.last(layers(self.first(x), self.blocks))))


def drawn(create):
    """The model with random parameters in NumPy, also in ``b``."""
    draws = np.random.default_rng(0)
    graphdef, shapes = nnx.split(nnx.eval_shape(lambda: create(nnx.Rngs(0))))
    return nnx.merge(graphdef, jax.tree.map(lambda x: draws.random(x.shape, "f4") - 0.4, shapes))


def arrays(model):
    flat = nnx.to_flat_state(nnx.state(model))
    return {"/".join(map(str, path)): np.array(x[...]) for path, x in flat}


call = nnx.jit(lambda model, x: model(x))

# A layer, and how the factors give the change of its kernel.
LAYERS = {
    "linear": (lambda r: nnx.Linear(4, 5, rngs=r), "ir,ro->io"),
    "heads": (lambda r: nnx.LinearGeneral(4, (2, 5), rngs=r), "ir,rho->iho"),
    "axes": (lambda r: nnx.LinearGeneral((2, 4), 5, axis=(-1, 0), rngs=r), "ijr,ro->ijo"),
    "batch": (lambda r: nnx.LinearGeneral(4, 5, batch_axis={0: 2}, rngs=r), "bir,bro->bio"),
    "einsum": (lambda r: nnx.Einsum("...ei,hoei->...eho", (2, 5, 3, 4), rngs=r), "eir,erho->hoei"),
    "subclass": (lambda r: Renamed(4, 5, rngs=r), "ir,ro->io"),
    "own_call": (lambda r: Squashed(4, 5, rngs=r), "ir,ro->io"),
}


@pytest.mark.parametrize("name", LAYERS)
def test_an_adapter_is_a_change_of_the_kernel(name):
    create, product = LAYERS[name]
    plain, adapted = drawn(create), drawn(lambda r: add_lora(create(r), 2, alpha=3))
    before = arrays(adapted)
    change = 1.5 * np.einsum(product, before["lora/a"], before["lora/b"])
    plain.kernel.set_value(before["kernel"] + change)
    np.testing.assert_allclose(call(adapted, X), call(plain, X), **ROUNDING)
    if name == "einsum":
        other = nnx.jit(lambda model: model(X, "hei,hoei->io"))
        np.testing.assert_allclose(other(adapted), other(plain), **ROUNDING)
    merged = merge_lora(adapted)
    assert nnx.graphdef(merged) == nnx.graphdef(plain)
    np.testing.assert_allclose(merged.kernel[...], plain.kernel[...], **ROUNDING)
    np.testing.assert_equal(arrays(adapted), before)


def test_merging_leaves_the_other_user_of_a_tied_kernel_alone():
    def create(rngs):
        first, second = (nnx.Linear(4, 4, rngs=rngs) for _ in range(2))
        second.kernel = first.kernel
        return add_lora(nnx.Sequential(first, second), 2, targets="1")

    adapted = drawn(create)
    with pytest.warns(UserWarning, match="layers/1 are no longer tied"):
        merged = merge_lora(adapted)
    np.testing.assert_allclose(call(merged, X), call(adapted, X), **ROUNDING)


def test_what_gets_no_adapter_is_named():
    def adapted(**options):
        def create(rngs):
            layers = [LAYERS[name][0](rngs) for name in ("linear", "heads", "subclass")]
            layers += [nnx.Conv(4, 4, 3, rngs=rngs), nnx.Embed(4, 4, rngs=rngs)]
            layers += [nnx.Einsum("bij,ij->bij", (3, 4), rngs=rngs)]
            return add_lora(nnx.Sequential(*layers), **options)

        return [n for n, layer in enumerate(drawn(create).layers) if hasattr(layer, "lora")]

    with pytest.warns(UserWarning, match=r"for layers/3/kernel \(Conv\), layers/5/kernel \(Eins"):
        assert adapted() == [0, 1, 2]
    with pytest.warns(UserWarning, match=r"for layers/4/embedding \(Embed\);"):
        assert adapted(targets="1|4") == [1]
    with pytest.raises(ValueError, match="there are layers/0, layers/1, layers/2"):
        adapted(targets="attention")
    with pytest.raises(ValueError, match="rank"):
        adapted(rank=0)
    with pytest.raises(ValueError, match="expected an NNX module, got a dict"):
        add_lora({"kernel": X})


def test_the_file_has_adapters_statistics_and_included_weights(tmp_path):
    base, adapted = drawn(Encoder), drawn(lambda r: add_lora(Encoder(r), 2, alpha=3))
    save_adapters(adapted, tmp_path, include="^head/")
    with safe_open(tmp_path / "adapters.safetensors", "numpy") as file:
        names, metadata = set(file.keys()), file.metadata()
    layers = ["first", *(f"blocks/attention/{x}" for x in ("query", "key", "value", "out"))]
    factors = {f"{layer}/lora/{x}" for layer in layers for x in "ab"}
    assert names == factors | {"head/bias", "head/kernel", "norm/mean", "norm/var"}
    assert metadata["version"] == "jdml.adapters.1"
    assert json.loads(metadata["adapters"]) == {x: {"rank": 2, "alpha": 3} for x in layers}

    with pytest.raises(ValueError, match="other values of blocks/attention"):
        load_adapters(base, tmp_path)
    before, again = arrays(base), load_adapters(base, tmp_path, check_base=False)
    np.testing.assert_equal(arrays(again), before | {x: arrays(adapted)[x] for x in names})
    np.testing.assert_equal(arrays(base), before)
    assert again.last.lora.scale == 1.5
    with pytest.raises(ValueError, match=r"head/bias is \(2,\) in the file and \(3,\) in the"):
        load_adapters(drawn(lambda r: Encoder(r, classes=3)), tmp_path)
    with pytest.raises(ValueError, match="already has adapters"):
        load_adapters(again, tmp_path)
    with pytest.raises(ValueError, match="has no adapters"):
        save_adapters(base, tmp_path)
    with pytest.raises(ValueError, match="include='tail' matches none"):
        save_adapters(adapted, tmp_path, include="tail")


@pytest.mark.slow
def test_a_head_that_was_trained_is_saved_or_missed(tmp_path):
    def create():
        rngs = nnx.Rngs(0)
        return nnx.Dict(body=nnx.Linear(4, 4, rngs=rngs), head=nnx.Linear(4, 2, rngs=rngs))

    def loss_fn(model, x):
        return (model["head"](model["body"](x)) ** 2).mean()

    options = {"mesh": {"data": 1}, "frozen": all_but("/lora/|^head/")}
    trainer = jdml.Trainer(add_lora(create(), 2), loss_fn, optax.sgd(0.1), X, **options)
    trainer.step(X)
    save_adapters(trainer.model, tmp_path)
    save_adapters(load_adapters(create(), tmp_path), tmp_path)
    assert "body/kernel" not in safe_open(tmp_path / "adapters.safetensors", "numpy").keys()  # noqa: SIM118
    np.testing.assert_equal(arrays(load_adapters(create(), tmp_path)), arrays(trainer.model))
    save_adapters(jax.tree.map(jnp.copy, trainer.model), tmp_path)  # as from a custom loop
    with pytest.raises(ValueError, match="other values of head/bias, head/kernel"):
        load_adapters(create(), tmp_path)


@pytest.mark.slow
def test_the_trainer_equals_a_plain_loop(tmp_path):
    def create():
        return add_lora(Encoder(nnx.Rngs(0)), 2)

    def loss_fn(model, x):
        return ((model(x) - x[..., :2]) ** 2).mean()

    @nnx.jit
    def step(model, optimizer):
        optimizer.update(model, nnx.grad(loss_fn, argnums=nnx.DiffState(0, wrt))(model, x))

    x, tx = np.random.default_rng(0).normal(size=(8, 4, 16)).astype("f4"), optax.sgd(0.02)
    model, wrt = nnx.jit(create)(), nnx.PathContains("lora")
    base, optimizer = merge_lora(model), nnx.Optimizer(model, tx, wrt=wrt)
    mesh = {"fsdp": 4, "model": 2}
    trainer = jdml.Trainer(create, loss_fn, tx, x, mesh=mesh, frozen=all_but("lora"))
    for _ in range(3):
        trainer.step(x)
        step(model, optimizer)
    assert_work_split(trainer.lower().compile(), trainer.mesh)
    save_adapters(trainer.model, tmp_path)
    loaded = arrays(load_adapters(base, tmp_path))
    assert np.abs(loaded["blocks/attention/query/lora/b"]).max() > 1e-4
    for name, wanted in arrays(model).items():
        np.testing.assert_allclose(loaded[name], wanted, err_msg=name, **ROUNDING)
    merged = merge_lora(trainer.model)
    assert_split(merged, *mesh)
    np.testing.assert_allclose(call(merged, x), call(model, x), **ROUNDING)
