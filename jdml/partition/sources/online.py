"""Online data: new samples from the true distribution in every step, drawn on the devices.

``Online`` turns a sampling function into a data source. ``gaussian_logistic`` takes the true
parameters of a linear model, and returns such a function:
``draw(key) -> {"x": [batch, d], "y": [batch]}``.
"""

import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import numpy.typing as npt
from jax.sharding import Mesh, PartitionSpec

from jdml._checks import check_number
from jdml.partition.sources.base import Batch, PlacedBatches, check_axes

_UINT32_LIMIT = 2**32
Draw = Callable[[jax.Array], dict[str, jax.Array]]


class Online:
    """A source that draws new samples: ``draw(fold_in(fold_in(key(seed), worker), step))``.

    Every worker has a different random key in every step. The samples depend on (seed, worker,
    step) alone, so they are the same with any number of workers, in asynchronous threads, on a
    mesh, and in your own ``shard_map`` (``source(jax.lax.axis_index("data"), step)``). No samples
    are stored or copied from the host.

    Args:
      draw: A function of a key that returns one worker's batch: a pytree of arrays with samples
        along dim 0. :func:`gaussian_logistic`, for example, returns such a function. It is traced.
      seed: ``0 <= seed < 2**32``.

    Raises:
      ValueError: the seed is out of range.
    """

    def __init__(self, draw: Callable[[jax.Array], Batch], seed: int = 0) -> None:
        if not 0 <= seed < _UINT32_LIMIT:
            raise ValueError(f"Online(seed={seed}): expected 0 .. 2**32 - 1.")
        self.draw, self.seed = draw, int(seed)
        self._drawn = jax.jit(self._draw)

    def __call__(self, worker: Any, step: Any) -> Batch:
        """Returns a worker's batch at a step; both are ints >= 0, or traced integers.

        Raises:
          ValueError: a Python int is not in ``0 .. 2**32 - 1``.
        """
        for name, value in (("worker", worker), ("step", step)):
            if isinstance(value, (int, np.integer)) and not 0 <= value < _UINT32_LIMIT:
                raise ValueError(f"Online: {name} {value}; expected 0 .. 2**32 - 1.")
        return self._drawn(_to_uint32(worker), _to_uint32(step))

    def batches(self, mesh: Mesh, workers: str | tuple[str, ...] = "data") -> PlacedBatches:
        """Returns an infinite iterator over global batches, drawn on each worker's devices.

        Args:
          mesh: The mesh. Batches are replicated over its other axes.
          workers: The worker axis or axes.
        """
        axes = check_axes(mesh, workers)

        @jax.jit
        @functools.partial(
            jax.shard_map, mesh=mesh, in_specs=PartitionSpec(), out_specs=PartitionSpec(axes)
        )
        def drawn(step: jax.Array) -> Batch:
            return self._draw(jax.lax.axis_index(axes), step)

        return PlacedBatches(self, mesh, workers, make=lambda step: drawn(_to_uint32(step)))

    def drawn_for(self, num_workers: int) -> Online:
        """Returns this source: its samples are new for any number of workers."""
        return self

    def state(self) -> dict[str, Any]:
        """Returns the settings that determine the batches."""
        return {"source": "online", "seed": self.seed}

    def _draw(self, worker: Any, step: Any) -> Batch:
        key = jax.random.key(np.uint32(self.seed))
        return self.draw(jax.random.fold_in(jax.random.fold_in(key, worker), step))


def _to_uint32(value: Any) -> Any:
    return np.uint32(value) if isinstance(value, (int, np.integer)) else value


def gaussian_logistic(
    w: npt.ArrayLike, batch: int, *, b: float = 0.0, scale: npt.ArrayLike = 1.0
) -> Draw:
    """Returns a function that draws batches from a logistic regression model.

    ``x ~ N(0, diag(scale²))``, ``y = ±1`` with ``P(y = 1 | x) = 1 / (1 + exp(-xᵀw - b))``.

    The expected logistic loss ``E log(1 + exp(-y (xᵀv + c)))`` has its minimum at (w, b).

    Args:
      w: True weights, ``[d]``.
      batch: Number of samples per draw.
      b: True intercept.
      scale: Standard deviations of the features, a number or ``[d]``.

    Raises:
      ValueError: an argument is out of range.
    """
    w, scale = _validate_args(w, batch, scale)

    def draw(key: jax.Array) -> dict[str, jax.Array]:
        x_key, y_key = jax.random.split(key)
        x = scale * jax.random.normal(x_key, (batch, w.shape[0]), w.dtype)
        margins = jnp.matmul(x, w, precision="highest") + b
        positive = jax.random.bernoulli(y_key, jax.nn.sigmoid(margins))
        return {"x": x, "y": jnp.where(positive, 1, -1).astype(w.dtype)}

    return draw


def _validate_args(
    w: npt.ArrayLike, batch: int, scale: npt.ArrayLike
) -> tuple[jax.Array, jax.Array]:
    weights = jnp.asarray(w)
    if not jnp.issubdtype(weights.dtype, jnp.floating):
        weights = weights.astype(jnp.result_type(float))
    stddev = jnp.asarray(scale, weights.dtype)
    if weights.ndim != 1 or not weights.shape[0] or stddev.shape not in ((), weights.shape):
        raise ValueError(
            f"gaussian_logistic: w of shape {weights.shape} and scale of shape {stddev.shape}; "
            "expected [d] for w, and a number or [d] for scale."
        )
    check_number("gaussian_logistic", "batch", batch, least=1)
    return weights, stddev
