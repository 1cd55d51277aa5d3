"""Every solver takes the steps of its paper's formulas, in f64, on numerically difficult data."""

import functools
import itertools

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from jdml.aggregate.linear import (
    cocoa,
    consensus,
    dane,
    feature_cocoa,
    gauss_seidel,
    giant,
    jacobi,
    sharing,
)
from jdml.models.linear import (
    LinearProblem,
    Weights,
    divide,
    elastic_net,
    l1,
    l1_ball,
    l2,
    logistic,
    squared,
)
from jdml.models.linear.penalties import box
from jdml.optimize import (
    accelerated,
    coordinate_descent,
    dual_newton,
    gradient_descent,
    lbfgs,
    newton_cg,
    newton_cholesky,
    proximal,
    quasi_newton,
    saga,
    sdca,
    sdna,
    svrg,
)
from jdml.optimize.base import stationarity
from tests.references.solvers.methods import ALONE, TOGETHER
from tests.references.solvers.primal import bfgs
from tests.references.solvers.problem import uneven

QUICK = (
    "FISTA, restarted",
    "Frank-Wolfe",
    "Newton",
    "Newton-CG",
    "SGD, averaged",
    "SVRG",
    "SAGA",
    "coordinate descent",
    "stochastic quasi-Newton",
    "SDCA, logistic",
    "SDNA",
    "cyclic ascent, smoothed_hinge",
    "cyclic ascent, squared_hinge",
    "CoCoA",
    "GIANT",
    "DANE",
    "consensus ADMM, adaptive, in small units",
    "sharing ADMM",
    "CoCoA by feature",
    "Jacobi",
    "Gauss-Seidel",
)
"""A solver with a wrong factor often still converges, so these find more than convergence does."""


def penalty_of(p):
    if p.l1 and p.l2:
        return elastic_net(p.l1, p.l2)
    return l1(p.l1) if p.l1 else l2(p.l2)


@functools.partial(jax.jit, static_argnums=(1, 2))
def scanned(problem, method, num_steps, state):
    def one(state, _):
        state = method.step(problem, state)
        return state, method.params(problem, state).w

    state, points = jax.lax.scan(one, state, length=num_steps)
    return points, method.measure(problem, state)[0]


def steps_of(problem, method, num_steps):
    """w after each step of the library and the last objective, from one compiled program."""
    method.check(problem)
    state = method.seeded(jax.jit(method.init)(problem, problem.init()))
    return jax.device_get(scanned(problem, method, num_steps, state))


@pytest.mark.parametrize(
    "name",
    [
        name if name in QUICK else pytest.param(name, marks=pytest.mark.slow)
        for name in ALONE | TOGETHER
    ],
)
def test_steps_are_those_of_the_paper(name):
    entry = (ALONE | TOGETHER)[name]
    p = entry.problem
    loss = entry.loss or (squared() if p.loss == "squared" else logistic())
    with jax.enable_x64(True):
        problem = LinearProblem(p.x, p.y, loss, entry.penalty or penalty_of(p), p.s)
        if entry.workers > 1:
            problem = divide(problem, **{entry.by: entry.workers})
        found, objective = steps_of(problem, entry.method, entry.steps)
        wanted = np.stack(list(itertools.islice(entry.reference(p), entry.steps)))
    assert len(wanted) == entry.steps
    assert np.abs(np.diff(wanted[:3], axis=0)).max() > 0  # w changes
    size = np.abs(wanted).max(axis=0) + 1e-3 * np.abs(wanted).max()
    apart = np.abs(found - wanted) / size
    assert apart.max() <= entry.tolerance, apart.max(axis=1)
    if entry.loss is None:  # the reference computes only the squared and the logistic loss
        assert objective == pytest.approx(p.value(found[-1]), rel=1e-9)


@pytest.mark.slow
def test_lbfgs_goes_where_the_matrix_points():
    """Liu & Nocedal 1989: steps along ``-H ∇P`` that satisfy the strong Wolfe conditions."""
    p = uneven("logistic", l2=0.1)
    with jax.enable_x64(True):
        problem = LinearProblem(p.x, p.y, logistic(), l2(p.l2), p.s)
        points = [np.zeros(6), *steps_of(problem, lbfgs(memory=3), 12)[0]]
    slopes = [p.gradient(w) for w in points]
    pairs = []
    for k, (here, there) in enumerate(itertools.pairwise(points)):
        way = -slopes[k] if k == 0 else -bfgs(pairs[-3:]) @ slopes[k]
        moved, slope = there - here, slopes[k] @ (there - here)
        # Features that nearly cancel amplify the rounding errors of H.
        assert moved @ way == pytest.approx(np.linalg.norm(moved) * np.linalg.norm(way), rel=1e-9)
        assert p.value(there) <= p.value(here) + 1e-4 * slope
        assert abs(slopes[k + 1] @ moved) <= 0.9 * abs(slope)
        pairs.append((moved, slopes[k + 1] - slopes[k]))


