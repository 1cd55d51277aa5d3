"""The costs of any loss as a pipeline of its repeated layers, and whether that changes its result.

The layers are those that :func:`jdml.rewrite.pipeline_layers` finds. Every stage holds the weights
outside of them, and the costs are those of a stage that also computes with all of these.
"""

import dataclasses
import functools
import math
from collections.abc import Iterable

import jax

from jdml.communicate.codecs import Codec
from jdml.partition.pipeline.activation_codec import token_bytes
from jdml.partition.pipeline.layer_assignment import LayerAssignment, assign_layers
from jdml.plan.algorithm import Algorithm
from jdml.plan.exchange import Transfer, all_reduce_bytes
from jdml.plan.layout import Layout, get_pipeline_codecs, parse_schedule
from jdml.plan.memory import Memory
from jdml.plan.roofline import Prediction
from jdml.plan.ticks import get_pipeline_ticks
from jdml.plan.traced.activations import ActivationMemory
from jdml.plan.traced.step import StepCosts
from jdml.rewrite.remat import RematGroup
from jdml.rewrite.stages.global_batch import GlobalBatchSplit
from jdml.rewrite.stages.loss import MIN_MEMORY_GAIN
from jdml.rewrite.stages.segmented_model import PipelineLossCall, SegmentedModel
from jdml.sharding.constrain import no_mesh
from jdml.tracing.call import TracedCall
from jdml.tracing.graph import DataflowGraph, GraphArray
from jdml.tracing.residuals import Residual

_UNFUSED_RESIDUAL_FACTOR = 2
"""A pipeline also stores the residuals that XLA would otherwise fuse away. A Llama on CPUs kept
2.1 times the estimate with a Python loop, and 1.4 times with a scan."""


class PipelineLayers:
    """The repeated layers of a loss, and where they lie in its graph.

    Attributes:
      model: The loss on the whole batch, cut into parts.
      kind_of_weight: For each weight of the layers, by its number, the layers that have its like.
      arrays: The arrays of the graph that the layers read or compute.

    Raises:
      ValueError: the loss cannot be a pipeline.
    """

    def __init__(
        self, call: PipelineLossCall, full_trace: TracedCall, graph: DataflowGraph
    ) -> None:
        self._call, self._full_trace = call, full_trace
        with no_mesh():
            self.model = model = SegmentedModel(call, 1, full_trace, part=full_trace)
        of_ends = {origin.leaf for origin in map(model.find_origin, model.end_inputs) if origin}
        self.layers_by_weight = {
            origin.leaf: kind.layer_indices
            for kind in model.groups
            for column in kind.columns
            for origin in map(model.find_origin, column)
            if origin and origin.leaf not in of_ends
        }
        after = graph.find_dependents(graph.weights[i] for i in self.layers_by_weight)
        weights = set(filter(graph.is_weight, after))
        own = {x for one in graph.matmuls if weights.intersection(one.arrays) for x in one.arrays}
        self.arrays = own | (after & graph.find_dependencies(own))
        self.preserves_results = functools.cache(self._preserves_results)
        self.weight_fractions = functools.cache(self._weight_fractions)

    @functools.cached_property
    def messages(self) -> list[jax.ShapeDtypeStruct]:
        """What a stage would send to the next for the whole batch."""
        return list(self.model.message_layout.shapes)

    def get_assignment(self, layout: Layout) -> LayerAssignment:
        """The number of layers in each part of the pipeline."""
        return assign_layers(len(self.model.layers), layout.stage, layout.chunks)

    def check(self, layout: Layout) -> None:
        """Raises ``ValueError`` if there are too few layers or micro-batches for the stages."""
        self.get_assignment(layout)
        parse_schedule(layout.schedule).check(layout.stage, layout.micro_batches)

    def saves_enough_memory(self, layout: Layout) -> bool:
        """Whether the stages divide so much of the weights that the pipeline gives no warning."""
        spared = 1 - self.model.compute_stage_share(self.get_assignment(layout))
        return spared >= MIN_MEMORY_GAIN * (1 - 1 / layout.stage)

    def _weight_fractions(self, division: LayerAssignment) -> dict[int, float]:
        """How much a stage holds of each weight of the layers, by its number."""
        return {
            weight: division.chunks * division.among(numbers).size / len(numbers)
            for weight, numbers in self.layers_by_weight.items()
        }

    def _preserves_results(self, micro_batches: int, whole_batch: bool) -> bool:
        """Whether ``pipeline_layers`` gives the loss, metrics and state of the whole batch."""
        call = self._call
        with no_mesh():
            try:
                trunk = GlobalBatchSplit(call, micro_batches)
                if trunk.obstacle:
                    return False
                if whole_batch:  # the costs are those of the layers in the plain trace
                    return len(trunk.segment_body().layers) == len(self.model.layers)
                SegmentedModel(call, micro_batches, self._full_trace)
            except ValueError:
                return False
            return not any(call.find_differences())


