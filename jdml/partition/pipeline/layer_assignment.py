"""Divides the layers of a model into parts, and lays out their stacked parameters by part.

A stack ``[layers, ...]`` becomes ``[chunks, stages, layers of a part, ...]``. Dim 1 is divided over
the stage axis, so that each stage holds its own parts and no layer moves between devices. Parts
with fewer layers than the largest part are padded with zeros, which take no part in the
computation.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from numpy.typing import NDArray


@dataclass(frozen=True)
class LayerAssignment:
    """The number of layers in each part of the model.

    Attributes:
      num_stages: Number of stages.
      layers: Number of layers of each part, in the model's order; part p is on stage
        ``p % num_stages``.
    """

    num_stages: int
    layers: tuple[int, ...]

    @property
    def chunks(self) -> int:
        """Number of parts on each stage."""
        return len(self.layers) // self.num_stages

    @property
    def num_layers(self) -> int:
        """Number of layers of the whole model."""
        return sum(self.layers)

    @property
    def size(self) -> int:
        """Number of layers of the largest part."""
        return max(self.layers)

    @property
    def equal(self) -> bool:
        """Whether all parts have the same number of layers."""
        return min(self.layers) == self.size

    @property
    def offsets(self) -> NDArray[np.int32]:
        """Number of the model's layers before each part, ``[chunks, stages]``."""
        before = np.concatenate([[0], np.cumsum(self.layers)[:-1]])
        return before.astype(np.int32).reshape(self.chunks, self.num_stages)

    @cached_property
    def places(self) -> NDArray[np.int64]:
        """Position of each layer in the padded stack of ``chunks · stages · size`` layers."""
        return np.concatenate([p * self.size + np.arange(n) for p, n in enumerate(self.layers)])

    def among(self, layers: Sequence[int]) -> "LayerAssignment":
        """The division of some of the model's layers, by their numbers; a part may have none."""
        parts = np.searchsorted(np.cumsum(self.layers), layers, side="right")
        counts = np.bincount(parts, minlength=len(self.layers))
        return LayerAssignment(self.num_stages, tuple(counts.tolist()))

    def arrange(self, x: Any) -> Any:
        """``[layers, ...]`` → ``[chunks, stages, size, ...]``."""
        if not self.equal:
            xp: Any = jnp if isinstance(x, jax.Array) else np
            parts = xp.split(x, self.offsets.flatten()[1:])
            rest = [(0, 0)] * (x.ndim - 1)
            x = xp.concatenate([xp.pad(a, [(0, self.size - len(a)), *rest]) for a in parts])
        return x.reshape(self.chunks, self.num_stages, self.size, *x.shape[1:])

    def restore(self, x: Any) -> Any:
        """The inverse of :meth:`arrange`."""
        return x.reshape(-1, *x.shape[3:])[self.places]


def assign_layers(
    num_layers: int, num_stages: int, chunks: int, layers: Sequence[int] | None = None
) -> LayerAssignment:
    """Gives part p ``layers[p]`` layers; by default equally many, or one more than later parts.

    Raises:
      ValueError: there are fewer layers than parts, or ``layers`` does not divide them.
    """
    parts = num_stages * chunks
    if layers is None:
        each, rest = divmod(num_layers, parts)
        if each < 1:
            raise ValueError(
                f"pipeline: {num_layers} layers cannot be divided into {parts} parts ({num_stages} "
                f"stages × {chunks} chunks). Use fewer parts, or at least {parts} layers."
            )
        layers = [each + (p < rest) for p in range(parts)]
    elif len(layers) != parts or any(not isinstance(n, int) or n < 1 for n in layers):
        raise ValueError(
            f"pipeline: layers={tuple(layers)}; expected {parts} ints of at least 1, the layers of "
            f"each part in the model's order ({num_stages} stages × {chunks} chunks)."
        )
    elif sum(layers) != num_layers:
        raise ValueError(
            f"pipeline: layers={tuple(layers)} sum to {sum(layers)}; expected "
            f"num_layers={num_layers}."
        )
    return LayerAssignment(num_stages, tuple(layers))
