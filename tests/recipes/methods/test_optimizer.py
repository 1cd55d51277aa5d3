"""Every method with every optimizer, on a small regression with a decoder's kinds of leaves."""

import re

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import PartitionSpec as P

from jdml.aggregate import mean_gradients
from jdml.communicate import error_feedback
from jdml.communicate.codecs import int8
from jdml.recipes.methods import MethodOptions, ScheduleConfig, build_optimizer, learning_rate
from jdml.recipes.methods.optimizer import clip_by_scaling
from jdml.recipes.methods.table import METHODS
from jdml.sharding import make_mesh
from jdml.train import decay_mask, make_step
from tests.recipes.methods.fine_tuning import FineTuning

STEPS, WORKERS = 40, 4
SCHEDULE = ScheduleConfig(peak=0.03, warmup_steps=2)


def start():
    """Two stacked layers, each with a frozen kernel, the factors of an adapter and a scale."""
    a = np.random.default_rng(0).normal(size=(2, 8, 4)).astype("f4") / 2
    lora = {"a": a, "b": np.zeros((2, 4, 8), "f4")}
    return {"layers": {"kernel": None, "lora": lora, "scale": np.ones((2, 8), "f4")}}


def loss_fn(params, batch, key):
    lora, scale = params["layers"]["lora"], params["layers"]["scale"]
    kernel = jnp.einsum("lir,lro,lo->io", lora["a"], lora["b"], scale)
    return jnp.mean((batch @ kernel - batch[:, ::-1]) ** 2), {}


def train(tx):
    """The final loss, which starts at 1, and the state."""
    init, step = make_step(loss_fn, tx, make_mesh({"data": WORKERS}, devices=jax.devices()[:4]))
    state = init(start(), 0)
    for batch in np.random.default_rng(1).normal(size=(STEPS, 64, 8)).astype("f4"):
        state, metrics = step(state, batch)
        loss = float(metrics["loss"])
    return loss, state


def program(**given):
    """The text of one update, over two worker axes."""
    axes = ("slices", "data")
    tx = built(axes, **given)
    mesh = make_mesh(dict.fromkeys(axes, 2), devices=jax.devices()[:4])

    def update(params):
        own = jax.lax.pcast(params, axes, to="varying")
        return tx.update(own, tx.init(params), params)[0]

    mapped = jax.shard_map(update, mesh=mesh, in_specs=P(), out_specs=P(axes))
    return re.sub(r"0x[0-9a-f]+", "", str(jax.make_jaxpr(mapped)(start())))


def built(workers="data", kind=MethodOptions, **given):
    return build_optimizer(kind(schedule=SCHEDULE, **given), STEPS, workers, WORKERS)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "optimizer"),
    [
        *((name, method.optimizers[0]) for name, method in METHODS.items()),
        *(("diloco", "muon"), ("sync", "sgd"), ("elastic", "sgd")),
    ],
)
def test_every_method_lowers_the_loss(method, optimizer):
    # By default these two send only a few of the 144 weights.
    more = {"sparse": {"density": 0.5}, "dgc": {"fraction": 0.2}}.get(method, {})
    assert train(built(method=method, optimizer=optimizer, **more))[0] < 0.85


@pytest.mark.slow
@pytest.mark.parametrize("method", METHODS)
def test_every_method_takes_its_optimisers_and_two_worker_axes(method):
    taken = METHODS[method].optimizers
    assert len({program(method=method, optimizer=name) for name in taken}) == len(taken)


@pytest.mark.slow
@pytest.mark.parametrize("kind", [MethodOptions, FineTuning])
def test_the_default_trains_like_the_plain_chain(kind):
    rate = learning_rate(SCHEDULE, STEPS)
    adamw = optax.adamw(rate, b2=0.95, weight_decay=0.1, mask=decay_mask)
    plain = optax.chain(
        mean_gradients("data", error_feedback(int8())),
        clip_by_scaling(1.0),  # Optax's clipping rounds differently, and int8 amplifies that
        optax.adam(rate) if kind is FineTuning else adamw,
    )
    got, expected = (train(tx)[1] for tx in (built(kind=kind), plain))
    jax.tree.map(np.testing.assert_array_equal, got.params, expected.params)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("base", "change"),
    [
        ({"method": "local"}, {"every": 4}),
        ({"method": "local"}, {"codec": "int4"}),
        ({"method": "diloco"}, {"outer_rate": 0.3}),
        ({"method": "diloco"}, {"outer_momentum": 0.0}),
        ({"method": "streaming-diloco"}, {"fragments": 3}),
        ({"method": "streaming-diloco"}, {"delay": 10}),
        ({"method": "streaming-diloco"}, {"mixing": 0.5}),
        ({"method": "sparse"}, {"density": 0.5}),
        ({"method": "sparse"}, {"delay": 3}),
        ({"method": "elastic"}, {"elasticity": 0.1}),
        ({"method": "admm"}, {"rho": 1.0}),
        ({"method": "gossip"}, {"graph": "complete"}),
        ({"method": "choco"}, {"gamma": 0.2}),
        ({"method": "server"}, {"every": 4}),
        ({"method": "backup"}, {"backups": 2}),
        ({"method": "one-bit-adam"}, {"freeze_step": 30}),
        ({"method": "zero-one-adam"}, {"every": 1}),
        ({"optimizer": "sgd"}, {"momentum": 0.0}),
    ],
    ids=lambda given: "-".join(f"{name}={value}" for name, value in given.items()),
)
def test_a_setting_changes_the_program(base, change):
    assert program(**base) != program(**base | change)


@pytest.mark.slow
def test_equal_options_give_the_same_program():
    assert program(method="diloco") == program(method="diloco", outer_rate=0.7, every=10)


@pytest.mark.slow
def test_the_logged_norm_is_that_of_the_mean_gradient_before_clipping():
    options = MethodOptions(codec="none", clip=1e-3)
    tx = build_optimizer(options, STEPS, "data", WORKERS)
    init, step = make_step(loss_fn, tx, make_mesh({"data": WORKERS}, devices=jax.devices()[:4]))
    batch = np.random.default_rng(1).normal(size=(8, 8)).astype("f4")
    expected = optax.tree.norm(jax.grad(loss_fn, has_aux=True)(start(), batch, None)[0])
    np.testing.assert_allclose(step(init(start(), 0), batch)[1]["grad_norm"], expected, rtol=1e-5)


def test_the_clipping_has_the_result_and_the_state_of_optax():
    ours, theirs = clip_by_scaling(2.0), optax.clip_by_global_norm(2.0)
    assert ours.init({}) == theirs.init({})
    both = jax.jit(lambda g: [tx.update(g, tx.init(g))[0] for tx in (ours, theirs)])
    for size in (0, 0.1, 10, np.inf, np.nan):
        found, expected = both({"a": np.float32([3, size]) / 2, "b": np.float32(size)})
        jax.tree.map(lambda x, y: np.testing.assert_allclose(x, y, rtol=3e-7), found, expected)
