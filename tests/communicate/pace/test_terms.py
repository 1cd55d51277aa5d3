"""Workers and rule agree on what is pushed and on ADMM's penalty, or the run does not start."""

import numpy as np
import optax
import pytest

from jdml.communicate.pace import (
    AdmmWorker,
    ElasticWorker,
    OptaxTask,
    Rule,
    Server,
    SgdWorker,
    ShardedServer,
    VirtualClock,
    add,
    apply_optimizer,
    async_admm,
    average,
    constant,
    dc_asgd,
    delayed_nesterov,
    hogwild,
    run_threads,
    simulate,
    synchronous,
)
from jdml.communicate.pace.terms import find_sign
from tests.communicate.pace.problems import Quadratic, start

PARAMS = {"w": np.zeros(3, np.float32)}


def make_task(tx):
    return OptaxTask(lambda params, x, key: (params["w"].sum(), {}), tx, lambda worker, index: ())


DESCENDS = make_task(optax.sgd(0.1))
ASCENDS = make_task(optax.identity())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("tx", "sign"),
    [
        (optax.adamw(optax.linear_schedule(0, 0.1, 10), weight_decay=100), -1),
        (optax.noisy_sgd(0.1, eta=1e3, key=0), -1),
        (optax.MultiSteps(optax.sgd(0.1), 4), -1),
        (optax.clip_by_global_norm(1), 1),
        (optax.chain(optax.scale(-1), optax.adam(0.1)), 1),
        (optax.contrib.sam(optax.sgd(0.1), optax.sgd(0.01)), 0),
        (optax.set_to_zero(), 0),
    ],
)
def test_the_sign_of_an_optimizer(tx, sign):
    assert find_sign(tx, {"w": np.full(3, -5, np.float32)}) == sign


@pytest.mark.parametrize(
    ("apply", "worker", "message"),
    [
        (apply_optimizer(optax.sgd(0.1)), SgdWorker(0, DESCENDS), r"optax\.identity\(\)"),
        (dc_asgd(0.1), SgdWorker(0, DESCENDS), "pushes updates, but .* takes gradients"),
        (add(-0.1), ElasticWorker(0, Quadratic(1), 1, 0.5), "pushes updates"),
        (delayed_nesterov(0.7), SgdWorker(0, ASCENDS), "pushes gradients, but .* takes updates"),
        (average(), AdmmWorker(0, Quadratic(1), 1), "or async_admm"),
        (async_admm(1, 1).apply, SgdWorker(0, DESCENDS), "Use AdmmWorker"),
        (async_admm(1, 1).apply, AdmmWorker(0, ASCENDS, 1), "AdmmWorker adds .* gradients"),
        (add(), ElasticWorker(0, ASCENDS, 1, 0.5), "ElasticWorker adds .* gradients"),
        (async_admm(1, 1, 1.0).apply, AdmmWorker(0, Quadratic(1), 1, 5.0), r"5\.0, but .*=1\.0"),
    ],
)
def test_a_mismatch_raises_before_any_step(apply, worker, message):
    rule = Rule(synchronous(), apply)
    with pytest.raises(ValueError, match=message):
        simulate(Server(PARAMS, rule, 1, now=VirtualClock()), [worker], constant(), num_versions=1)
    with pytest.raises(ValueError, match=message):
        run_threads(ShardedServer(PARAMS, rule, 1, 2), [worker], num_versions=1)
    assert worker.num_steps == 0


def test_hogwild_refuses_gradients():
    with pytest.raises(ValueError, match=r"hogwild adds .* gradients"):
        hogwild(PARAMS, ASCENDS, 1, num_steps=1)


def test_gradients_are_summed_at_the_pulled_parameters():
    task = Quadratic(1, gradients=True, noise=0.1)
    server = Server(start(), Rule(synchronous(), add(-0.1)), 1, now=VirtualClock())
    simulate(server, [SgdWorker(0, task, push_every=4)], constant(), num_versions=1)
    summed = sum(task.gradient(0, start()["w"], index) for index in range(4))
    np.testing.assert_allclose(server.params["w"], -0.1 * summed, rtol=1e-12)  # float64


def solve(rule_rho, worker_rhos):
    task = Quadratic(2)
    rule = async_admm(
        2, 1, rule_rho, lambda tree, step: {k: x / (1 + step) for k, x in tree.items()}
    )
    server = ShardedServer(start(), rule, 2, 2, now=VirtualClock())
    workers = [AdmmWorker(k, task, 5, rho) for k, rho in enumerate(worker_rhos)]
    simulate(server, workers, constant(), num_versions=120)
    return server.params["w"], task


@pytest.mark.parametrize(("rule_rho", "rho"), [(3.0, None), (None, 3.0), (3.0, 3.0), (None, None)])
def test_admm_has_one_penalty_wherever_it_is_given(rule_rho, rho):
    found, task = solve(rule_rho, [rho, rho])
    ridge = (task.curvature * task.target).sum(0) / (task.curvature.sum(0) + 1)
    np.testing.assert_allclose(found, ridge, atol=1e-6)  # what 120 rounds leave


def test_workers_with_different_penalties_raise():
    with pytest.raises(ValueError, match=r"worker 1 has rho=3\.0, but .* rho=2\.0"):
        solve(None, [2.0, 3.0])
