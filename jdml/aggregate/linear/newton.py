"""DANE and GIANT: Newton methods that average the directions from the workers' local Hessians.

:func:`minimise` is Newton's method for a worker's local problem, which consensus ADMM needs too.
"""

import dataclasses
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.flatten_util import ravel_pytree

from jdml._checks import check_number
from jdml.optimize.base import Problem, divided_refusal, dot
from jdml.optimize.descent import DescentMethod, armijo, backtrack

MOST_STEPS = 30
KEPT_IF = 0.1
"""The Hessian is reused if the last step reduced the gradient norm to at most this share."""


class Curvature(NamedTuple):
    """The most recently computed Hessian of a worker's loss.

    Attributes:
      matrix: ``[p, p]``, without the terms that are added to the loss.
      serves: Whether the next step may reuse it, bool.
    """

    matrix: jax.Array
    serves: jax.Array


class _At(NamedTuple):
    """The current iterate: parameters, their margins and the gradient."""

    x: jax.Array
    margins: jax.Array
    gradient: jax.Array
    curvature: Curvature
    num_steps: jax.Array


def no_curvature(like: jax.Array) -> Curvature:
    """Returns a placeholder for parameters ``like``, so that the first step computes a Hessian."""
    matrix = jnp.zeros((like.size, like.size), like.dtype)
    return Curvature(matrix, jnp.zeros((), jnp.bool_))


def minimise(
    own: Problem,
    start: jax.Array,
    unravel: Any,
    linear: jax.Array,
    quadratic: jax.Array,
    accuracy: float,
    curvature: Curvature,
) -> tuple[jax.Array, Curvature]:
    """Computes ``argmin_x f_k(x) + linearᵀ x + Σ_j quadratic_j x_j² / 2`` without communication.

    It uses Newton's method with Cholesky factorization and backtracking. It stops when the gradient
    norm is ``accuracy`` times the norm at the start, or at the level of rounding errors. Starting
    points get better from round to round, and so does the accuracy of the solution.

    Computing a Hessian costs as much as p/2 gradients. It is therefore reused until a step leaves
    more than a tenth of the gradient norm (Shamanskii's method, with an adaptive number of steps
    per Hessian).

    Args:
      own: The problem with a worker's rows, labels and weights. Its mean loss is ``f_k``, where
        the mean of all ``f_k`` is the mean loss of the whole problem.
      start: ``[p]``, flattened parameters.
      unravel: Function that converts flattened parameters back to their structure.
      linear: ``[p]``.
      quadratic: ``[p]``, >= 0, and above 0 if the loss is not strictly convex.
      accuracy: In (0, 1).
      curvature: The curvature that an earlier call returned, or ``no_curvature``.

    Returns:
      The solution, ``[p]``, and the curvature for the next call.
    """

    def value_at(x: jax.Array, margins: jax.Array) -> jax.Array:
        return own.loss_at(margins) + dot(linear, x) + dot(quadratic * x, x) / 2

    def gradient_at(x: jax.Array, margins: jax.Array) -> jax.Array:
        # The chain rule: `slopes` is d loss / d margins, and `pull` multiplies it by Xᵀ.
        pulled, _ = ravel_pytree(own.pull(own.slopes(margins)))
        return pulled + linear + quadratic * x

    def step(here: _At) -> _At:
        matrix = jax.lax.cond(
            here.curvature.serves,
            lambda: here.curvature.matrix,
            lambda: own.hessian(here.margins).astype(start.dtype),
        )
        factor = jax.scipy.linalg.cho_factor(matrix + jnp.diag(quadratic))
        direction = -jax.scipy.linalg.cho_solve(factor, here.gradient)
        # Margins are linear in x, so the line search needs no further pass over X.
        margin_direction = own.margins(unravel(direction))

        def along(t: jax.Array) -> jax.Array:
            return value_at(here.x + t * direction, here.margins + t * margin_direction)

        t = armijo(along, value_at(here.x, here.margins), dot(direction, here.gradient))
        x, margins = here.x + t * direction, here.margins + t * margin_direction
        gradient = gradient_at(x, margins)
        serves = jnp.linalg.norm(gradient) <= KEPT_IF * jnp.linalg.norm(here.gradient)
        return _At(x, margins, gradient, Curvature(matrix, serves), here.num_steps + 1)

    margins = own.margins(unravel(start))
    first = _At(start, margins, gradient_at(start, margins), curvature, jnp.zeros((), jnp.int32))
    tolerance = accuracy * jnp.linalg.norm(first.gradient)
    eps = jnp.finfo(start.dtype).eps
    rounding_floor = 4 * eps * (jnp.linalg.norm(linear) + jnp.linalg.norm(quadratic * start))

    def unfinished(here: _At) -> jax.Array:
        size = jnp.linalg.norm(here.gradient)
        return (size > jnp.maximum(tolerance, rounding_floor)) & (here.num_steps < MOST_STEPS)

    final = jax.lax.while_loop(unfinished, step, first)
    return final.x, final.curvature


