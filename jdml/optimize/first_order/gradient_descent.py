"""Gradient descent, Nesterov's accelerated method, and its proximal and projected forms.

Their common step minimizes a quadratic upper bound of the objective:

    z = prox_{R/L}(y - ∇f(y)/L),   f(z) <= f(y) + <∇f(y), z - y> + L/2 |z - y|²,

L is increased until the bound holds (backtracking), so that no constant of the problem need be
known. f is the mean loss and R the penalty. A smooth penalty may be part of f instead; the step
then needs no proximal operator. A step costs one matmul with X and one with Xᵀ.

P is the objective, f plus any separate penalty, and P* its minimum.

In the code, ``bound`` is L, ``with_penalty`` says whether the penalty is part of f, and ``add(a, t,
b)`` is ``a + t b``. A ``Point`` holds parameters with their margins ``X w + b``.
"""

import dataclasses
from typing import ClassVar, NamedTuple

import jax
import jax.numpy as jnp

from jdml._checks import check_number
from jdml.optimize import descent
from jdml.optimize.base import Method, Params, Problem, add, dot, norm, proximal_refusal
from jdml.optimize.descent import DescentMethod, Point, between, point, smooth_part, state_at

RAISE = 1.3
"""Factor by which L is increased if the bound does not hold."""


def first_bound(
    problem: Problem, at: Point, with_penalty: bool, step_size: float | None
) -> jax.Array:
    """Returns the initial L: ``1 / step_size``, or a power-method estimate of the curvature."""
    if step_size is not None:
        return jnp.asarray(1 / step_size, problem.dtype)

    def product(v: Params) -> Params:
        if with_penalty:
            return descent.hessian_product(problem, at.margins, v)
        return problem.curvature_product(at.margins, v)

    # The power method starts from the gradient; at a minimum, where that is zero, from ones.
    _, gradient = smooth_part(problem, at, with_penalty)
    start = jax.tree.map(lambda g: g + (norm(gradient) == 0), gradient)
    largest = descent.largest_eigenvalue(product, start)
    return jnp.where(largest > 0, largest, 1.0).astype(problem.dtype)


class Descent(NamedTuple):
    """The result of a step from y to z.

    Attributes:
      end: z.
      value: f(z), without the penalty unless it is part of f.
      bound: L.
      mapping: ``L |y - z|``, the prox-gradient norm at y; it equals ``|∇f(y)|`` if the penalty is
        part of f.
    """

    end: Point
    value: jax.Array
    bound: jax.Array
    mapping: jax.Array


def descend(
    problem: Problem,
    start: Point,
    value: jax.Array,
    gradient: Params,
    bound: jax.Array,
    with_penalty: bool,
    fixed: bool = False,
) -> Descent:
    """Takes a step from y = ``start``, where f has this ``value`` and ``gradient``.

    With ``fixed``, the step uses ``bound`` as L without backtracking.
    """

    def attempt(bound: jax.Array) -> Descent:
        params = add(start.params, -1 / bound, gradient)
        if not with_penalty:
            params = problem.prox(params, 1 / bound)
        end = point(problem, params)
        end_value = (
            descent.objective(problem, end) if with_penalty else problem.loss_at(end.margins)
        )
        return Descent(end, end_value, bound, bound * norm(add(params, -1.0, start.params)))

    def too_low(step: Descent) -> jax.Array:
        moved = add(step.end.params, -1.0, start.params)
        # Margins round in proportion to their terms, which may be far larger than their sum. The
        # loss passes this error on. If it counted as curvature, L would grow until it overflows.
        margin_terms = norm(start.params) * jnp.sqrt(step.bound * jnp.abs(value))
        rounding_slack = 8 * jnp.finfo(value.dtype).eps * (jnp.abs(value) + margin_terms)
        upper_bound = (
            value + dot(gradient, moved) + step.bound / 2 * dot(moved, moved) + rounding_slack
        )
        # The negated comparison also backtracks if the value is NaN.
        return ~(step.value <= upper_bound) & jnp.isfinite(step.bound)

    first = attempt(bound)
    if fixed:
        return first
    return jax.lax.while_loop(too_low, lambda step: attempt(RAISE * step.bound), first)


