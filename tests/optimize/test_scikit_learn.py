"""Objectives compared with scikit-learn's best solvers on its data sets, in f64 and f32.

The relative difference may be 1e-8 in f64, and 1e-5 in f32 from the f64 minimum. SciPy's BFGS is
the reference for losses that scikit-learn does not have.
"""

import functools
import warnings

import jax
import numpy as np
import pytest
import scipy.optimize
from jax.flatten_util import ravel_pytree
from sklearn import datasets, linear_model, svm
from sklearn.exceptions import ConvergenceWarning

from jdml.models.linear import (
    LinearProblem,
    Weights,
    elastic_net,
    l1,
    l2,
    logistic,
    multinomial,
    squared,
)
from jdml.models.linear.losses import poisson, smoothed_hinge, squared_hinge
from jdml.optimize import (
    accelerated,
    coordinate_descent,
    lbfgs,
    newton_cg,
    newton_cholesky,
    proximal,
    saga,
    solve,
)

LAM = 0.01


@functools.cache
def data(name):
    load = {
        "breast cancer": datasets.load_breast_cancer,
        "diabetes": datasets.load_diabetes,
        "wine": datasets.load_wine,
    }[name]
    x, y = load(return_X_y=True)
    spread = x.std(0)
    return (x - x.mean(0)) / np.where(spread > 0, spread, 1), y.astype(float)


def signs(y):
    return np.where(y > np.median(y), 1, -1) if len(np.unique(y)) > 2 else np.where(y > 0, 1, -1)


def by_ridge(problem, x, y):
    # Σ (y - a)² + alpha |w|²
    return linear_model.Ridge(alpha=LAM * len(x) / 2, solver="svd").fit(x, y)


def by_logistic(problem, x, y, tol=1e-10):
    # C Σ φ + |w|²/2, with C in the sample weights, because scikit-learn 1.10 deprecates the
    # argument.
    model = linear_model.LogisticRegression(solver="newton-cholesky", tol=tol, max_iter=1000)
    return model.fit(x, y, np.full(len(x), 1 / (LAM * len(x))))


def by_multinomial(problem, x, y):
    return by_logistic(problem, x, y, tol=1e-9)


def by_svc(problem, x, y):
    # C Σ max(0, 1 - ya)² + |w|²/2; liblinear would penalize an intercept.
    return svm.LinearSVC(
        C=1 / (LAM * len(x)), dual=False, tol=1e-10, max_iter=100000, fit_intercept=False
    ).fit(x, y)


def by_poisson(problem, x, y):
    return linear_model.PoissonRegressor(
        alpha=LAM, solver="newton-cholesky", tol=1e-10, max_iter=1000
    ).fit(x, y)


def by_lasso(problem, x, y):
    # Σ (y - a)² / 2n + alpha |w|_1
    return linear_model.Lasso(alpha=0.5 * 0.5, tol=1e-14, max_iter=100000).fit(x, y)


def by_elastic_net(problem, x, y):
    # ... + alpha (ratio |w|_1 + (1 - ratio)/2 |w|²), which is half of l1 = l2 = 0.5
    return linear_model.ElasticNet(alpha=0.5, l1_ratio=0.5, tol=1e-14, max_iter=100000).fit(x, y)


def by_bfgs(problem, x, y):
    flat, unravel = ravel_pytree(problem.init())
    objective = jax.jit(lambda p: jax.value_and_grad(lambda q: problem.value(unravel(q)))(p))
    found = scipy.optimize.minimize(
        lambda p: [np.asarray(v, np.float64) for v in objective(p)],
        flat,
        jac=True,
        method="L-BFGS-B",
        options={"ftol": 0, "gtol": 1e-11, "maxiter": 10000, "maxfun": 10000},
    )
    return unravel(found.x)


# loss, penalty, intercept, labels, reference
CASES = {
    ("breast cancer", "logistic"): (logistic(), l2(LAM), True, signs, by_logistic),
    ("breast cancer", "squared hinge"): (squared_hinge(), l2(LAM), False, signs, by_svc),
    ("breast cancer", "smoothed hinge"): (smoothed_hinge(0.5), l2(LAM), True, signs, by_bfgs),
    ("wine", "multinomial"): (multinomial(3), l2(LAM), True, np.asarray, by_multinomial),
    ("diabetes", "squared"): (squared(), l2(LAM), True, np.asarray, by_ridge),
    ("diabetes", "poisson"): (poisson(), l2(LAM), True, np.asarray, by_poisson),
    ("diabetes", "lasso"): (squared(), l1(0.5), True, np.asarray, by_lasso),
    ("diabetes", "elastic net"): (
        squared(), elastic_net(0.5, 0.5), True, np.asarray, by_elastic_net
    ),
}  # fmt: skip


def problem_of(case, dtype):
    loss, penalty, intercept, labels, _ = CASES[case]
    x, y = data(case[0])
    return LinearProblem(x.astype(dtype), labels(y), loss, penalty, intercept=intercept)


@functools.cache
def reference(case):
    """The minimum of scikit-learn's objective, in f64."""
    _, _, intercept, labels, fit = CASES[case]
    x, y = data(case[0])
    problem = problem_of(case, np.float64)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", ConvergenceWarning)
        found = fit(problem, x, labels(y))
    if not isinstance(found, Weights):
        w = np.asarray(found.coef_, np.float64)
        several = problem.loss.num_outputs is not None
        b = np.asarray(found.intercept_, np.float64)
        b = b if several else b.reshape(())
        found = Weights(w.T if several else w.ravel(), b if intercept else None)
    return float(problem.value(found))


def methods_of(case):
    penalty = CASES[case][1]
    if not penalty.smooth:
        return [proximal(), coordinate_descent()]
    return [newton_cholesky(), lbfgs()]


@pytest.mark.slow
@pytest.mark.parametrize("case", CASES, ids=", ".join)
def test_objective_in_f64(case):
    problem = problem_of(case, np.float64)
    for method in methods_of(case):
        found = solve(problem, method, tol=1e-7, max_steps=20000)
        assert found.converged, method
        assert found.value == pytest.approx(reference(case), rel=1e-8), method


# The estimators' tests of objectives have the other losses in f32.
IN_F32 = [case for case in CASES if case[1] in ("logistic", "smoothed hinge", "elastic net")]


@pytest.mark.slow
@pytest.mark.parametrize("case", IN_F32, ids=", ".join)
def test_objective_in_f32(case):
    least = reference(case)
    exact = problem_of(case, np.float64)
    with jax.enable_x64(False):
        problem = problem_of(case, np.float32)
        method = lbfgs() if problem.penalty.smooth else proximal()
        found = solve(problem, method, tol=1e-5 * abs(least), max_steps=300)
        assert found.params.w.dtype == np.float32
    params = jax.tree.map(lambda p: np.asarray(p, np.float64), found.params)
    assert float(exact.value(params)) == pytest.approx(least, rel=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("method", [newton_cg(), accelerated(), saga(batch_size=8)], ids=str)
def test_other_methods_too(method):
    problem = problem_of(("wine", "multinomial"), np.float64)
    found = solve(problem, method, tol=1e-6, max_steps=20000)
    assert found.value == pytest.approx(reference(("wine", "multinomial")), rel=1e-8)