@dataclasses.dataclass(frozen=True)
class MeanDirection(DescentMethod):
    """Base class: ``p <- p + t mean_k d_k``, with t by backtracking on the global objective."""

    order = "second"

    @classmethod
    def refusal(cls, problem):
        if (reason := super().refusal(problem)) is not None:
            return reason
        strength = problem.penalty.strong_convexity
        if not isinstance(strength, jax.core.Tracer) and not np.all(np.asarray(strength) > 0):
            return "without a penalty l2(strength > 0) a worker's local Hessian may be singular"
        return divided_refusal(problem, "sample")

    def step(self, problem, state):
        rows = problem.rows
        gradient, unravel = ravel_pytree(state.gradient)
        here, _ = ravel_pytree(state.point.params)
        # The intercept is not penalized. The small term keeps the Hessian positive definite if the
        # margins of all of a worker's samples are in a region without curvature.
        l2 = problem.penalty.strong_convexity
        zeros = problem.init()
        quadratic, _ = ravel_pytree(zeros._replace(w=jnp.full_like(zeros.w, l2)))
        quadratic = jnp.where(quadratic > 0, quadratic, 1e-6 * l2).astype(here.dtype)

        def on_worker(block, y, weight, margins, here, gradient, quadratic, penalty):
            local = problem.replace(rows=block, y=y, sample_weight=weight, penalty=penalty)
            return self._direction(local, margins, here, gradient, quadratic, unravel)

        parts = (problem.y, problem.sample_weight, state.point.margins)
        directions = rows.each(
            on_worker, tuple(map(rows.parts, parts)), (here, gradient, quadratic, problem.penalty)
        )
        # The mean over the workers: only samples are partitioned, so `max(rows.grid)` is K.
        direction = unravel(jnp.sum(directions, axis=0) / max(rows.grid))
        return backtrack(problem, state, direction)

    def _direction(self, own, margins, here, gradient, quadratic, unravel):
        """Returns a worker's direction for its local problem ``own`` at the point ``here``.

        ``gradient`` is the global gradient, and ``quadratic`` the diagonal of the penalty's
        Hessian. Like ``here`` and the result, they are flattened to ``[p]``.
        """
        raise NotImplementedError


@dataclasses.dataclass(frozen=True)
class GIANT(MeanDirection):
    name = "giant"

    def _direction(self, own, margins, here, gradient, quadratic, unravel):
        matrix = own.hessian(margins) + jnp.diag(quadratic)
        return -jax.scipy.linalg.cho_solve(jax.scipy.linalg.cho_factor(matrix), gradient)


@dataclasses.dataclass(frozen=True)
class DANE(MeanDirection):
    eta: float
    mu: float
    accuracy: float
    name = "dane"

    def _direction(self, own, margins, here, gradient, quadratic, unravel):
        local_gradient, _ = ravel_pytree(own.pull(own.slopes(margins)))
        # h_k = f_k + R. The linear term replaces its gradient at the start by η times the global
        # gradient.
        damped = quadratic + self.mu
        linear = self.eta * gradient - local_gradient - damped * here
        curvature = no_curvature(here)
        return minimise(own, here, unravel, linear, damped, self.accuracy, curvature)[0] - here


def giant() -> GIANT:
    """GIANT: ``p <- p - t mean_k (∇²h_k)⁻¹ ∇P``, the mean of the workers' Newton directions.

    ``h_k`` is the objective on worker k's samples. The mean of the workers' inverse Hessians
    approximates the inverse of the global Hessian; the approximation is better the more samples
    each worker has. t is found by backtracking. With one worker this is Newton's method.

    Supports differentiable losses with an l2 penalty, on data partitioned by sample. Certificate:
    ``|∇P|``. State: p parameters, and n margins over all workers. A step costs each worker
    ``n d² / K`` operations for the Hessian and ``d³/3`` for its factorization.

    Bytes a worker sends per round: an all-reduce of p elements for the direction, one of p and a
    scalar for gradient and objective, each ``2 (K-1)/K`` of it, and a scalar for each trial of the
    step size.

    Reference: Wang, Roosta, Xu & Mahoney, "GIANT: Globally Improved Approximate Newton Method for
    Distributed Optimization", NeurIPS 2018.
    """
    return GIANT()


def dane(eta: float = 1.0, mu: float = 0.0, accuracy: float = 1e-2) -> DANE:
    """DANE: ``p <- p + t mean_k (p_k - p)``, where p_k solves a corrected local problem.

    ``p_k = argmin_q h_k(q) - <∇h_k(p) - η∇P(p), q> + μ/2|q-p|²``, where ``h_k`` is the objective on
    the worker's own samples. The linear term replaces the local gradient by the global one, so that
    the global minimum is a fixed point. Newton's method solves the local problem. t is found by
    backtracking. The paper uses t = 1, with which the method may diverge if μ is too small.

    Args:
      eta: η > 0.
      mu: μ >= 0. If the workers' samples differ, a larger μ is safer but slower.
      accuracy: The local problem is solved until its gradient norm is this fraction of its initial
        value.

    Supports differentiable losses with an l2 penalty, on data partitioned by sample. Certificate:
    ``|∇P|``. State and bytes: as for ``giant``.

    Reference: Shamir, Srebro & Zhang, "Communication-Efficient Distributed Optimization using an
    Approximate Newton-type Method", ICML 2014.
    """
    check_number("dane", "eta", eta, above=0)
    check_number("dane", "mu", mu)
    check_number("dane", "accuracy", accuracy, above=0, below=1)
    return DANE(float(eta), float(mu), float(accuracy))
