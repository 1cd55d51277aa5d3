"""Fetches the values of an exported tensor from a model's arrays, in the source's layout.

A tensor is a whole array, one layer of a stacked array, a part of either, or several of them
joined. Every process must make the same calls, and only process 0 gets the values.
"""

from collections.abc import Iterator, Mapping
from typing import NamedTuple

import jax
import numpy as np
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from jdml.runtime.messages import run_on_rank0
from jdml.train.saving.digest import digest_inputs
from jdml.weight_files.rounding import Rounding, measure_rounding
from jdml.weight_files.tensor_layout import Stored
from jdml.weight_files.write_arrays import blocks_of
from jdml.weights.assembly import Fusion
from jdml.weights.conversion import convert_dtype, is_lossless
from jdml.weights.exporting.tied import read_range
from jdml.weights.loading.files import SliceableSource
from jdml.weights.loading.source import TensorRequest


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
        return blocks_of(self.array, np.argsort(self.stored.places).tolist(), self.place)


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
    def model_dtype(self) -> np.dtype:
        return np.result_type(*(layer.array.dtype for layer in self.layers))

    @property
    def is_rounded(self) -> bool:
        """Whether ``dtype`` cannot hold every value of the model's dtype."""
        return not is_lossless(self.model_dtype, self.dtype)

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
        if all(x.fusion is None and not x.layers[0].place for x in (self, other)):
            arrays = {"first": self.layers[0].array, "second": other.layers[0].array}
            return len(set(digest_inputs(arrays).values())) == 1
        first, second = self.flatten(), other.flatten()
        return run_on_rank0(lambda: np.array_equal(first, second))


def compare_with_source(
    tensor: ModelTensor, source: SliceableSource, name: str, loaded_dtype: np.dtype
) -> list[Rounding]:
    """Compares each block with the source's tensor as it was loaded; process 0 gets the result."""
    whole = None
    if not source.files and jax.process_count() > 1:  # a tree may be sharded over the processes
        everywhere = NamedSharding(Mesh(np.array(jax.devices()), "devices"), PartitionSpec())
        target = jax.ShapeDtypeStruct(tensor.shape, loaded_dtype, sharding=everywhere)
        with jax.set_mesh(None):
            [array] = source.read([TensorRequest(Stored(name, tensor.shape), target)])
        whole = np.asarray(array).ravel()
    roundings = []
    stop = 0
    for block in tensor.blocks():
        start, stop = stop, stop + block.size
        if jax.process_index() == 0:
            stored = read_range(source, name, start, stop) if whole is None else whole[start:stop]
            original, _ = convert_dtype(stored, loaded_dtype)
            roundings.append(measure_rounding(block.ravel(), original, tensor.dtype))
    return roundings


def _gather(layer: ArrayLayer) -> np.ndarray:
    blocks = list(layer.blocks())
    values = blocks[0] if len(blocks) == 1 else np.concatenate(blocks)
    return values.reshape(layer.stored.shape)
