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
from jdml.partition.pipeline.division import LayerAssignment, divide
from jdml.partition.pipeline.messages import token_bytes
from jdml.plan.algorithm import Algorithm
from jdml.plan.exchange import Transfer, all_reduced
from jdml.plan.layout import Layout, codecs_of, schedule_of
from jdml.plan.memory import Memory
from jdml.plan.roofline import Prediction
from jdml.plan.ticks import ticks_of
from jdml.plan.traced.activations import Activations
from jdml.plan.traced.step import LossStep
from jdml.rewrite.remat import Group
from jdml.rewrite.stages.loss import LEAST_GAIN
from jdml.rewrite.stages.model import Call, CutModel
from jdml.rewrite.stages.trunk import Trunk
from jdml.sharding.constrain import no_mesh
from jdml.tracing.call import TracedCall
from jdml.tracing.graph import Array, Graph
from jdml.tracing.residuals import Residual

_UNFUSED = 2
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

    def __init__(self, call: Call, whole: TracedCall, graph: Graph) -> None:
        self._call, self._whole = call, whole
        with no_mesh():
            self.model = model = CutModel(call, 1, whole, part=whole)
        of_ends = {origin.leaf for origin in map(model.origin, model.ends) if origin}
        self.kind_of_weight = {
            origin.leaf: kind.numbers
            for kind in model.kinds
            for column in kind.columns
            for origin in map(model.origin, column)
            if origin and origin.leaf not in of_ends
        }
        after = graph.reached_from(graph.weights[i] for i in self.kind_of_weight)
        weights = set(filter(graph.is_weight, after))
        own = {x for one in graph.products if weights.intersection(one.arrays) for x in one.arrays}
        self.arrays = own | (after & graph.needed_for(own))
        self.keeps_results = functools.cache(self._keeps_results)
        self.weight_shares = functools.cache(self._weight_shares)

    @functools.cached_property
    def messages(self) -> list[jax.ShapeDtypeStruct]:
        """What a stage would send to the next for the whole batch."""
        return list(self.model.channels.shapes)

    def division(self, layout: Layout) -> LayerAssignment:
        """The number of layers in each part of the pipeline."""
        return divide(len(self.model.layers), layout.stage, layout.chunks)

    def check(self, layout: Layout) -> None:
        """Raises ``ValueError`` if there are too few layers or micro-batches for the stages."""
        self.division(layout)
        schedule_of(layout.schedule).check(layout.stage, layout.micro_batches)

    def gains_enough(self, layout: Layout) -> bool:
        """Whether the stages divide so much of the weights that the pipeline gives no warning."""
        spared = 1 - self.model.share_of_stage(self.division(layout))
        return spared >= LEAST_GAIN * (1 - 1 / layout.stage)

    def _weight_shares(self, division: LayerAssignment) -> dict[int, float]:
        """How much a stage holds of each weight of the layers, by its number."""
        return {
            weight: division.chunks * division.among(numbers).size / len(numbers)
            for weight, numbers in self.kind_of_weight.items()
        }

    def _keeps_results(self, micro_batches: int, whole_batch: bool) -> bool:
        """Whether ``pipeline_layers`` gives the loss, metrics and state of the whole batch."""
        call = self._call
        with no_mesh():
            try:
                trunk = Trunk(call, micro_batches)
                if trunk.obstacle:
                    return False
                if whole_batch:  # the costs are those of the layers in the plain trace
                    return len(trunk.model().layers) == len(self.model.layers)
                CutModel(call, micro_batches, self._whole)
            except ValueError:
                return False
            return not any(call.differences())


@dataclasses.dataclass(frozen=True, eq=False)
class _InFlight(Activations):
    """What a stage keeps between the passes: ``share`` times the residuals of all layers."""

    layers: PipelineLayers
    share: float

    def _bytes(self, residuals: Iterable[Residual]) -> float:
        total = 0.0
        for x in residuals:
            if self.graph.array_of.get(x.variable) not in self.layers.arrays:
                total += super()._bytes([x])
            elif x.has_data:  # the backward pass gathers and casts a layer's weights again
                total += self.share * super()._bytes([x])
        return total

    def _sliced_bytes(self, group: Group) -> float:
        return 0.0


@dataclasses.dataclass(frozen=True)
class StageStep(LossStep):
    """The costs of one chip in a pipeline."""

    layers: PipelineLayers

    def with_bubble(self, found: Prediction) -> Prediction:
        """The prediction with the time that a stage waits, for a forward pass of a third."""
        of_layers = (x for x in self.merged.products if x.result in self.layers.arrays)
        share = self._own_flops(of_layers) / max(self._own_flops(self.merged.products), 1)
        # The work outside the layers lengthens the ticks, but does not count as waiting.
        busy = (found.beside_seconds + found.exposed_seconds) * share
        waiting = ticks_of(self.layout).waiting(busy / 3, 2 * busy / 3)
        return dataclasses.replace(found, bubble_seconds=waiting)

    def transfers(self, algorithm: Algorithm, fraction: float) -> tuple[Transfer, ...]:
        ticks, runs = ticks_of(self.layout), self.accumulate
        codecs = codecs_of(self.layout.pipeline_codec)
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
            if self.is_trained[number] and number not in self.layers.kind_of_weight
        )
        sent = runs * all_reduced(self.layout.stage, ends)
        of_ends = Transfer("gradients outside the layers", "stage", sent, False, runs)
        return (*super().transfers(algorithm, fraction), between, *([of_ends] if ends else []))

    def memory(self, optimizer_copies: float, fraction: float) -> Memory:
        # All stages have buffers of one size, so nothing is saved unless all layers are recomputed.
        fraction = math.floor(fraction)
        plain, slots = super().memory(optimizer_copies, fraction), ticks_of(self.layout).slots
        messages = self._message_bytes() * (slots["input"] + slots["gradient"])
        unfused = 1 if fraction else _UNFUSED
        return dataclasses.replace(
            plain,
            activations=int(self._in_flight.kept(fraction).stored * unfused + messages),
            # A micro-batch's gradients exist beside their sums.
            temporaries=int(plain.temporaries + self._trained_bytes),
        )

    @functools.cached_property
    def _in_flight(self) -> Activations:
        slots = ticks_of(self.layout).slots
        parts = slots["kept"] + slots.get("kept_for_w", 0)
        share = parts * self._division.size / self._division.num_layers
        given = (getattr(self.activations, x.name) for x in dataclasses.fields(Activations))
        return _InFlight(*given, layers=self.layers, share=share)  # type: ignore[misc]

    @functools.cached_property
    def _division(self) -> LayerAssignment:
        return self.layers.division(self.layout)

    def _message_bytes(self, codec: Codec | None = None) -> float:
        total = 0.0
        for x in self.layers.messages:
            if codec is None or x.ndim < 2:
                total += x.size * x.dtype.itemsize
            else:
                total += x.size / x.shape[-1] * token_bytes(codec, x.shape[-1])
        return total / (self.layout.samples * self.num_passes)

    def _share_of_work(self, array: Array) -> float:
        if array not in self.layers.arrays:
            return 1.0
        return self._division.size * self._division.chunks / self._division.num_layers

    def _share_of_weight(self, number: int) -> float:
        return self.layers.weight_shares(self._division).get(number, 1.0)
