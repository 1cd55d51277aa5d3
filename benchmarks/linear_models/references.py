"""Problems with every loss on a data set, and scikit-learn's most precise solver for each.

Labels of every kind are derived from the same target: whether it is above the middle of its range;
its classes (for a continuous target, its thirds); the target with mean 0 and standard deviation 1;
and counts, from its range divided into eight parts. Penalties are l2 of a given strength; l1 with a
tenth of the strength at which all weights are 0 (lasso); or half of that with l2 (elastic net).
scikit-learn has no smoothed hinge, so SciPy's L-BFGS-B on an objective in NumPy is used instead.
The intercept is not penalized. Losses for which liblinear would penalize it have no intercept.
"""

import time
import warnings
from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np
import scipy.optimize
import scipy.sparse
from sklearn import linear_model, svm

from jdml.models.linear import (
    LinearProblem,
    Weights,
    elastic_net,
    hinge,
    l1,
    l2,
    logistic,
    multinomial,
    squared,
)
from jdml.models.linear.losses import poisson, smoothed_hinge, squared_hinge

GAMMA = 0.5
"""Parameter of the smoothed hinge."""
SMALL = 256
"""Maximum number of parameters for methods with an explicit Hessian."""


class Case(NamedTuple):
    """A loss on a data set.

    Attributes:
      x: ``[n, d]`` in f64, dense or CSR.
      y: Labels in the form that the loss requires.
      loss, penalty, intercept: As in ``LinearProblem``.
      strength: λ of the l2 penalty.
      fit: ``case -> a fitted model of scikit-learn, or Weights``.
    """

    x: Any
    y: np.ndarray
    loss: Any
    penalty: Any
    intercept: bool
    strength: float
    fit: Callable[[Case], Any]

    def problem(self, dtype: Any = np.float64) -> LinearProblem:
        return LinearProblem(
            self.x.astype(dtype), self.y, self.loss, self.penalty, intercept=self.intercept
        )

    @property
    def num_params(self) -> int:
        return self.x.shape[1] * (self.loss.num_outputs or 1)

    @property
    def by_matrix(self) -> bool:
        """Whether Newton's method with an explicit Hessian is suitable."""
        return self.num_params <= SMALL


def signs(target: np.ndarray) -> np.ndarray:
    return np.where(target > (target.min() + target.max()) / 2, 1.0, -1.0)


def classes(target: np.ndarray) -> np.ndarray:
    found, numbers = np.unique(target, return_inverse=True)
    if len(found) <= 10:
        return numbers
    return np.searchsorted(np.quantile(target, [1 / 3, 2 / 3]), target)


def numbers(target: np.ndarray) -> np.ndarray:
    return (target - target.mean()) / target.std()


def counts(target: np.ndarray) -> np.ndarray:
    low, high = target.min(), target.max()
    return np.floor(8 * (target - low) / (high - low))


def cases(x: Any, target: np.ndarray, strength: float) -> dict[str, Case]:
    """One case for each loss."""
    y = numbers(target)
    # With an intercept, all weights are 0 if l1 is at least this large.
    largest = 2 * np.abs(x.T @ y).max() / len(y)
    lasso, half = l1(0.1 * largest), elastic_net(0.05 * largest, strength)
    kinds = classes(target)
    ridge = l2(strength)
    of_each = {
        "ridge": (y, squared(), ridge, True, _ridge),
        "lasso": (y, squared(), lasso, True, _coordinates),
        "elastic net": (y, squared(), half, True, _coordinates),
        "logistic": (signs(target), logistic(), ridge, True, _logistic),
        "multinomial": (kinds, multinomial(int(kinds.max()) + 1), ridge, True, _logistic),
        "hinge": (signs(target), hinge(), ridge, False, _hinge),
        "squared hinge": (signs(target), squared_hinge(), ridge, False, _squared_hinge),
        "smoothed hinge": (signs(target), smoothed_hinge(GAMMA), ridge, True, _smoothed_hinge),
        "poisson": (counts(target), poisson(), ridge, True, _poisson),
    }
    return {
        name: Case(x, labels, loss, penalty, intercept, strength, fit)
        for name, (labels, loss, penalty, intercept, fit) in of_each.items()
    }


