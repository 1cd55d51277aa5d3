"""Which tensors must be transposed or split to fill the arrays with which they are paired."""

import collections
from collections.abc import Mapping
from typing import NamedTuple

from jdml.trainer.weights.proposal.modules import TensorType, TensorTypes, split_name
from jdml.trainer.weights.translation import find_stored_layout, order_from_pytorch

DimOrder = tuple[int, ...]
"""The argument of ``np.transpose``."""


class TensorLayout(NamedTuple):
    """The order of a tensor's dims, and whether its shape and name leave that order in doubt."""

    order: DimOrder
    is_uncertain: bool = False


def find_matching_orders(old: TensorType, new: TensorType, ending: str) -> list[DimOrder]:
    """Of the stored order and PyTorch's, those that fit an array whose name has this ending."""
    if old.is_float != new.is_float:
        return []
    orders = [tuple(range(len(old.shape)))]
    if len(old.shape) > 1 and ending != "embedding":
        orders.append(order_from_pytorch(len(old.shape)))
    for may_split in (False, True):
        if found := [
            x for x in orders if find_stored_layout("", old.shape, x, new.shape, may_split)
        ]:
            return found
    return []


def get_conventional_order(old_ending: str, new_ending: str, ndim: int) -> DimOrder:
    """PyTorch's ``weight`` is the transpose of Flax's ``kernel``."""
    is_kernel = old_ending == "weight" and new_ending in ("kernel", "w")
    return order_from_pytorch(ndim) if is_kernel else tuple(range(ndim))


def infer_layouts(
    pairs: Mapping[str, str], source: TensorTypes, model: TensorTypes
) -> dict[str, TensorLayout]:
    """The layout of each tensor in ``pairs``, which maps the source's names to the model's.

    A square matrix fits either way. It follows the matrices with the same endings that do not.
    """
    orders, kinds = {}, {}
    votes: dict[tuple[str, str, int], list[DimOrder]] = collections.defaultdict(list)
    for old, new in pairs.items():
        kinds[old] = split_name(old).ending, split_name(new).ending, len(source[old].shape)
        orders[old] = find_matching_orders(source[old], model[new], kinds[old][1])
        if len(orders[old]) == 1:
            votes[kinds[old]] += orders[old]
    counts = {kind: collections.Counter(x) for kind, x in votes.items()}

    def decided(old: str) -> TensorLayout:
        kind, seen = kinds[old], counts.get(kinds[old], collections.Counter())
        usual = get_conventional_order(*kind)
        likely = max(seen, key=lambda order: (seen[order], order == usual), default=usual)
        if len(orders[old]) == 1:
            return TensorLayout(orders[old][0], is_uncertain=orders[old] != [likely])
        is_unknown = not seen and kind[0] != kind[1] and kind[1] != "kernel"
        return TensorLayout(likely, is_uncertain=len(seen) > 1 or is_unknown)

    return {old: decided(old) for old in pairs if orders[old]}
