"""L-BFGS, with the search direction and the line search of Optax."""

import dataclasses

import jax
import jax.numpy as jnp
import optax
from jax.flatten_util import ravel_pytree

from jdml._checks import check_number
from jdml.optimize.base import Params, Problem, add, dot
from jdml.optimize.descent import (
    DescentMethod,
    DescentState,
    hessian_product,
    objective,
    point,
    state_at,
)

REFRESH = 16
"""Number of steps after which margins are recomputed, to remove accumulated rounding errors."""


@dataclasses.dataclass(frozen=True)
class Lbfgs(DescentMethod):
    """L-BFGS; ``state.memory`` holds Optax's L-BFGS state, which also counts the steps."""

    memory: int
    max_trials: int
    name = "lbfgs"
    order = "second"

    def init(self, problem, params):
        memory = optax.scale_by_lbfgs(self.memory).init(ravel_pytree(params)[0])
        return state_at(problem, point(problem, params), memory)

    def step(self, problem, state):
        flat, unravel = ravel_pytree(state.point.params)
        gradient, _ = ravel_pytree(state.gradient)
        direction, memory = optax.scale_by_lbfgs(self.memory).update(gradient, state.memory, flat)
        direction = direction * jax.lax.cond(
            state.memory.count == 0,
            lambda: _first_length(problem, state, unravel(-direction)),
            lambda: jnp.ones((), problem.dtype),
        )
        # A point is a pair (params, margins). Margins are linear in the parameters, so with those
        # of the search direction ``way``, the line search needs no further matmul with X.
        way = point(problem, unravel(-direction))
        end = add(state.point, self._length(problem, state, way), way)
        margins = jax.lax.cond(
            memory.count % REFRESH == 0, lambda: problem.margins(end.params), lambda: end.margins
        )
        return state_at(problem, end._replace(margins=margins), memory)

    def _length(self, problem, here, way):
        """Step length that satisfies the strong Wolfe conditions, by Optax's line search."""
        search = optax.scale_by_zoom_linesearch(
            max_linesearch_steps=self.max_trials, initial_guess_strategy="one"
        )
        zero, one = jnp.zeros((), problem.dtype), jnp.ones((), problem.dtype)
        length, _ = search.update(
            one,
            search.init(zero),
            zero,
            value=here.value,
            grad=dot(here.gradient, way.params),
            value_fn=lambda t: objective(problem, add(here.point, t, way)),
        )
        return length


def _first_length(problem: Problem, here: DescentState, way: Params) -> jax.Array:
    """Length of Newton's step along a direction.

    It scales the first step, for which L-BFGS has no estimate of the curvature yet.
    """
    curvature = dot(way, hessian_product(problem, here.point.margins, way))
    return jnp.where(
        curvature > 0, -dot(here.gradient, way) / jnp.where(curvature > 0, curvature, 1.0), 1.0
    )


def lbfgs(memory: int = 10, max_trials: int = 20) -> Lbfgs:
    """L-BFGS: ``p <- p - t H ∇P``, with H from the last ``memory`` steps and gradient changes.

    A step costs one matmul with X, one with Xᵀ, and ``4 memory d`` operations. The line search
    looks for a t that satisfies the strong Wolfe conditions, and needs no further matmul with X.
    In the first step it starts from the length of Newton's step along the gradient, so that the
    result does not depend on the units of the data. Convergence is linear if P is strongly convex.

    Args:
      memory: Number of stored pairs of steps and gradient changes.
      max_trials: Largest number of trial steps in a line search.

    Supports differentiable losses and smooth penalties. Certificate: ``|∇P|``.

    Reference: Liu & Nocedal, "On the Limited Memory BFGS Method for Large Scale Optimization",
    1989. Direction and search are Optax's ``scale_by_lbfgs`` and ``scale_by_zoom_linesearch``.
    """
    check_number("lbfgs", "memory", memory, least=1)
    check_number("lbfgs", "max_trials", max_trials, least=1)
    return Lbfgs(int(memory), int(max_trials))
