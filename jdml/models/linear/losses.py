"""Losses of linear models, ``φ(a, y)`` of a margin ``a = xᵀw + b`` and a label.

Each loss is a frozen object with elementwise methods that work under ``jit``. Losses with
``has_dual`` also have the methods for the dual problem

    max_α  D(α) = -(1/n) Σ_i φ*(-α_i) - (λ/2) |w(α)|²,   w(α) = (1/λn) Σ_i α_i x_i,

where ``φ*(u) = sup_a (u a - φ(a))`` and ``y`` is fixed. There is one dual variable ``α_i`` for
each of the n examples, and λ is the strength of the L2 penalty.

References: Shalev-Shwartz & Zhang, "Stochastic Dual Coordinate Ascent Methods for Regularized Loss
Minimization", JMLR 2013; McCullagh & Nelder, "Generalized Linear Models", 1989 (Poisson).
"""

import dataclasses
import math
from typing import ClassVar

import jax
import jax.numpy as jnp
import numpy as np
import numpy.typing as npt

from jdml._checks import abridged, check_number


class Loss:
    """Base class of losses; ``margin`` and ``y`` are ``[n]`` unless a loss states otherwise.

    Attributes:
      name: Name of the factory function.
      smoothness: The largest curvature ``sup φ''``; None if it is not bounded.
      differentiable: Whether ``derivative`` is a gradient; otherwise it is a subgradient.
      quadratic: Whether the curvature is constant for all margins and labels.
      has_dual: Whether the methods for the dual problem exist.
      dual_top: ``yα`` is feasible in ``[0, dual_top]``; None if every α is feasible.
      dual_open: Whether the slope of the dual is infinite at the ends of this range.
      num_outputs: Number of margins per sample; None for a single one, without a dim for it.
    """

    name: ClassVar[str]
    differentiable: ClassVar[bool] = True
    quadratic: ClassVar[bool] = False
    has_dual: ClassVar[bool] = True
    dual_top: ClassVar[float | None] = 1.0
    dual_open: ClassVar[bool] = False

    @property
    def smoothness(self) -> float | None:
        return None

    @property
    def num_outputs(self) -> int | None:
        return None

    def value(self, margin: jax.Array, y: jax.Array) -> jax.Array:
        """``φ(a, y)``, ``[n]``."""
        raise NotImplementedError

    def derivative(self, margin: jax.Array, y: jax.Array) -> jax.Array:
        """``∂φ/∂a``, with the shape of the margin; a subgradient if φ is not differentiable."""
        raise NotImplementedError

    def curvature(self, margin: jax.Array, y: jax.Array) -> jax.Array:
        """``∂²φ/∂a²``, ``[n]``; one of the two values where the second derivative jumps."""
        raise NotImplementedError

    def curvature_product(self, margin: jax.Array, y: jax.Array, change: jax.Array) -> jax.Array:
        """``∂²φ/∂a² · change``, in the margin's shape."""
        return self.curvature(margin, y) * change

    def conjugate(self, alpha: jax.Array, y: jax.Array) -> jax.Array:
        """``φ*(-α)``, ``[n]``; infinite if α is not feasible, with a tolerance for rounding."""
        raise self._no_dual()

    def dual_step(
        self, margin: jax.Array, q: jax.Array, alpha: jax.Array, y: jax.Array
    ) -> jax.Array:
        """The coordinate step Δ of SDCA: ``α_i <- α_i + Δ``, ``w <- w + Δ x_i / λn``.

        It maximizes ``-φ*(-(α + Δ)) - a Δ - q Δ² / 2`` if there is a closed form. Otherwise it is a
        feasible step that does not decrease this function.

        Args:
          margin: ``a = x_iᵀ w``.
          q: ``|x_i|² / λn``, >= 0.
          alpha: ``α_i``, feasible.
          y: The label.
        """
        raise self._no_dual()

    def dual_slope(self, alpha: jax.Array, y: jax.Array) -> jax.Array:
        """``∂(-φ*(-α)) / ∂α``; minus the margin, it is n times the dual's derivative by ``α_i``."""
        raise self._no_dual()

    def dual_curvature(self, alpha: jax.Array, y: jax.Array) -> jax.Array:
        """``∂²φ*(-α) / ∂α²``, >= 0."""
        raise self._no_dual()

    def dual_point(self, margin: jax.Array, y: jax.Array) -> jax.Array:
        """``-φ'(a)``, a feasible α; it is optimal if the margin is that of the optimal weights."""
        if not self.has_dual:
            raise self._no_dual()
        return -self.derivative(margin, y)

    def check_labels(self, y: npt.ArrayLike) -> None:
        """Raises ``ValueError`` if the loss does not support these labels."""
        raise NotImplementedError

    def _no_dual(self) -> ValueError:
        return ValueError(
            f"{self.name}() does not support dual methods; expected one of squared, logistic, "
            "hinge, squared_hinge, smoothed_hinge. Use a primal method for it."
        )


