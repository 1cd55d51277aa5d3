"""The loop around the gradient passes, for ``make_step``, the Trainer and ``jdml.jit`` alike::

    grads = grad(loss)(weights, batch)               # before

    for x in micro_batches(batch):                   # after: `accumulate`
        partials += shard(grad(loss))(weights, x)    #        `shard`
    grads = partials.sum(0)                          #        `reduce`

A *partial* gradient is one device's share of the sum over the examples. If the stage has
``partial_axes``, ``keep_partials`` replaces ``reduce``, and a ``WorkerChain`` does the last sum,
for example through a codec. The results are those of the whole batch, up to rounding.
"""

import collections
import copy
import functools
from collections.abc import Callable, Sequence

import jax
import jax.numpy as jnp
from jax.sharding import Mesh, PartitionSpec

from jdml._typing import PyTree
from jdml.compiler import dumps
from jdml.compiler.drivers.activations import ActivationSharder, DeferredReductions
from jdml.compiler.gradient_passes.accumulation.loops import run_split_loss
from jdml.compiler.gradient_passes.accumulation.search import LossRewrite, trace_and_split
from jdml.compiler.gradient_passes.accumulation.split import CutReport
from jdml.compiler.gradient_passes.partial_gradients.passes import (
    InputShardings,
    PartialGradientResult,
    call_for_partial_gradients,
    call_with_deferred_reductions,
)
from jdml.sharding.constrain import call_in_mesh
from jdml.sharding.paths import leaves_with_paths
from jdml.sharding.rules import Rules

GradientFn = Callable[..., Sequence[PyTree]]
"""A function ``(weights, batch, *others) -> (gradients, *other results)``."""

SampleDims = Sequence[int | None]
"""The batch dim of each leaf of a batch, or None for a leaf that all examples share."""


