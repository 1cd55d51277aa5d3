"""A loss that says how much it counted: every sample weighs the same, in every method."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jdml import aggregate
from jdml.communicate import error_feedback
from jdml.communicate.codecs import int8, power_sgd
from jdml.communicate.frequency import delayed
from jdml.communicate.topology import ring
from jdml.sharding import collectives, make_mesh
from jdml.train import make_evaluate, make_step, with_count
from tests.support.sharded import assert_step_split

DRAWS = np.random.default_rng(0)
X = DRAWS.normal(size=(16, 8)).astype(np.float32)
# Four workers count 1, 0, 4 and 7.5; their first micro-batches 1, 0, 2 and 0.
MASK = np.float32([1, 0, 0, 0, 0, 0, 0, 0, 1, 1, 1, 1, 0, 2.5, 0, 5])
BATCH = {"x": X, "mask": MASK}
PARAMS = {"w": np.zeros(8, np.float32)}
SGD = optax.sgd(1.0)


def mean_of(rows):
    return MASK[rows] @ X[rows] / MASK[rows].sum()


WHOLE = mean_of(slice(None))


def loss_fn(params, batch, key):
    """Its gradient is minus the mean of the counted rows, and NaN if there are none."""
    count = jnp.sum(batch["mask"])
    mean = batch["mask"] @ batch["x"] / count
    metrics = with_count({"count": mean[1], "jdml.count": mean[2]}, count)
    return mean[0] - params["w"] @ mean, {**metrics, "nested": {"mean": mean}}


def stepped(tx, sizes=None, num_steps=1, batch=BATCH, **options):
    sizes = sizes or {"data": 4}
    mesh = make_mesh(sizes, devices=jax.devices()[: np.prod(list(sizes.values()))])
    init, step = make_step(loss_fn, tx, mesh, **options)
    state = init(PARAMS, 0)
    for _ in range(num_steps):
        state, metrics = jax.block_until_ready(step(state, batch))
    if mesh.size > 1:
        assert_step_split(step, state, batch, whole_over=["fsdp"])
    return np.asarray(state.params["w"]), metrics


def before_sgd(exchange):
    return optax.chain(exchange, SGD)


EXACT = before_sgd(aggregate.mean_gradients("data"))
INT8 = error_feedback(int8(8))
SYNCHRONOUS = {
    "exact": (EXACT, {}),
    "micro-batches": (EXACT, {"accumulate": 2, "mapping": "vmap", "skip_not_finite": True}),
    "one worker": (EXACT, {"sizes": {"data": 1}, "accumulate": 8}),
    "zero": (EXACT, {"sizes": {"data": 4, "fsdp": 2}, "batch_axes": ("fsdp",), "zero": 2}),
    "int8": (before_sgd(aggregate.mean_gradients("data", INT8)), {}),
    "power_sgd": (before_sgd(aggregate.mean_gradients("data", power_sgd(1))), {}),
    "server": (aggregate.parameter_server(SGD, "data"), {}),
    "server int8": (aggregate.parameter_server(SGD, "data", push=INT8, pull=int8(8)), {}),
    "delayed": (before_sgd(delayed(aggregate.mean_gradients("data"))), {"num_steps": 2}),
    "two axes": (
        before_sgd(aggregate.mean_gradients(("slice", "data"))),
        {"sizes": {"slice": 2, "data": 2}, "workers": ("slice", "data")},
    ),
}


@pytest.mark.quick("exact", "micro-batches")
@pytest.mark.parametrize("name", SYNCHRONOUS)
def test_a_synchronous_step_is_that_of_the_whole_batch(name):
    tx, options = SYNCHRONOUS[name]
    moved, metrics = stepped(tx, **options)
    np.testing.assert_allclose(moved, WHOLE, atol=0.03 if "int8" in name else 1e-6)
    found = [metrics["loss"], metrics["count"], metrics["jdml.count"]]
    np.testing.assert_allclose(found, WHOLE[:3], atol=1e-6)
    np.testing.assert_allclose(metrics["nested"]["mean"], WHOLE, atol=1e-6)
    assert set(metrics) - {"skipped"} == {"loss", "count", "jdml.count", "nested"}


@pytest.mark.slow
@pytest.mark.parametrize(
    "tx",
    [
        before_sgd(aggregate.dgc("data", 0.0)),
        aggregate.one_bit_adam("data", 0.1, warmup_steps=5),
    ],
    ids=["dgc", "one_bit_adam"],
)
def test_methods_with_an_optimiser_of_their_own_see_the_whole_batch(tx):
    np.testing.assert_allclose(
        stepped(tx, num_steps=2)[0], stepped(tx, {"data": 1}, num_steps=2)[0], atol=1e-5
    )


@pytest.mark.slow
def test_backup_workers_weigh_the_tokens_that_arrived():
    last_is_late = lambda key, step, num_workers: jnp.arange(num_workers)  # noqa: E731
    moved, _ = stepped(before_sgd(aggregate.backup_workers("data", 1, last_is_late)))
    np.testing.assert_allclose(moved, mean_of(slice(12)), atol=1e-6)


@pytest.mark.slow
def test_workers_are_weighed_within_the_group_that_takes_the_same_steps():
    tx = optax.chain(EXACT, aggregate.average_params("slice", every=2))
    moved, _ = stepped(tx, {"slice": 2, "data": 2}, workers=("slice", "data"))
    halves = [mean_of(slice(8)), mean_of(slice(8, 16))]
    np.testing.assert_allclose(moved, np.repeat(halves, 2, axis=0), atol=1e-6)


@pytest.mark.slow
def test_local_steps_follow_their_own_tokens_and_log_the_loss_of_all():
    tx = optax.chain(SGD, aggregate.average_params("data", every=2))
    moved, metrics = stepped(tx, {"data": 2})
    np.testing.assert_allclose(moved, [mean_of(slice(8)), mean_of(slice(8, 16))], atol=1e-6)
    np.testing.assert_allclose(metrics["loss"], WHOLE[0], atol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize(
    "mix", [aggregate.average_params("data", every=2), aggregate.gossip("data", ring, every=2)]
)
def test_local_steps_gain_no_collective(mix):
    mesh = make_mesh({"data": 4}, devices=jax.devices()[:4])

    def listed(metrics_of):
        def loss(params, batch, key):
            return jnp.mean(batch["x"] @ params["w"]), metrics_of(batch)

        init, step = make_step(loss, optax.chain(SGD, mix), mesh)
        compiled = step.lower(init.abstract(PARAMS), BATCH).compile()
        return [c.kind for c in collectives(compiled, mesh)]

    assert listed(lambda b: with_count({}, jnp.sum(b["mask"]))) == listed(lambda b: {})


@pytest.mark.slow
def test_a_batch_that_counts_nothing_moves_nothing():
    moved, metrics = stepped(EXACT, batch={"x": X, "mask": 0 * MASK}, accumulate=2)
    assert not moved.any()
    assert metrics["loss"] == 0


def test_an_evaluation_does_not_depend_on_the_size_of_its_batches():
    evaluate = make_evaluate(loss_fn, make_mesh({"data": 1}, devices=jax.devices()[:1]))
    batches = [{"x": X[i : i + 4], "mask": MASK[i : i + 4]} for i in range(0, 16, 4)]
    found = evaluate(PARAMS, batches)
    assert set(found) == {"val_loss", "val_count", "val_jdml.count", "val_nested/mean"}
    np.testing.assert_allclose(found["val_loss"], WHOLE[0], atol=1e-6)
    np.testing.assert_allclose(found["val_nested/mean"], WHOLE, atol=1e-6)
    with pytest.warns(UserWarning, match="counted nothing in 1 batch,"):
        assert np.isnan(evaluate(PARAMS, batches[1:2])["val_loss"])


def test_a_count_is_a_scalar():
    with pytest.raises(ValueError, match=r"shape \(16,\); expected a scalar"):
        with_count({}, MASK)