class _QuadraticDual(Loss):
    """Base class of the losses with ``φ*(-α) = γ α²/2 - α y`` for feasible α; γ >= 0."""

    gamma: float

    @property
    def smoothness(self) -> float | None:
        return 1 / self.gamma if self.gamma else None

    def conjugate(self, alpha, y):
        if self.dual_top is None:
            return self.gamma * alpha**2 / 2 - alpha * y
        b, feasible = _within(y * alpha, self.dual_top)
        return jnp.where(feasible, self.gamma * b**2 / 2 - b, jnp.inf)

    def dual_slope(self, alpha, y):
        return y - self.gamma * alpha

    def dual_curvature(self, alpha, y):
        return jnp.full_like(alpha, self.gamma)


@dataclasses.dataclass(frozen=True)
class Squared(_QuadraticDual):
    name = "squared"
    quadratic = True
    dual_top = None
    gamma = 0.5

    def value(self, margin, y):
        return (margin - y) ** 2

    def derivative(self, margin, y):
        return 2 * (margin - y)

    def curvature(self, margin, y):
        return jnp.full_like(margin, 2.0)

    def dual_step(self, margin, q, alpha, y):
        return (y - margin - alpha / 2) / (0.5 + q)

    def check_labels(self, y):
        _numbers(self.name, y)


class _Margin(Loss):
    """Base class of losses that only depend on ``ya``, with ``y`` in {-1, +1}."""

    def check_labels(self, y):
        labels = np.unique(_numbers(self.name, y))
        if not np.isin(labels, (-1, 1)).all():
            raise ValueError(
                f"{self.name}(): labels {abridged(labels, 5, spec='g')}; expected -1 and +1. "
                "Convert two classes with np.where(y == positive, 1, -1); for more than two, use "
                "multinomial()."
            )


@dataclasses.dataclass(frozen=True)
class Logistic(_Margin):
    name = "logistic"
    dual_open = True
    smoothness = 0.25

    def value(self, margin, y):
        return jax.nn.softplus(-y * margin)

    def derivative(self, margin, y):
        return -y * jax.nn.sigmoid(-y * margin)

    def curvature(self, margin, y):
        return jax.nn.sigmoid(margin) * jax.nn.sigmoid(-margin)

    def conjugate(self, alpha, y):
        b, feasible = _within(y * alpha, 1.0)
        entropy = jax.scipy.special.xlogy(b, b) + jax.scipy.special.xlog1py(1 - b, -b)
        return jnp.where(feasible, entropy, jnp.inf)

    def dual_slope(self, alpha, y):
        b = y * alpha
        return y * (jnp.log1p(-b) - jnp.log(b))

    def dual_curvature(self, alpha, y):
        b = y * alpha
        return 1 / (b * (1 - b))

    def dual_step(self, margin, q, alpha, y):
        return (y * jax.nn.sigmoid(-y * margin) - alpha) / jnp.maximum(1.0, 0.25 + q)


@dataclasses.dataclass(frozen=True)
class Hinge(_Margin, _QuadraticDual):
    name = "hinge"
    differentiable = False
    gamma = 0.0

    def value(self, margin, y):
        return jnp.maximum(0.0, 1 - y * margin)

    def derivative(self, margin, y):
        return jnp.where(y * margin < 1, -y, jnp.zeros_like(y))

    def curvature(self, margin, y):
        return jnp.zeros_like(margin)

    def dual_step(self, margin, q, alpha, y):
        # For a row of zeros (q = 0) the quotient is infinite; clipping gives the optimum yα = 1.
        return y * jnp.clip((1 - y * margin) / q + y * alpha, 0.0, 1.0) - alpha


@dataclasses.dataclass(frozen=True)
class SquaredHinge(_Margin, _QuadraticDual):
    name = "squared_hinge"
    dual_top = math.inf
    gamma = 0.5

    def value(self, margin, y):
        return jnp.maximum(0.0, 1 - y * margin) ** 2

    def derivative(self, margin, y):
        return -2 * y * jnp.maximum(0.0, 1 - y * margin)

    def curvature(self, margin, y):
        return jnp.where(y * margin < 1, 2.0, 0.0).astype(margin.dtype)

    def dual_step(self, margin, q, alpha, y):
        b = y * alpha
        return y * jnp.maximum(-b, (1 - y * margin - b / 2) / (0.5 + q))


@dataclasses.dataclass(frozen=True)
class SmoothedHinge(_Margin, _QuadraticDual):
    gamma: float
    name = "smoothed_hinge"

    def value(self, margin, y):
        short = jnp.maximum(0.0, 1 - y * margin)
        return jnp.where(short < self.gamma, short**2 / (2 * self.gamma), short - self.gamma / 2)

    def derivative(self, margin, y):
        return -y * jnp.clip((1 - y * margin) / self.gamma, 0.0, 1.0)

    def curvature(self, margin, y):
        short = 1 - y * margin
        curved = (short > 0) & (short < self.gamma)
        return jnp.where(curved, 1 / self.gamma, 0.0).astype(margin.dtype)

    def dual_step(self, margin, q, alpha, y):
        b = y * alpha
        return y * jnp.clip((1 - y * margin - self.gamma * b) / (self.gamma + q) + b, 0, 1) - alpha