@dataclasses.dataclass(frozen=True, eq=False)
class _InFlightActivations(ActivationMemory):
    """What a stage keeps between the passes: ``share`` times the residuals of all layers."""

    layers: PipelineLayers
    share: float

    def _count_bytes(self, residuals: Iterable[Residual]) -> float:
        total = 0.0
        for x in residuals:
            if self.graph.array_by_var.get(x.variable) not in self.layers.arrays:
                total += super()._count_bytes([x])
            elif x.has_data:  # the backward pass gathers and casts a layer's weights again
                total += self.share * super()._count_bytes([x])
        return total

    def _sliced_bytes(self, group: RematGroup) -> float:
        return 0.0


@dataclasses.dataclass(frozen=True)
class PipelineStepCosts(StepCosts):
    """The costs of one chip in a pipeline."""

    layers: PipelineLayers

    def with_bubble(self, prediction: Prediction) -> Prediction:
        """The prediction with the time that a stage waits, for a forward pass of a third."""
        of_layers = (x for x in self.merged.matmuls if x.result in self.layers.arrays)
        share = self._count_local_flops(of_layers) / max(
            self._count_local_flops(self.merged.matmuls), 1
        )
        # The work outside the layers lengthens the ticks, but does not count as waiting.
        busy = (prediction.beside_seconds + prediction.exposed_seconds) * share
        waiting = get_pipeline_ticks(self.layout).compute_bubble_time(busy / 3, 2 * busy / 3)
        return dataclasses.replace(prediction, bubble_seconds=waiting)

    def transfers(self, algorithm: Algorithm, fraction: float) -> tuple[Transfer, ...]:
        ticks, runs = get_pipeline_ticks(self.layout), self.accumulate
        codecs = get_pipeline_codecs(self.layout.pipeline_codec)
        between = Transfer(
            "activations and their gradients",
            "stage",
            runs * ticks.messages * self._message_bytes(codecs["codec"]),
            False,
            runs * ticks.permutations,
            "neighbour",
            busy=ticks.messages / ticks.permutations,
        )
        ends = sum(
            size
            for number, (size, _) in enumerate(self._shards)
            if self.is_trained[number] and number not in self.layers.layers_by_weight
        )
        sent = runs * all_reduce_bytes(self.layout.stage, ends)
        of_ends = Transfer("gradients outside the layers", "stage", sent, False, runs)
        return (*super().transfers(algorithm, fraction), between, *([of_ends] if ends else []))

    def memory(self, optimizer_copies: float, fraction: float) -> Memory:
        # All stages have buffers of one size, so nothing is saved unless all layers are recomputed.
        fraction = math.floor(fraction)
        plain, slots = (
            super().memory(optimizer_copies, fraction),
            get_pipeline_ticks(self.layout).slots,
        )
        messages = self._message_bytes() * (slots["input"] + slots["gradient"])
        unfused = 1 if fraction else _UNFUSED_RESIDUAL_FACTOR
        return dataclasses.replace(
            plain,
            activations=int(self._in_flight.estimate_bytes(fraction).stored * unfused + messages),
            # A micro-batch's gradients exist beside their sums.
            temporaries=int(plain.temporaries + self._trained_bytes),
        )

    @functools.cached_property
    def _in_flight(self) -> ActivationMemory:
        slots = get_pipeline_ticks(self.layout).slots
        parts = slots["kept"] + slots.get("kept_for_w", 0)
        share = parts * self._assignment.size / self._assignment.num_layers
        given = (getattr(self.activations, x.name) for x in dataclasses.fields(ActivationMemory))
        return _InFlightActivations(*given, layers=self.layers, share=share)  # type: ignore[misc]

    @functools.cached_property
    def _assignment(self) -> LayerAssignment:
        return self.layers.get_assignment(self.layout)

    def _message_bytes(self, codec: Codec | None = None) -> float:
        total = 0.0
        for x in self.layers.messages:
            if codec is None or x.ndim < 2:
                total += x.size * x.dtype.itemsize
            else:
                total += x.size / x.shape[-1] * token_bytes(codec, x.shape[-1])
        return total / (self.layout.samples * self.num_micro_batches)

    def _stage_work_fraction(self, array: GraphArray) -> float:
        if array not in self.layers.arrays:
            return 1.0
        return self._assignment.size * self._assignment.chunks / self._assignment.num_layers

    def _stage_weight_fraction(self, number: int) -> float:
        return self.layers.weight_fractions(self._assignment).get(number, 1.0)
