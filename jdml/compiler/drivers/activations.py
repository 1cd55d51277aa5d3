"""Shards a function that computes gradients, or none, by running the gradient passes on it.

:class:`ActivationSharder` traces the function, selects the passes, and evaluates their result. Its
main choice is the sharding constraints. Under FSDP, they make XLA gather ``w`` and not move ``x``::

    y = x @ w                                                            # before
    y = constrain(constrain(x, P("fsdp", None)) @ w, P("fsdp", None))    # after

A model that is already annotated gets no constraints, and under Explicit mesh axes no pass runs.
After compilation, :meth:`ActivationSharder.check` warns about excessive communication.
"""

import dataclasses
import functools
import logging
from collections.abc import Callable, Sequence

import jax
from jax.extend.core import Jaxpr, jaxpr_as_fun
from jax.sharding import Mesh
from jax.sharding import PartitionSpec as P

from jdml._typing import PyTree
from jdml.compiler.analysis.graph import DataflowGraph
from jdml.compiler.analysis.trace import build_graph_from_call, trace_graph
from jdml.compiler.gradient_passes.auto_sharding import traffic
from jdml.compiler.gradient_passes.auto_sharding.activations import (
    ActivationConstraints,
    is_annotated,
)
from jdml.compiler.gradient_passes.auto_sharding.costs import ReshardCosts
from jdml.compiler.gradient_passes.auto_sharding.insert import ConstraintInserter, PlainInserter
from jdml.compiler.gradient_passes.auto_sharding.partitioning import ContractionPartitioning
from jdml.compiler.gradient_passes.auto_sharding.placement import ArrayPlacement
from jdml.compiler.gradient_passes.auto_sharding.positions.constraints import PositionConstraints
from jdml.compiler.gradient_passes.auto_sharding.positions.dims import Positions
from jdml.compiler.gradient_passes.auto_sharding.positions.search import find_positions
from jdml.compiler.gradient_passes.auto_sharding.shared_buffers import describe_replicated_buffer
from jdml.compiler.gradient_passes.partial_gradients.passes import InputShardings
from jdml.compiler.gradient_passes.quantized_fsdp.costs import find_cheapest_partitioning
from jdml.compiler.gradient_passes.xla_workarounds.rewrite import needs_workarounds
from jdml.compiler.passes import GradientSettings, run_gradient_passes
from jdml.runtime.warn import log_once_per_job, warn_once_per_job
from jdml.runtime.warning_categories import PerformanceWarning
from jdml.runtime.wording import format_bytes
from jdml.sharding.constrain import is_axis_bound
from jdml.sharding.mesh import SEQ
from jdml.sharding.platforms import platform
from jdml.sharding.programs.unreadable import UNCHECKED_TRAFFIC, UnreadableProgram, log_unreadable
from jdml.sharding.rules import Rules
from jdml.sharding.trees.divisibility import count_shards, entry_to_axes
from jdml.sharding.user_mesh.explicit import is_explicit_mesh_set
from jdml.tracing.call import TracedCall, trace_call
from jdml.tracing.inlining import inline_segments
from jdml.tracing.interpret import evaluate

MAX_FACTOR, MIN_EXCESS = 3, 2**20
"""A step gets a warning if it exceeds its minimum traffic by both this factor and these bytes."""

_log = logging.getLogger("jdml.sharding")


@dataclasses.dataclass(frozen=True)
class DeferredReductions:
    """The gradient reductions that the caller takes over.

    Along ``axes`` the caller keeps one partial (unreduced) gradient per device; see
    ``jdml.compiler.gradient_passes.partial_gradients``.

    Attributes:
      axes: The batch axes along which gradients stay unreduced.
      are_workers: Whether the partial gradients are never summed, because each belongs to a worker
        of a distributed training method.
      micro_batches: The number of calls over which the caller accumulates partial gradients.
    """

    axes: tuple[str, ...] = ()
    are_workers: bool = False
    micro_batches: int = 1


