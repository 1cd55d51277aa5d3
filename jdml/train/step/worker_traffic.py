"""What workers that share a loss send each other: for their Optax chain, and for the loss."""

import logging
from typing import NamedTuple

import jax

from jdml.runtime.warn import log_once_per_job
from jdml.runtime.wording import format_bytes
from jdml.sharding.auto.traffic import UPDATE_SCOPE, total_bytes
from jdml.sharding.programs.collectives import collectives
from jdml.sharding.programs.hlo import get_text
from jdml.sharding.programs.resharding import find_source_locations
from jdml.train.step.config import StepConfig

MIN_REPORTED_BYTES = 2**20
"""A loss that sends less than this in a step, as for BatchNorm's statistics, gets no line."""

_log = logging.getLogger("jdml.train")


class WorkerTraffic(NamedTuple):
    """The bytes that a device sends to other workers in a step.

    An all-reduce that the compiler has merged from both sides counts for one of them.

    Attributes:
      of_chain: Those of the Optax chain, with all its branches.
      of_loss: All others: statistics, metrics, samples, and gradients that are summed exactly.
      largest: ``file:line`` of the largest exchange of the loss, if it has any.
    """

    chain_bytes: int
    loss_bytes: int
    largest_location: str


def measure_worker_traffic(compiled: jax.stages.Compiled, config: StepConfig) -> WorkerTraffic:
    """Reads the bytes from a compiled step with ``term_axes``."""
    found = collectives(compiled, config.mesh)
    listed = [x for x in found if set(x.axes or ()) & set(config.partial_axes)]
    pairs = zip(
        listed, find_source_locations(get_text(compiled), [x.name for x in listed]), strict=True
    )
    of_loss = [(total_bytes([x]), line) for x, (line, name) in pairs if UPDATE_SCOPE not in name]
    sent = sum(size for size, _ in of_loss)
    return WorkerTraffic(total_bytes(listed) - sent, sent, max(of_loss, default=(0, ""))[1])


def log_heavy_loss_traffic(compiled: jax.stages.Compiled, config: StepConfig) -> None:
    """Logs a line if the loss takes away much of what a codec would save."""
    of_chain, of_loss, largest = measure_worker_traffic(compiled, config)
    if of_loss > max(of_chain / 2, MIN_REPORTED_BYTES):
        log_once_per_job(
            _log,
            f"In each step the loss sends {format_bytes(of_loss)} between the workers, with no "
            f"codec, and the optimizer {format_bytes(of_chain)}. The largest part is at {largest}. "
            "loss_per_part=True avoids that, but gives each worker a loss of its own.",
        )