@dataclasses.dataclass(frozen=True)
class GradientDescent(DescentMethod):
    """Gradient descent; ``state.memory`` holds L, the reciprocal of the step size."""

    step_size: float | None
    name = "gradient_descent"

    def init(self, problem, params):
        start = point(problem, params)
        return state_at(problem, start, first_bound(problem, start, True, self.step_size))

    def step(self, problem, state):
        start, value, gradient, bound = state
        step = descend(problem, start, value, gradient, bound, True, self.step_size is not None)
        return state_at(problem, step.end, step.bound)


def gradient_descent(step_size: float | None = None) -> GradientDescent:
    """Gradient descent: ``p <- p - η ∇P(p)``.

    For an L-smooth, μ-strongly convex P and ``η = 1/L``, each step reduces ``P - P*`` by the factor
    ``1 - μ/L``. Without strong convexity, ``P - P*`` is at most ``L |p_0 - p*|² / 2k`` after k
    steps.

    Args:
      step_size: η > 0. By default it is 1/L with an L found by backtracking, which is at most 1.3
        times too large and needs no constant of the problem.

    Supports differentiable losses and smooth penalties. Certificate: ``|∇P|``.

    Reference: Nesterov, "Lectures on Convex Optimization", 2018, section 2.1.5.
    """
    return GradientDescent(checked_step("gradient_descent", step_size))


def checked_step(name: str, step_size: float | None) -> float | None:
    check_number(name, "step_size", step_size, above=0, optional=True)
    return step_size


class AcceleratedState(NamedTuple):
    """State of :func:`accelerated`, :func:`proximal` and :func:`projected`.

    Attributes:
      point: x, the solution so far.
      ahead: y, the extrapolated point from which the next step starts.
      momentum: t in Beck & Teboulle; 1 after a restart.
      value: The objective at x.
      mapping: The prox-gradient norm at the point y from which the last step started.
      bound: L, the curvature bound.
    """

    point: Point
    ahead: Point
    momentum: jax.Array
    value: jax.Array
    mapping: jax.Array
    bound: jax.Array


@dataclasses.dataclass(frozen=True)
class Accelerated(Method):
    """Nesterov's accelerated gradient descent.

    If ``with_penalty`` is true, the penalty is part of f; otherwise its proximal operator is used.
    """

    step_size: float | None
    restart: bool
    momentum: bool = True
    with_penalty: ClassVar[bool] = True
    name = "accelerated"

    def init(self, problem, params):
        if problem.penalty.constraint:
            params = params._replace(w=problem.penalty.project(params.w))
        start = point(problem, params)
        bound = first_bound(problem, start, self.with_penalty, self.step_size)
        one = jnp.ones((), problem.dtype)
        # One step without momentum gives the prox-gradient norm at the start; x does not move.
        step = self._descend(problem, start, bound)
        return AcceleratedState(start, start, one, problem.value(params), step.mapping, step.bound)

    def step(self, problem, state):
        step = self._descend(problem, state.ahead, state.bound)
        x, y, z = state.point, state.ahead.params, step.end
        value = step.value if self.with_penalty else step.value + problem.penalty.value(z.params.w)
        if not self.momentum:
            return AcceleratedState(z, z, state.momentum, value, step.mapping, step.bound)
        t = (1 + jnp.sqrt(1 + 4 * state.momentum**2)) / 2
        extrapolated = between(x, z, 1 + (state.momentum - 1) / t)
        if self.restart:
            # The momentum points uphill: restart from the current point without it.
            uphill = dot(add(y, -1.0, z.params), add(z.params, -1.0, x.params)) > 0
            t = jnp.where(uphill, 1.0, t)
            extrapolated = jax.tree.map(lambda a, b: jnp.where(uphill, a, b), z, extrapolated)
        return AcceleratedState(z, extrapolated, t, value, step.mapping, step.bound)

    def _descend(self, problem, start, bound):
        value_and_gradient = smooth_part(problem, start, self.with_penalty)
        return descend(
            problem,
            start,
            *value_and_gradient,
            bound,
            self.with_penalty,
            self.step_size is not None,
        )

    def measure(self, problem, state):
        return state.value, state.mapping

    def params(self, problem, state):
        return state.point.params


