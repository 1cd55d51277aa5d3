"""Newton's method on the dual problem, with all samples in each step.

Each of the n samples has a dual variable ``α_i`` and a weight ``s_i``. With the l2 strength λ, they
determine ``u = (1/λn) Σ_i s_i α_i x_i``, from which the model's weights w follow. P is the primal
objective, D the dual objective, and φ* the convex conjugate of the loss.
"""

import dataclasses
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax import lax
from jax.scipy.sparse.linalg import cg

from jdml._checks import check_number
from jdml.optimize.base import dot
from jdml.optimize.dual import gap
from jdml.optimize.dual.ascent import kappa_of, soft

HALVINGS = 30
"""Largest number of times that a step is halved in the line search."""
RIDGE = 1e-3
"""Ridge added to the Hessian, relative to the distance from the optimum. The Hessians of hinge
losses are singular."""


class DualNewtonState(NamedTuple):
    """State of :func:`dual_newton`.

    Attributes:
      alpha: ``[n]``.
      u: ``[d]``.
      value: ``D(α)``.
    """

    alpha: jax.Array
    u: jax.Array
    value: jax.Array


@dataclasses.dataclass(frozen=True)
class DualNewton(gap.DualMethod):
    inner_steps: int
    name = "dual_newton"
    order = "second"

    @classmethod
    def refusal(cls, problem):
        return gap.dual_refusal(problem)

    def init(self, problem, params):
        return self._at(problem, gap.first_alpha_inside(problem, params))

    def _at(self, problem, alpha):
        """Returns the state for the dual variables ``alpha``."""
        u = gap.dual_to_primal(problem, alpha)
        return DualNewtonState(alpha, u, gap.dual_value(problem, alpha, u))

    def step(self, problem, state):
        loss, weight, n = problem.loss, problem.sample_weight, problem.num_samples
        alpha, bounds = state.alpha, gap.DualBounds(loss, problem.y)
        # All quantities are multiplied by n: the gradient of -nD is s (margins - slope).
        margins = problem.margins(gap.params_of(problem, state.u))
        gradient = weight * (margins - loss.dual_slope(alpha, problem.y))
        distance, is_free = bounds.distance(alpha, gradient), bounds.free(alpha, gradient)
        direction = self._direction(problem, state, gradient, is_free, jnp.minimum(distance, 1))

        def try_step(size):
            return self._at(problem, bounds.moved(alpha, size * direction))

        def is_rejected(carry):
            size, new = carry
            gain = dot(gradient, alpha - new.alpha) / n
            # Armijo's condition, negated so that NaN is rejected too.
            return ~(new.value >= state.value + 1e-4 * gain) & (size > 0.5**HALVINGS)

        # Backtracking line search with the carry (step size, candidate state). The old state is
        # kept if even the last candidate is no better.
        one = jnp.ones((), problem.dtype)
        _, new = lax.while_loop(
            is_rejected, lambda c: (c[0] / 2, try_step(c[0] / 2)), (one, try_step(one))
        )
        return jax.tree.map(lambda a, b: jnp.where(new.value > state.value, a, b), new, state)

    def _direction(self, problem, state, gradient, is_free, distance):
        """``-H⁻¹ gradient`` for the free variables, by conjugate gradients; 0 for the others."""
        weight, penalty = problem.sample_weight, problem.penalty
        strength = penalty.l2 * problem.num_samples
        curvature = weight * problem.loss.dual_curvature(state.alpha, problem.y) + RIDGE * distance
        # With an l1 term, w is u after soft thresholding. Weights that are 0 add no curvature.
        active_features = jnp.ones_like(state.u)
        if penalty.name != "l2":
            active_features = (soft(state.u, kappa_of(problem)) != 0).astype(active_features.dtype)

        def hessian_product(v):
            v = jnp.where(is_free, v, 0)
            product = (
                problem.rows.matvec(active_features * problem.rows.rmatvec(weight * v)) / strength
            )
            return jnp.where(is_free, curvature * v + weight * product, v)

        # A diagonal preconditioner for conjugate gradients.
        diagonal = curvature + weight**2 * problem.rows.squared_norms() / strength
        diagonal = jnp.where(is_free & (diagonal > 0), diagonal, 1)
        # The tolerance decreases with the distance from the optimum, for superlinear convergence.
        return cg(
            hessian_product,
            jnp.where(is_free, -gradient, 0),
            tol=jnp.minimum(0.1, distance),
            maxiter=self.inner_steps,
            M=lambda v: v / diagonal,
        )[0]


def dual_newton(inner_steps: int = 200) -> DualNewton:
    """Projected Newton method on the dual: ``α <- project(α + t d)``, ``H_FF d_F = -∇_F``.

    F are the free variables, those that are not held at a bound. ``∇ = s (Xw - ∂(-φ*)) / n`` and
    ``H = (diag(s φ*'') + S X Xᵀ S / λn) / n`` are the gradient and the Hessian of ``-D``. A product
    with H takes one matmul with X and one with Xᵀ.

    This is the semi-smooth Newton method for ``α = project(α - ∇)``, also known as the primal-dual
    active set method, with a line search: t is halved until the dual objective increases enough.
    Convergence is superlinear near the optimum.

    Args:
      inner_steps: Largest number of conjugate gradient steps.

    Supports the losses and penalties of ``sdca``. Certificate: the duality gap. State: ``n + d``
    numbers.

    References: Bertsekas, "Projected Newton Methods for Optimization Problems with Simple
    Constraints", SIAM J. Control Optim. 1982; Hintermüller, Ito & Kunisch, "The Primal-Dual Active
    Set Strategy as a Semismooth Newton Method", SIAM J. Optim. 2002.
    """
    check_number("dual_newton", "inner_steps", inner_steps, least=1)
    return DualNewton(int(inner_steps))
