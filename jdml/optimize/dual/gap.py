"""The dual objective of a linear model, its box constraints, and the duality gap.

Each of the n samples has a dual variable ``α_i`` and a weight ``s_i``. With the l2 strength λ, they
determine ``u = (1/λn) Σ_i s_i α_i x_i``, from which the model's weights w follow. P is the primal
objective, D the dual objective, and φ* the convex conjugate of the loss. R* is the conjugate of the
penalty.
"""

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jdml.optimize.base import Method, Params, Problem, one_by_one_refusal
from jdml.optimize.dual.ascent import kappa_of, soft

SHORT_OF = 0.99
"""Largest share of the distance to a bound that a step may cover if the bound is open: the dual
objective has an infinite slope there."""


class DualMethod(Method):
    """Base class of the dual methods; a state has the dual variables ``alpha`` and their ``u``."""

    certificate = "duality gap"
    space = "dual"

    @classmethod
    def refusal(cls, problem):
        return dual_refusal(problem) or one_by_one_refusal(problem, "samples")

    def measure(self, problem, state):
        return duality_gap(problem, state.alpha, state.u)

    def params(self, problem, state):
        return params_of(problem, state.u)


def dual_refusal(problem: Problem) -> str | None:
    """The reason why the dual methods do not support a problem; None if they do."""
    loss, penalty = problem.loss, problem.penalty
    if not loss.has_dual:
        return f"dual methods do not support the {loss.name} loss"
    if penalty.name not in ("l2", "elastic_net"):
        return (
            f"the penalty {penalty.name} is not strongly convex, so w does not follow from α; "
            "expected l2 or elastic_net"
        )
    if not isinstance(penalty.l2, jax.core.Tracer) and not np.all(np.asarray(penalty.l2) > 0):
        return f"the l2 strength is {float(penalty.l2):g}; expected > 0"
    if problem.intercept:
        return (
            "dual methods do not support an intercept without a penalty; append a column of ones "
            "to X, whose weight is penalized, or center the data"
        )
    return None


def dual_to_primal(problem: Problem, alpha: jax.Array) -> jax.Array:
    """``u = (1/λn) Σ_i s_i α_i x_i``, ``[d]``; for an l2 penalty these are the weights w."""
    pulled = problem.rows.rmatvec(problem.sample_weight * alpha)
    return pulled / (problem.penalty.l2 * problem.num_samples)


def params_of(problem: Problem, u: jax.Array) -> Params:
    """The primal parameters ``w = ∇R*(l2 u)``.

    This is u for an l2 penalty, and u soft-thresholded by ``l1 / l2`` for an elastic net.
    """
    return problem.init()._replace(w=soft(u, kappa_of(problem)))


def dual_value(problem: Problem, alpha: jax.Array, u: jax.Array) -> jax.Array:
    """The dual objective ``D(α) = -(1/n) Σ_i s_i φ*(-α_i) - R*(l2 u)``.

    For an l2 penalty, ``R*(l2 u) = (λ/2) |u|²``.
    """
    conjugates = problem.loss.conjugate(alpha, problem.y)
    weighted = jnp.where(problem.sample_weight > 0, problem.sample_weight * conjugates, 0)
    return -jnp.mean(weighted) - problem.penalty.conjugate(problem.penalty.l2 * u)


def duality_gap(problem: Problem, alpha: jax.Array, u: jax.Array) -> tuple[jax.Array, jax.Array]:
    """``(P(w), P(w) - D(α))``: the primal objective and the duality gap.

    The gap bounds the distance of ``P(w)`` from its minimum. If rounding makes it negative, 0 is
    returned.
    """
    value = problem.value(params_of(problem, u))
    return value, jnp.maximum(value - dual_value(problem, alpha, u), 0)


def first_alpha(problem: Problem, params: Params) -> jax.Array:
    """Initial dual variables: 0 if w is 0, otherwise ``-φ'`` at the margins of ``params``."""
    point = problem.loss.dual_point(problem.margins(params), problem.y)
    return jnp.where(jnp.any(params.w != 0), point, 0).astype(problem.dtype)


def seed_of(key: jax.Array, number: jax.Array) -> jax.Array:
    """A uint32 seed from a random key and the number of a pass."""
    return jax.random.bits(jax.random.fold_in(key, number), (), jnp.uint32)


class DualBounds:
    """Box constraints on the dual variables α of samples with labels ``y``.

    The ``gradient`` arguments are gradients of the function being minimized, the negated dual.

    Attributes:
      low, high: The bounds of each α: ``0 <= y α <= loss.dual_top``, or infinite if that is None.
      is_open: Whether α must stay strictly inside the bounds.
      unit: The typical magnitude of α.
    """

    def __init__(self, loss: Any, y: jax.Array) -> None:
        self.is_open = loss.dual_open
        top = jnp.full_like(y, jnp.inf if loss.dual_top is None else loss.dual_top)
        self.low, self.high = -top, top
        if loss.dual_top is not None:
            self.low, self.high = jnp.where(y > 0, 0, -top), jnp.where(y > 0, top, 0)
        # The scale of α is max |φ'(0, y)|; for the squared loss, twice the largest label.
        largest = jnp.max(jnp.abs(loss.derivative(jnp.zeros_like(y), y)))
        self.unit = jnp.where(largest > 0, largest, 1.0)

    def free(self, alpha: jax.Array, gradient: jax.Array) -> jax.Array:
        """Whether each variable is free: the gradient does not press it to a bound."""
        return ~(((alpha <= self.low) & (gradient > 0)) | ((alpha >= self.high) & (gradient < 0)))

    def moved(self, alpha: jax.Array, change: jax.Array) -> jax.Array:
        """``α + change``, projected onto the box; stays strictly inside open bounds."""
        low, high = self.low, self.high
        if self.is_open:
            low, high = alpha + SHORT_OF * (low - alpha), alpha + SHORT_OF * (high - alpha)
        return jnp.clip(alpha + change, low, high)

    def distance(self, alpha: jax.Array, gradient: jax.Array) -> jax.Array:
        """``max |α - project(α - gradient)|``, relative to the scale of α; 0 only at a minimum."""
        return jnp.max(jnp.abs(alpha - jnp.clip(alpha - gradient, self.low, self.high))) / self.unit


def first_alpha_inside(problem: Problem, params: Params) -> jax.Array:
    """Returns initial dual variables that are at least one machine epsilon inside open bounds."""
    loss, y = problem.loss, problem.y
    if not loss.dual_open:
        return first_alpha(problem, params)
    alpha = loss.dual_point(problem.margins(params), y).astype(problem.dtype)
    slack = jnp.finfo(alpha.dtype).eps
    return y * jnp.clip(y * alpha, slack, loss.dual_top - slack)
