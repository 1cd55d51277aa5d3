"""Shared building blocks of the descent methods: iterates, curvature, and the line search.

Along a direction p, the margins are an affine function of the step size, ``a(t) = a(0) + t X p``.
They are stored with the parameters, so that a line search needs only one matmul with X; after that,
each trial step costs a pass over the margins.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from jdml.optimize.base import Method, Params, Problem, add, dot, norm

SUFFICIENT = 1e-4
"""Armijo constant: a step must achieve this share of the decrease that the slope predicts."""
HALVINGS = 40
POWER_STEPS = 6


class Point(NamedTuple):
    """Parameters with their margins."""

    params: Params
    margins: jax.Array


def point(problem: Problem, params: Params) -> Point:
    return Point(params, problem.margins(params))


def between(a: Point, b: Point, t: jax.Array) -> Point:
    """``a + t (b - a)``, also for t > 1."""
    return jax.tree.map(lambda x, y: x + t * (y - x), a, b)


def objective(problem: Problem, at: Point) -> jax.Array:
    return problem.loss_at(at.margins) + problem.penalty.value(at.params.w)


def smooth_part(problem: Problem, at: Point, with_penalty: bool) -> tuple[jax.Array, Params]:
    """Returns the value and gradient of the mean loss, plus the penalty if ``with_penalty``."""
    gradient = problem.pull(problem.slopes(at.margins))
    if not with_penalty:
        return problem.loss_at(at.margins), gradient
    gradient = gradient._replace(w=gradient.w + problem.penalty.gradient(at.params.w))
    return objective(problem, at), gradient


def hessian_product(problem: Problem, margins: jax.Array, v: Params) -> Params:
    """``∇²P v``, for a smooth penalty."""
    product = problem.curvature_product(margins, v)
    return product._replace(w=product.w + problem.penalty.strong_convexity * v.w)


def largest_eigenvalue(product: Callable[[Params], Params], start: Params) -> jax.Array:
    """Estimates the largest eigenvalue of a symmetric linear map from below (power method)."""

    def once(_, v):
        return product(jax.tree.map(lambda x: x / norm(v), v))

    return norm(jax.lax.fori_loop(0, POWER_STEPS, once, start))


class DescentState(NamedTuple):
    """State of a :class:`DescentMethod`.

    Attributes:
      point: Parameters and margins.
      value: The objective at this point.
      gradient: ``∇P`` at this point.
      memory: Additional, method-specific state.
    """

    point: Point
    value: jax.Array
    gradient: Params
    memory: Any = ()


def state_at(problem: Problem, at: Point, memory: Any = ()) -> DescentState:
    return DescentState(at, *smooth_part(problem, at, with_penalty=True), memory)


class DescentMethod(Method):
    """Base class of the methods for a smooth objective, whose state is a ``DescentState``."""

    def init(self, problem, params):
        return state_at(problem, point(problem, params))

    def measure(self, problem, state):
        return state.value, norm(state.gradient)

    def params(self, problem, state):
        return state.point.params


def armijo(along: Callable[[Any], jax.Array], value: jax.Array, slope: jax.Array) -> jax.Array:
    """The first of t = 1, 1/2, 1/4, … with ``along(t) <= value + 1e-4 t slope``.

    The comparison allows for rounding errors. If ``HALVINGS`` halvings are not enough, t is 0.
    """
    slack, least = 8 * jnp.finfo(value.dtype).eps * jnp.abs(value), 0.5**HALVINGS

    def too_far(t: jax.Array) -> jax.Array:
        return ~(along(t) <= value + SUFFICIENT * t * slope + slack) & (t > least)

    t = jax.lax.while_loop(too_far, lambda t: t / 2, jnp.ones((), slope.dtype))
    return jnp.where(t > least, t, 0.0)


def backtrack(problem: Problem, state: DescentState, direction: Params) -> DescentState:
    """Moves along a direction by the step of :func:`armijo`."""
    ray, slope = point(problem, direction), dot(state.gradient, direction)
    t = armijo(lambda t: objective(problem, add(state.point, t, ray)), state.value, slope)
    return state_at(problem, add(state.point, t, ray), state.memory)
