"""The methods of ``benchmarks.admm_quality`` get the same task, and the rivals remove drift."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from benchmarks.admm_quality import rivals
from benchmarks.admm_quality.__main__ import count_parts
from benchmarks.admm_quality.models import NOISE_FREE
from benchmarks.admm_quality.training import LocalSteps, Setting, draw_problem, train


@pytest.mark.slow
def test_the_methods_agree_in_the_first_round_which_has_no_correction():
    problem = draw_problem(None, NOISE_FREE, 2, 20, 0, by_class=True)
    targets = problem.train[1][problem.rows]
    assert targets[0].max() <= targets[1].min()
    methods = LocalSteps("SGD", False), LocalSteps("SGD", True), rivals.scaffold
    local, *others = (train(NOISE_FREE, x, 20, 1, problem, Setting(20, 0.1)) for x in methods)
    np.testing.assert_allclose(others, [local, local], rtol=1e-5)  # the means round differently


@pytest.mark.slow
@pytest.mark.parametrize("method", [rivals.scaffold, rivals.fed_dyn, rivals.fed_admm])
def test_a_rival_reaches_the_minimum_that_local_sgd_misses(method):
    setting = Setting(800, 0.4, decays=False, penalty=1.0)
    tx = method(setting, 8)

    def worker(curvature, center):
        def step(_, carry):
            updates, state = tx.update(curvature * (carry[0] - center), carry[1], carry[0])
            return optax.apply_updates(carry[0], updates), state

        return jax.lax.fori_loop(0, setting.steps, step, (jnp.zeros(1), tx.init(jnp.zeros(1))))[0]

    found = jax.vmap(worker, axis_name="data")(jnp.array([1.0, 3.0]), jnp.array([0.0, 4.0]))
    np.testing.assert_allclose(found, 3.0, rtol=1e-5)


def test_a_goal_counts_where_the_losses_first_reach_it():
    losses = np.array([4.0, 2.0, 3.0, 1.0])
    assert count_parts(losses, [3.0, 1.5]) == 1.5 + 3.75
    assert count_parts(losses, [0.5]) == np.inf
