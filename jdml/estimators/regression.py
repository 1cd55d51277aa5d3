"""Linear regression with a squared loss and several penalties, and Poisson regression."""

from dataclasses import KW_ONLY, dataclass
from typing import Any

import numpy as np
from sklearn.base import RegressorMixin

from jdml.estimators.base import LinearEstimator, penalty_of
from jdml.models.linear import squared
from jdml.models.linear.losses import Loss, poisson
from jdml.models.linear.penalties import Penalty


class _Regressor(RegressorMixin, LinearEstimator):
    def fit(self, X: Any, y: Any, sample_weight: Any = None) -> Any:
        """Fits ``coef_`` and ``intercept_``.

        Args:
          X: ``[n, d]``, dense or SciPy sparse. float32 data is fitted in float32, all other in
            float64. Without an intercept, float32 data with a column of large mean is fitted in
            float64 too.
          y: Targets ``[n]``.
          sample_weight: ``[n]``, >= 0.

        Raises:
          ValueError: a parameter is out of range, the input contains NaN, a target is invalid for
            the loss, or the solver does not support the problem (the message names those that do).
        """
        X, y, weight = self._checked(X, y, sample_weight, y_numeric=True)
        loss, penalty = self._objective(weight.sum())
        (w,), (b,) = self._fit(X, [y], weight, loss, penalty)
        self.coef_, self.intercept_ = w, float(b)
        return self

    def predict(self, X: Any) -> np.ndarray:
        """``Xw + b``, ``[n]``."""
        return self._margins(X)

    def _objective(self, total: float) -> tuple[Loss, Penalty]:
        """The loss and the penalty, for sample weights with the sum ``total``.

        The solvers minimize the weighted mean loss plus the penalty. ``squared()`` has no factor
        1/2, and ``penalty_of(a, b)`` is ``a |w|_1 + b/2 |w|²``. Subclasses rescale ``alpha`` to
        match their documented objectives.
        """
        raise NotImplementedError


class LinearRegression(_Regressor):
    """Least squares: ``min Σ_i s_i (y_i - x_iᵀw - b)²``.

    If columns are linearly dependent, "auto" finds the minimum with the smallest ``|w|``.

    Args:
      fit_intercept: Whether to fit an intercept b, which is never penalized.
      solver: "auto" (``base.method_for`` defines the choice), a method of ``jdml.optimize``, or its
        name. A solver that does not support the problem raises an error that names those that do.
        Primal methods see columns of unusual size rescaled to about 1; their step sizes and
        certificates refer to these columns.
      tol: Relative tolerance for the solver's certificate: a gradient norm relative to a bound on
        its value at ``w = 0``, or a duality gap relative to the objective at ``w = 0``. Values
        below 16 machine epsilons (4 for a duality gap) are raised to that limit.
      max_iter: Maximum number of iterations; by default 100 for Newton's methods, 10,000 for
        others.
      random_state: Seed of randomized solvers.
      verbose: Whether to show a line of progress.

    Attributes:
      coef_: Weights ``[d]``.
      intercept_: A float.
      n_iter_: Number of iterations.
      certificate_: The solver's certificate of accuracy at the result.
      n_features_in_, feature_names_in_: As in scikit-learn.
    """

    def _objective(self, total):
        return squared(), penalty_of(0, 0)


@dataclass(eq=False, repr=False)
class _Penalised(_Regressor):
    """Base class of regressors with a penalty of strength ``alpha >= 0``."""

    alpha: float = 1.0


class Ridge(_Penalised):
    """Ridge regression: ``min Σ_i s_i (y_i - x_iᵀw - b)² + alpha |w|²``.

    Args:
      alpha: Strength of the penalty, >= 0.

    Other arguments and attributes: see :class:`LinearRegression`.
    """

    def _objective(self, total):
        return squared(), penalty_of(0, 2 * self._number("alpha") / total)


class Lasso(_Penalised):
    """Lasso regression: ``min Σ_i s_i (y_i - x_iᵀw - b)² / (2 Σ_i s_i) + alpha |w|_1``.

    Args:
      alpha: Strength of the penalty, >= 0.

    Other arguments and attributes: see :class:`LinearRegression`.
    """

    def _objective(self, total):
        return squared(), penalty_of(2 * self._number("alpha"), 0)


@dataclass(eq=False, repr=False)
class ElasticNet(_Penalised):
    """Elastic net: squared loss with an l1 and an l2 penalty.

    It minimizes ``Σ_i s_i (y_i - x_iᵀw - b)² / (2 Σ_i s_i) + alpha (r |w|_1 + (1 - r)/2 |w|²)``.

    Args:
      alpha: Strength of the penalty, >= 0.
      l1_ratio: r, in [0, 1].

    Other arguments and attributes: see :class:`LinearRegression`.
    """

    _: KW_ONLY
    l1_ratio: float = 0.5

    def _objective(self, total):
        alpha, ratio = self._number("alpha"), self._number("l1_ratio", most=1)
        return squared(), penalty_of(2 * alpha * ratio, 2 * alpha * (1 - ratio))


class PoissonRegressor(_Penalised):
    """Poisson regression, for counts ``y >= 0`` with the mean ``e^a``, ``a = xᵀw + b``.

    It minimizes ``Σ_i s_i (e^{a_i} - y_i a_i) / Σ_i s_i + alpha/2 |w|²``.

    Args:
      alpha: Strength of the penalty, >= 0.

    Other arguments and attributes: see :class:`LinearRegression`.
    """

    def __sklearn_tags__(self):
        tags = super().__sklearn_tags__()
        tags.target_tags.positive_only = True
        return tags

    def _objective(self, total):
        return poisson(), penalty_of(0, self._number("alpha"))

    def predict(self, X: Any) -> np.ndarray:
        """The predicted means ``e^{Xw + b}``, ``[n]``."""
        return np.exp(self._margins(X))

    def score(self, X: Any, y: Any, sample_weight: Any = None) -> float:
        """D², the fraction of the deviance that the model explains; the best value is 1."""
        from sklearn.metrics import d2_tweedie_score

        return d2_tweedie_score(y, self.predict(X), sample_weight=sample_weight, power=1)