class GradientStage:
    """Accumulates, shards and reduces the gradients of one loss.

    Args:
      mesh: The mesh of the step.
      batch_axes: The axes that shard the batch, except for those that the caller maps over.
      specs: The spec of each leaf of the weights.
      rules: The sharding rules for the model's own constraints, if any.
      num_micro_batches: The number of iterations of :meth:`accumulate`.
      partial_axes: The axes over which the caller sums the gradients itself.
      reduces_after_loop: Whether replicas all-reduce once, after their loop over micro-batches.
      constrains_activations: If False, XLA shards the activations.
      num_side_inputs: The number of leaves at the end of the weights that are really data.
      overlaps_scans: Whether the step pass ``scan_overlap`` follows.

    Attributes:
      activations: Constrains the activations, and can check the compiled step's traffic.
      deferred: The reductions that wait for :meth:`reduce`, or are left to the caller.
      split_report: How :meth:`accumulate` last split the loss, or why it could not.
      exact_gradients: The paths of the gradients that :meth:`keep_partials` could not keep fully
        partial in its last call. They are summed exactly, wholly or in part, before any codec.
      stacked_gradients: For each scan that the step pass ``scan_overlap`` will rewrite, the paths
        of the gradients that it stacked in that call.
    """

    def __init__(
        self,
        mesh: Mesh,
        batch_axes: Sequence[str],
        specs: Sequence[PartitionSpec],
        rules: Rules | None,
        *,
        num_micro_batches: int,
        partial_axes: Sequence[str],
        reduces_after_loop: bool,
        constrains_activations: bool = True,
        num_side_inputs: int = 0,
        overlaps_scans: bool = False,
    ) -> None:
        self.mesh = mesh
        self.specs = specs
        self.num_micro_batches = num_micro_batches
        self._has_rules = rules is not None
        self.split_report: CutReport | None = None
        self.exact_gradients: tuple[str, ...] = ()
        self.stacked_gradients: tuple[frozenset[str], ...] = ()
        self._overlaps_scans = overlaps_scans
        self.deferred = DeferredReductions()
        if partial_axes:
            axes = tuple(axis for axis in partial_axes if mesh.shape[axis] > 1)
            self.deferred = DeferredReductions(
                axes, are_workers=True, micro_batches=num_micro_batches
            )
        elif reduces_after_loop:
            axes = InputShardings(specs, mesh, batch_axes).replica_axes
            self.deferred = DeferredReductions(axes, micro_batches=num_micro_batches)
        self.activations = ActivationSharder(
            mesh,
            batch_axes,
            rules,
            constrains_activations,
            deferred=self.deferred,
            num_side_inputs=num_side_inputs,
            overlaps_scans=overlaps_scans,
        )

    def accumulate(
        self,
        make_gradient_fn: Callable[[LossRewrite], GradientFn],
        arguments: Sequence[PyTree],
        sample_dims: SampleDims,
    ) -> PyTree | None:
        """Calls a gradient function on the whole batch, as a sharded loop over micro-batches.

        Args:
          make_gradient_fn: Returns the function, given a rewrite to apply to its loss.
          arguments: The function's ``(weights, batch, *others)``.
          sample_dims: The batch dims.

        Returns:
          The function's results, or None if micro-batches would change them.
        """
        traced, split = trace_and_split(
            make_gradient_fn, arguments, sample_dims, self.num_micro_batches
        )
        self.split_report = split.report
        if not split.report.is_exact:  # as with batch normalization
            return None
        # `self.activations` records how much communication its last call should need. That record
        # must describe the loop's body, so the code around the loop uses a copy.
        shard_around_loop = functools.partial(self.shard, activations=copy.copy(self.activations))
        loop = functools.partial(
            run_split_loss, split, traced.inputs, self.shard, shard_around_loop
        )
        run = dumps.observe(loop, "gradient_accumulation")
        results = call_in_mesh(run, self.mesh) if self._has_rules else run()
        return jax.tree.map(jnp.asarray, traced.rebuild(results))

    def shard(
        self,
        function: Callable[..., PyTree],
        weights: PyTree,
        batch: PyTree,
        sample_dims: SampleDims,
        activations: ActivationSharder | None = None,
    ) -> PyTree:
        """Calls ``function(weights, batch)`` with sharding constraints on its activations."""
        activations = activations or self.activations
        return activations.call(function, weights, batch, specs=self.specs, sample_dims=sample_dims)

    def reduce(self, function: GradientFn, weights: PyTree, batch: PyTree) -> PyTree:
        """Calls a function that accumulates or shards, and moves its all-reduces out of loops."""
        if not self.deferred.axes:
            return function(weights, batch)
        call = dumps.observe(call_with_deferred_reductions, "gradient_sum_after_loop")
        return call(function, weights, batch, self.deferred.axes, self.mesh)

    def keep_partials(
        self,
        function: GradientFn,
        weights: PyTree,
        batch: PyTree,
        select: Callable[[Sequence[PyTree]], dict[str, PyTree]] = lambda _: {},
    ) -> PartialGradientResult:
        """Works like :meth:`reduce`, but gives each gradient a leading dim with its partials.

        ``select`` picks further results that stay partial too; see ``call_for_partial_gradients``.
        """
        if not self.deferred.axes:  # A single worker's partial gradient is the whole gradient.
            gradients, *others = function(weights, batch)
            partials = jax.tree.map(lambda gradient: gradient[None], gradients)
            return PartialGradientResult(partials, others, is_exact=None, other_partials={})
        call = dumps.observe(call_for_partial_gradients, "gradient_partial_results")
        result = call(function, weights, batch, self.deferred.axes, self.mesh, select)
        flags = leaves_with_paths(result.is_exact)
        self.exact_gradients = tuple(path for path, is_exact in flags if is_exact)
        if self._overlaps_scans:
            paths_by_scan = collections.defaultdict(set)
            for path, scan in leaves_with_paths(result.scans):
                paths_by_scan[scan].add(path)
            self.stacked_gradients = tuple(map(frozenset, paths_by_scan.values()))
        return result


def round_up_to_divisor(num_micro_batches: int, batch_size: int) -> int:
    """Returns the next number of micro-batches that divides the batch, and at most its size."""
    for count in range(num_micro_batches, batch_size):
        if batch_size % count == 0:
            return count
    return batch_size
