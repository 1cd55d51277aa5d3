"""Linear classifiers: logistic regression and support vector machines."""

import math
from collections.abc import Mapping
from dataclasses import KW_ONLY, dataclass, field
from typing import Any, Self

import numpy as np
import scipy.special
from sklearn.base import ClassifierMixin
from sklearn.utils.class_weight import compute_class_weight
from sklearn.utils.multiclass import check_classification_targets

from jdml._checks import check_choice, refuse
from jdml.estimators.base import LinearEstimator, penalty_of
from jdml.models.linear import hinge, logistic, multinomial
from jdml.models.linear.losses import Loss, smoothed_hinge, squared_hinge


@dataclass(eq=False, repr=False)
class LinearClassifier(ClassifierMixin, LinearEstimator):
    _: KW_ONLY
    class_weight: Mapping[Any, float] | str | None = None

    classes_: np.ndarray = field(init=False)

    def _checked_classes(self, X: Any, y: Any, sample_weight: Any) -> tuple[Any, Any, Any]:
        """Validates the data and sets ``classes_``.

        Returns:
          X, the class index of each sample, and the sample weights times the class weights.
        """
        X, y, weight = self._checked(X, y, sample_weight)
        check_classification_targets(y)
        self.classes_, class_ids = np.unique(y, return_inverse=True)
        if len(self.classes_) < 2:
            raise ValueError(
                f"{type(self).__name__}: y has one class, {self.classes_[0]!r}; expected at least "
                "two classes."
            )
        if self.class_weight is None:
            return X, class_ids, weight
        if isinstance(self.class_weight, str) and self.class_weight == "balanced":
            # Scales the sample weights so that all classes have the same total weight.
            totals = np.bincount(class_ids, weight)
            factors = weight.sum() / (len(totals) * np.where(totals > 0, totals, 1))
        else:
            factors = compute_class_weight(self.class_weight, classes=self.classes_, y=y)
            if not (np.isfinite(factors) & (factors >= 0)).all():
                refuse(type(self).__name__, "class_weight", self.class_weight, "numbers >= 0")
        weight = weight * factors[class_ids]
        if not weight.any():
            raise ValueError(
                f"{type(self).__name__}(class_weight={self.class_weight!r}): expected a weight > 0 "
                "for at least one class of y."
            )
        return X, class_ids, weight

    def _keep(self, w: np.ndarray, b: np.ndarray) -> Self:
        self.coef_, self.intercept_ = w, b
        return self

    def decision_function(self, X: Any) -> np.ndarray:
        """Decision values: ``[n]``, positive for ``classes_[1]``, or ``[n, classes]``."""
        margins = self._margins(X)
        return margins[:, 0] if margins.shape[1] == 1 else margins

    def predict(self, X: Any) -> np.ndarray:
        """The class with the largest decision value, ``[n]``."""
        margins = self.decision_function(X)
        class_ids = (margins > 0).astype(int) if margins.ndim == 1 else margins.argmax(axis=1)
        return self.classes_[class_ids]


@dataclass(eq=False, repr=False)
class LogisticRegression(LinearClassifier):
    """Logistic regression: ``min Σ_i s_i φ(x_iᵀw + b, y_i) + alpha (r |w|_1 + (1 - r)/2 |w|²)``.

    s are the sample weights. For two classes the loss φ is ``log(1 + e^{-ya})`` with ``y = ±1``;
    for more it is ``log Σ_c e^{a_c} - a_y``, with a separate w and b for each class.

    Args:
      penalty: "elasticnet"; "l2" (r = 0) or "l1" (r = 1); None for no penalty.
      alpha: Strength of the penalty, >= 0. None uses ``1 / C``.
      C: Inverse strength of the penalty, ``1 / alpha``, > 0 or infinity, as in scikit-learn before
        1.10.
      l1_ratio: r, in [0, 1].
      fit_intercept: Whether to fit an intercept b, which is never penalized.
      class_weight: Factors of the sample weights by class label (1 for missing labels), or
        "balanced": ``Σ s / (classes · Σ_{i of the class} s_i)``.
      solver, tol, max_iter, random_state, verbose: See :class:`LinearRegression`.

    Attributes:
      classes_: The class labels, ``[classes]``, sorted.
      coef_: Weights ``[1, d]`` for ``classes_[1]``, or ``[classes, d]``.
      intercept_: ``[1]`` or ``[classes]``.
      n_iter_: Number of iterations.
      certificate_: The solver's certificate of accuracy at the result.
      n_features_in_, feature_names_in_: As in scikit-learn.
    """

    penalty: str | None = "elasticnet"
    _: KW_ONLY
    alpha: float | None = None
    C: float = 1.0
    l1_ratio: float = 0.0

    def fit(self, X: Any, y: Any, sample_weight: Any = None) -> LogisticRegression:
        """Fits ``coef_`` and ``intercept_``.

        Args:
          X: ``[n, d]``, dense or SciPy sparse. float32 data is fitted in float32, all other in
            float64. Without an unpenalized intercept, float32 data with a column of large mean is
            fitted in float64 too.
          y: Class labels ``[n]`` of any type, with at least two different values.
          sample_weight: ``[n]``, >= 0.

        Raises:
          ValueError: a parameter is out of range, the input contains NaN, the labels are not
            classes, or the solver does not support the problem (the message names those that do).
        """
        ratio = self._ratio()
        strength = 0.0 if ratio is None else self._alpha()
        X, class_ids, weight = self._checked_classes(X, y, sample_weight)
        strength /= weight.sum()
        penalty = penalty_of(strength * (ratio or 0), strength * (1 - (ratio or 0)))
        if len(self.classes_) == 2:
            coef_and_intercept = self._fit(X, [2.0 * class_ids - 1], weight, logistic(), penalty)
        else:
            coef_and_intercept = self._fit(
                X, [class_ids], weight, multinomial(len(self.classes_)), penalty
            )
        return self._keep(*coef_and_intercept)

    def _alpha(self) -> float:
        C = self._number("C", above=0, most=math.inf)
        if self.alpha is None:
            return 1 / C
        if C != 1:
            raise ValueError(
                f"LogisticRegression(alpha={self.alpha!r}, C={self.C!r}): expected only one of "
                "them, because C is 1 / alpha."
            )
        return self._number("alpha")

    def _ratio(self) -> float | None:
        """Returns the validated l1 ratio that ``penalty`` implies, or None without a penalty."""
        ratio = self._number("l1_ratio", most=1)
        penalties = ("elasticnet", "l2", "l1", None)
        check_choice("LogisticRegression", "penalty", self.penalty, penalties)
        if self.penalty is None:
            return None
        if self.penalty == "elasticnet":
            return ratio
        fixed = {"l2": 0.0, "l1": 1.0}[self.penalty]
        if ratio not in (0, fixed):
            raise ValueError(
                f"LogisticRegression(penalty={self.penalty!r}, l1_ratio={ratio:g}): the two "
                "contradict each other; leave one of them out."
            )
        return fixed

    def predict_proba(self, X: Any) -> np.ndarray:
        """Probabilities ``[n, classes]``, in the order of ``classes_``."""
        margins = self.decision_function(X)
        if margins.ndim == 1:
            return np.stack([scipy.special.expit(-margins), scipy.special.expit(margins)], axis=1)
        return scipy.special.softmax(margins, axis=1)

    def predict_log_proba(self, X: Any) -> np.ndarray:
        """Logarithms of the probabilities, ``[n, classes]``."""
        margins = self.decision_function(X)
        if margins.ndim == 1:
            return -np.logaddexp(0, np.stack([margins, -margins], axis=1))
        return scipy.special.log_softmax(margins, axis=1)


