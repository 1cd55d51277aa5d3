"""``jdml.jit`` changes ``jax.Ref`` arguments in place; the Trainer takes NNX models with them."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from rich.console import Console

import jdml
from tests.support.sharded import assert_split

X = np.random.default_rng(0).standard_normal((16, 128), np.float32)


def jit(function, mesh=None, **options):
    return jdml.jit(function, mesh or {"fsdp": 2}, console=Console(quiet=True), **options)


def create_pytree():
    weights = {"kernel": jax.new_ref(jnp.eye(128, 512)), "frozen": jax.new_ref(jnp.ones(512))}
    return weights, {"total": jax.new_ref(jnp.zeros(512))}


def pytree_step(weights, statistics, x):
    def loss_fn(kernel):
        y = jnp.tanh(x @ kernel) * weights["frozen"][...]
        statistics["total"][...] += jax.lax.stop_gradient(y.sum(0))
        return jnp.mean((y - 1) ** 2)

    loss, gradient = jdml.value_and_grad(loss_fn)(weights["kernel"][...])
    weights["kernel"][...] -= gradient
    return loss


def create_nnx():
    with nnx.var_defaults(ref=True):
        rngs = nnx.Rngs(0)
        model = nnx.Sequential(nnx.Linear(128, 512, rngs=rngs), nnx.LayerNorm(512, rngs=rngs))
        return model, nnx.Optimizer(model, optax.sgd(1.0, momentum=0.9), wrt=nnx.Param)


def nnx_step(model, optimizer, x):
    graphdef, params, rest = nnx.split(model, nnx.Param, ...)

    def loss_fn(params):
        return jnp.mean(jnp.tanh(nnx.merge(graphdef, params, rest)(x) - 1) ** 2)

    loss, grads = jdml.value_and_grad(loss_fn)(nnx.with_vars(params, ref=False))
    optimizer.update(model, grads)
    return loss


PROGRAMS = {"pytree": (create_pytree, pytree_step), "nnx": (create_nnx, nnx_step)}


def read(state):
    """Returns the arrays in the Refs, which must be all leaves."""
    return [jax.ref.get(ref) for ref in jax.tree.leaves(state)]


def assert_trains_like_jax(step, state, create, function):
    expected = create()
    reference = jax.jit(function)
    refs = jax.tree.leaves(state)
    for _ in range(2):
        np.testing.assert_allclose(step(*state, X), reference(*expected, X), rtol=1e-5)
    assert list(map(id, jax.tree.leaves(state))) == list(map(id, refs))
    for array, wanted in zip(read(state), read(expected), strict=True):
        np.testing.assert_allclose(array, wanted, atol=1e-5)  # sums in another order
    assert_split(read(state), *[axis for axis, size in step.mesh.shape.items() if size > 1])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "options"),
    [
        ("pytree", {}),
        ("pytree", {"accumulate": 2, "remat": "full"}),
        ("nnx", {}),
    ],
)
def test_refs_move_to_the_mesh_and_change_in_place(name, options):
    create, function = PROGRAMS[name]
    step = jit(function, **options)
    state = create()
    assert step.eval_shape(*state, X).shape == ()
    assert "the loss at" in str(step.explain(*state, X))
    assert step.verify(*state, X)
    assert_trains_like_jax(step, state, create, function)


@pytest.mark.slow
@pytest.mark.parametrize("name", PROGRAMS)
def test_refs_are_created_in_shards_saved_and_restored(name, tmp_path):
    create, function = PROGRAMS[name]
    step = jit(function, {"data": 2}, zero=3)
    step.lower(*step.abstract_state(create, X), X)
    with jdml.train.Checkpointer(tmp_path) as saver:
        state, _, _ = step.restore(saver, create, X)
        assert_split(read(state), "data")
        saver.save(1, state)
        step = jit(function)
        state, _, done = step.restore(saver, create, X)
    assert done == 1
    assert_trains_like_jax(step, state, create, function)


@pytest.mark.slow
def test_a_backward_pass_may_write_to_a_ref():
    @jax.custom_vjp
    def stash(ref, x):
        return x

    def backward(ref, cotangent):
        ref[...] = cotangent
        return None, cotangent

    stash.defvjp(lambda ref, x: (x, ref), backward)
    ref = jax.new_ref(jnp.zeros(128))
    jit(lambda ref, w, x: jdml.grad(lambda w: (x @ stash(ref, w)).sum())(w))(ref, X[0], X)
    np.testing.assert_allclose(ref[...], X.sum(0), atol=1e-5)


def test_misuse_is_refused():
    ref = jax.new_ref(jnp.zeros(4))
    with pytest.raises(ValueError, match=r"one jax\.Ref twice"):
        jit(lambda a, b: None)(ref, ref)
    with pytest.raises(ValueError, match=r"cannot return a jax\.Ref"):
        jit(lambda a: a)(ref)
    with pytest.raises(ValueError, match=r"jax\.Ref does not work with workers="):
        jit(lambda a: None, workers="data")(ref)
    with pytest.raises(TypeError, match=r"w is a jax\.Ref"):
        jdml.grad(lambda weights: weights["w"][...].sum())({"w": ref})
    with pytest.raises(ValueError, match="cannot change the attributes"):
        jit(lambda model, ref: model.eval())(nnx.Dropout(0.5), ref)


@pytest.mark.slow
def test_a_ref_may_be_offloaded():
    def momentum_step(kernel, momentum, x):
        gradient = jdml.grad(lambda w: jnp.mean(jnp.tanh(x @ w) ** 2))(kernel[...])
        momentum[...] = 0.9 * momentum[...] + gradient
        kernel[...] -= momentum[...]

    state, expected = ([jax.new_ref(jnp.eye(128)) for _ in range(2)] for _ in range(2))
    step = jit(momentum_step, {"data": 2}, optimizer_memory="pinned_host")
    for _ in range(2):
        step(*state, X)
        momentum_step(*expected, X)
    assert state[1].sharding.memory_kind == "pinned_host"
    for array, wanted in zip(jdml.sharding.to_host(state), read(expected), strict=True):
        assert isinstance(array, np.ndarray)
        np.testing.assert_allclose(array, wanted, atol=1e-5)  # sums in another order


def create_normalized(ref=True):
    with nnx.var_defaults(ref=ref):
        rngs = nnx.Rngs(0)
        model = nnx.Sequential(nnx.Linear(128, 512, rngs=rngs), nnx.BatchNorm(512, rngs=rngs))
    model.layers[0].kernel[...] *= 2  # This write has no result that the kernel depends on.
    return model


@pytest.mark.slow
@pytest.mark.parametrize("is_created", [False, True])
def test_the_trainer_trains_exports_and_returns_a_model_with_refs(is_created, tmp_path):
    def loss_fn(model, x):
        return jnp.mean(jnp.tanh(model(x) - 1) ** 2)

    expected = create_normalized(ref=False)
    optimizer = nnx.Optimizer(expected, optax.sgd(1.0), wrt=nnx.Param)
    model = create_normalized() if is_created else create_normalized
    options = {"mesh": {"fsdp": 2}, "console": Console(quiet=True)}
    trainer = jdml.Trainer(model, loss_fn, optax.sgd(1.0), X, **options)
    for _ in range(2):
        trainer.step(X)
        optimizer.update(expected, nnx.grad(loss_fn)(expected, X))

    assert_split(read(trainer.model), "fsdp")
    jdml.export(trainer.model, tmp_path / "model", console=Console(quiet=True))
    loaded = jdml.load(create_normalized, tmp_path / "model", console=Console(quiet=True))
    for array, wanted in zip(read(loaded), jax.tree.leaves(expected), strict=True):
        np.testing.assert_allclose(array, wanted, atol=1e-5)  # sums in another order
