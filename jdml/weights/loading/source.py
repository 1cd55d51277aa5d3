"""The interface of a weight source: a list of tensors, whose values can be read in any sharding.

``files.py``, ``trees.py``, ``orbax_source.py`` and ``runs.py`` implement it.
"""

import abc
import dataclasses
import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np

from jdml.weight_files.scales import Scale
from jdml.weight_files.tensor_layout import Stored
from jdml.weights.assembly import Assembly
from jdml.weights.loading.assembled_on_devices import assemble_on_devices, spread_over_devices

_MAX_READS, _MIN_READ_BYTES = 32, 64 * 2**20
"""A model is read in about ``_MAX_READS`` groups of at least ``_MIN_READ_BYTES`` each, to limit
memory use. The host holds an entire group, because stored chunks may cross shard boundaries, and a
device holds all workers' copies of its shards."""


class TensorInfo(NamedTuple):
    """The description of one tensor in a source.

    Attributes:
      shape: Its shape.
      dtype: Its dtype; None if the values cannot be read.
      digest: The recorded digest, if this is a frozen weight whose values the run did not save.
    """

    shape: tuple[int, ...]
    dtype: np.dtype | None
    digest: int | None = None


class TensorRequest(NamedTuple):
    """A tensor to read: how it is stored, and the shape, dtype and sharding of the result.

    A result that is larger than the tensor is padded with zeros.
    """

    stored: Stored
    target: jax.ShapeDtypeStruct


class AssemblyRequest(NamedTuple):
    """Like a ``TensorRequest``, for an array that stacks, joins or cuts tensors."""

    assembly: Assembly
    target: jax.ShapeDtypeStruct

    @property
    def stored(self) -> Stored:
        """The layout of one layer, under the name of the first tensor."""
        [first, *_] = next(iter(self.assembly.layers.values()))
        return dataclasses.replace(self.assembly.stored, name=first.old)


class WeightSource(abc.ABC):
    """A collection of named tensors. Opening a source reads none of their values.

    Attributes:
      description: Identifies the source in messages.
      tensors: The shape and dtype of each tensor, by name.
      chosen_step: Identifies the checkpoint, if it was chosen among several.
      training_state: The tensors that a model need not use, such as an optimizer's state, each with
        the name of its subtree.
      aliases: Maps each additional name of a tied weight to its name in ``tensors``.
      adapters: The ``rank`` and ``alpha`` of each layer with a LoRA adapter, if they are known.
      stage_layers: The number of layers in each stage (or chunk of a stage), if a user-defined
        pipeline has arranged the weights.
      is_privacy_void: Whether the weights have lost their differential privacy guarantee.
      notes: Messages for the user, such as that the weights are moving averages.
      overflowed: ``"name (dtype)"`` for each tensor whose conversion overflowed in this process.
      scales: The scales by which FP8 weights are multiplied when they are read.
      can_dequantize: Whether it applies ``scales``.
    """

    description: str
    tensors: dict[str, TensorInfo]
    chosen_step: str | None = None
    training_state: Mapping[str, str] = {}
    aliases: Mapping[str, str] = {}
    adapters: Mapping[str, Mapping[str, float]] = {}
    stage_layers: Sequence[int] = ()
    is_privacy_void = False
    notes: Sequence[str] = ()
    overflowed: set[str]
    scales: Mapping[str, Scale] = {}
    can_dequantize = False

    def read_config(self) -> dict[str, Any]:
        """Returns the fields of its ``config.json``; empty if there is none."""
        return {}

    @abc.abstractmethod
    def read(self, requests: Sequence[TensorRequest]) -> list[jax.Array]:
        """Returns an array for each request. Every process calls it, and reads its local shards."""

    def read_assembled(self, request: AssemblyRequest) -> jax.Array:
        """Like :meth:`read`. By default, the devices assemble the array from whole tensors."""
        assembly, target = request
        requests = {}
        for name in assembly.tensor_names:
            shape = self.tensors[name].shape
            sharding = spread_over_devices(shape, target.sharding)
            whole = jax.ShapeDtypeStruct(shape, target.dtype, sharding=sharding)
            requests[name] = TensorRequest(Stored(name, shape), whole)
        tensors = dict(zip(requests, self.read(list(requests.values())), strict=True))
        return assemble_on_devices(assembly, tensors, target)


def group_requests(requests: Sequence[TensorRequest]) -> Iterator[Sequence[TensorRequest]]:
    """Yields consecutive groups of requests, each of which is read at once."""
    sizes = [math.prod(x.target.shape) * x.target.dtype.itemsize for x in requests]
    group_bytes = max(_MIN_READ_BYTES, sum(sizes) // _MAX_READS)
    start, total = 0, 0
    for stop, size in enumerate(sizes, 1):
        total += size
        if total >= group_bytes or stop == len(sizes):
            yield requests[start:stop]
            start, total = stop, 0
