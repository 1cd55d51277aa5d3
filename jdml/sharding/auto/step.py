"""What ``make_step`` and ``jit_step`` do for a model without annotations."""

import dataclasses
import logging
from collections.abc import Callable, Sequence

import jax
from jax.extend import core
from jax.sharding import Mesh
from jax.sharding import PartitionSpec as P

from jdml._typing import PyTree
from jdml.runtime.warn import log_once_per_job, warn_once_per_job
from jdml.runtime.wording import format_bytes
from jdml.sharding.auto import traffic
from jdml.sharding.auto.activations import ActivationConstraints
from jdml.sharding.auto.costs import ReshardCosts
from jdml.sharding.auto.insert import ConstraintInserter
from jdml.sharding.auto.partitioning import ContractionPartitioning
from jdml.sharding.auto.placement import ArrayPlacement
from jdml.sharding.auto.sequence import SequenceConstraints
from jdml.sharding.auto.sequence_dims import SEQ, SequenceDims
from jdml.sharding.auto.traffic import UPDATE_SCOPE as UPDATE_SCOPE
from jdml.sharding.divisibility import count_shards, entry_to_axes
from jdml.sharding.explicit import is_explicit_mesh_set
from jdml.sharding.partial_gradients.passes import (
    StepLayout,
    defer_gradient_reductions,
    expose_partial_gradients,
)
from jdml.sharding.platforms import platform
from jdml.sharding.quantized.costs import find_cheapest_partitioning
from jdml.sharding.quantized.rewrite import quantize_collectives
from jdml.sharding.rules import Rules
from jdml.sharding.xla_workarounds.rewrite import apply_workarounds, needs_workarounds
from jdml.tracing.call import TracedCall, trace_call
from jdml.tracing.graph import DataflowGraph
from jdml.tracing.trace import build_graph_from_call

MAX_FACTOR, MIN_EXCESS = 3, 2**20
"""A step that sends this many times its floor, and this many bytes more, gets a warning."""

_log = logging.getLogger("jdml.sharding")

_CONTRACTIONS_PER_CONSTRAINT = 4
"""A model whose rules constrain one activation for this many products is left as it is."""


@dataclasses.dataclass(frozen=True)
class DeferredReductions:
    """What the caller of a pass does with the gradients (``jdml.sharding.partial_gradients``).

    Attributes:
      axes: The batch axes along which it keeps their terms apart.
      are_workers: Whether it never sums them, but gives them to workers.
      micro_batches: The number of calls whose terms it adds up.
    """

    axes: tuple[str, ...] = ()
    are_workers: bool = False
    micro_batches: int = 1


