"""``zero=`` and ``optimizer_memory=`` find the optimizer's state of a custom step, and keep it."""

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from flax.training.train_state import TrainState
from jax.sharding import AxisType
from rich.console import Console

import jdml
from jdml.communicate.codecs import bf16
from jdml.sharding import collectives
from jdml.sharding.paths import as_pytree, leaves_with_paths
from tests.support.sharded import split_axes

X = np.random.default_rng(0).standard_normal((16, 32), np.float32)
W = np.random.default_rng(1).standard_normal((32, 32), np.float32) / 6
MOMENTUM = optax.sgd(0.1, momentum=0.9)
BOTH = {"zero": 1, "optimizer_memory": "pinned_host"}


def jit(function, mesh=None, **options):
    return jdml.jit(function, mesh or {"data": 2}, console=Console(quiet=True), **options)


def descend(loss_fn, weights, opt_state):
    updates, opt_state = MOMENTUM.update(jdml.grad(loss_fn)(weights), opt_state)
    return optax.apply_updates(weights, updates), opt_state


def create_nnx():
    model = nnx.Linear(32, 32, rngs=nnx.Rngs(0))
    return ((model, nnx.Optimizer(model, MOMENTUM, wrt=nnx.Param)),)


def nnx_step(state, x):
    model, optimizer = state
    optimizer.update(model, jdml.grad(lambda model: jnp.mean(model(x) ** 2))(model))
    return state


DENSE = nn.Dense(32)


def create_linen():
    params = DENSE.init(jax.random.key(0), X)
    return (TrainState.create(apply_fn=DENSE.apply, params=params, tx=MOMENTUM),)


def linen_step(state, x):
    grads = jdml.grad(lambda params: jnp.mean(state.apply_fn(params, x) ** 2))(state.params)
    return state.apply_gradients(grads=grads)


def create_networks():
    weights = {"critic": W, "actor": W.T, "target": 2 * W, "average": 3 * W}
    return (weights | {"opt_state": (MOMENTUM.init(W), MOMENTUM.init(W))},)


def networks_step(state, x):
    """The actor's loss reads the updated critic, and the critic's loss a target network."""

    def critic_loss(critic):
        return jnp.mean((x @ critic - x @ state["target"]) ** 2)

    of_critic, of_actor = state["opt_state"]
    critic, of_critic = descend(critic_loss, state["critic"], of_critic)
    actor, of_actor = descend(lambda w: jnp.mean((x @ w @ critic) ** 2), state["actor"], of_actor)
    averages = {name: (state[name] + critic) / 2 for name in ("target", "average")}
    return {"critic": critic, "actor": actor, "opt_state": (of_critic, of_actor), **averages}


def scanned_step(state, x):
    return jax.lax.scan(lambda state, _: (linen_step(state, x), None), state, length=2)[0]


PROGRAMS = {
    "nnx": (create_nnx, nnx_step),
    "linen": (create_linen, linen_step),
    "networks": (create_networks, networks_step),
    "scanned": (create_linen, scanned_step),
}


def list_arrays(state):
    return leaves_with_paths(as_pytree(state))


def assert_only_optimizer_is_moved(state, axis="data"):
    for path, array in list_arrays(state):
        is_optimizer = "opt_state" in path
        assert (array.sharding.memory_kind == "pinned_host") == is_optimizer, path
        assert split_axes(array) == ({axis} if is_optimizer else set()), path


def assert_trained(state, name, num_steps, tolerance=1e-5):
    """The default tolerance allows for float32 sums in another order."""
    create, function = PROGRAMS[name]
    (expected,) = create()
    for _ in range(num_steps):
        expected = function(expected, X)
    for (path, array), (_, wanted) in zip(list_arrays(state), list_arrays(expected), strict=True):
        np.testing.assert_allclose(np.asarray(array), wanted, atol=tolerance, err_msg=path)


@pytest.mark.slow
@pytest.mark.parametrize("name", PROGRAMS)
def test_the_first_call_moves_only_the_optimizers_state(name):
    create, function = PROGRAMS[name]
    step = jit(function, **BOTH)
    (state,) = create()
    for _ in range(2):
        state = step(state, X)
    assert_only_optimizer_is_moved(state)
    assert_trained(state, name, 2)
    assert_only_optimizer_is_moved(step(state, X[:8]))  # A second plan keeps the layout.