@dataclasses.dataclass(frozen=True)
class Poisson(Loss):
    name = "poisson"
    has_dual = False

    def value(self, margin, y):
        return jnp.exp(margin) - y * margin

    def derivative(self, margin, y):
        return jnp.exp(margin) - y

    def curvature(self, margin, y):
        return jnp.exp(margin)

    def check_labels(self, y):
        labels = _numbers(self.name, y)
        if (labels < 0).any():
            raise ValueError(
                f"poisson(): the smallest label is {labels.min():g}; expected counts >= 0."
            )


@dataclasses.dataclass(frozen=True)
class Multinomial(Loss):
    num_classes: int
    name = "multinomial"
    has_dual = False
    smoothness = 0.5

    @property
    def num_outputs(self) -> int:
        return self.num_classes

    def value(self, margin, y):
        log_probabilities = jax.nn.log_softmax(margin)
        return -jnp.take_along_axis(log_probabilities, y[..., None], axis=-1)[..., 0]

    def derivative(self, margin, y):
        one_hot = jax.nn.one_hot(y, self.num_classes, dtype=margin.dtype)
        return jax.nn.softmax(margin) - one_hot

    def curvature(self, margin, y):
        """``diag(p) - p pᵀ``, ``[n, classes, classes]``."""
        p = jax.nn.softmax(margin)
        return p[..., None] * (jnp.eye(self.num_classes, dtype=p.dtype) - p[..., None, :])

    def curvature_product(self, margin, y, change):
        p = jax.nn.softmax(margin)
        return p * (change - jnp.sum(p * change, axis=-1, keepdims=True))

    def check_labels(self, y):
        labels = np.unique(_numbers(self.name, y))
        if not (np.isin(labels, np.arange(self.num_classes))).all():
            raise ValueError(
                f"multinomial({self.num_classes}): labels {abridged(labels, 5, spec='g')}; "
                f"expected the integers 0 to {self.num_classes - 1}. Convert other labels with "
                "np.unique(y, return_inverse=True)[1]."
            )


def squared() -> Squared:
    """Squared loss ``φ = (a - y)²`` for any labels, as in ridge and lasso regression."""
    return Squared()


def logistic() -> Logistic:
    """Logistic loss ``φ = log(1 + e^{-ya})``, ``y`` in {-1, +1}."""
    return Logistic()


def hinge() -> Hinge:
    """Hinge loss ``φ = max(0, 1 - ya)``, ``y`` in {-1, +1}, as in SVMs; not differentiable."""
    return Hinge()


def squared_hinge() -> SquaredHinge:
    """Squared hinge loss ``φ = max(0, 1 - ya)²``, ``y`` in {-1, +1}."""
    return SquaredHinge()


def smoothed_hinge(gamma: float = 1.0) -> SmoothedHinge:
    """Hinge loss, smoothed by a quadratic over a width of ``gamma > 0``; ``y`` in {-1, +1}.

    ``φ = 0`` where ``ya >= 1``, ``1 - ya - γ/2`` where ``ya <= 1 - γ``, between them
    ``(1 - ya)² / 2γ``.
    """
    check_number("smoothed_hinge", "gamma", gamma, above=0, hint="for gamma=0, use hinge()")
    return SmoothedHinge(float(gamma))


def poisson() -> Poisson:
    """Poisson loss ``φ = e^a - ya`` for counts ``y >= 0`` with mean ``e^a``.

    The constant ``log y!`` is left out. Only primal methods support this loss.
    """
    return Poisson()


def multinomial(num_classes: int) -> Multinomial:
    """Multinomial logistic loss: ``φ = log Σ_c e^{a_c} - a_y``.

    Margins are ``[n, classes]``, and ``y`` is in 0 .. classes - 1. Only primal methods support this
    loss.
    """
    if num_classes < 2:
        raise ValueError(f"multinomial({num_classes}): expected at least 2 classes.")
    return Multinomial(int(num_classes))


def _numbers(name: str, y: npt.ArrayLike) -> np.ndarray:
    """Returns the labels as an array; raises ``ValueError`` unless they are finite numbers."""
    labels = np.asarray(y)
    if labels.dtype.kind not in "biuf":
        raise ValueError(f"{name}(): labels of type {labels.dtype}; expected numbers.")
    bad = np.flatnonzero(~np.isfinite(labels))
    if bad.size:
        raise ValueError(f"{name}(): the labels of rows {abridged(bad, 5)} are not finite.")
    return labels


def _within(b: jax.Array, top: float) -> tuple[jax.Array, jax.Array]:
    """Clips ``b`` to ``[0, top]``; also returns whether it was in this range, up to rounding."""
    slack = 16 * jnp.finfo(b.dtype).eps
    return jnp.clip(b, 0.0, top), (b >= -slack) & (b <= top + slack)
