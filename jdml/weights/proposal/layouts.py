"""Infers which tensors of a weight file must be transposed to fit the model's arrays.

This is part of proposing arguments for a failed ``load``. A tensor is either used as stored, or
converted from PyTorch's ``[out, in, *window]`` to Flax's ``[*window, in, out]``. In this module,
``old`` refers to the source (the file) and ``new`` to the model. The *ending* of a name is its last
component, such as ``weight`` or ``kernel``.
"""

import collections
from collections.abc import Mapping
from typing import NamedTuple

from jdml.weights.proposal.modules import TensorType, TensorTypes, split_name
from jdml.weights.translation import find_stored_layout, order_from_pytorch

DimOrder = tuple[int, ...]
"""A permutation of dims, as passed to ``np.transpose``."""


class TensorPermutation(NamedTuple):
    """The permutation to apply to a tensor.

    Attributes:
      order: The permutation.
      is_uncertain: Whether names and similar tensors fail to confirm it.
      is_only_fit: Whether the other permutation gives the wrong shape.
    """

    order: DimOrder
    is_uncertain: bool = False
    is_only_fit: bool = False


def find_matching_orders(old: TensorType, new: TensorType, ending: str) -> list[DimOrder]:
    """Returns the permutations (identity, PyTorch's, or both) that give ``old`` the new shape.

    Splitting dims is considered only if no permutation fits without it. ``ending`` belongs to the
    model's array; an ``embedding`` is never transposed.
    """
    if old.is_float != new.is_float:
        return []
    orders = [tuple(range(len(old.shape)))]
    if len(old.shape) > 1 and ending != "embedding":
        orders.append(order_from_pytorch(len(old.shape)))
    for may_split in (False, True):
        if matching := [
            x for x in orders if find_stored_layout("", old.shape, x, new.shape, may_split)
        ]:
            return matching
    return []


def get_conventional_order(old_ending: str, new_ending: str, ndim: int) -> DimOrder:
    """Returns the permutation that the names suggest: ``weight`` is a transposed ``kernel``."""
    is_kernel = old_ending == "weight" and new_ending in ("kernel", "w")
    return order_from_pytorch(ndim) if is_kernel else tuple(range(ndim))


def infer_layouts(
    pairs: Mapping[str, str], source: TensorTypes, model: TensorTypes
) -> dict[str, TensorPermutation]:
    """Returns a layout for each tensor that fits; ``pairs`` maps source names to model names.

    A square matrix fits either way. It gets the permutation of the majority of the unambiguous
    matrices with the same endings, or else the conventional one.
    """
    orders, kinds = {}, {}
    votes: dict[tuple[str, str, int], list[DimOrder]] = collections.defaultdict(list)
    for old, new in pairs.items():
        kinds[old] = split_name(old).ending, split_name(new).ending, len(source[old].shape)
        orders[old] = find_matching_orders(source[old], model[new], kinds[old][1])
        if len(orders[old]) == 1:
            votes[kinds[old]] += orders[old]
    counts = {kind: collections.Counter(x) for kind, x in votes.items()}

    def choose_layout(old: str) -> TensorPermutation:
        kind, seen = kinds[old], counts.get(kinds[old], collections.Counter())
        conventional = get_conventional_order(*kind)
        likely = max(
            seen, key=lambda order: (seen[order], order == conventional), default=conventional
        )
        if len(orders[old]) == 1:
            return TensorPermutation(orders[old][0], orders[old] != [likely], is_only_fit=True)
        has_convention = kind[0] == kind[1] or kind[:2] in (("weight", "kernel"), ("w", "kernel"))
        is_unknown = not seen and not has_convention
        return TensorPermutation(likely, is_uncertain=len(seen) > 1 or is_unknown)

    return {old: choose_layout(old) for old in pairs if orders[old]}