@pytest.mark.slow
@pytest.mark.parametrize("name", ["nnx", "linen"])
def test_a_run_is_verified_saved_and_resumed_with_other_options(name, tmp_path):
    create, function = PROGRAMS[name]
    with jdml.train.Checkpointer(tmp_path) as saver:
        for options in (BOTH, {}, BOTH):
            step = jit(function, donate_argnums=0, **options)
            (state,), _, done = step.restore(saver, create, X)
            if options:
                assert_only_optimizer_is_moved(state)
            state = step(state, X)
            saver.save(done + 1, (state,))
    assert step.verify(state, X)
    assert "which have other specs" in str(step.explain(state, X))
    assert_trained(state, name, 3)


@pytest.mark.slow
def test_other_steps_take_an_offloaded_state():
    step = jit(nnx_step, donate_argnums=0, **BOTH)
    (state,) = step.init(create_nnx, X)
    jdml.jit(lambda state, x: state[0](x))(state, X)
    assert_only_optimizer_is_moved(state)
    with jax.debug_nans():
        step(state, X)
        with pytest.raises(FloatingPointError, match="the argument x"):
            step(state, X * np.nan)
    jit(nnx_step)(state, X)
    assert {array.sharding.memory_kind for _, array in list_arrays(state)} == {"device"}
    assert_trained(state, "nnx", 2)


@pytest.mark.slow
@pytest.mark.parametrize("kind", [AxisType.Auto, AxisType.Explicit])
def test_the_state_is_on_the_users_own_mesh(kind):
    mesh = jax.make_mesh((2,), ("batch",), axis_types=(kind,))
    step = jit(linen_step, mesh, **BOTH)
    (state,) = step.init(create_linen, X)
    state = step(step(state, X), X)
    assert_only_optimizer_is_moved(state, "batch")
    assert_trained(state, "linen", 2)


@pytest.mark.slow
@pytest.mark.parametrize("zero", [1, 2, 3])
def test_zero_works_with_a_codec_and_micro_batches(zero):
    step = jit(linen_step, zero=zero, codec=bf16(), accumulate=2)
    state = step(*create_linen(), X)
    assert split_axes(state.opt_state) == {"data"}
    assert_trained(state, "linen", 1, tolerance=2e-3)  # The codec rounds to 8 bits.


@pytest.mark.slow
@pytest.mark.parametrize(("zero", "num_sums"), [(1, 1), (2, 2)])
def test_zero_2_holds_no_whole_gradient_between_micro_batches(zero, num_sums):
    step = jit(linen_step, zero=zero, accumulate=2)
    state = step(*create_linen(), X)
    assert_trained(state, "linen", 1)
    found = collectives(step.lower(state, X).compile(), step.mesh)
    sums = [x for x in found if x.kind != "all-gather" and x.sent_bytes >= W.nbytes / 2]
    assert sum(x.count for x in sums) == num_sums


def test_options_without_effect_are_reported():
    def plain_sgd(w, x):
        return w - jdml.grad(lambda w: jnp.mean((x @ w) ** 2))(w)

    with pytest.raises(ValueError, match="zero= needs arguments that jdml"):
        jit(lambda w, x: w - jax.grad(lambda w: (x @ w).sum())(w), zero=1).init(lambda: W, X)
    with pytest.warns(jdml.NoEffectWarning, match=r"optimizer_memory= is unused.*any state"):
        jit(plain_sgd, optimizer_memory="pinned_host").abstract_state(lambda: W, X)
    with pytest.warns(jdml.NoEffectWarning, match=r"zero= is unused.*no mesh axis"):
        jit(plain_sgd, {"data": 1}, zero=3).abstract_state(lambda: W, X)
    with pytest.warns(jdml.NoEffectWarning, match="zero= is unused in a call without a gradient"):
        jit(lambda w, x: x @ w, zero=1).abstract_state(lambda: W, X)


@pytest.mark.slow
def test_the_error_for_offloaded_state_names_a_remedy_that_works():
    (state,) = create_linen()
    state = jit(linen_step, **BOTH)(state, X)

    def look_ahead(state):
        return optax.tree.add(state.params, optax.tree.get(state.opt_state, "trace"))

    with pytest.raises(ValueError, match=r"memory_space .* optimizer_memory='pinned_host'"):
        look_ahead(state)
    kernel = jit(look_ahead)(state)["params"]["kernel"]
    np.testing.assert_array_equal(kernel, look_ahead(jax.device_get(state))["params"]["kernel"])
    assert_only_optimizer_is_moved(state)
