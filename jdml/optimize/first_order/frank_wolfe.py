"""Frank-Wolfe method: each step minimizes a linear function over the constraint set.

It needs no projection onto the set. f is the mean loss of a linear model, whose margins are
``X w``.
"""

import dataclasses
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jdml.optimize.base import Method, Params, add, dot, proximal_refusal
from jdml.optimize.descent import Point, between, point, smooth_part

BISECTIONS = 30
"""Number of bisections in the line search; each takes a pass over the margins, but not over X."""


class FrankWolfeState(NamedTuple):
    """State of :func:`frank_wolfe`.

    Attributes:
      point: Parameters and margins.
      corner: s, the corner of the constraint set towards which the next step goes.
      value: The objective.
      gap: The Frank-Wolfe gap.
      num_steps: Number of steps taken.
    """

    point: Point
    corner: Params
    value: jax.Array
    gap: jax.Array
    num_steps: jax.Array

    @property
    def params(self) -> Params:
        return self.point.params


@dataclasses.dataclass(frozen=True)
class FrankWolfe(Method):
    line_search: bool
    name = "frank_wolfe"
    certificate = "Frank-Wolfe gap"

    @classmethod
    def refusal(cls, problem):
        penalty = problem.penalty
        if not penalty.constraint:
            return f"the penalty {penalty.name} is not a constraint"
        bounds = (getattr(penalty, "low", 0.0), getattr(penalty, "high", 0.0))
        if not all(np.all(np.isfinite(bound)) for bound in bounds):
            return "the constraint set is not bounded"
        if problem.intercept:
            return "the intercept is not constrained; center the columns and the labels instead"
        return proximal_refusal(problem)

    def init(self, problem, params):
        inside = params._replace(w=problem.penalty.project(params.w))
        return self._at(problem, point(problem, inside), jnp.zeros((), jnp.int32))

    def _at(self, problem, at: Point, count: jax.Array) -> FrankWolfeState:
        """Returns the state at a point, with the corner s that minimizes ``<gradient, s>``."""
        value, gradient = smooth_part(problem, at, with_penalty=False)
        corner = at.params._replace(w=problem.penalty.lmo(gradient.w))
        gap = dot(gradient, add(at.params, -1.0, corner))
        return FrankWolfeState(at, corner, value, gap, count)

    def step(self, problem, state):
        start, corner = state.point, point(problem, state.corner)
        size = 2 / (state.num_steps + 2).astype(problem.dtype)
        if self.line_search:
            size = self._best(problem, start.margins, corner.margins - start.margins)
        return self._at(problem, between(start, corner, size), state.num_steps + 1)

    def _best(self, problem, margins, direction):
        """The step in [0, 1] that minimizes the loss along a direction.

        Bisection finds the zero of the derivative, which increases because the loss is convex.
        """

        def halve(_, ends):
            low, high = ends
            middle = (low + high) / 2
            falls = dot(problem.slopes(margins + middle * direction), direction) < 0
            return jnp.where(falls, middle, low), jnp.where(falls, high, middle)

        ends = jnp.zeros((), problem.dtype), jnp.ones((), problem.dtype)
        low, high = jax.lax.fori_loop(0, BISECTIONS, halve, ends)
        falls = dot(problem.slopes(margins + direction), direction) <= 0
        return jnp.where(falls, 1.0, (low + high) / 2)

    def measure(self, problem, state):
        return state.value, state.gap


def frank_wolfe(line_search: bool = True) -> FrankWolfe:
    """Frank-Wolfe: ``s = argmin_{s in C} <∇f(w), s>``; ``w <- w + γ (s - w)``.

    With ``γ = 2/(k + 2)``, ``f(w_k) - f* <= 2 L diam(C)² / (k + 2)``; the bound also holds with the
    line search. Each step moves towards one corner of the constraint set C. On the l1 ball,
    starting from 0, at most k weights are therefore non-zero after k steps.

    Args:
      line_search: Whether to find the best γ in [0, 1] by bisection; otherwise γ is ``2/(k + 2)``.

    Supports differentiable losses with a bounded constraint set and without an intercept.
    Certificate: the gap ``<∇f(w), w - s>``, which is at least ``f(w) - f*``.

    Reference: Jaggi, "Revisiting Frank-Wolfe", ICML 2013.
    """
    return FrankWolfe(bool(line_search))
