"""Every solver, with a small problem that it supports."""

import numpy as np
import optax
import scipy.sparse

from jdml import optimize
from jdml.aggregate import linear as together
from jdml.models.linear import LinearProblem, divide, hinge, l1, l1_ball, l2, logistic, squared
from jdml.optimize.base import known_methods

SOLVERS = [method.name for method in known_methods()]
NOT_DEFAULT = {
    "sgd": optimize.sgd(optax.sgd(0.1)),
    "sdca, replace": optimize.sdca(replace=True),
    "quasi_newton": optimize.quasi_newton(batch_size=8, hessian_batch=16),
}
NAMES = sorted({*SOLVERS, *NOT_DEFAULT, "coordinate_descent, lasso"})
BY_FEATURE = ("feature_cocoa", "gauss_seidel", "jacobi", "sharing")


def case_of(name, sparse=False, samples=48):
    """``(method, problem)`` in f32."""
    factory, _, variant = name.partition(", ")
    divided = hasattr(together, factory)
    method = NOT_DEFAULT.get(name) or getattr(together if divided else optimize, factory)()
    random = np.random.default_rng(0)
    x = np.float32(random.normal(size=(samples, 12)) * (random.random((samples, 12)) < 0.8))
    y = np.float32(np.where(x[:, :3].sum(1) + random.normal(size=samples) > 0, 1, -1))
    loss, penalty = logistic(), l2(0.05)
    if factory in ("sdca", "cyclic_dual_ascent", "cocoa"):
        loss = hinge()
    elif factory in ("frank_wolfe", "projected"):
        penalty = l1_ball(1.0)
    elif variant == "lasso":
        loss, penalty = squared(), l1(0.01)
    rows = scipy.sparse.csr_array(x) if sparse else x
    problem = LinearProblem(rows, y, loss, penalty, intercept=factory == "coordinate_descent")
    if divided:
        problem = divide(problem, **{"features" if factory in BY_FEATURE else "samples": 2})
    method.check(problem)
    return method, problem
