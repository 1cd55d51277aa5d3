"""Divides the contractions of a step whose weights travel through a codec."""

import dataclasses
import logging
from collections.abc import Iterable

from jdml.runtime.warn import log_once_per_job
from jdml.sharding.auto.costs import Costs, Move
from jdml.sharding.auto.division import Division
from jdml.sharding.auto.placement import Layout
from jdml.sharding.quantized.marks import Request, request_in
from jdml.tracing.graph import Array

_log = logging.getLogger("jdml.sharding")


@dataclasses.dataclass(frozen=True, kw_only=True)
class _CodecCosts(Costs):
    """The costs with the codec's bytes for each weight that is gathered."""

    request: Request

    def move(self, array: Array, split: Layout, dividing: Iterable[str]) -> Move:
        placement, axis = self.placement, self.request.codec.axis
        is_gathered = axis in placement.resting(array) and axis not in split
        if not (is_gathered and placement.is_of_weights(array)):
            return super().move(array, split, dividing)
        # The shard moves along the other axes as if it stayed in place along this one.
        others = super().move(array, split | {axis: placement.resting(array)[axis]}, dividing)
        elements = placement.shard_bytes(array, split) / array.dtype.itemsize
        sent = elements * (1 - 1 / placement.sizes[axis])
        return Move(
            others.there + sent * self.request.weight_bytes,
            others.back + sent * self.request.gradient_bytes,
        )


def cheapest_division(costs: Costs) -> Division:
    """The division for these costs, or for those of the codec that the loss asks for."""
    request = request_in(costs.placement.graph)
    if request is None or request.codec.axis not in costs.placement.fsdp_axes:
        return Division(costs)
    division = _division(costs, request)
    if request.is_optional or _gathers_weights(division):
        return division
    # A trial with a small batch should still show what the codec does to the loss.
    division = _division(costs, dataclasses.replace(request, weight_bytes=0, gradient_bytes=0))
    if _gathers_weights(division):
        log_once_per_job(
            _log,
            "The batch is so small that a step would send fewer bytes without the codec of FSDP, "
            "by exchanging activations in place of weights.",
        )
    return division


def _division(costs: Costs, request: Request) -> Division:
    division = Division(_CodecCosts(**vars(costs), request=request))
    # Some weights stay exact, so the check of the step's traffic goes by the exact costs.
    division.costs = costs
    return division


def _gathers_weights(division: Division) -> bool:
    placement = division.placement
    return any(
        placement.resting(weight) and not division.layout_of(weight, product)
        for product in division.contractions
        for weight in filter(placement.is_of_weights, product.arrays)
    )
