"""Every kind of step gives one device's result with specs for which the guard rewrites it."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import NamedSharding
from jax.sharding import PartitionSpec as P

from jdml.aggregate import mean_gradients
from jdml.sharding import collectives, jit_step, make_mesh, shard
from jdml.sharding.constrain import manual_axes
from jdml.train import PoissonSample, Privacy, make_evaluate, make_step
from tests.support.sharded import assert_split, assert_step_split, assert_work_split

# These specs are chosen to need the guard, not to send little.
pytestmark = pytest.mark.filterwarnings("ignore:A device (sends|computes)")

SIZES = {"data": 2, "fsdp": 2, "model": 2}
ROWS = ("data", "fsdp")
SPECS = {
    "first": P(None, None, "model"),
    "second": P(None, "model", "fsdp"),
    "dense": P("model", "fsdp"),
    "last": P(None, "model"),  # one output channel
}
SHAPES = {"first": (3, 2, 32), "second": (3, 32, 32), "dense": (32, 32), "last": (3, 32, 1)}
_draws = np.random.default_rng(0)
PARAMS = {name: _draws.normal(size=shape).astype("f4") / 6 for name, shape in SHAPES.items()}
BATCH = _draws.normal(size=(8, 4, 2)).astype("f4")


def convolve(x, kernel, **options):
    numbers = ("NWC", "WIO", "NWC")
    return jax.lax.conv_general_dilated(x, kernel, (1,), "SAME", None, None, numbers, **options)


def loss_fn(params, x, key=None, pin=lambda x: x):
    x = pin(convolve(x, params["first"]))
    x += pin(convolve(x, params["second"]))
    x += pin(x @ params["dense"])
    return jnp.mean(convolve(x, params["last"]) ** 2), {}


def explicit_loss(params, x, key=None):
    wide, narrow = P(ROWS, None, "model"), P(ROWS)
    x = convolve(x, params["first"], out_sharding=wide)
    x += convolve(x, params["second"], out_sharding=wide)
    x += jnp.einsum("bwi,io->bwo", x, params["dense"], out_sharding=wide)
    return jnp.mean(convolve(x, params["last"], out_sharding=narrow) ** 2), {}


@functools.cache
def on_one_device(num_rows=8):
    (loss, _), gradient = jax.jit(jax.value_and_grad(loss_fn, has_aux=True))(
        PARAMS, BATCH[:num_rows]
    )
    return jax.device_get((loss, gradient))


def error_of(after):
    """The largest error of the gradient in a step of SGD with rate 1, relative to each leaf."""
    wanted, after = on_one_device()[1], jax.device_get(after)
    return max(np.abs(PARAMS[x] - after[x] - g).max() / np.abs(g).max() for x, g in wanted.items())


def by_make_step(loss=loss_fn, workers="data", batch=BATCH, **options):
    tx = optax.chain(mean_gradients("data"), optax.sgd(1.0)) if workers else optax.sgd(1.0)
    axes = ("fsdp",) if workers else ROWS
    init, step = make_step(loss, tx, make_mesh(SIZES), workers, SPECS, batch_axes=axes, **options)
    state, _ = step(init(PARAMS), batch)
    assert_step_split(step, state, batch)
    return state.params


def by_jit_step(loss=loss_fn):
    def train_step(params, x):
        return jax.tree.map(jnp.subtract, params, jax.grad(loss, has_aux=True)(params, x)[0])

    step = jit_step(train_step, make_mesh(SIZES), SPECS)
    after = step(PARAMS, BATCH)
    assert_split(after, "fsdp", "model")
    assert_work_split(step.lower(PARAMS, BATCH).compile(), step.mesh)
    return after


def with_own_constraints():
    wide = NamedSharding(make_mesh(SIZES), P(ROWS, None, "model"))
    pin = functools.partial(jax.lax.with_sharding_constraint, shardings=wide)
    return by_jit_step(functools.partial(loss_fn, pin=pin))


def privately():
    sample = PoissonSample(BATCH, np.ones(len(BATCH), bool))
    return by_make_step(batch=sample, privacy=Privacy(0.0, 1e6, len(BATCH)))  # which clips nothing


STEPS = {
    "vmap": functools.partial(by_make_step, mapping="vmap"),
    "shard_map": functools.partial(by_make_step, mapping="shard_map"),
    "one program": functools.partial(by_make_step, workers=None),
    "unconstrained": functools.partial(by_make_step, constrain_activations=False),
    "jit_step": by_jit_step,
    "own constraints": with_own_constraints,
    "private": privately,
    "explicit make_step": functools.partial(by_make_step, explicit_loss),
    "explicit jit_step": functools.partial(by_jit_step, explicit_loss),
}


@pytest.mark.quick("vmap")
@pytest.mark.parametrize("kind", STEPS)
def test_a_step_has_one_devices_gradient(kind):
    assert error_of(STEPS[kind]()) < 1e-5  # sums in another order


@pytest.mark.slow
@pytest.mark.parametrize(("loss", "num_rows"), [(loss_fn, 8), (loss_fn, 7), (explicit_loss, 8)])
def test_an_evaluation_has_one_devices_loss(loss, num_rows):
    mesh = make_mesh(SIZES)
    evaluate, params = make_evaluate(loss, mesh), shard(PARAMS, mesh, SPECS)
    found = evaluate(params, [BATCH[:num_rows]])
    assert_work_split(evaluate.lower(params, BATCH[:num_rows]).compile(), mesh)
    assert found["val_loss"] == pytest.approx(on_one_device(num_rows)[0], rel=1e-5)


@pytest.mark.slow
def test_convolutions_that_are_split_by_width_exchange_only_their_edges():
    mesh = make_mesh({"data": 2, "model": 4})
    params = {"first": PARAMS["first"], "second": PARAMS["second"]}
    long = np.tile(BATCH, (1, 16, 1))

    def gradient(params, x, pin=lambda x: x):
        def loss(params):
            return jnp.mean(convolve(jnp.tanh(convolve(pin(x), params["first"])), params["second"]))

        return jax.grad(loss)(params)

    def train_step(params, x):
        by_width = NamedSharding(mesh, P("data", "model"))
        return gradient(params, x, lambda x: jax.lax.with_sharding_constraint(x, by_width))

    step = jit_step(train_step, mesh, P())
    kinds = {x.kind for x in collectives(step.lower(params, long).compile(), mesh)}
    assert kinds == {"collective-permute", "all-reduce"}
    wanted = jax.jit(gradient)(params, long)
    for name, found in step(params, long).items():
        np.testing.assert_allclose(found, wanted[name], atol=1e-6)  # sums in another order


@pytest.mark.slow
@pytest.mark.parametrize("mapping", ["vmap", "shard_map"])
def test_workers_exchange_the_halos_of_uneven_rows(mapping):
    mesh = make_mesh({"data": 2, "seq": 4})
    params = {"first": PARAMS["first"], "second": PARAMS["second"]}
    signals = np.random.default_rng(0).normal(size=(4, 61, 2)).astype("f4")

    def loss(params, x, key=None, pin=lambda x: x):
        x = pin(jnp.tanh(convolve(pin(x), params["first"])))
        x = pin(jax.lax.reduce_window(x, -np.inf, jax.lax.max, (1, 4, 1), (1, 2, 1), "VALID"))
        return jnp.mean(pin(convolve(x, params["second"])) ** 2), {}

    def by_rows(x):
        sharding = P(None, "seq") if manual_axes() else NamedSharding(mesh, P(None, "seq"))
        return jax.lax.with_sharding_constraint(x, sharding)

    tx = optax.chain(mean_gradients("data"), optax.sgd(1.0))
    sharded_loss = functools.partial(loss, pin=by_rows)
    init, step = make_step(sharded_loss, tx, mesh, "data", P(), mapping=mapping)
    kinds = {x.kind for x in collectives(step.lower(init(params), signals).compile(), mesh)}
    assert kinds == {"collective-permute", "all-reduce"}
    wanted, _ = jax.jit(jax.grad(loss, has_aux=True))(params, signals)
    state, _ = step(init(params), signals)
    for name, found in state.params.items():
        np.testing.assert_allclose(params[name] - found, wanted[name], atol=1e-6)  # another order


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*nothing is sharded over mesh axis .seq.")  # if Explicit
@pytest.mark.parametrize(("axes", "mapping"), [("Auto", "vmap"), ("Explicit", "shard_map")])
def test_workers_move_rows_and_random_keys_on_a_mesh_with_seq(axes, mapping):
    mesh = make_mesh({"data": 2, "seq": 4})
    kernel = np.eye(2, dtype="f4")
    signals = np.random.default_rng(0).normal(size=(4, 16, 2)).astype("f4")

    def loss(kernel, x, key=None, matmul=jnp.matmul):
        keys = jax.random.split(jax.random.key(0), 4)[:3]
        x = matmul(x, kernel) * jax.random.uniform(keys[1], (16, 2))
        x = jnp.pad(x[:, :-1], ((0, 0), (1, 2), (0, 0)), "reflect")[:, 1::2]
        x = jax.lax.dynamic_update_slice_in_dim(x, x[:, :2] ** 2, 3, axis=1)
        x = jnp.pad(x, ((0, 0), (1, 1), (0, 0)))
        x = jnp.sort(x, axis=1)
        return jnp.mean(x[:, 1:] ** 2), {}

    def sharded_matmul(x, kernel):
        if axes == "Explicit":
            return jnp.matmul(x, kernel, out_sharding=P("data"))
        sharding = P(None, "seq") if manual_axes() else NamedSharding(mesh, P(None, "seq"))
        return jax.lax.with_sharding_constraint(x @ kernel, sharding)

    tx = optax.chain(mean_gradients("data"), optax.sgd(1.0))
    sharded_loss = functools.partial(loss, matmul=sharded_matmul)
    init, step = make_step(sharded_loss, tx, mesh, "data", P(), mapping=mapping)
    wanted, _ = jax.jit(jax.grad(loss, has_aux=True))(kernel, signals)
    state, _ = step(init(kernel), signals)
    np.testing.assert_allclose(kernel - state.params, wanted, atol=1e-6)  # sums in another order
