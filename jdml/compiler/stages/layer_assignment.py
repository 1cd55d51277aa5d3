"""Assigns a model's layers to pipeline stages, and lays out their stacked parameters to match.

The layers are split into *segments* of consecutive layers, which go to the stages round-robin. Each
stage holds ``chunks`` segments: one, unless the schedule is interleaved.

Parameters ``[layers, ...]`` become ``[chunks, stages, layers per segment, ...]``. Dim 1 is sharded
over the stage axis, so each stage stores the layers that it runs. Segments that are shorter than
the longest are padded with zeros, which are never used in the computation.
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
    """The number of layers in each segment of the model.

    Attributes:
      num_stages: Number of stages.
      layers: Number of layers of each segment, in the model's order; segment p is on stage
        ``p % num_stages``.
    """

    num_stages: int
    layers: tuple[int, ...]

    @property
    def chunks(self) -> int:
        """Number of segments on each stage."""
        return len(self.layers) // self.num_stages

    @property
    def num_layers(self) -> int:
        """Number of layers of the whole model."""
        return sum(self.layers)

    @property
    def size(self) -> int:
        """Number of layers of the largest segment."""
        return max(self.layers)

    @property
    def equal(self) -> bool:
        """Whether all segments have the same number of layers."""
        return min(self.layers) == self.size

    @property
    def offsets(self) -> NDArray[np.int32]:
        """Number of the model's layers before each segment, ``[chunks, stages]``."""
        before = np.concatenate([[0], np.cumsum(self.layers)[:-1]])
        return before.astype(np.int32).reshape(self.chunks, self.num_stages)

    @cached_property
    def places(self) -> NDArray[np.int64]:
        """Position of each layer in the padded stack of ``chunks · stages · size`` layers."""
        return np.concatenate([p * self.size + np.arange(n) for p, n in enumerate(self.layers)])

    def among(self, layers: Sequence[int]) -> LayerAssignment:
        """Returns the assignment restricted to these layer indices; segments may become empty."""
        segments = np.searchsorted(np.cumsum(self.layers), layers, side="right")
        counts = np.bincount(segments, minlength=len(self.layers))
        return LayerAssignment(self.num_stages, tuple(counts.tolist()))

    def arrange(self, x: Any) -> Any:
        """Pads and reshapes ``[layers, ...]`` to ``[chunks, stages, size, ...]``."""
        if not self.equal:
            xp: Any = jnp if isinstance(x, jax.Array) else np
            segments = xp.split(x, self.offsets.flatten()[1:])
            rest = [(0, 0)] * (x.ndim - 1)
            x = xp.concatenate([xp.pad(a, [(0, self.size - len(a)), *rest]) for a in segments])
        return x.reshape(self.chunks, self.num_stages, self.size, *x.shape[1:])

    def restore(self, x: Any) -> Any:
        """Converts back to ``[layers, ...]``, dropping the padding that :meth:`arrange` added."""
        return x.reshape(-1, *x.shape[3:])[self.places]


def assign_layers(
    num_layers: int, num_stages: int, chunks: int, layers: Sequence[int] | None = None
) -> LayerAssignment:
    """Splits ``num_layers`` layers into ``num_stages * chunks`` segments.

    Segment p gets ``layers[p]`` layers. By default the split is even, and any remainder goes to the
    first segments.

    Raises:
      ValueError: there are fewer layers than segments, or ``layers`` is not a valid split.
    """
    segments = num_stages * chunks
    if layers is None:
        per_segment, remainder = divmod(num_layers, segments)
        if per_segment < 1:
            raise ValueError(
                f"pipeline: {num_layers} layers cannot be divided into {segments} segments "
                f"({num_stages} stages × {chunks} chunks). Use fewer segments, or at least "
                f"{segments} layers."
            )
        layers = [per_segment + (p < remainder) for p in range(segments)]
    elif len(layers) != segments or any(not isinstance(n, int) or n < 1 for n in layers):
        raise ValueError(
            f"pipeline: layers={tuple(layers)}; expected {segments} ints of at least 1, the layers "
            f"of each segment in the model's order ({num_stages} stages × {chunks} chunks)."
        )
    elif sum(layers) != num_layers:
        raise ValueError(
            f"pipeline: layers={tuple(layers)} sum to {sum(layers)}; expected "
            f"num_layers={num_layers}."
        )
    return LayerAssignment(num_stages, tuple(layers))