def reference(case: Case) -> tuple[Weights, float]:
    """Weights from the most precise other solver, and its time in seconds."""
    with warnings.catch_warnings():
        # The tolerances are below what a solver can reach, so it warns; only its result matters.
        warnings.simplefilter("ignore")
        began = time.perf_counter()
        found = case.fit(case)
        seconds = time.perf_counter() - began
    if isinstance(found, Weights):
        return found, seconds
    w, b = np.asarray(found.coef_), np.asarray(found.intercept_)
    if case.loss.num_outputs is None:
        w, b = w.ravel(), b.reshape(())
    elif case.loss.num_outputs == 2:
        # There is one column of differences. Half for each class minimizes the penalty.
        w, b = np.vstack([-w / 2, w / 2]).T, np.concatenate([-b / 2, b / 2])
    else:
        w = w.T
    return Weights(w, b if case.intercept else None), seconds


def _ridge(case: Case) -> Any:
    # Σ (y - a)² + alpha |w|²
    n = len(case.y)
    small = "svd" if n < 10_000 else "cholesky"
    solver = "sparse_cg" if scipy.sparse.issparse(case.x) else small
    model = linear_model.Ridge(alpha=case.strength * n / 2, solver=solver, tol=1e-13)
    return model.fit(case.x, case.y)


def _coordinates(case: Case) -> Any:
    # Σ (y - a)² / 2n + alpha (ratio |w|_1 + (1 - ratio)/2 |w|²), half of ours
    one, two = float(case.penalty.l1), float(case.penalty.l2)
    wide = case.x.shape[1] > 1000
    model = linear_model.ElasticNet(
        alpha=(one + two) / 2, l1_ratio=one / (one + two), tol=1e-11 if wide else 1e-13,
        max_iter=500 if wide else 5000, precompute=not wide,
    )  # fmt: skip
    x = scipy.sparse.csc_array(case.x) if scipy.sparse.issparse(case.x) else case.x
    return model.fit(x, case.y)


def _logistic(case: Case) -> Any:
    # C Σ φ + |w|²/2, with C in the samples' weights, because scikit-learn 1.10 deprecates the
    # argument. With two classes as a multinomial problem, w is the difference of their weights.
    # With half of it for each class, |w|² is half as large.
    scale = 2 if case.loss.num_outputs == 2 else 1
    model = linear_model.LogisticRegression(
        solver="newton-cholesky" if case.by_matrix else "newton-cg", tol=1e-9, max_iter=1000
    )
    return model.fit(case.x, case.y, np.full(len(case.y), scale / (case.strength * len(case.y))))


def _hinge(case: Case) -> Any:
    # C Σ max(0, 1 - ya) + |w|²/2
    n = len(case.y)
    model = svm.LinearSVC(
        C=1 / (case.strength * n), loss="hinge", dual=True, tol=1e-10, fit_intercept=False,
        max_iter=300 if n > 10_000 else 100_000, random_state=4,
    )  # fmt: skip
    return model.fit(case.x, case.y)


def _squared_hinge(case: Case) -> Any:
    model = svm.LinearSVC(
        C=1 / (case.strength * len(case.y)), dual=False, tol=1e-10, fit_intercept=False,
        max_iter=10_000,
    )  # fmt: skip
    return model.fit(case.x, case.y)


def _smoothed_hinge(case: Case) -> Weights:
    x, y, n = case.x, case.y, len(case.y)

    def objective(params: np.ndarray) -> tuple[float, np.ndarray]:
        w, b = params[:-1], params[-1]
        short = np.maximum(0, 1 - y * (x @ w + b))
        value = np.where(short < GAMMA, short**2 / (2 * GAMMA), short - GAMMA / 2).mean()
        slopes = -y * np.minimum(short / GAMMA, 1) / n
        gradient = np.append(x.T @ slopes + case.strength * w, slopes.sum())
        return value + case.strength / 2 * w @ w, gradient

    found = scipy.optimize.minimize(
        objective, np.zeros(x.shape[1] + 1), jac=True, method="L-BFGS-B",
        options={"ftol": 0, "gtol": 1e-9, "maxiter": 3000, "maxfun": 5000, "maxcor": 30},
    )  # fmt: skip
    return Weights(found.x[:-1], found.x[-1])


def _poisson(case: Case) -> Any:
    model = linear_model.PoissonRegressor(
        alpha=case.strength, tol=1e-10, max_iter=5000,
        solver="newton-cholesky" if case.by_matrix else "lbfgs",
    )  # fmt: skip
    return model.fit(case.x, case.y)
