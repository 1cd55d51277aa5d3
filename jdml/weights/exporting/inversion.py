"""Inverts the arguments of ``load``: finds where the values of each exported tensor are."""

import collections
from collections.abc import Mapping, Sequence

import jax
import numpy as np

from jdml.weight_files.tensor_layout import Stored
from jdml.weights.assembly import Piece, without_dims
from jdml.weights.exporting.model_tensors import ArrayLayer, ModelTensor
from jdml.weights.grouping import StackedAxis, insert_numbers
from jdml.weights.loading.matching import TensorMatch, get_dtype_category
from jdml.weights.loading.source import WeightSource
from jdml.weights.names import NamedLeaf
from jdml.weights.translation import TensorTranslation


def find_known_tensors(
    source: WeightSource,
    match: TensorMatch,
    leaves: Mapping[int, NamedLeaf],
    arrays: Mapping[str, jax.Array],
    translation: TensorTranslation,
) -> dict[Piece, ModelTensor]:
    """Returns the values for each tensor of the source that these leaves, by index, match."""
    tensors: dict[Piece, ModelTensor] = {}
    parts: dict[Piece, dict[int, ArrayLayer]] = collections.defaultdict(dict)

    for number, leaf in leaves.items():
        array = arrays[leaf.name]
        for old, name in match.whole[number].items():
            # Only a weight that loading skipped, such as a new classifier head, can differ from
            # the source in shape or dtype category.
            stored = translation.find_layout(old, source.tensors[old].shape, name, array.shape)
            layer = ArrayLayer(
                name, array, stored or _get_new_layout(translation, name, array.shape)
            )
            tensors[Piece(old, name)] = ModelTensor((layer,), array.dtype)
        for name in filter(match.assembler.__contains__, leaf.names):
            assembly = match.assembler.assemble(name)
            if isinstance(assembly, str):
                raise ValueError(
                    f"export: {assembly}. To write it in another shape, let rename= return None "
                    "for these tensors, and name it with new_names=."
                )
            for index, pieces in assembly.layers.items():
                place = dict(zip(assembly.stacked_dims, index, strict=True))
                layer = ArrayLayer(name, array, assembly.stored, place)
                for position, piece in enumerate(pieces):
                    part = position if len(pieces) > 1 else None
                    tensors[piece] = ModelTensor((layer,), array.dtype, assembly.fusion, part)
                    if assembly.part is not None:
                        parts[piece][assembly.part] = layer

    for piece, layers in parts.items():
        tensors[piece] = tensors[piece]._replace(layers=tuple(layers[n] for n in sorted(layers)))
    return {
        piece: tensor._replace(dtype=_choose_dtype(source, translation, piece.old, tensor))
        for piece, tensor in tensors.items()
    }


def find_new_tensors(
    arrays: Mapping[str, jax.Array],
    numbers: Mapping[StackedAxis, Sequence[Sequence[int]]],
    translation: TensorTranslation,
) -> dict[str, ModelTensor]:
    """Returns a tensor for each array that the source lacks, or for each of its layers.

    An array is stacked like those beside it, whose ``numbers`` in the source its layers get.
    """
    tensors = {}
    for name, array in arrays.items():
        axes = _find_stacked_axes(name, array.shape, numbers)
        dims = [axis.dim % array.ndim for axis in axes]
        stored = _get_new_layout(translation, name, without_dims(array.shape, dims))
        for index in np.ndindex(*(array.shape[dim] for dim in dims)):
            own_numbers = [numbers[axis][0][n] for axis, n in zip(axes, index, strict=True)]
            layer = ArrayLayer(name, array, stored, dict(zip(dims, index, strict=True)))
            tensors[insert_numbers(name, axes, own_numbers)] = ModelTensor((layer,), array.dtype)
    return tensors


def _find_stacked_axes(
    name: str, shape: tuple[int, ...], numbers: Mapping[StackedAxis, Sequence[Sequence[int]]]
) -> list[StackedAxis]:
    axes: dict[str, StackedAxis] = {}
    for axis, (first, *others) in numbers.items():
        has_dim = -len(shape) <= axis.dim < len(shape) and shape[axis.dim] == len(first)
        if not (name.startswith(axis.prefix) and has_dim):
            continue
        if others:
            raise ValueError(
                f"export: the source lacks {name}, and numbers the layers of {axis.prefix} in "
                "several ways, so it is unknown which it belongs to. Remove it from the model."
            )
        axes.setdefault(axis.prefix, axis)
    return [axes[prefix] for prefix in sorted(axes)]


def _choose_dtype(
    source: WeightSource, translation: TensorTranslation, old: str, tensor: ModelTensor
) -> np.dtype:
    """Returns the source's dtype, unless that cannot hold the model's kind of values."""
    dtype = source.tensors[old].dtype
    if dtype is None or old in source.scales:
        return tensor.model_dtype
    is_same_kind = get_dtype_category(dtype) == get_dtype_category(tensor.model_dtype)
    return dtype if is_same_kind or not translation.skips([tensor.name]) else tensor.model_dtype


def _get_new_layout(translation: TensorTranslation, name: str, shape: tuple[int, ...]) -> Stored:
    """Returns the layout that undoes the ``transpose`` option, without merging any dims."""
    order = translation.get_order(name, len(shape))
    if len(order) != len(shape):
        raise ValueError(
            f"export: transpose= has the axes {order} for {name}, which is {list(shape)} "
            "and fits no tensor of the source; give it a separate entry."
        )
    return Stored(name, tuple(shape[dim] for dim in np.argsort(order)), order)
