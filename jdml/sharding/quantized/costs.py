"""Divides the contractions of a step whose weights travel through a codec."""

import dataclasses
import logging
from collections.abc import Iterable

from jdml.runtime.warn import log_once_per_job
from jdml.sharding.auto.costs import ReshardBytes, ReshardCosts
from jdml.sharding.auto.partitioning import ContractionPartitioning
from jdml.sharding.auto.placement import BatchAxisLayout
from jdml.sharding.quantized.marks import QuantizationRequest, find_request
from jdml.tracing.graph import GraphArray

_log = logging.getLogger("jdml.sharding")


@dataclasses.dataclass(frozen=True, kw_only=True)
class _CodecCosts(ReshardCosts):
    """The costs with the codec's bytes for each weight that is gathered."""

    request: QuantizationRequest

    def compute_bytes(
        self, array: GraphArray, split: BatchAxisLayout, dividing: Iterable[str]
    ) -> ReshardBytes:
        placement, axis = self.placement, self.request.codec.axis
        is_gathered = axis in placement.get_default_layout(array) and axis not in split
        if not (is_gathered and placement.is_weight_like(array)):
            return super().compute_bytes(array, split, dividing)
        # The shard moves along the other axes as if it stayed in place along this one.
        others = super().compute_bytes(
            array, split | {axis: placement.get_default_layout(array)[axis]}, dividing
        )
        elements = placement.shard_bytes(array, split) / array.dtype.itemsize
        sent = elements * (1 - 1 / placement.sizes[axis])
        return ReshardBytes(
            others.forward + sent * self.request.weight_bytes,
            others.backward + sent * self.request.gradient_bytes,
        )


def find_cheapest_partitioning(costs: ReshardCosts) -> ContractionPartitioning:
    """The division for these costs, or for those of the codec that the loss asks for."""
    request = find_request(costs.placement.graph)
    if request is None or request.codec.axis not in costs.placement.fsdp_axes:
        return ContractionPartitioning(costs)
    division = _partition_with_codec(costs, request)
    if request.is_optional or _gathers_weights(division):
        return division
    # A trial with a small batch should still show what the codec does to the loss.
    division = _partition_with_codec(
        costs, dataclasses.replace(request, weight_bytes=0, gradient_bytes=0)
    )
    if _gathers_weights(division):
        log_once_per_job(
            _log,
            "The batch is so small that a step would send fewer bytes without the codec of FSDP, "
            "by exchanging activations in place of weights.",
        )
    return division


def _partition_with_codec(
    costs: ReshardCosts, request: QuantizationRequest
) -> ContractionPartitioning:
    division = ContractionPartitioning(_CodecCosts(**vars(costs), request=request))
    # Some weights stay exact, so the check of the step's traffic goes by the exact costs.
    division.costs = costs
    return division


def _gathers_weights(division: ContractionPartitioning) -> bool:
    placement = division.placement
    return any(
        placement.get_default_layout(weight) and not division.get_array_layout(weight, product)
        for product in division.contractions
        for weight in filter(placement.is_weight_like, product.arrays)
    )