@dataclass(eq=False, repr=False)
class LinearSVC(LinearClassifier):
    """Linear support vector classifier: ``min C Σ_i s_i φ(y_i (x_iᵀw + b)) + |w|²/2``.

    With ``penalty="l1"`` the last term is ``|w|_1``. More than two classes are fitted one against
    the rest.

    For ``loss="hinge"``, which is solved through its dual, the intercept is treated as in
    liblinear: X gets an additional column with the value ``intercept_scaling``, and b is this value
    times the column's weight, so that ``(b / intercept_scaling)²/2`` is penalized as well. For the
    other losses the intercept is not penalized, and ``intercept_scaling`` is unused.
    (scikit-learn's ``LinearSVC`` penalizes it for all losses.)

    Args:
      penalty: "l2" or "l1"; the hinge loss requires "l2".
      loss: "squared_hinge", "hinge" or "smoothed_hinge" (a differentiable approximation).
      smoothing: Width of the interval in which the hinge is smoothed, > 0.
      C: Weight of the loss relative to the penalty, > 0.
      fit_intercept: Whether to fit an intercept b.
      intercept_scaling: > 0. For the hinge loss, larger values penalize the intercept less and make
        the solver slower.
      class_weight: See :class:`LogisticRegression`.
      solver, tol, max_iter, random_state, verbose: See :class:`LinearRegression`.

    Attributes:
      classes_: The class labels, ``[classes]``, sorted.
      coef_: Weights ``[1, d]`` for ``classes_[1]``, or ``[classes, d]``.
      intercept_: ``[1]`` or ``[classes]``.
      n_iter_, certificate_: The largest number of iterations and the largest certificate of all
        classes.
      n_features_in_, feature_names_in_: As in scikit-learn.
    """

    penalty: str = "l2"
    loss: str = "squared_hinge"
    _: KW_ONLY
    smoothing: float = 1.0
    C: float = 1.0
    intercept_scaling: float = 1.0

    def fit(self, X: Any, y: Any, sample_weight: Any = None) -> LinearSVC:
        """Fits ``coef_`` and ``intercept_``; see ``LogisticRegression.fit`` for the arguments."""
        loss = self._loss()
        check_choice("LinearSVC", "penalty", self.penalty, ("l2", "l1"))
        if self.penalty == "l1" and not loss.differentiable:
            raise ValueError(
                "LinearSVC(penalty='l1', loss='hinge'): this combination is not supported; use "
                "loss='squared_hinge' or 'smoothed_hinge', or penalty='l2'."
            )
        C = self._number("C", above=0)
        intercept_scaling = self._number("intercept_scaling", above=0)
        X, class_ids, weight = self._checked_classes(X, y, sample_weight)
        strength = 1 / (C * weight.sum())
        penalty = penalty_of(strength, 0) if self.penalty == "l1" else penalty_of(0, strength)
        positive = [1] if len(self.classes_) == 2 else range(len(self.classes_))
        targets = [np.where(class_ids == class_id, 1.0, -1.0) for class_id in positive]
        intercept_scaling = 0.0 if loss.differentiable else intercept_scaling
        return self._keep(*self._fit(X, targets, weight, loss, penalty, intercept_scaling))

    def _loss(self) -> Loss:
        if self.loss == "smoothed_hinge":
            return smoothed_hinge(self._number("smoothing", above=0))
        check_choice("LinearSVC", "loss", self.loss, ("squared_hinge", "hinge", "smoothed_hinge"))
        return hinge() if self.loss == "hinge" else squared_hinge()
