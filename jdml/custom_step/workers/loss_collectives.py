"""Lets the planner trace a loss that communicates between workers, as synchronized BatchNorm does.

The planner, which chooses the sharding, sees only one of the K workers. It evaluates the loss's
jaxpr without their mesh axis, or with an axis of size 1, although the collectives in that jaxpr
have the shapes for K. The planner therefore gets a stand-in for such a loss. The compiled program
comes from a later trace on the mesh, which keeps the real loss.
"""

import copy
import dataclasses
import functools
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple, Self

import jax
import jax.numpy as jnp
from jax.extend.core import Jaxpr, JaxprEqn
from jax.sharding import Mesh

from jdml._internals.axes import binding_axes
from jdml.aggregate.description import standing_in
from jdml.compiler.gradient_passes.accumulation.averaging_differences import repeat_batch
from jdml.custom_step.arguments import FlatUserStep, StepTrace
from jdml.custom_step.gradient_call import (
    TracedLoss,
    find_gradient_calls,
    gradient_p,
    replace_losses,
)
from jdml.custom_step.workers.finite_guards import with_agreed_guards
from jdml.custom_step.workers.shared_loss import SharedLoss
from jdml.sharding.mesh import WORKERS
from jdml.tracing.interpret import trace_replacement
from jdml.tracing.primitives import get_named_axes, get_primitive_name
from jdml.tracing.walk import rewrite_jaxpr, walk_equations

has_stubs = jax.make_user_context(False)
"""Keeps traces whose methods are stubs apart from the real ones in JAX's caches."""


class LossSharing(NamedTuple):
    """The losses that the workers share, in a step whose leaves have ``shapes`` on each worker.

    Attributes:
      losses: By the number of their gradient call.
      batch_dims: Leaf index → batch dim.
    """

    losses: Mapping[int, SharedLoss]
    shapes: list[tuple[int, ...]]
    batch_dims: Mapping[int, int]
    num_workers: int


class FlatWorkerStep(FlatUserStep):
    """A step with workers, whose losses the planner can evaluate even if they communicate.

    Each of its traces, also the one that is compiled, gets the pass of :mod:`.finite_guards`.
    """

    sharing: LossSharing | None = None

    def with_sharing(self, sharing: LossSharing) -> Self:
        """Returns the step whose traces have these shared losses."""
        step = copy.copy(self)
        step.sharing = sharing
        return step

    def trace(
        self, leaves: Sequence[Any], mesh: Mesh | None, axes: Mapping[str, int] | None = None
    ) -> StepTrace:
        trace = super().trace(leaves, mesh, axes)
        with binding_axes(dict(axes or {})):
            trace = trace._replace(jaxpr=with_agreed_guards(trace.jaxpr))
            if self.sharing and self.sharing.shapes == list(map(jnp.shape, leaves)):
                trace = trace._replace(jaxpr=self._share_losses(self.sharing, trace.jaxpr, mesh))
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

    def _share_losses(self, sharing: LossSharing, step: Jaxpr, mesh: Mesh | None) -> Jaxpr:
        with binding_axes({WORKERS: 1}):
            whole = trace_with_mean_methods(
                self, step.in_avals, mesh, sharing.batch_dims, sharing.num_workers
            )
        calls = list(zip(find_gradient_calls(step), find_gradient_calls(whole), strict=True))
        replacements = {}
        for number, shared in sharing.losses.items():
            own_loss, whole_loss = (call.params["loss"] for call in calls[number])
            with calls[number][0].ctx.manager:
                replacements[own_loss] = shared.apply(own_loss, whole_loss, sharing.num_workers)
        return replace_losses(step, replacements)


def trace_with_mean_methods(
    step: FlatUserStep,
    types: Sequence[Any],
    mesh: Mesh | None,
    batch_dims: Mapping[int, int],
    times: int,
) -> Jaxpr:
    """Traces the user's step with ``times`` as many examples, and a ``pmean`` for each method."""
    dims = [batch_dims.get(index) for index in range(len(types))]
    larger = repeat_batch(list(types), dims, times)
    with standing_in(lambda _, updates: jax.lax.pmean(updates, WORKERS)), has_stubs("means"):
        return FlatUserStep.trace(step, larger, mesh).jaxpr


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
