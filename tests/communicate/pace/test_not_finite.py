"""A NaN ends a run, and reaches neither the parameters nor a state that can be saved."""

import jax
import numpy as np
import optax
import pytest

from jdml.communicate import error_feedback
from jdml.communicate.codecs import int8
from jdml.communicate.pace import (
    AdmmWorker,
    ElasticWorker,
    NotFinite,
    Rule,
    Server,
    SgdWorker,
    ShardedServer,
    VirtualClock,
    add,
    apply_optimizer,
    async_admm,
    asynchronous,
    constant,
    hogwild,
    run_threads,
    simulate,
    synchronous,
)
from jdml.communicate.pace.run_state import whole_state
from tests.communicate.pace.problems import Poisoned, sgd_workers, start


class Remembering(Poisoned):
    """Keeps its last update, as momentum would."""

    def step(self, worker, params, state, index, towards=None):
        update, _, loss = super().step(worker, params, state, index, towards)
        return update, update, loss


def assert_finite(tree):
    arrays = [leaf for leaf in jax.tree.leaves(tree) if isinstance(leaf, np.ndarray | float)]
    assert arrays
    assert all(np.isfinite(array).all() for array in arrays)


@pytest.mark.parametrize(
    ("rule", "make_worker"),
    [
        (Rule(synchronous(), add()), SgdWorker),
        (Rule(asynchronous(), add()), lambda k, task: SgdWorker(k, task, 100, fetch_every=1)),
        (Rule(asynchronous(), add(0.3)), lambda k, task: ElasticWorker(k, task, 2, 0.3)),
        (async_admm(2, 1), lambda k, task: AdmmWorker(k, task, 2)),
    ],
)
def test_a_simulation_ends_with_a_finite_state(rule, make_worker):
    server = ShardedServer(start(), rule, 2, 2, now=VirtualClock())
    workers = [make_worker(k, Remembering(2)) for k in range(2)]
    with pytest.raises(NotFinite, match="worker 1 is not finite"):
        simulate(server, workers, constant(), virtual_seconds=10)
    assert_finite(whole_state(server, workers))


def test_threads_do_not_restart_the_worker():
    server = Server(start(), Rule(synchronous(), add()), 2)
    with pytest.raises(NotFinite, match="worker 1 is not finite"):
        run_threads(server, sgd_workers(Poisoned(2), 2), num_versions=10, on_failure="restart")
    assert server.version == 3


def test_hogwild_names_the_step():
    with pytest.raises(NotFinite, match="thread 1 failed at its step 3"):
        hogwild(start(), Poisoned(2), 2, num_steps=10)


@pytest.mark.parametrize(
    "codec", [None, pytest.param(error_feedback(int8()), marks=pytest.mark.slow)]
)
def test_the_server_does_not_hold_such_a_push(codec):
    server = Server(start(), Rule(synchronous(), add()), 2, push=codec)
    server.register(0)
    server.register(1)
    parcel = server.sender(0)({"w": np.array([1, np.nan, 1])}, 0)
    with pytest.raises(NotFinite, match="worker 0"):
        server.push(0, 0, 0, parcel, server.pull(0).version)
    assert server.snapshot()["held"] == {}


def test_a_rule_that_overflows_keeps_the_parameters():
    params = {"w": np.zeros(3, np.float32)}
    server = Server(params, Rule(synchronous(), apply_optimizer(optax.sgd(1e30))), 1)
    server.register(0)
    with pytest.raises(NotFinite, match="rule has diverged"):
        server.push(0, 0, 0, {"w": np.full(3, 1e30, np.float32)}, server.pull(0).version)
    np.testing.assert_array_equal(server.params["w"], 0)
