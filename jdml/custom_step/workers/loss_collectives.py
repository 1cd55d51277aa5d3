"""Lets the planner trace a loss that communicates between workers, as synchronized BatchNorm does.

The planner, which chooses the sharding, sees only one of the K *workers* (data-parallel replicas).
It evaluates the loss's jaxpr without their mesh axis, or with an axis of size 1, although the
collectives in that jaxpr have the shapes for K. The planner therefore gets a stand-in for such a
loss. The compiled program comes from a later trace on the mesh, which keeps the real loss.
"""

import dataclasses
import functools
from collections.abc import Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn
from jax.sharding import Mesh

from jdml._internals.axes import binding_axes
from jdml.custom_step.arguments import FlatStep, StepTrace
from jdml.custom_step.gradient_call import TracedLoss, gradient_p
from jdml.custom_step.workers.finite_guards import with_agreed_guards
from jdml.sharding.mesh import WORKERS
from jdml.tracing.interpret import trace_replacement
from jdml.tracing.primitives import get_named_axes, get_primitive_name
from jdml.tracing.walk import rewrite_jaxpr, walk_equations


class FlatWorkerStep(FlatStep):
    """A step with workers, whose losses the planner can evaluate even if they communicate.

    Each of its traces, also the one that is compiled, gets the pass of :mod:`.finite_guards`.
    """

    def trace(
        self, leaves: Sequence[Any], mesh: Mesh | None, axes: Mapping[str, int] | None = None
    ) -> StepTrace:
        trace = super().trace(leaves, mesh, axes)
        with binding_axes(dict(axes or {})):
            trace = trace._replace(jaxpr=with_agreed_guards(trace.jaxpr))
        if not axes:  # Only the planner passes axis sizes, so this trace needs no stand-in.
            return trace

        @functools.cache  # All calls of a jitted function keep sharing one loss.
        def replace(equation: JaxprEqn) -> list[JaxprEqn]:
            if equation.primitive is not gradient_p:
                return [equation]
            loss = equation.params["loss"]
            if not any(map(_names_workers, walk_equations(loss.jaxpr))):
                return [equation]
            loss = _CommunicatingLoss(**vars(loss), num_workers=axes[WORKERS])
            return [equation.replace(params={**equation.params, "loss": loss})]

        return trace._replace(jaxpr=rewrite_jaxpr(trace.jaxpr, replace))


@dataclasses.dataclass(frozen=True, eq=False, repr=False, kw_only=True)
class _CommunicatingLoss(TracedLoss):
    """A loss that binds the workers' axis itself. Only the shapes of its results are meaningful."""

    num_workers: int

    def evaluate(self, *operands: Any) -> list[Any]:
        with binding_axes({WORKERS: self.num_workers}):
            jaxpr = rewrite_jaxpr(self.jaxpr, _gather_from_one_worker)
            return TracedLoss(jaxpr, self.num_params).evaluate(*operands)


def _names_workers(equation: JaxprEqn) -> bool:
    return WORKERS in get_named_axes(equation)


def _gather_from_one_worker(equation: JaxprEqn) -> list[JaxprEqn]:
    """Makes an all-gather repeat one shard, so that its transpose suits an axis of size 1."""
    if get_primitive_name(equation) != "all_gather" or not _names_workers(equation):
        return [equation]
    params = equation.params
    dim = params["all_gather_dimension"]

    def gather(shard: jax.Array) -> jax.Array:
        with binding_axes({WORKERS: 1}):
            gathered = jax.lax.all_gather(shard, WORKERS, axis=dim, tiled=params["tiled"])
        return jnp.concatenate([gathered] * params["axis_size"], dim)

    return trace_replacement(gather, equation)
