"""Ranks methods by the predicted time to reach approximately the loss of exact training.

A worker's step takes ``exp(jitter n)`` times the median step, where n has a standard normal
distribution. The steps of the first worker also take ``slow_worker`` times as long.
"""

import functools
import math
from dataclasses import dataclass
from typing import get_args

import numpy as np

from jdml._checks import check_choice
from jdml.communicate import Link, collective_cost
from jdml.communicate.compression import Compression
from jdml.plan.choose.measured import MEASURED, Kind, MeasuredMethod, Task

BACKUP_SHARE = 3 / 16
"""Share of the workers whose gradients can be ignored without a visible effect on the loss."""

ABOUT_EQUAL = 1.05
"""A method that takes at most this many times as long as the fastest counts as equally fast."""
_DRAWS = 1 << 18
"""The approximate number of step times that ``step_factor`` simulates."""


@dataclass(frozen=True)
class Setting:
    """A training run and its network.

    Attributes:
      workers: Number of data-parallel workers; each may have several devices.
      parameters: Number of parameters that each worker exchanges.
      link: The network link of each worker.
      step_seconds: Median time in which one worker computes a step, without any exchange.
      steps: Length of the run.
      jitter: Standard deviation of the logarithm of a step's time.
      slow_worker: Factor by which one of the workers is always slower.
      codec_rate: Bytes of f32 that a worker encodes per second; ``None`` ignores this time.
      task: ``"pre-training"`` or ``"fine-tuning"``; each has its own measured losses.
      gradient_bytes: Bytes per gradient element in the all-reduce of a plain Optax optimizer.
    """

    workers: int
    parameters: int
    link: Link
    step_seconds: float = 1.0
    steps: int = 10_000
    jitter: float = 0.0
    slow_worker: float = 1.0
    codec_rate: float | None = None
    task: Task = "pre-training"
    gradient_bytes: int = 4

    def __post_init__(self) -> None:
        check_choice("Setting", "task", self.task, MEASURED)


@dataclass(frozen=True)
class Estimate:
    """The predicted time of a method.

    Attributes:
      method: The method, with its measured loss.
      compute_seconds: Modeled time of a step without exchanges, including the wait for other
        workers.
      exchange_seconds: Modeled time of exchanges per step.
      refusal: The reason why the method does not qualify; ``None`` if it does.
    """

    method: MeasuredMethod
    compute_seconds: float
    exchange_seconds: float
    refusal: str | None

    @property
    def seconds(self) -> float:
        """Time of a step, with exchange and computation one after the other."""
        return self.compute_seconds + self.exchange_seconds


def rank(setting: Setting, max_loss_gap: float = 0.02) -> list[Estimate]:
    """All methods; those that qualify come first, ordered by time.

    Args:
      setting: The run.
      max_loss_gap: Relative amount by which the final loss may exceed that of exact training.
    """
    estimates = [estimate(method, setting, max_loss_gap) for method in MEASURED[setting.task]]
    return sorted(estimates, key=lambda x: (x.refusal is not None, x.seconds))


def best(found: list[Estimate]) -> Estimate:
    """The method with the lowest loss among those within ``ABOUT_EQUAL`` times the fastest."""
    fastest = min(x.seconds for x in found if x.refusal is None)
    fast_enough = [x for x in found if not x.refusal and x.seconds <= ABOUT_EQUAL * fastest]
    # Among equal losses, prefer the method closest to exact training: synchronous, and with the
    # most communication.
    return min(
        fast_enough,
        key=lambda x: (x.method.loss_gap, get_args(Kind).index(x.method.kind), -x.seconds),
    )


def estimate(method: MeasuredMethod, setting: Setting, max_loss_gap: float) -> Estimate:
    """The prediction for one method."""
    workers, variability = setting.workers, (setting.jitter, setting.slow_worker)
    backups = round(BACKUP_SHARE * workers)
    if method.kind == "asynchronous":
        factor = asynchronous_factor(workers, *variability)
    else:
        num_backups = backups if method.kind == "backup" else 0
        factor = step_factor(workers, *variability, every=method.every, num_backups=num_backups)
    refusal = None
    rounds = setting.steps // method.every
    if method.loss_gap > max_loss_gap:
        refusal = f"loss {method.loss_gap:+.1%}"
    elif rounds < method.min_rounds:
        refusal = f"{rounds} exchanges; needs {method.min_rounds}"
    elif method.kind != "synchronous" and variability == (0, 1):
        refusal = "no slow workers"
    elif method.kind == "backup" and not backups:
        refusal = "too few workers"
    return Estimate(method, setting.step_seconds * factor, _exchange(method, setting), refusal)


def _exchange(method: MeasuredMethod, setting: Setting) -> float:
    """Time of the exchanges in an average step."""
    if setting.workers == 1:
        return 0.0
    if method.kind != "synchronous":
        # Every worker sends to one server and receives from it, over the server's own link.
        num_bytes = 4 * setting.parameters * setting.workers
        return 2 * setting.link.latency + num_bytes / setting.link.bandwidth
    if method.sparse is not None:
        # The message is gathered like an f32 array of its size, but all parameters are encoded.
        num_bytes = math.prod(method.sparse.message_shape((setting.parameters,)))
        gather = collective_cost(
            "all_gather", setting.workers, -(-num_bytes // 4), None, setting.link
        )
        encode = 4 * setting.parameters / (setting.codec_rate or math.inf)
        return (gather.seconds + encode) / method.every

    # The methods of jdml.aggregate get their gradients in float32 in any case.
    is_plain = method.codec is None and method.every == 1
    size = math.ceil(setting.parameters * (setting.gradient_bytes / 4 if is_plain else 1))

    def seconds(codec: Compression) -> float:
        return collective_cost(
            None, setting.workers, size, codec, setting.link, setting.codec_rate
        ).seconds

    exact = method.exact_share * seconds(None) if method.exact_share else 0.0
    return (exact + (1 - method.exact_share) * seconds(method.codec)) / method.every


@functools.cache
def step_factor(
    num_workers: int,
    jitter: float,
    slow_worker: float = 1.0,
    *,
    every: int = 1,
    num_backups: int = 0,
) -> float:
    """Mean duration of a synchronous step, in units of one worker's median step.

    Workers synchronize every ``every`` steps. They wait for all but the slowest ``num_backups`` of
    them.
    """
    if jitter == 0 and (slow_worker == 1 or num_backups):
        return 1.0
    rng = np.random.default_rng(0)
    num_draws = max(16, _DRAWS // (num_workers * every))
    totals = np.zeros((num_draws, num_workers))
    for _ in range(every):
        totals += np.exp(jitter * rng.standard_normal(totals.shape))
    totals[:, 0] *= slow_worker
    # Each simulated round ends with the slowest worker that is waited for.
    last = num_workers - 1 - num_backups
    return float(np.partition(totals, last, axis=1)[:, last].mean()) / every


def asynchronous_factor(num_workers: int, jitter: float, slow_worker: float = 1.0) -> float:
    """Mean time in which N workers together complete N steps, if none waits for another."""
    mean = math.exp(jitter**2 / 2)
    return num_workers * mean / (num_workers - 1 + 1 / slow_worker)
