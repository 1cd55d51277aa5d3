"""Sharing ADMM for data partitioned by feature: workers agree on the sum of their margins."""

import dataclasses
import math
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from jdml._checks import check_number
from jdml.aggregate.admm_residuals import penalty_factor
from jdml.aggregate.linear.by_feature import FeatureMethod
from jdml.optimize.base import Params, divided_refusal

NEWTON_STEPS = 50
LEAST = 1e-4
"""Smallest ratio of the penalty's curvature to the loss's that is assumed for the initial ρ."""


class SharingState(NamedTuple):
    """State of :func:`sharing`.

    Attributes:
      params: The parameters; each worker has the weights of its own columns.
      margins: ``[n]``, ``Σ_k X_k w_k``.
      share: ``[n]``, z̄: the consensus margins divided by K.
      dual: ``[n]``, the scaled dual variable, the same on every worker.
      rho: The current ADMM penalty parameter ρ.
      own: ``[K, n]``, each worker's own margins ``X_k w_k``.
      vectors: ``[K, d_k, d_k]``, the eigenvectors of ``X_kᵀ X_k``.
      values: ``[K, d_k]``, the eigenvalues of ``X_kᵀ X_k``.
    """

    params: Params
    margins: jax.Array
    share: jax.Array
    dual: jax.Array
    rho: jax.Array
    own: jax.Array
    vectors: jax.Array
    values: jax.Array


@dataclasses.dataclass(frozen=True)
class Sharing(FeatureMethod):
    rho: float | None
    adaptive: bool
    name = "sharing"
    order = "second"

    @classmethod
    def refusal(cls, problem):
        if problem.loss.num_outputs is not None:
            return "it supports only losses with one margin per sample"
        if problem.penalty.name not in ("l2", "none"):
            return (
                f"each worker solves a linear system, which the penalty {problem.penalty.name} "
                "does not allow; use feature_cocoa"
            )
        if not problem.loss.differentiable:
            return (
                f"its certificate needs a gradient, and the {problem.loss.name} loss is not "
                "differentiable"
            )
        if problem.intercept:
            return "the intercept belongs to no worker; append a column of ones to X instead"
        return divided_refusal(problem, "feature")

    def init(self, problem, params):
        rows = problem.rows
        num_workers = max(rows.grid)
        ones = jnp.ones(rows.shape[0], rows.dtype)

        def on_worker(block, w, ones):
            values, vectors = jnp.linalg.eigh(block.gram(ones))
            return block.matvec(w), vectors, jnp.maximum(values, 0)

        own, vectors, values = rows.each(on_worker, (rows.parts(params.w),), (ones,))
        margins = jnp.sum(own, axis=0)
        mean_eigenvalue = jnp.sum(values) / rows.shape[1]
        rho = jnp.asarray(self.rho or _first_penalty(problem, margins, mean_eigenvalue), rows.dtype)
        zeros = jnp.zeros_like(margins)
        return SharingState(
            params, margins, margins / num_workers, zeros, rho, own, vectors, values
        )

    def step(self, problem, state):
        rows, num_workers = problem.rows, max(problem.rows.grid)

        def on_worker(block, own, vectors, values, shift, rho, l2):
            # argmin l2/2 |w|² + rho/2 |X w - (own + shift)|²
            rhs = rho * block.rmatvec(own + shift)
            curvature = l2 + rho * values
            inverse = jnp.where(curvature > 0, 1 / jnp.where(curvature > 0, curvature, 1), 0)
            w_in_eigenbasis = inverse * jnp.matmul(vectors.T, rhs, precision="highest")
            w = jnp.matmul(vectors, w_in_eigenbasis, precision="highest")
            return w, block.matvec(w)

        # Step 1 in the docstring of ``sharing``: each worker solves for its weights.
        shift = state.share - state.margins / num_workers - state.dual
        w, own = rows.each(
            on_worker,
            (state.own, state.vectors, state.values),
            (shift, state.rho, problem.penalty.strong_convexity),
        )
        margins = jnp.sum(own, axis=0)
        mean = margins / num_workers
        # Steps 2 and 3: update the consensus z̄ (``share``) and the dual variable u.
        weight = problem.sample_weight / problem.num_samples
        agreed = loss_prox(
            problem.loss,
            margins + num_workers * state.dual,
            weight * num_workers / state.rho,
            problem.y,
        )
        share = agreed / num_workers
        dual = state.dual + mean - share
        rho = state.rho
        if self.adaptive:
            norm, sqrt_k = jnp.linalg.norm, math.sqrt(num_workers)
            # The target z_k of each worker's margins; the state only has the mean of all z_k.
            targets = own + (share - mean)
            old_targets = state.own + (state.share - state.margins / num_workers)
            size = jnp.maximum(norm(own), norm(targets))
            factor = penalty_factor(
                sqrt_k * norm(mean - share), norm(targets - old_targets), size, sqrt_k * norm(dual)
            )
            rho, dual = rho * factor, dual / factor
        params = state.params._replace(w=w.ravel())
        return state._replace(
            params=params, margins=margins, share=share, dual=dual, rho=rho, own=own
        )


