"""Caches the planner's analyses of a traced loss function.

The planner evaluates many meshes and memory budgets for the same loss. ``LossAnalysis`` traces the
loss once, and shares the results among them: the dataflow graph, inferred shardings, recomputable
blocks and pipeline layers.
"""

import contextlib
import functools
from collections.abc import Callable, Hashable, Mapping, Sequence
from typing import Any

import jax

from jdml._typing import PyTree
from jdml.compiler.analysis.graph import DataflowGraph
from jdml.compiler.analysis.live_code import without_dead_code
from jdml.compiler.analysis.trace import build_graph_from_call
from jdml.compiler.costs.layout import BASIC_AXES, Layout
from jdml.compiler.costs.traced.activations import ActivationMemory
from jdml.compiler.costs.traced.blocks import RecomputableBlocks
from jdml.compiler.costs.traced.merged_operations import MergedOperations, merge_operations
from jdml.compiler.costs.traced.mixtures import LossMixtures
from jdml.compiler.costs.traced.stages import PipelineLayers
from jdml.compiler.costs.traced.uses import find_recomputations, find_weight_uses
from jdml.compiler.gradient_passes.auto_sharding.infer import trace_loss
from jdml.compiler.gradient_passes.auto_sharding.positions.dims import Positions
from jdml.compiler.gradient_passes.auto_sharding.positions.search import PositionSearch
from jdml.compiler.gradient_passes.auto_sharding.weight_sharding import (
    WeightSharding,
    choose_weight_sharding,
)
from jdml.compiler.pipeline.automatic.loss import with_model_state
from jdml.compiler.pipeline.automatic.segmented_model import PipelineLossCall
from jdml.sharding.batches.samples import resolve_sample_dims
from jdml.sharding.constrain import no_mesh
from jdml.tracing.call import TracedCall


