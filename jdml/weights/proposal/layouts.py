"""Finds the permutations with which a source's tensor fits a model's array.

A Flax ``kernel`` is ``[*window, in, out]``, and a source's ``weight`` is PyTorch's
``[out, in, *window]``, unless that source shows otherwise. Where either order is unknown, every
usual permutation that gives the right shape counts.
"""

import functools
from collections.abc import Mapping, Sequence
from typing import Any

from jdml.weights.proposal.tensors import Tensor
from jdml.weights.translation import TensorTranslation, find_stored_layout, order_from_pytorch

DimOrder = tuple[int, ...]
"""A permutation of dims, as passed to ``np.transpose``."""


def mark_layouts(source: Sequence[Tensor], config: Mapping[str, Any]) -> list[Tensor]:
    """Sets ``is_output_first`` where an ending, a bias or ``config.json`` shows it."""
    biases = {tensor.module: tensor.shape for tensor in source if tensor.role == "bias"}
    shown = {}
    for tensor in source:
        if tensor.ending == "kernel":
            shown[tensor.name] = False
        elif tensor.role == "weight" and len(tensor.shape) == 2:
            is_output = [biases.get(tensor.module) == (size,) for size in tensor.shape]
            if sum(is_output) == 1:
                shown[tensor.name] = is_output[0]
            elif config.get("model_type") == "gpt2" and tensor.module.endswith(".c_proj."):
                shown[tensor.name] = False
    weights = [tensor.name for tensor in source if tensor.ending == "weight"]
    if all(shown.get(name, True) for name in weights):
        shown |= dict.fromkeys(weights, True)
    return [tensor._replace(is_output_first=shown.get(tensor.name)) for tensor in source]


def find_orders(olds: Sequence[Tensor], news: Sequence[Tensor]) -> tuple[DimOrder, ...]:
    """Returns the permutations with which each tensor fits the array at its position."""
    pairs = set(zip(map(_get_type, olds), map(_get_type, news), strict=True))
    return tuple(sorted(set.intersection(*(set(_list_orders(*pair)) for pair in pairs))))


def find_named_orders(
    olds: Sequence[Tensor], news: Sequence[Tensor], given: TensorTranslation
) -> tuple[DimOrder, ...]:
    """Like :func:`find_orders` for equal names, where the user's order and ``grow`` come first."""
    old, new = olds[0], news[0]
    names = [*new.covers, new.name]
    name = next(filter(given.specifies_order, names), None)
    order = given.get_order(name or new.name, len(old.shape))
    is_chosen = name is not None or (old.name == new.name and len(old.shape) < 2)
    fits = is_chosen and find_stored_layout("", old.shape, order, new.shape, may_split=True)
    if fits or given.find_grown_part(old.shape, names, new.shape):
        return (order,)
    return find_orders(olds, news)


def _get_type(tensor: Tensor) -> Tensor:
    return Tensor(tensor.ending, tensor.shape, tensor.is_float, (), False, tensor.is_output_first)


@functools.lru_cache(4096)
def _list_orders(old: Tensor, new: Tensor) -> tuple[DimOrder, ...]:
    if old.is_float != new.is_float or len({old.role, new.role} - {None}) > 1:
        return ()
    ndim = len(old.shape)
    if ndim < 2 and new.ending in ("kernel", "embedding") and old.shape != new.shape:
        return ()
    identity = tuple(range(ndim))
    if new.ending == "embedding" or (new.ending == "kernel" and old.is_output_first is False):
        orders = [identity]
    elif ndim == 3:  # a convolution, or stacked matrices
        orders = [identity, order_from_pytorch(ndim), (0, 2, 1)]
    elif new.ending == "kernel" and old.is_output_first:
        orders = [order_from_pytorch(ndim)]
    else:
        orders = [identity, order_from_pytorch(ndim)]
    # Permutations that differ only in dims of size 1 give the same values.
    distinct: dict[DimOrder, DimOrder] = {}
    for order in orders:
        if find_stored_layout("", old.shape, order, new.shape, ndim != len(new.shape)):
            distinct.setdefault(tuple(dim for dim in order if old.shape[dim] > 1), order)
    return tuple(distinct.values())
