"""Backup workers: average the gradients of the fastest workers and ignore stragglers."""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jdml._checks import check_int
from jdml._typing import PyTree
from jdml.aggregate.description import MethodDescription, described
from jdml.aggregate.transformation import transformation
from jdml.communicate import Wire, exchange_mean, init_exchange, mark_varying
from jdml.communicate.arrivals import Arrivals
from jdml.communicate.codecs.base import Reducer
from jdml.communicate.codecs.names import format_codec
from jdml.communicate.collectives.all_reduce import Axis, check_exchange
from jdml.communicate.compression import Compression, keeps_errors
from jdml.sharding.user_mesh.methods import accepts_user_axis


class BackupWorkersState(NamedTuple):
    """State of :func:`backup_workers`.

    Attributes:
      steps: int32, steps taken.
      residual: State of the exchange, such as the compression error; ``()`` if there is none.
      metrics: f32 scalars of the last step: ``backup_arrived``, the number of gradients in the
        mean, and ``backup_time``, the simulated time at which the last of them arrived.
    """

    steps: jax.Array
    residual: PyTree
    metrics: dict[str, jax.Array]


@accepts_user_axis
def backup_workers(
    axis: Axis,
    num_backups: int,
    arrivals: Arrivals,
    codec: Compression = None,
    topology: str | None = None,
) -> optax.GradientTransformationExtraArgs:
    """Replaces the gradients with the mean over the first ``K = N - b`` of N workers to arrive.

    ``g <- (1/K) sum_{k among the first K} g_k``; first in the Optax chain. In a synchronous SPMD
    program all N gradients are available at the same time, so stragglers are simulated:
    ``arrivals`` returns an arrival time for each worker, from a model of computing times or from
    your own mask (0 for a gradient that counts, ``inf`` for one that does not). If fewer than K
    gradients arrive, the mean is over these. If none arrives, the gradient is zero. If the loss has
    a count (``jdml.train.with_count``), the mean is over the tokens that these workers counted.

    Args:
      axis: The worker axis, of N workers.
      num_backups: b, in ``0 <= b < N``; 0 is synchronous SGD.
      arrivals: ``(key, step, num_workers) -> times``, see
        :mod:`jdml.communicate.arrivals`. Of workers with equal times, those with the lower
        index come first.
      codec: ``None`` for the exact mean, a codec, or ``error_feedback(codec)``. The compression
        error of a late worker is kept until the next step in which it takes part.
      topology: See :func:`jdml.communicate.all_reduce_mean`, which also gives the bytes sent.

    State kept: with error feedback one f32 residual per worker; else counters.

    Raises:
      ValueError: ``num_backups`` is not an int >= 0. During tracing: it is not below the number of
        workers, the arrival times have another shape, or the codec does not support leaving out a
        worker.

    Reference: Chen et al., "Revisiting Distributed Synchronous SGD", 2016, section 3.
    """
    check_int("backup_workers", "num_backups", num_backups, 0)
    check_exchange("backup_workers", axis, codec, topology)
    if isinstance(codec, Reducer):
        raise ValueError(
            f"backup_workers: {format_codec(codec)} cannot leave out single workers, because it "
            "computes the mean itself. Use a codec such as int8(), or error_feedback(int8())."
        )

    def init(params: PyTree) -> BackupWorkersState:
        zero = jnp.zeros((), jnp.float32)
        return BackupWorkersState(
            steps=jnp.zeros((), jnp.int32),
            residual=init_exchange(codec, params),
            metrics={"backup_arrived": zero, "backup_time": zero},
        )

    def update(
        updates: PyTree, state: BackupWorkersState, params: PyTree, wire: Wire, **_: Any
    ) -> tuple[PyTree, BackupWorkersState]:
        num_workers = jax.lax.axis_size(axis)
        if num_backups >= num_workers:
            raise ValueError(
                f"backup_workers: num_backups={num_backups}, but axis {axis!r} has {num_workers} "
                f"workers; expected at most {num_workers - 1}."
            )
        key = jax.random.key(0) if wire.key is None else wire.key
        key = jax.random.fold_in(key, 1)  # a different key from the codec's
        times = jnp.asarray(arrivals(key, state.steps, num_workers), jnp.float32)
        if times.shape != (num_workers,):
            raise ValueError(
                f"backup_workers: arrivals returned shape {times.shape}; expected "
                f"({num_workers},), one time for each worker on axis {axis!r}."
            )
        order = jnp.argsort(times, stable=True)
        rank = (
            jnp.zeros(num_workers, jnp.int32)
            .at[order]
            .set(jnp.arange(num_workers, dtype=jnp.int32))
        )
        early = (rank < num_workers - num_backups) & jnp.isfinite(times)
        num_early = jnp.sum(early)
        is_early = early[jax.lax.axis_index(axis)]

        # Late workers contribute 0 to the mean over all workers. The result is rescaled to a mean
        # over the early workers.
        masked = jax.tree.map(lambda g: jnp.where(is_early, g, jnp.zeros_like(g)), updates)
        feedback = state.residual
        if keeps_errors(codec):
            # A late worker sends gradient + residual = 0, so that it adds nothing to the mean.
            feedback = jax.tree.map(
                lambda e: jnp.where(is_early, e, 0), mark_varying(feedback, axis)
            )
        mean, residual = exchange_mean(masked, feedback, axis, codec, topology, wire)
        weight = num_early
        if wire.share is not None:
            # The gradients are already weighted by ``share``, this worker's count of tokens or
            # examples relative to the mean count.
            weight = jax.lax.psum(jnp.where(is_early, wire.share, 0), axis)
        scale = num_workers / jnp.where(weight == 0, 1, weight)
        mean = jax.tree.map(lambda g: (g * scale).astype(g.dtype), mean)
        if keeps_errors(codec):
            # A late worker still compresses its chunk of the mean. The resulting error is added to
            # the worker's old residual.
            residual = jax.tree.map(
                lambda new, old: jnp.where(is_early, new, new + old), residual, state.residual
            )
        metrics = {
            "backup_arrived": num_early.astype(jnp.float32),
            "backup_time": jnp.max(jnp.where(early, times, 0)),
        }
        steps: jax.Array = optax.safe_increment(state.steps)
        return mean, BackupWorkersState(steps, residual, metrics)

    settings = {
        "num_backups": num_backups,
        "arrivals": arrivals,
        "codec": codec,
        "topology": topology,
    }
    description = MethodDescription("backup_workers", "gradients", settings=settings)
    return described(transformation("backup_workers", axis, init, update), description)
