"""Without a codec, float64 and complex leaves keep their precision."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jdml
from jdml import aggregate
from jdml.communicate import Wire, all_reduce_mean, error_feedback
from jdml.communicate.codecs import int8
from jdml.communicate.collectives.all_reduce import TOPOLOGIES
from jdml.communicate.piggybacked_metrics import PiggybackedMetrics
from jdml.sharding import make_mesh
from jdml.train import make_step
from tests.aggregate.methods import METHODS

pytestmark = pytest.mark.slow

X = np.random.default_rng(0).normal(size=(6, 128))
Z = X + 1j * X[:, ::-1]
AXES = ("slow", "fast")


@pytest.fixture(autouse=True)
def x64():
    # The context manager would not reach the threads in which the Trainer compiles.
    jax.config.update("jax_enable_x64", True)
    yield
    jax.config.update("jax_enable_x64", False)


def on_workers(function, tree):
    mesh = make_mesh({"slow": 3, "fast": 2}, devices=jax.devices()[:6])
    return jax.jit(jax.shard_map(function, mesh=mesh, in_specs=jax.P(AXES), out_specs=jax.P()))(
        tree
    )


def assert_exact(found, expected):
    """Allows for another order of summation in the expected dtype."""
    tolerance = 16 * np.finfo(expected.dtype).eps
    np.testing.assert_allclose(found, expected, rtol=0, atol=tolerance, strict=True)


@pytest.mark.parametrize("topology", TOPOLOGIES)
def test_each_topology_keeps_the_dtypes_of_a_mixed_tree(topology):
    tree = [X.astype("f4"), X, X.astype("f2"), Z, Z[:, 0].astype("c8"), Z[:, :0]]
    means = on_workers(lambda tree: all_reduce_mean(tree, AXES, None, topology), tree)
    for mean, leaf in zip(means, tree, strict=True):
        assert_exact(mean[0], leaf.mean(0))


@pytest.mark.parametrize("codec", [None, int8(), error_feedback(int8())], ids=str)
def test_uncompressed_leaves_and_metrics_keep_their_dtypes(codec):
    tx = aggregate.mean_gradients(AXES, codec, uncompressed=codec and "real|complex")

    def update(grads):
        metrics = PiggybackedMetrics(grads["real"][0].astype("f4"), AXES)
        means, state = tx.update(grads, tx.init(grads), wire=Wire(None, cargo=metrics))
        assert all(residual.dtype == "f4" for residual in jax.tree.leaves(state))
        return means, metrics.means()

    means, metrics = on_workers(update, {"real": X, "complex": Z, "other": X})
    assert_exact(means["real"][0], X.mean(0))
    assert_exact(means["complex"][0], Z.mean(0))
    assert_exact(metrics, X.astype("f4").mean(0))


@pytest.mark.parametrize(
    ("entry_point", "weight"), [("jit", X[0]), ("jit", Z[0]), ("Trainer", X[0])]
)
def test_a_step_equals_plain_jax(entry_point, weight):
    tx = optax.chain(aggregate.mean_gradients("data"), optax.sgd(1.0))
    params = {"w": weight}

    def loss_fn(params, x):
        return jnp.mean(jnp.abs(params["w"] - x) ** 2)

    def train_step(params, opt_state, x):
        updates, opt_state = tx.update(jdml.grad(loss_fn)(params, x), opt_state)
        return optax.apply_updates(params, updates), opt_state

    loss, grads = jax.jit(jax.value_and_grad(loss_fn))(params, X)
    if entry_point == "jit":
        step = jdml.jit(train_step, {"data": 3}, workers="data")
        state = step.init(lambda: (params, tx.init(params)), X)
        trained, _ = step.consensus(step(*state, X))
    else:
        trainer = jdml.Trainer(params, loss_fn, tx, X, mesh={"data": 3})
        assert_exact(trainer.step(X)["loss"], loss)
        trained = trainer.model
    assert_exact(trained["w"], weight - grads["w"])


@pytest.mark.parametrize(
    "name",
    ["average_params H=2", "DiLoCo", "EASGD", "consensus_admm", "gossip", "parameter_server"],
)
def test_a_method_sees_changes_below_the_resolution_of_float32(name):
    """These methods are piecewise linear, so their response to a change is proportional to it."""
    mesh = make_mesh({"data": 3}, devices=jax.devices()[:3])
    tx = METHODS[name].make(optax.sgd(0.1))
    init, step = make_step(lambda w, x, key: (((w - x) ** 2).sum(1).mean(), {}), tx, mesh)

    def train(change):
        state = init(X[0])
        for _ in range(4):
            state, _ = step(state, X + change)
        return np.asarray(state.params)

    assert_exact(train(1e-9) - train(0), (train(1e-6) - train(0)) / 1000)


@pytest.mark.parametrize("name", ["consensus_admm", "DiLoCo", "streaming DiLoCo"])
def test_methods_that_average_weights_refuse_complex_ones(name):
    with pytest.raises(ValueError, match="'w' is complex"):
        METHODS[name].make(optax.sgd(0.1)).init({"w": Z})
