"""Fetches the values of an exported tensor from a model's arrays, in the source's layout.

A tensor is a whole array, one layer of a stacked array, a part of either, or several of them
joined. Every process must make the same calls, and only process 0 gets the values.
"""

from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

import jax
import numpy as np

from jdml.runtime.messages import run_on_rank0
from jdml.train.saving.digest import digest_inputs
from jdml.weight_files.tensor_layout import Stored
from jdml.weight_files.write_arrays import blocks_of, blocks_of_layer
from jdml.weights.assembly import Fusion
from jdml.weights.conversion import convert_dtype, is_lossless


class ArrayLayer(NamedTuple):
    """An array of the model, or one of its layers.

    Attributes:
      name: Its name in the model.
      array: The whole array.
      stored: The layout in which the layer is written.
      place: The layer's index in each stacked dim.
    """

    name: str
    array: jax.Array
    stored: Stored
    place: Mapping[int, int] = {}

    def blocks(self) -> Iterator[np.ndarray]:
        """Yields the values in the order of ``stored.split``, in blocks of rows."""
        axes = np.argsort(self.stored.places).tolist()
        if self.place:
            return blocks_of_layer(self.array, self.place, axes)
        return blocks_of(self.array, axes)


class ModelTensor(NamedTuple):
    """A tensor whose values come from the model.

    Attributes:
      layers: Where its values are. Several are joined.
      dtype: The dtype to write it in.
      fusion: The places of the parts, if layers are joined or cut.
      part: Which part of its layer the tensor is, if that is cut.
    """

    layers: tuple[ArrayLayer, ...]
    dtype: np.dtype
    fusion: Fusion | None = None
    part: int | None = None

    @property
    def name(self) -> str:
        """The name of its first array in the model."""
        return self.layers[0].name

    @property
    def is_whole_array(self) -> bool:
        return self.fusion is None and not self.layers[0].place

    @property
    def model_dtype(self) -> np.dtype:
        return np.result_type(*(layer.array.dtype for layer in self.layers))

    @property
    def shape(self) -> tuple[int, ...]:
        shape = list(self.layers[0].stored.shape)
        if self.fusion is not None:
            sizes = self.fusion.sizes
            shape[self.fusion.dim] = sum(sizes) if self.part is None else sizes[self.part]
        return tuple(shape)

    def blocks(self) -> Iterator[np.ndarray]:
        """Yields the values in row-major order. Only a fused tensor is on the host as a whole."""
        if self.fusion is None:
            yield from self.layers[0].blocks()
        elif self.part is not None:
            positions = self.fusion.get_positions(self.part)
            yield _gather(self.layers[0])[self.fusion.select(positions)]
        else:
            joined = np.empty(self.shape, self.model_dtype)
            for part, layer in enumerate(self.layers):
                joined[self.fusion.select(self.fusion.get_positions(part))] = _gather(layer)
            yield joined

    def flatten(self) -> np.ndarray:
        """Returns all values in row-major order."""
        return np.concatenate([block.ravel() for block in self.blocks()])

    def equals(self, other: ModelTensor) -> bool:
        """Checks whether two tensors have the same values; all processes get the result."""
        if self.is_whole_array and other.is_whole_array:
            return are_equal(self.layers[0].array, other.layers[0].array)
        first, second = self.flatten(), other.flatten()
        return run_on_rank0(lambda: np.array_equal(first, second))


def find_overflowing(tensors: Mapping[str, ModelTensor]) -> list[str]:
    """Returns the tensors whose values overflow their dtype; all processes get the result."""
    # Whole arrays are faster to fetch than their layers, and usually none overflows.
    arrays = {}
    for tensor in tensors.values():
        for layer in tensor.layers:
            if not is_lossless(layer.array.dtype, tensor.dtype):
                arrays[f"{layer.name} {tensor.dtype}"] = layer.array, tensor.dtype
    in_arrays = [
        key for key, (x, dtype) in arrays.items() if _overflow(blocks_of(x, range(x.ndim)), dtype)
    ]
    suspects = run_on_rank0(lambda: in_arrays)
    found = []
    for name, tensor in tensors.items():
        is_suspect = any(f"{layer.name} {tensor.dtype}" in suspects for layer in tensor.layers)
        if is_suspect and (tensor.is_whole_array or _overflow(tensor.blocks(), tensor.dtype)):
            found.append(name)
    return run_on_rank0(lambda: found)


def are_equal(first: jax.Array, second: jax.Array) -> bool:
    """Compares two arrays in any shardings by their digests."""
    return len(set(digest_inputs({"first": first, "second": second}).values())) == 1


def _overflow(blocks: Iterable[np.ndarray], dtype: np.dtype) -> bool:
    # All processes must gather all blocks, even after an overflow.
    return sum(convert_dtype(block, dtype)[1] for block in blocks) > 0


def _gather(layer: ArrayLayer) -> np.ndarray:
    blocks = list(layer.blocks())
    values = blocks[0] if len(blocks) == 1 else np.concatenate(blocks)
    return values.reshape(layer.stored.shape)
