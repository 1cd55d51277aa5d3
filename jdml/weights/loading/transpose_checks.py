"""Finds kernels whose layout is wrong or uncertain, although their shape may fit the model.

Shape checks miss two mistakes in loading or exporting PyTorch weights: a square kernel that the
user's ``transpose=`` leaves out, and a ``ConvTranspose`` that was created without
``transpose_kernel=True``. ``TensorMatch`` calls this module to refuse both.
"""

import math
from collections.abc import Collection, Mapping

from jdml._checks import abridged
from jdml.weight_files.tensor_layout import Stored
from jdml.weights.names import split_name
from jdml.weights.translation import TensorTranslation, order_from_pytorch

Shape = tuple[int, ...]


def check_square_kernels(layouts: Mapping[str, Stored], translation: TensorTranslation) -> None:
    """Refuses kernels that fit in two orders. ``layouts`` has the names that ``transpose`` saw."""
    transposed = [name for name, stored in layouts.items() if stored.is_transposed]
    # A kernel shares its ending or its module with a transposed one, unlike an embedding table.
    parts = {part for name in transposed for part in split_name(name) if part}
    orders = [
        (1, 0),
        (0, 2, 1),
        *(translation.get_order(x, len(layouts[x].shape)) for x in transposed),
    ]
    square = []
    for name, stored in layouts.items():
        is_open = not (parts.isdisjoint(split_name(name)) or translation.specifies_order(name))
        if is_open and any(_keeps_shape(stored.shape, order) for order in orders):
            square.append(name)
    if square:
        identity = tuple(range(len(layouts[square[0]].shape)))
        raise ValueError(
            f"{translation.caller}: other kernels are transposed, but these square ones are not: "
            f"{abridged(square, 3)}. They fit either way. Add them to transpose=, or confirm their "
            f"order with transpose={{pattern: {identity}, ...}}."
        )


def needs_flip(shape: Shape, stored: Stored | None, tensors: Collection[Shape]) -> bool:
    """Checks whether a ``ConvTranspose`` kernel of this shape comes from another framework.

    ``stored`` is None if no tensor fills it; the source's shapes then show PyTorch's layout.
    """
    if stored is None:
        return any(len(x) > 2 and (*x[2:], *x[:2]) == shape[-len(x) :] for x in tensors)
    # A window of one element needs no flip, so the user's own permutation can be right.
    is_pointwise = math.prod(stored.shape) == math.prod(shape[-2:])
    is_usual = stored.places == order_from_pytorch(len(stored.shape))
    return stored.is_transposed and (is_usual or not is_pointwise)


def _keeps_shape(shape: Shape, order: tuple[int, ...]) -> bool:
    """Checks whether a permutation moves the values of a tensor without changing its shape."""
    if len(order) != len(shape) or tuple(shape[dim] for dim in order) != shape:
        return False
    moved = [dim for dim in order if shape[dim] > 1]
    return moved != sorted(moved)
