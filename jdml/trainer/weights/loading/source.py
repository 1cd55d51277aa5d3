"""The interface of a weight source: a list of tensors, whose values can be read in any sharding.

``files.py`` implements it for ``safetensors`` files and dicts, and ``runs.py`` for checkpoints.
"""

import abc
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import jax
import numpy as np

from jdml.weight_files.tensor_layout import Stored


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
    """A tensor to read: how it is stored, and the shape, dtype and sharding of the result."""

    stored: Stored
    target: jax.ShapeDtypeStruct


class WeightSource(abc.ABC):
    """A collection of named tensors. Opening a source reads none of their values.

    Attributes:
      description: Identifies the source in messages.
      tensors: The shape and dtype of each tensor, by name.
      aliases: Maps each additional name of a tied weight to its name in ``tensors``.
      adapters: The ``rank`` and ``alpha`` of each layer with a LoRA adapter, if they are known.
      stage_layers: The number of layers in each stage (or chunk of a stage), if a user-defined
        pipeline has arranged the weights.
      is_privacy_void: Whether the weights have lost their differential privacy guarantee.
      notes: Messages for the user, such as that the weights are moving averages.
      overflowed: ``"name (dtype)"`` for each tensor whose conversion overflowed in this process.
    """

    description: str
    tensors: dict[str, TensorInfo]
    aliases: Mapping[str, str] = {}
    adapters: Mapping[str, Mapping[str, float]] = {}
    stage_layers: Sequence[int] = ()
    is_privacy_void = False
    notes: Sequence[str] = ()
    overflowed: set[str]

    @abc.abstractmethod
    def read(self, requests: Sequence[TensorRequest]) -> list[jax.Array]:
        """Returns an array for each request. Every process calls it, and reads its local shards."""
