"""Measures how many bytes the loss and the optimizer each send between workers.

When the workers compute one shared loss on the global batch, the loss itself may communicate, for
example to gather embeddings for a contrastive loss. A compression codec in the Optax chain does not
apply to that traffic. This module reads both amounts from the compiled step, and logs a message if
the loss cancels much of the codec's savings.
"""

import logging
from typing import NamedTuple

import jax

from jdml.compiler.gradient_passes.auto_sharding.traffic import total_bytes
from jdml.runtime.warn import log_once_per_job
from jdml.runtime.wording import format_bytes
from jdml.sharding.programs.collectives import collectives
from jdml.sharding.programs.hlo import get_text
from jdml.sharding.programs.resharding import find_source_locations
from jdml.sharding.programs.unreadable import UNCHECKED_TRAFFIC, skipped_if_unreadable
from jdml.step.build.gradients.loss_gradient import LossGradient
from jdml.tracing.scopes import UPDATE_SCOPE

MIN_REPORTED_BYTES = 2**20
"""Less traffic per step than this, such as BatchNorm's statistics, is not reported."""

_log = logging.getLogger("jdml.train")


class WorkerTraffic(NamedTuple):
    """The bytes that a device sends to other workers in a step.

    If XLA merges an all-reduce of the loss with one of the chain, it is attributed to only one
    side.

    Attributes:
      chain_bytes: The bytes sent by the Optax chain, summed over all its conditional branches.
      loss_bytes: All other bytes: statistics, metrics, examples, and gradients that the loss sums
        without compression.
      largest_location: ``file:line`` of the loss's largest collective; empty if there is none.
    """

    chain_bytes: int
    loss_bytes: int
    largest_location: str


def measure_worker_traffic(compiled: jax.stages.Compiled, loss: LossGradient) -> WorkerTraffic:
    """Counts the bytes of a compiled step's collectives between workers."""
    all_collectives = collectives(compiled, loss.config.mesh)
    # `deferred.axes` are the workers' axes: the loss leaves the sum over them to the optimizer.
    between_workers = [x for x in all_collectives if set(x.axes or ()) & set(loss.deferred.axes)]
    pairs = zip(
        between_workers,
        find_source_locations(get_text(compiled), [x.name for x in between_workers]),
        strict=True,
    )
    loss_collectives = [
        (total_bytes([x]), line) for x, (line, name) in pairs if UPDATE_SCOPE not in name
    ]
    loss_bytes = sum(size for size, _ in loss_collectives)
    return WorkerTraffic(
        total_bytes(between_workers) - loss_bytes,
        loss_bytes,
        max(loss_collectives, default=(0, ""))[1],
    )


@skipped_if_unreadable(UNCHECKED_TRAFFIC)
def log_heavy_loss_traffic(
    compiled: jax.stages.Compiled, loss: LossGradient, per_worker_option: str
) -> None:
    """Logs a message if the loss sends more than half as many bytes as the optimizer.

    ``per_worker_option`` is the argument with which the user can give each worker its own loss.
    """
    chain_bytes, loss_bytes, largest = measure_worker_traffic(compiled, loss)
    if loss_bytes <= max(chain_bytes / 2, MIN_REPORTED_BYTES):
        return
    weight_axes = jax.tree.leaves([tuple(spec) for spec in loss.specs])
    shared_axes = [axis for axis in loss.deferred.axes if axis in weight_axes]
    if shared_axes:
        cause = (
            f"The weights are sharded over {shared_axes[0]!r}, so each step gathers them. Shard "
            "them over an axis 'fsdp' on the fast network instead."
        )
    else:
        cause = (
            f"The largest part is at {largest}. {per_worker_option} avoids that, but gives each "
            "worker a separate loss."
        )
    log_once_per_job(
        _log,
        f"In each step the loss sends {format_bytes(loss_bytes)} between the workers, with no "
        f"codec, and the optimizer {format_bytes(chain_bytes)}. {cause}",
    )