class ActivationPass:
    """Constrains the activations of a step while it is traced, and checks the compiled step.

    Args:
      mesh: The mesh.
      batch_axes: The axes that split the samples, without those of a surrounding map.
      rules: The rules of the model's own constraints, if any.
      constrains: False leaves the activations to the compiler, and keeps the check.
      only_for_positions: Whether a function whose positions are not split stays as it is.
      quantizes: Whether the weights that ``quantize_fsdp`` has marked go through its codec.
      later: The sums that the caller puts off.
    """

    def __init__(
        self,
        mesh: Mesh,
        batch_axes: Sequence[str],
        rules: Rules | None = None,
        constrains: bool = True,
        only_for_positions: bool = False,
        quantizes: bool = True,
        deferred: DeferredReductions | None = None,
    ) -> None:
        self._quantizes, self._deferred = quantizes, deferred or DeferredReductions()
        self._has_rules = rules is not None and rules.activations.knows_any(("batch",))
        self._mesh, self._batch_axes, self._constrains = mesh, batch_axes, constrains
        self._only_for_positions = only_for_positions
        self._unchecked: ContractionPartitioning | None = None

    def call(
        self,
        function: Callable[..., PyTree],
        params: PyTree,
        batch: PyTree,
        *others: PyTree,
        specs: Sequence[P],
        sample_dims: Sequence[int | None],
    ) -> PyTree:
        """``function(params, batch, *others)``, which computes gradients or a whole step.

        ``specs`` has one spec for each leaf of ``params``, and ``sample_dims`` has the dim of the
        samples for each leaf of the batch, or None for a leaf that they share.
        """
        if not self.is_needed():
            return function(params, batch, *others)
        return self.evaluate(trace_call(function, params, batch, *others), specs, sample_dims)

    def is_needed(self) -> bool:
        """Whether XLA will partition what is being traced, or a ``vmap`` maps it over an axis."""
        return needs_workarounds(self._mesh) and not is_explicit_mesh_set()

    def evaluate(
        self, traced: TracedCall, specs: Sequence[P], sample_dims: Sequence[int | None]
    ) -> PyTree:
        """:meth:`call` for a function that has been traced already."""
        jaxpr, graph = traced.jaxpr, build_graph_from_call(traced, len(specs), sample_dims)
        graph.has_gradients = True
        axes = {*self._batch_axes, *(a for spec in specs for e in spec for a in entry_to_axes(e))}
        positions = None if SEQ in axes else self._find_sequence_dims(graph)
        is_sharded = count_shards(axes, self._mesh) > 1 and not self._only_for_positions
        if (positions or is_sharded) and not (self._has_rules and is_annotated(graph)):
            sizes = self._mesh.shape
            placement = ArrayPlacement(graph, specs, sizes, self._batch_axes, positions=positions)
            division = find_cheapest_partitioning(self._make_costs(placement))
            # What a shard_map of the model has to send is unknown.
            self._unchecked = None if graph.num_shard_maps else division
            if self._constrains:
                wanted = (
                    SequenceConstraints(division, positions)
                    if positions
                    else ActivationConstraints(division)
                )
                jaxpr = ConstraintInserter(wanted, self._mesh).rewrite(jaxpr, graph.scope)
        jaxpr = self._rewrite_reductions(
            jaxpr, graph, StepLayout(specs, self._mesh, self._batch_axes)
        )
        jaxpr = apply_workarounds(jaxpr, graph, specs, self._mesh, self._batch_axes)
        return traced.rebuild(core.jaxpr_as_fun(jaxpr)(*traced.inputs))

    def _make_costs(self, placement: ArrayPlacement) -> ReshardCosts:
        return ReshardCosts(
            placement,
            on_cpus=platform(self._mesh) == "cpu",
            worker_axes=self._deferred.axes if self._deferred.are_workers else (),
            micro_batches=self._deferred.micro_batches if self._deferred.axes else 1,
        )

    def _rewrite_reductions(
        self, jaxpr: core.ClosedJaxpr, graph: DataflowGraph, layout: StepLayout
    ) -> core.ClosedJaxpr:
        """Sums each gradient once: along the axes that shard weights, and then the others."""
        axes = self._deferred.axes or layout.replica_axes
        if self._quantizes:
            jaxpr = quantize_collectives(jaxpr, graph, layout, axes)
        if self._constrains and axes != layout.active_batch_axes:
            jaxpr = defer_gradient_reductions(jaxpr, graph, layout, layout.active_batch_axes, axes)
        if self._deferred.axes:
            return expose_partial_gradients(jaxpr, graph, layout, axes)
        if self._constrains and axes:
            return defer_gradient_reductions(jaxpr, graph, layout, axes)
        return jaxpr

    def _find_sequence_dims(self, graph: DataflowGraph) -> SequenceDims | None:
        """The positions of a graph with jdml's attention, if ``seq`` is there to split them."""
        parts = self._mesh.shape.get(SEQ, 1)
        if parts == 1 or not self._constrains or _is_axis_bound(SEQ):
            return None
        positions = SequenceDims(graph, parts)
        return positions if positions.max_length else None

    def check(
        self, compile: Callable[[], jax.stages.Compiled], steps: int = 1, micro_batches: int = 1
    ) -> None:
        """Warns, once, if the program that was traced last sends or computes too much.

        It has this number of steps, each of which calls the function for each micro-batch.
        """
        division, self._unchecked = self._unchecked, None
        if division is None:
            return
        placement = division.placement
        if excess := self._describe_excess_traffic(compile(), division, steps, micro_batches):
            warn_once_per_job(f"{excess} {self._suggest_remedy(placement)}")
        elif "fsdp" in placement.model_axes:
            # A small model stays below the warning's limit, but would not when it grows.
            remedy = self._suggest_remedy(placement)
            log_once_per_job(_log, "The axis 'fsdp' shards weights, but not the batch. %s", remedy)
        elif undivided := traffic.describe_replicated_work(division):
            log_once_per_job(_log, "%s", undivided)

    def _describe_excess_traffic(
        self,
        compiled: jax.stages.Compiled,
        division: ContractionPartitioning,
        steps: int,
        micro_batches: int,
    ) -> str | None:
        """Names the largest exchange of a program that sends several times its floor."""
        exchanges = traffic.find_loss_collectives(compiled, division.placement, self._mesh)
        sent = traffic.total_bytes(x for x, _ in exchanges) / steps
        floor = traffic.min_bytes_over_batch_axes(division) + traffic.min_bytes_over_model_axes(
            division
        )
        floor = (floor + traffic.min_bytes_over_seq_axis(division)) * micro_batches
        if sent < max(MAX_FACTOR * floor, floor + MIN_EXCESS):
            return None
        largest, where = max(exchanges, key=lambda pair: traffic.total_bytes(pair[:1]))
        return (
            f"A device sends {format_bytes(sent)} in each step, where {format_bytes(floor)} would "
            f"do. The largest exchange is the {largest.kind} over {' × '.join(largest.axes or ())} "
            f"at {where}, with {format_bytes(traffic.total_bytes([largest]) / steps)}."
        )

    def _suggest_remedy(self, placement: ArrayPlacement) -> str:
        if "fsdp" in placement.model_axes:
            return "Split the batch over 'fsdp' too: batch_axes=('fsdp',), or jit_step's batch=."
        if not self._constrains:
            return "Leave out constrain_activations=False."
        if placement.positions and not placement.graph.constraints:
            return (
                "If that line merges samples and positions, keep them in two dims. If it needs "
                f"whole sequences, give the devices of {SEQ!r} to 'fsdp'."
            )
        if placement.graph.constraints:
            return "Remove the model's own constraints near that line, or change their specs."
        return (
            "Give the arrays of that line a layout with jax.lax.with_sharding_constraint. If you "
            "wrote the specs, explain_specs shows how they differ from the inferred ones."
        )


def _is_axis_bound(axis: str) -> bool:
    """Whether a surrounding ``vmap`` or ``shard_map`` runs over the axis, as over workers."""
    try:
        jax.lax.axis_size(axis)
    except NameError:
        return False
    return True


def is_annotated(graph: DataflowGraph) -> bool:
    """Whether the model constrains its activations throughout, as ``Transformer`` does."""
    num_constraints = len(graph.constraints) // 2 + graph.num_shard_maps  # operands and results
    return num_constraints * _CONTRACTIONS_PER_CONSTRAINT >= len(graph.matmuls)
