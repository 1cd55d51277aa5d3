"""Random models of the workers' computing times, for simulations.

Each factory returns a function ``(key, step, num_workers) -> f32 [num_workers]``. Equal keys give
equal times on every worker. Times may have any unit.
"""

import functools
from collections.abc import Callable, Iterable, Mapping

import jax
import jax.numpy as jnp
import numpy as np

Arrivals = Callable[[jax.Array, jax.Array, int], jax.Array]
"""``(key, step, num_workers) -> f32 [num_workers]``; ``inf`` for a result that never arrives."""


_BLOCK = 64  # number of steps whose times are drawn together


def log_normal(
    sigma: float, median: float = 1.0, slower: Mapping[int, float] | None = None
) -> Arrivals:
    """Log-normal times: ``median * exp(sigma n)`` with n standard normal.

    This is typical for the jitter of a shared machine.

    Args:
      sigma: At least 0; with 0 all workers take the same time.
      median: Greater than 0.
      slower: Slow workers, whose time is multiplied by a factor: ``{worker: factor}``.
    """
    if not (sigma >= 0 and median > 0):
        raise ValueError(f"log_normal({sigma}, {median}): expected sigma >= 0 and median > 0.")
    return _scaled(lambda key, n: median * jnp.exp(sigma * jax.random.normal(key, (n,))), slower)


def constant(time: float = 1.0, slower: Mapping[int, float] | None = None) -> Arrivals:
    """Constant times > 0; ``slower`` as in :func:`log_normal`."""
    return log_normal(0.0, time, slower)


def heavy_tailed(
    shape: float, least: float = 1.0, slower: Mapping[int, float] | None = None
) -> Arrivals:
    """Pareto-distributed times, ``P(time > t) = (least / t)^shape``, for extreme stragglers.

    Args:
      shape: Greater than 0; the mean is infinite up to 1, and the variance up to 2.
      least: Shortest time, greater than 0.
      slower: As in :func:`log_normal`.
    """
    if not (shape > 0 and least > 0):
        raise ValueError(f"heavy_tailed({shape}, {least}): expected shape > 0 and least > 0.")
    return _scaled(
        lambda key, n: least * jnp.exp(jax.random.exponential(key, (n,)) / shape), slower
    )


def by_worker(arrivals: Arrivals, others: Mapping[int, Arrivals]) -> Arrivals:
    """Uses separate models for the workers in ``others``, and ``arrivals`` for all the rest."""
    others = dict(others)

    def draw(key: jax.Array, step: jax.Array, num_workers: int) -> jax.Array:
        _check_workers("by_worker", others, num_workers)
        times = arrivals(key, step, num_workers)
        for worker, model in others.items():
            times = times.at[worker].set(model(key, step, num_workers)[worker])
        return times

    return draw


def _scaled(
    draw: Callable[[jax.Array, int], jax.Array], slower: Mapping[int, float] | None
) -> Arrivals:
    """Builds a model from ``draw(key, num_workers)``, with the slowdown factors in ``slower``."""
    slower = dict(slower or {})
    for worker, factor in slower.items():
        if not (worker >= 0 and factor > 0):
            raise ValueError(
                f"slower={{{worker}: {factor}}}: expected {{worker >= 0: factor > 0}}."
            )

    def arrivals(key: jax.Array, step: jax.Array, num_workers: int) -> jax.Array:
        _check_workers("slower", slower, num_workers)
        factors = np.array([slower.get(k, 1) for k in range(num_workers)], np.float32)
        return draw(jax.random.fold_in(key, step), num_workers) * factors

    return arrivals


def _check_workers(name: str, workers: Iterable[int], num_workers: int) -> None:
    beyond = sorted(worker for worker in workers if worker >= num_workers)
    if beyond:
        raise ValueError(
            f"{name} names workers {beyond}, but there are only {num_workers} workers."
        )


class Durations:
    """The computing time of each local step of each worker, for code outside ``jax.jit``.

    Args:
      clocks: An :data:`Arrivals`, or a recorded trace: floats ``[num_steps, num_workers]``, where
        step t uses row ``t mod num_steps``.
      num_workers: Number of workers, which must equal the number of columns.
      seed: Random seed.

    Raises:
      ValueError: the shape is wrong, or a time is negative or NaN.
    """

    def __init__(self, clocks: Arrivals | np.ndarray, num_workers: int, seed: int) -> None:
        if not callable(clocks):
            clocks = np.asarray(clocks, np.float64)
            if clocks.ndim != 2 or clocks.shape[1] != num_workers or clocks.shape[0] == 0:
                raise ValueError(
                    f"clocks: expected floats [num_steps, {num_workers}], one column per worker, "
                    f"got shape {list(clocks.shape)}."
                )
        self._clocks, self._num_workers, self._seed = clocks, num_workers, seed
        self._block = functools.cache(self._draw)
        self._block(0)  # compiles before the run begins

    def total(self, worker: int, start: int, count: int) -> float:
        """Total time of ``count`` steps from step ``start`` on."""
        if count == 1:
            return self._block(start // _BLOCK)[start % _BLOCK][worker]
        return sum(self.total(worker, start + i, 1) for i in range(count))

    def _draw(self, number: int) -> list[list[float]]:
        """Returns the times ``[_BLOCK, num_workers]`` for the block of steps with this index."""
        clocks, steps = self._clocks, np.arange(number * _BLOCK, (number + 1) * _BLOCK)
        if callable(clocks):
            with jax.default_device(jax.local_devices()[0]):  # one compiled program for all threads
                key = jax.random.key(self._seed)
                times = np.asarray(_times(clocks, self._num_workers, key, steps), np.float64)
        else:
            times = clocks[steps % len(clocks)]
        if times.shape != (_BLOCK, self._num_workers) or not (times >= 0).all():
            raise ValueError(
                f"clocks: expected times >= 0 for {self._num_workers} workers, got shape "
                f"{list(times.shape[1:])}, least {times.min()}."
            )
        return times.tolist()


@functools.partial(jax.jit, static_argnums=(0, 1))
def _times(model: Arrivals, num_workers: int, key: jax.Array, steps: np.ndarray) -> jax.Array:
    """Draws times ``[len(steps), num_workers]``; compiled once for each model."""
    return jax.vmap(lambda step: model(key, step, num_workers))(steps)
