"""What a source of weights offers: a list of its tensors, and their values in any sharding."""

import abc
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import jax
import numpy as np

from jdml.models.stored import Stored


class TensorInfo(NamedTuple):
    """A weight of a source.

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
    """Weights by name; opening a source reads none of them.

    Attributes:
      where: Names the source in messages.
      tensors: Its weights.
      aliases: For each further name of a tied weight, the name in ``tensors``.
      adapters: The ``rank`` and ``alpha`` of each layer that has an adapter, if they are known.
      stage_layers: The layers of each part, if a user's own pipeline has arranged the weights.
      is_void: Whether the weights have lost the guarantee of a private run.
      notes: Messages for the user, such as that the weights are moving averages.
      overflowed: The tensors whose conversion has overflowed in this process, with the new dtype.
    """

    description: str
    tensors: dict[str, TensorInfo]
    aliases: Mapping[str, str] = {}
    adapters: Mapping[str, Mapping[str, float]] = {}
    stage_layers: Sequence[int] = ()
    is_void = False
    notes: Sequence[str] = ()
    overflowed: set[str]

    @abc.abstractmethod
    def read(self, requests: Sequence[TensorRequest]) -> list[jax.Array]:
        """An array for each request. Every process calls it, and reads its own shards."""