def _first_penalty(problem: Any, margins: jax.Array, spread: jax.Array) -> jax.Array:
    """The initial ρ: the geometric mean of the curvatures of loss and penalty in the margins.

    ``spread`` is the mean eigenvalue of the workers' ``X_kᵀ X_k``, which converts the penalty's
    curvature in the weights to one in the margins.
    """
    curvature = jnp.mean(problem.sample_weight * problem.loss.curvature(margins, problem.y))
    loss_curvature = (
        max(problem.rows.grid) * jnp.where(curvature > 0, curvature, 1.0) / problem.num_samples
    )
    penalty_curvature = problem.penalty.strong_convexity / jnp.where(spread > 0, spread, 1.0)
    return jnp.sqrt(
        loss_curvature * jnp.clip(penalty_curvature, LEAST * loss_curvature, loss_curvature)
    )


def loss_prox(loss: Any, at: jax.Array, q: jax.Array, y: jax.Array) -> jax.Array:
    """``argmin_a φ(a, y) + (a - at)² / 2q`` for each sample; q >= 0, and for 0 it returns ``at``.

    It finds the root of the increasing function ``a - at + q φ'(a)`` within a bracket. Each step
    tries the Newton step and the midpoint of the bracket, and keeps the better one.
    """

    def slope(a: jax.Array) -> jax.Array:
        return a - at + q * loss.derivative(a, y)

    bracket_end = at - q * loss.derivative(at, y)

    def narrow_bracket(a, low, high):
        value = slope(a)
        return jnp.abs(value), jnp.where(value <= 0, a, low), jnp.where(value >= 0, a, high)

    def closer(_, carry):
        a, low, high = carry
        newton = a - slope(a) / (1 + q * loss.curvature(a, y))
        newton = jnp.clip(newton, low, high)
        newton_error, low, high = narrow_bracket(newton, low, high)
        middle = (low + high) / 2
        middle_error, low, high = narrow_bracket(middle, low, high)
        return jnp.where(newton_error <= middle_error, newton, middle), low, high

    first = at, jnp.minimum(at, bracket_end), jnp.maximum(at, bracket_end)
    return jax.lax.fori_loop(0, NEWTON_STEPS, closer, first)[0]


def sharing(rho: float | None = None, adaptive: bool = True) -> Sharing:
    """Sharing ADMM: minimizes ``Σ_k R(w_k) + ℓ(Σ_k X_k w_k)`` for data partitioned by feature.

    With the mean ā of the workers' margins, each round has three steps:

    1. ``w_k <- argmin R(w_k) + ρ/2 |X_k w_k - X_k w_k^t - z̄ + ā + u|²``, solved exactly with an
       eigendecomposition of ``X_kᵀ X_k`` that is computed once;
    2. ``z̄ <- argmin ℓ(K z̄) + Kρ/2 |z̄ - ā - u|²``, separately for each sample;
    3. ``u <- u + ā - z̄``.

    Args:
      rho: ρ > 0; by default the geometric mean of the curvatures that loss and penalty have in the
        margins at the start.
      adaptive: Whether to adapt ρ. It doubles if the primal residual is over 10 times the dual one,
        and halves in the opposite case. The residuals are relative to the norms of the iterates, so
        the units of the data do not matter.

    Supports differentiable losses with one margin per sample, with an l2 penalty or none, without
    an intercept, on data partitioned by feature. Certificate: ``|∇P|``. State: ``5 n + d_k²``
    numbers on each worker.

    Bytes a worker sends per round: an all-reduce of n margins, ``2 (K-1)/K · n`` times their size,
    and of three scalars if adaptive. A certificate adds a few scalars.

    Reference: Boyd et al., "Distributed Optimization and Statistical Learning via the Alternating
    Direction Method of Multipliers", 2011, sections 7.3 and 8.3; relative residuals: Wohlberg,
    "ADMM Penalty Parameter Selection by Residual Balancing", 2017.
    """
    check_number("sharing", "rho", rho, above=0, optional=True)
    return Sharing(None if rho is None else float(rho), bool(adaptive))