UNIT = 2.0**-13
"""A power of two: nothing is rounded but what was before."""
DEFAULTS = {
    "gradient_descent": gradient_descent(),
    "accelerated": accelerated(),
    "proximal": proximal(),
    "newton_cg": newton_cg(),
    "newton_cholesky": newton_cholesky(),
    "lbfgs": lbfgs(),
    "sdca": sdca(),
    "sdna": sdna(8),
    "dual_newton": dual_newton(),
    "svrg": svrg(),
    "saga": saga(),
    "coordinate_descent": coordinate_descent(),
    "quasi_newton": quasi_newton(4, 16),
    "cocoa": cocoa(),
    "cocoa, searched": cocoa(gamma="search"),
    "giant": giant(),
    "dane": dane(),
    "consensus": consensus(),
    "sharing": sharing(),
    "feature_cocoa": feature_cocoa(),
    "jacobi": jacobi(),
    "gauss_seidel": gauss_seidel(),
}
BY_FEATURE = ("sharing", "feature_cocoa", "jacobi", "gauss_seidel")
BY_SAMPLE = ("cocoa", "cocoa, searched", "giant", "dane", "consensus")


def in_units(name, p, units):
    """Iterates of 20 steps for each ``(unit of the features, of the labels)``, in the unit 1."""
    found = []
    with jax.enable_x64(True):
        for of_x, of_y in units:
            problem = LinearProblem(of_x * p.x, of_y * p.y, squared(), l2(of_x**2 * p.l2), p.s)
            if name in BY_FEATURE + BY_SAMPLE:
                problem = divide(problem, **{"features" if name in BY_FEATURE else "samples": 2})
            found.append(of_x / of_y * steps_of(problem, DEFAULTS[name], 20)[0])
    return found


@pytest.mark.slow
@pytest.mark.parametrize("name", DEFAULTS)
def test_units_of_features_and_labels_change_no_step(name):
    """``P`` of ``(cX, c² l2)`` at w/c equals ``P`` of ``(X, l2)`` at w, and so do all iterates.

    With the squared loss, ``P`` for labels ``c y`` at c w is c² times that for y at w.
    """
    units = [(1.0, 1.0), (UNIT, 1.0), (1.0, UNIT), (1.0, 1 / UNIT)]
    plain, of_features, *of_labels = in_units(name, uneven("squared", l2=0.1), units)
    # L-BFGS's line search stops at an interval of a fixed length; its iterates differ by 2e-9.
    error = 1e-8 if name == "lbfgs" else 1e-9
    np.testing.assert_allclose(of_features, plain, rtol=error, atol=error * np.abs(plain).max())
    for other in of_labels:
        np.testing.assert_allclose(other, plain, rtol=1e-7, atol=1e-7 * np.abs(plain).max())


@pytest.mark.slow
@pytest.mark.parametrize("name", ["l1", "box", "l1_ball"])
def test_certificates_have_the_gradients_unit(name):
    """Certificates are large far from the minimum, even if large features lead to small weights."""
    p, w, found = uneven("squared"), np.array([3.0, 0, -1, 2, 0, 1]), []
    with jax.enable_x64(True):
        for unit in (1.0, 2.0**20):
            penalty = {"l1": l1(0.1 * unit), "box": box(-3 / unit, 9 / unit)}
            penalty["l1_ball"] = l1_ball(7 / unit)
            problem = LinearProblem(unit * p.x, p.y, squared(), penalty[name], p.s)
            at = Weights(jnp.asarray(w / unit))

            @jax.jit
            def distance(problem, at):
                _, gradient = problem.loss_and_gradient(at)
                return stationarity(problem, at, gradient)

            found.append(float(distance(problem, at)) / unit)
    assert found[1] == pytest.approx(found[0], rel=1e-9)
    assert found[0] > 0.1