class ActivationSharder:
    """Constrains the activations of a step while it is traced, and checks the compiled step.

    Args:
      mesh: The mesh that the step runs on.
      batch_axes: The mesh axes that shard the batch, except axes that a surrounding ``vmap`` or
        ``shard_map`` already maps over.
      rules: The sharding rules for the model's ``constrain`` calls, if any.
      constrains: If False, the compiler shards the activations; :meth:`check` still works.
      only_if_needed: If True, constraints are only inserted for what XLA cannot propagate from the
        batch: the positions that ``seq`` shards, or samples that the function draws.
      quantizes: Whether to compress the collectives of weights marked by ``quantize_fsdp``.
      deferred: The gradient reductions that the caller takes over.
      is_plain: Whether only the batch gets constraints; see ``MemoryPolicy``.
      overlaps_scans: Whether the step pass ``scan_overlap`` follows.
    """

    def __init__(
        self,
        mesh: Mesh,
        batch_axes: Sequence[str],
        rules: Rules | None = None,
        constrains: bool = True,
        only_if_needed: bool = False,
        quantizes: bool = True,
        deferred: DeferredReductions | None = None,
        is_plain: bool = False,
        overlaps_scans: bool = False,
    ) -> None:
        self._quantizes, self._deferred = quantizes, deferred or DeferredReductions()
        self._has_rules = rules is not None and rules.activations.knows_any(("batch",))
        self._mesh, self._batch_axes, self._constrains = mesh, batch_axes, constrains
        self._only_if_needed = only_if_needed
        self._is_plain = is_plain
        self._overlaps_scans = overlaps_scans
        # The partitioning that `evaluate` last chose, until `check` consumes it.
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
        """Calls ``function(params, batch, *others)`` with the gradient passes applied.

        ``function`` computes gradients or a full step. ``specs`` has one spec per leaf of
        ``params``. ``sample_dims`` has the batch dimension of each leaf of ``batch``, or None for a
        leaf that all examples share.
        """
        if not self.is_needed():
            return function(params, batch, *others)
        return self.evaluate(trace_call(function, params, batch, *others), specs, sample_dims)

    def is_needed(self) -> bool:
        """Checks whether XLA will partition the traced code, or a ``vmap`` maps it over an axis."""
        return needs_workarounds(self._mesh) and not is_explicit_mesh_set()

    def evaluate(
        self, traced: TracedCall, specs: Sequence[P], sample_dims: Sequence[int | None]
    ) -> PyTree:
        """Rewrites and evaluates an already traced function; see :meth:`call`."""
        traced = traced._replace(jaxpr=inline_segments(traced.jaxpr))
        graph = build_graph_from_call(traced, len(specs), sample_dims)
        shardings = InputShardings(specs, self._mesh, self._batch_axes)
        is_left_to_xla = self._only_if_needed and not graph.drawn_samples
        rewrites_reductions = not is_left_to_xla or self._mesh.shape.get(SEQ, 1) > 1
        constrains_all = self._constrains and not self._has_rules and not self._only_if_needed
        settings = GradientSettings(
            shardings,
            exposes_kernel_sums=constrains_all,
            constrain=functools.partial(self._constrain, specs, is_left_to_xla),
            quantizes=rewrites_reductions and self._quantizes,
            reduces_once=rewrites_reductions and self._constrains,
            unreduced_axes=self._deferred.axes if rewrites_reductions else (),
            overlaps_scans=rewrites_reductions and self._constrains and self._overlaps_scans,
        )
        jaxpr = run_gradient_passes(traced.jaxpr, graph, settings)
        return traced.rebuild(evaluate(jaxpr, traced.inputs))

    def _constrain(
        self, specs: Sequence[P], is_left_to_xla: bool, jaxpr: Jaxpr, graph: DataflowGraph
    ) -> Jaxpr:
        """Finds the cheapest partitioning for :meth:`check`, and inserts its constraints."""
        graph.has_gradients = True
        axes = {*self._batch_axes, *(a for spec in specs for e in spec for a in entry_to_axes(e))}
        positions = None if SEQ in self._batch_axes else self._find_positions(graph)
        is_sharded = count_shards(axes, self._mesh) > 1 and not is_left_to_xla
        if not (positions or is_sharded) or (self._has_rules and is_annotated(graph)):
            return jaxpr
        placement = ArrayPlacement(
            graph, specs, self._mesh.shape, self._batch_axes, positions=positions
        )
        partitioning = find_cheapest_partitioning(self._make_costs(placement))
        # Skip the traffic check if the model has a shard_map, whose minimum is unknown.
        self._unchecked = None if graph.num_shard_maps else partitioning
        if not self._constrains:
            return jaxpr
        constraints = _make_constraints(partitioning)
        inserter = PlainInserter if self._is_plain else ConstraintInserter
        return inserter(constraints, self._mesh).rewrite(jaxpr, graph.scope)

    def _make_costs(self, placement: ArrayPlacement) -> ReshardCosts:
        return ReshardCosts(
            placement,
            on_cpus=platform(self._mesh) == "cpu",
            worker_axes=self._deferred.axes if self._deferred.are_workers else (),
            micro_batches=self._deferred.micro_batches if self._deferred.axes else 1,
        )

    def _find_positions(self, graph: DataflowGraph) -> Positions | None:
        """Returns the dims that ``seq`` shards; None without a usable ``seq`` axis or such dims."""
        axis_size = self._mesh.shape.get(SEQ, 1)
        if axis_size == 1 or not self._constrains or is_axis_bound(SEQ):
            return None
        return find_positions(graph, axis_size, count_shards(self._batch_axes, self._mesh))

    def check(
        self, compile: Callable[[], jax.stages.Compiled], steps: int = 1, micro_batches: int = 1
    ) -> bool:
        """Warns once if the most recently traced program communicates or computes too much.

        Args:
          compile: Returns the compiled program; only called if there is something to check.
          steps: The number of training steps in the program.
          micro_batches: The number of times that each step calls the traced function.

        Returns:
          Whether the program has been checked, and nothing was found.
        """
        partitioning, self._unchecked = self._unchecked, None
        if partitioning is None:
            return False
        placement = partitioning.placement
        if self._constrains and (buffer := describe_replicated_buffer(partitioning)):
            warn_once_per_job(buffer, PerformanceWarning)
        elif excess := self._describe_excess_traffic(compile(), partitioning, steps, micro_batches):
            warn_once_per_job(f"{excess} {self._suggest_remedy(placement)}", PerformanceWarning)
        elif "fsdp" in placement.model_axes:
            # A small model stays below the traffic threshold, but a larger one would not.
            remedy = self._suggest_remedy(placement)
            log_once_per_job(_log, "The axis 'fsdp' shards weights, but not the batch. %s", remedy)
        elif replicated_work := traffic.describe_replicated_work(partitioning):
            log_once_per_job(_log, "%s", replicated_work)
        else:
            return True
        return False

    def _describe_excess_traffic(
        self,
        compiled: jax.stages.Compiled,
        partitioning: ContractionPartitioning,
        steps: int,
        micro_batches: int,
    ) -> str | None:
        """Returns a warning that names the largest collective, or None if it finds no excess."""
        try:
            collectives = traffic.find_loss_collectives(
                compiled, partitioning.placement, self._mesh
            )
        except UnreadableProgram as error:
            log_unreadable(UNCHECKED_TRAFFIC, error)
            return None
        sent = traffic.total_bytes(x for x, _ in collectives) / steps
        batch_bytes = traffic.min_bytes_over_batch_axes(partitioning)
        minimum = batch_bytes + traffic.min_bytes_over_model_axes(partitioning)
        minimum = (minimum + traffic.min_bytes_over_seq_axis(partitioning)) * micro_batches
        if sent < max(MAX_FACTOR * minimum, minimum + MIN_EXCESS):
            return None
        largest, where = max(collectives, key=lambda pair: traffic.total_bytes(pair[:1]))
        return (
            f"A device sends {format_bytes(sent)} in each step, where {format_bytes(minimum)} "
            f"would do. The largest exchange is the {largest.kind} over "
            f"{' × '.join(largest.axes or ())} at {where}, "
            f"with {format_bytes(traffic.total_bytes([largest]) / steps)}."
        )

    def _suggest_remedy(self, placement: ArrayPlacement) -> str:
        if "fsdp" in placement.model_axes:
            return "Split the batch over 'fsdp' too: batch_axes=('fsdp',), or jit_step's batch=."
        if not self._constrains:
            return "Leave out constrain_activations=False."
        if placement.positions and not placement.graph.constraints:
            return (
                "If that line merges samples and positions, keep them in two dims. If it needs "
                f"all positions, give the devices of {SEQ!r} to 'fsdp'."
            )
        if placement.graph.constraints:
            return "Remove the model's own constraints near that line, or change their specs."
        return (
            "Give the arrays of that line a layout with jax.lax.with_sharding_constraint. If you "
            "wrote the specs, explain_specs shows how they differ from the inferred ones."
        )


def _make_constraints(partitioning: ContractionPartitioning) -> ActivationConstraints:
    positions = partitioning.placement.positions
    if positions is not None:
        return PositionConstraints(partitioning, positions)
    return ActivationConstraints(partitioning)


def call_with_workarounds(
    function: Callable[[PyTree, PyTree], PyTree],
    params: PyTree,
    batch: PyTree,
    *,
    specs: Sequence[P],
    sample_dims: Sequence[int | None],
    mesh: Mesh,
    batch_axes: Sequence[str],
) -> PyTree:
    """Calls ``function(params, batch)`` with only the passes that XLA needs to be right.

    ``specs`` has one entry per leaf of ``params``, and ``sample_dims`` one per leaf of ``batch``.
    """
    if not needs_workarounds(mesh):
        return function(params, batch)
    traced = trace_graph(function, params, batch, sample_dims=sample_dims)
    settings = GradientSettings(InputShardings(specs, mesh, batch_axes))
    jaxpr = run_gradient_passes(traced.jaxpr, traced.graph, settings)
    return traced.rebuild(jaxpr_as_fun(jaxpr)(*traced.inputs))