def accelerated(step_size: float | None = None, restart: bool = True) -> Accelerated:
    """Accelerated gradient descent: ``x <- y - η ∇P(y)``; ``y <- x + (t - 1)/t' (x - x_before)``.

    ``t' = (1 + √(1 + 4t²))/2`` is the next t. Without restarts and with ``η = 1/L``,
    ``P(x_k) - P* <= 2 L |x_0 - p*|² / (k + 1)²``. With restarts, t is reset to 1 whenever
    ``<y - x, x - x_before> > 0``. For strongly convex P, convergence is then linear, with the
    factor ``1 - O(√(μ/L))`` per step, and μ need not be known.

    Args:
      step_size: η > 0; by default 1/L with an L found by backtracking.
      restart: Whether to restart.

    Supports differentiable losses and smooth penalties. Certificate: ``|∇P|`` at the point y from
    which the last step led to the solution x.

    References: Nesterov 1983; Beck & Teboulle, "A Fast Iterative Shrinkage-Thresholding Algorithm",
    2009; O'Donoghue & Candès, "Adaptive Restart for Accelerated Gradient Schemes", 2015.
    """
    return Accelerated(checked_step("accelerated", step_size), bool(restart))


class Proximal(Accelerated):
    with_penalty = False
    name = "proximal"
    certificate = "prox-gradient norm"

    @classmethod
    def refusal(cls, problem):
        return proximal_refusal(problem)


def proximal(
    step_size: float | None = None, momentum: bool = True, restart: bool = True
) -> Proximal:
    """Proximal gradient descent: ``x <- prox_{ηR}(y - η ∇f(y))``.

    f is the mean loss and R the penalty. By default this is FISTA, with y as in ``accelerated``:
    ``P(x_k) - P* <= 2 L |x_0 - p*|² / (k + 1)²`` without restarts, and linear convergence with
    restarts if P is strongly convex. ``momentum=False`` is ISTA, with ``y = x`` and the bound
    ``L |x_0 - p*|² / 2k``.

    Args:
      step_size: η > 0; by default 1/L with an L found by backtracking.
      momentum: Whether to use Nesterov's acceleration.
      restart: See ``accelerated``.

    Supports differentiable losses with any penalty or constraint. Certificate:
    ``|y - prox_{ηR}(y - η∇f(y))| / η`` at the point y from which the last step led to the solution.

    References: as ``accelerated``.
    """
    return Proximal(checked_step("proximal", step_size), bool(restart), bool(momentum))


class Projected(Proximal):
    name = "projected"
    certificate = "projected-gradient norm"

    @classmethod
    def refusal(cls, problem):
        if not problem.penalty.constraint:
            return f"the penalty {problem.penalty.name} is not a constraint"
        return proximal_refusal(problem)


def projected(step_size: float | None = None, momentum: bool = False) -> Projected:
    """Projected gradient descent: ``x <- Π_C(y - η ∇f(y))``, with the projection Π_C onto C.

    C is the constraint set. Without ``momentum``, y is x and ``f(x_k) - f* <= L |x_0 - p*|² / 2k``.
    With it, y and the convergence rate are those of ``accelerated`` with restarts.

    Args:
      step_size: η > 0; by default 1/L with an L found by backtracking.
      momentum: Whether to use Nesterov's acceleration.

    Supports differentiable losses with a constraint; the intercept is not constrained. Certificate:
    ``|y - Π_C(y - η∇f(y))| / η``.

    Reference: Levitin & Polyak, "Constrained Minimization Methods", 1966.
    """
    return Projected(checked_step("projected", step_size), True, bool(momentum))