class LossAnalysis:
    """Lazily computed analyses of one loss, each cached by the axis sizes that it depends on.

    ``shapes`` are those of ``(params, batch, model state)``, and ``dims`` has the batch dim of each
    leaf of the batch, or None.
    """

    def __init__(
        self, loss_fn: Callable[..., Any], shapes: PyTree, dims: Sequence[int | None]
    ) -> None:
        params, batch, model_state = shapes
        loss = with_model_state(loss_fn, model_state is not None)
        key = jax.eval_shape(jax.random.key, 0)
        self._loss_fn = loss_fn
        self._call = PipelineLossCall(loss, params, model_state, batch, key, dims, BASIC_AXES)
        self.choose_sharding = functools.cache(self._choose_sharding)
        self.merge_operations = functools.cache(self._merge_operations)
        self._weight_uses = functools.cache(lambda: find_weight_uses(self.graph))
        self._recomputations = functools.cache(lambda: find_recomputations(self.graph, self.blocks))
        self._activations: dict[Hashable, ActivationMemory] = {}

    @functools.cached_property
    def graph(self) -> DataflowGraph:
        """The graph of what the loss, its metrics, its model state and its side effects need."""
        with contextlib.suppress(TypeError, ValueError):
            live = without_dead_code(self.trace.jaxpr)
            if live is not self.trace.jaxpr:
                return self._build_graph(self.trace._replace(jaxpr=live))
        return self._whole_graph

    @functools.cached_property
    def _whole_graph(self) -> DataflowGraph:
        """The graph including dead code, for sharding the weights that only dead code reads."""
        with contextlib.suppress(TypeError, ValueError):
            return self._build_graph(self.trace)
        # Fall back to trace_loss, which accepts any outputs and explains invalid arguments.
        params, model_state, batch, _ = self._call.arguments
        sample_dims = jax.tree.unflatten(jax.tree.structure(batch), self._call.sample_dims)
        return trace_loss(self._loss_fn, params, batch, model_state, BASIC_AXES, sample_dims)

    def _build_graph(self, trace: TracedCall) -> DataflowGraph:
        params, model_state, _, _ = self._call.arguments
        state_dims = [None] * len(jax.tree.leaves(model_state))
        dims = [*state_dims, *self._call.sample_dims]
        return build_graph_from_call(trace, len(jax.tree.leaves(params)), dims)

    @functools.cached_property
    def trace(self) -> TracedCall:
        """The loss traced as ``f(params, model_state, batch, key)``, for graph and layers."""
        with no_mesh():
            return self._call.trace()

    def specs(self, sizes: Mapping[str, int], min_size_for_seq: int = 0) -> PyTree:
        """Returns the specs that :func:`jdml.sharding.infer_specs` gives for these axis sizes."""
        structure = jax.tree.structure(self._call.params)
        sharding = choose_weight_sharding(
            self._whole_graph, sizes, min_size_for_seq=min_size_for_seq
        )
        return jax.tree.unflatten(structure, sharding.specs)

    @functools.cached_property
    def blocks(self) -> RecomputableBlocks:
        return RecomputableBlocks(self.graph)

    def find_positions(self, layout: Layout, num_micro_batches: int = 1) -> Positions | None:
        """Returns the dims that the layout's ``seq`` would shard, if any."""
        if layout.seq == 1:
            return None
        return self._position_search.find(layout.seq, layout.num_batch_shards * num_micro_batches)

    @functools.cached_property
    def _position_search(self) -> PositionSearch:
        return PositionSearch(self.graph)

    @functools.cached_property
    def mixtures(self) -> LossMixtures:
        return LossMixtures(self.graph)

    def get_sharded_experts(self, layout: Layout) -> LossMixtures | None:
        """Returns the mixtures if ``expert`` shards their experts; else it acts like ``fsdp``."""
        is_sharded = layout.expert > 1 and layout.expert in self.mixtures.axis_sizes
        return self.mixtures if is_sharded else None

    def activations(
        self, blocks: RecomputableBlocks, layout: Layout, accumulate: int
    ) -> ActivationMemory:
        """Returns the activation model, shared by layouts with equal per-chip array sizes."""
        num_micro_batches = accumulate * layout.micro_batches
        # A gathered weight has the same size for any fsdp ≥ 2, so those layouts share a key. The
        # exact size matters only for partly recomputed scans, which copy the shards.
        has_scans = any(group.iterations > 1 for group in blocks.groups)
        fsdp = layout.fsdp if has_scans else min(layout.fsdp, 2)
        num_batch_splits = layout.num_batch_shards * num_micro_batches
        key = blocks, num_batch_splits, fsdp, layout.expert, layout.model, layout.seq
        if key not in self._activations and blocks is not self.blocks:  # other remat policies
            default = self.activations(self.blocks, layout, accumulate)
            self._activations[key] = default.with_policies_of(blocks)
        elif key not in self._activations:
            positions = self.find_positions(layout, num_micro_batches)
            sharding, experts = self.choose_sharding(layout.model), self.get_sharded_experts(layout)
            self._activations[key] = ActivationMemory(
                self.graph, blocks, sharding, layout, num_micro_batches, positions, experts
            )
        return self._activations[key]

    def layers(self) -> PipelineLayers:
        """Returns the repeated layers; raises ``ValueError`` if the loss cannot be pipelined."""
        if isinstance(layers := self._layers_or_reason, str):
            raise ValueError(layers)
        return layers

    @functools.cached_property
    def _layers_or_reason(self) -> PipelineLayers | str:
        graph = self.graph  # This is outside the try block, so that errors in the loss propagate.
        try:
            return PipelineLayers(self._call, self.trace, graph)
        except ValueError as error:
            return str(error)

    def _choose_sharding(self, model_axis_size: int) -> WeightSharding:
        """Infers the tensor-parallel sharding for a ``model`` axis of this size.

        ``fsdp`` is omitted, because the search for its dims is slow and no formula depends on them.
        """
        return choose_weight_sharding(self.graph, {"model": model_axis_size})

    def _merge_operations(
        self,
        model_axis_size: int,
        positions: Positions | None,
        has_stages: bool,
        sharded_experts: LossMixtures | None,
    ) -> MergedOperations:
        in_stages = self.layers().arrays if has_stages else ()
        return merge_operations(
            self.graph,
            self.choose_sharding(model_axis_size),
            positions,
            in_stages,
            self._weight_uses(),
            self._recomputations(),
            sharded_experts,
        )


def get_loss_analysis(
    loss_fn: Callable[..., Any],
    params: PyTree,
    batch: PyTree,
    model_state: PyTree,
    sample_dims: PyTree,
) -> LossAnalysis:
    """Returns the analysis of a loss, reusing a recent one for the same function and shapes."""
    leaves, structure = jax.tree.flatten((params, batch, model_state))
    types = tuple((tuple(x.shape), x.dtype) for x in leaves)
    dims = tuple(resolve_sample_dims("LossCase", batch, sample_dims))
    return _get_cached_analysis(loss_fn, structure, types, dims)


@functools.lru_cache(maxsize=3)  # for a loss and two rewrites of it
def _get_cached_analysis(
    loss_fn: Callable[..., Any], structure: Any, types: tuple[Any, ...], dims: tuple[Any, ...]
) -> LossAnalysis:
    leaves = [jax.ShapeDtypeStruct(shape, dtype) for shape, dtype in types]
    return LossAnalysis(loss_fn, jax.tree.unflatten(structure, leaves), dims)
