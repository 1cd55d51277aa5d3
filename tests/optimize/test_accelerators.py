"""No product of a solver is rounded on GPUs or TPUs, and a GPU's loops take the CPU's steps."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from jdml.models.linear import LinearProblem, elastic_net, l2, multinomial
from jdml.optimize import cyclic_dual_ascent, newton_cg, newton_cholesky
from jdml.optimize.dual import local_sdca
from jdml.optimize.dual.ascent import MANY, samples_of
from jdml.partition.sources import ArrayStream, StreamedRows
from tests.optimize.solvers import NAMES, case_of
from tests.support.as_for_gpus import as_for_gpus
from tests.support.products import rounded_products

ROWS = pytest.mark.parametrize("sparse", [False, True], ids=["dense", "sparse"])


def steps_of(method, num_steps=1):
    def run(problem):
        def one(state, _):
            state = method.step(problem, state)
            return state, state

        last, states = jax.lax.scan(one, method.init(problem, problem.init()), length=num_steps)
        return states, method.measure(problem, last), method.params(problem, last)

    return run


def test_a_product_without_a_precision_is_found_in_a_branch_of_a_loop():
    def turn(_, x):
        return jax.lax.cond(x[0, 0] > 0, lambda: x @ x, lambda: jnp.dot(x, x, precision="highest"))

    (found,) = rounded_products(lambda x: jax.lax.fori_loop(0, 2, turn, x), np.eye(2))
    assert "test_accelerators.py" in found


# Together these use every operation of sparse rows.
ON_SPARSE_ROWS = ("newton_cholesky", "sdca", "sdna", "coordinate_descent", "feature_cocoa")


@pytest.mark.quick("newton_cholesky-dense")
@pytest.mark.parametrize(
    ("name", "rows"),
    [(name, "dense") for name in NAMES] + [(name, "sparse") for name in ON_SPARSE_ROWS],
)
def test_every_product_has_full_precision(name, rows):
    method, problem = case_of(name, rows == "sparse")
    assert not rounded_products(steps_of(method), problem)


@pytest.mark.slow
def test_so_have_those_with_several_classes_and_with_streams():
    x, y = np.random.default_rng(0).normal(size=(12, 3)), np.arange(12) % 3
    for rows in (x, StreamedRows(ArrayStream(x, y, 5))):
        problem = LinearProblem(rows, y, multinomial(3), l2(0.1))
        for method in (newton_cg(), newton_cholesky()):
            assert not rounded_products(steps_of(method), problem)


def assert_same_on_gpus(run, *args):
    """The problems are in f32, where sums in another order differ by a few roundings."""
    got, wanted = as_for_gpus(run)(*args), jax.jit(run)(*args)
    for a, b in zip(jax.tree.leaves(got), jax.tree.leaves(wanted), strict=True):
        np.testing.assert_allclose(a, b, rtol=1e-4, atol=1e-5)
    return wanted


@pytest.mark.each_value
@pytest.mark.quick("shrinking-dense")
@ROWS
@pytest.mark.parametrize("how", ["shrinking", "replace", "cyclic"])
def test_dual_ascent_takes_the_same_steps_on_gpus(how, sparse):
    method, problem = case_of("sdca, replace" if how == "replace" else "sdca", sparse)
    if how == "cyclic":
        method, problem = cyclic_dual_ascent(True), problem.replace(penalty=elastic_net(0.02, 0.05))

    def run(problem):
        states = steps_of(method, 5)(problem)[0]
        order, size, threshold, _ = states.active
        active = jnp.where(jnp.arange(order.shape[1]) < size[:, None], order, 0)
        return states.alpha, states.u, active, threshold, size

    *_, sizes = assert_same_on_gpus(run, problem)
    assert (int(sizes.min()) <= problem.num_samples // 2) == method.shrink  # several passes a step


@pytest.mark.each_value
@pytest.mark.slow
@ROWS
@pytest.mark.parametrize("name", ["coordinate_descent", "feature_cocoa", "cocoa"])
def test_other_loops_take_the_same_steps_on_gpus(name, sparse):
    method, problem = case_of(name, sparse)
    assert_same_on_gpus(lambda problem: steps_of(method, 3)(problem)[1:], problem)


@pytest.mark.slow
def test_a_local_solver_stops_within_a_pass_on_gpus():
    num_steps = 48 + 5

    def run(p):
        start = jnp.zeros(48, p.dtype), jnp.zeros(12, p.dtype)
        return local_sdca(p.loss, samples_of(p), *start, num_steps, jnp.uint32(3))

    assert_same_on_gpus(run, case_of("sdca")[1])


@pytest.mark.slow
def test_many_samples_reach_the_minimum_on_gpus():
    """Here the CPU shuffles runs of samples, so that the steps differ."""
    method, problem = case_of("sdca", samples=MANY + 5)
    _, gap = as_for_gpus(lambda problem: steps_of(method, 20)(problem)[1])(problem)
    assert gap < 1e-5
