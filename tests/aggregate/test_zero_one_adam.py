"""0/1 Adam in its limit cases, its two schedules, and the bytes of each step."""

import jax
import numpy as np
import optax
import pytest

from jdml.aggregate import mean_gradients, zero_one_adam
from jdml.communicate import error_feedback
from jdml.communicate.codecs import int8
from jdml.sharding import bytes_per_axis, collectives
from tests.aggregate.adam_runs import program, train
from tests.train.problems import make_batch

NEVER = 10**6
VARIANCE, MOMENTUM = "branch.zero_one_adam.variance", "branch.zero_one_adam.momentum"


def one_model(state):
    """The parameters; raises an error unless they are equal on all workers."""

    def first(x):
        np.testing.assert_allclose(x, np.broadcast_to(x[:1], x.shape), atol=1e-7)
        return x[0]

    kernel = state.params["in"]["kernel"]
    return jax.tree.map(first, state.params) if kernel.ndim == 3 else state.params


@pytest.mark.slow
@pytest.mark.parametrize(
    ("schedule", "max_interval"), [(1e-2, 1), (optax.linear_schedule(0.0, 1e-2, 4), 4)]
)
def test_with_both_schedules_at_every_step_it_is_adam(max_interval, schedule):
    """With an exact codec, it equals Adam up to rounding. A rate of 0 loses no momentum."""
    tx = zero_one_adam(
        "data",
        schedule,
        NEVER,
        kappa=NEVER,
        max_interval=max_interval,
        weight_decay=0.1,
        codec=None,
    )
    state, metrics = train(tx, 6)
    adam = optax.chain(mean_gradients("data"), optax.adamw(schedule, weight_decay=0.1))
    expected, _ = train(adam, 6)
    for x, y in zip(
        jax.tree.leaves(one_model(state)), jax.tree.leaves(expected.params), strict=True
    ):
        np.testing.assert_allclose(x, y, atol=1e-6)
    assert metrics[VARIANCE] == 1


@pytest.mark.slow
def test_exchanges_when_its_schedules_say():
    tx = zero_one_adam("data", 1e-2, 10, kappa=2, double_every=4, max_interval=3)
    _, problem, init, step = program(tx)
    state, variances, momenta = init(problem.params, 0), [], []
    for i in range(24):
        before = jax.tree.map(np.asarray, state.opt_state.nu)
        state, metrics = step(state, make_batch(i))
        if metrics[VARIANCE]:
            variances.append(i)
        else:
            jax.tree.map(np.testing.assert_array_equal, before, state.opt_state.nu)
        if metrics[MOMENTUM]:
            momenta.append(i)
            one_model(state)
            assert not any(np.any(u) for u in jax.tree.leaves(state.opt_state.progress))
        else:
            kernel = np.asarray(state.params["in"]["kernel"])
            assert np.abs(kernel - kernel[:1]).max() > 1e-4
    # The variance is updated at intervals of 1, 1, 2, 2, 4 and 4, and is fixed from step 10 on.
    assert variances == [0, 1, 2, 4, 6]
    # The momentum is exchanged in every step up to step 13, then in every second one, and from step
    # 18 on in every third one.
    assert momenta == [*range(13), 14, 16, 19, 22]


@pytest.mark.slow
def test_without_local_steps_there_is_one_model_and_one_momentum():
    def per_worker(max_interval):
        tx = zero_one_adam("data", 1e-2, 3, max_interval=max_interval)
        _, problem, init, _ = program(tx, {"data": 4, "model": 2})
        state = init.abstract(problem.params)
        fields = {"params": state.params, **state.opt_state._asdict()}
        return {
            name
            for name, tree in fields.items()
            if name != "metrics" and any(x.shape[:1] == (4,) for x in jax.tree.leaves(tree))
        }

    assert per_worker(1) == {"residual"}
    assert per_worker(2) == {"residual", "params", "mu", "progress"}


@pytest.mark.slow
def test_a_step_sends_what_its_metrics_say():
    """Bytes are counted for the branches in the metrics. Local steps only send the loss."""
    codec = error_feedback(int8(16))
    tx = zero_one_adam("data", 1e-2, 2, kappa=1, double_every=1, max_interval=4, codec=codec)
    mesh, problem, init, step = program(tx)
    state = init(problem.params, 0)
    listed = collectives(step.lower(state, make_batch(0)).compile(), mesh)
    sent = {}
    for i in range(8):
        state, metrics = step(state, make_batch(i))
        taken = {m.removeprefix("branch."): int(metrics[m]) for m in (VARIANCE, MOMENTUM)}
        sent[tuple(taken.values())] = bytes_per_axis(listed, taken=taken)[("data",)]
    assert sorted(sent) == [(0, 0), (0, 1), (1, 1)]
    numbers = 8 * 16 + 16 + 16 * 4 + 1
    losses = 2 * 4 * 2 * 3 // 4
    assert sent[0, 0] == losses
    # With padding to blocks, the leaves have 224 elements, and the chunk of a worker has four
    # blocks.
    assert sent[0, 1] == losses + 2 * 3 * codec.codec.payload_bytes(4 * 16)
    assert sent[1, 1] - sent[0, 1] == 4 * numbers * 2 * 3 / 4


def test_refuses_what_cannot_work():
    for what in ("freeze_step", "kappa", "double_every", "max_interval"):
        given = {"freeze_step": 5, what: 0}
        with pytest.raises(ValueError, match=f"{what}=0"):
            zero_one_adam("data", 1e-3, **given)
    with pytest.raises(ValueError, match=r"b2=1.0"):
        zero_one_adam("data", 1e-3, 5, b2=1.0)
    with pytest.raises(ValueError, match="zero_one_adam: codec="):
        zero_one_adam("data", 1e-3, 5, codec=int8)
    tx = zero_one_adam("data", 1e-3, 5)
    with pytest.raises(ValueError, match="needs the parameters"):
        tx.update({}, tx.init({}))
