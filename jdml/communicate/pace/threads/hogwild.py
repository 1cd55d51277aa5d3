"""Hogwild: threads update one model in shared memory, without locks or a server."""

import dataclasses
import math
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from typing import Any, NamedTuple

import jax
import numpy as np

from jdml._typing import PyTree
from jdml.communicate.pace.errors import NotFinite, PaceError
from jdml.communicate.pace.payload import check_finite, read_only
from jdml.communicate.pace.runner import WallEvaluation, evaluation_times
from jdml.communicate.pace.workers.base import Task, check_returns_updates
from jdml.sharding.paths import leaves_with_paths


class Rows(NamedTuple):
    """A sparse update of a leaf: ``leaf[indices[i]] += values[i]``; indices may be repeated.

    Attributes:
      indices: int ``[n]``, indices along dim 0 of the leaf.
      values: ``[n, ...]``, with the other dims of the leaf.
    """

    indices: np.ndarray
    values: np.ndarray


@dataclasses.dataclass(frozen=True)
class HogwildRun:
    """The result of :func:`hogwild`.

    Attributes:
      params: The parameters, a pytree of NumPy arrays.
      wall_seconds: Time from the first step until all threads have stopped.
      num_steps: Number of steps of each thread.
      loss: Loss of the last step of each thread.
      evaluations: Results of ``evaluate``, in order; ``version`` is the number of steps of all
        threads.
    """

    params: PyTree
    wall_seconds: float
    num_steps: np.ndarray
    loss: list[Any]
    evaluations: list[WallEvaluation]


def hogwild(
    params: PyTree,
    task: Task,
    num_threads: int,
    *,
    num_steps: float = math.inf,
    seconds: float = math.inf,
    copy: bool = True,
    devices: Sequence[jax.Device] | None = None,
    evaluate: Callable[[Any], Any] | None = None,
    evaluate_every_seconds: float = math.inf,
) -> HogwildRun:
    """Hogwild: all threads update the same parameters in place, ``w[e] += u(w)[e]``, without locks.

    Each thread reads the current parameters, which may contain only a part of another thread's
    update, computes a step of any loss, and adds the update in place. If two threads add to the
    same element at the same time, one of the two updates may be lost. If each step changes few
    elements, and different steps mostly change different ones, this converges nearly as fast as
    sequential SGD. With a single thread it is sequential SGD.

    Python threads only run in parallel while NumPy or JAX releases the interpreter lock, which
    happens for large leaves. State kept: one copy of the parameters, and one more per thread with
    ``copy``.

    Args:
      params: Pytree of arrays: the initial parameters. They are copied.
      task: Computes the steps; the thread's number is passed as ``worker``. An update is a pytree
        like the parameters, and each of its leaves may be :class:`Rows`.
      num_threads: At least 1.
      num_steps: Largest number of steps of each thread.
      seconds: Time limit.
      copy: Whether each step gets a copy of the current parameters. Without it, a step gets a
        read-only view of the shared memory, which is for NumPy code that reads few elements. Steps
        in JAX need the copy, because JAX may use the memory as its own array.
      devices: Thread k computes on ``devices[k % len(devices)]``; by default
        ``jax.local_devices()``.
      evaluate: ``params -> value``, called in the caller's thread with a copy, before the start, at
        the end and every ``evaluate_every_seconds``.
      evaluate_every_seconds: > 0.

    Raises:
      ValueError: there is no limit or no thread, or the task returns gradients.
      NotFinite: an update has NaN or infinite values.
      PaceError: a thread failed; names the thread, the step and the reason.

    Reference: Recht, Ré, Wright & Niu, "Hogwild!: A Lock-Free Approach to Parallelizing Stochastic
    Gradient Descent", 2011, algorithm 1.
    """
    if num_threads < 1 or min(num_steps, seconds) == math.inf or not evaluate_every_seconds > 0:
        raise ValueError(
            f"hogwild(num_threads={num_threads!r}, num_steps={num_steps!r}, seconds={seconds!r}, "
            f"evaluate_every_seconds={evaluate_every_seconds!r}): expected at least one thread, a "
            "limit (num_steps or seconds), and a time > 0."
        )
    check_returns_updates("hogwild", task, params)
    thread_devices = list(jax.local_devices() if devices is None else devices)
    model = jax.tree.map(np.array, params)
    leaves = leaves_with_paths(model)
    view = jax.tree.map(lambda x: read_only(x.view()), model)
    steps, stop = np.zeros(num_threads, np.int64), threading.Event()
    losses: list[Any] = [None] * num_threads
    evaluations: list[WallEvaluation] = []

    def copy_model() -> PyTree:
        return jax.tree.map(np.array, model)

    def record_evaluation(wall_seconds: float) -> None:
        if evaluate is not None:
            evaluations.append(
                WallEvaluation(wall_seconds, int(steps.sum()), evaluate(copy_model()))
            )

    def work(thread: int) -> None:
        try:
            with jax.default_device(thread_devices[thread % len(thread_devices)]):
                state = task.init(thread, copy_model())
                while (index := int(steps[thread])) < num_steps and not stop.is_set():
                    read = copy_model() if copy else view
                    update, state, losses[thread] = task.step(thread, read, state, index)
                    check_finite(update, thread)
                    _add(leaves, update)
                    steps[thread] += 1
        except BaseException as error:
            stop.set()
            kind = NotFinite if isinstance(error, NotFinite) else PaceError
            raise kind(
                f"hogwild: thread {thread} failed at its step {steps[thread]}: "
                f"{type(error).__name__}: {error}"
            ) from error

    record_evaluation(0.0)
    began = time.monotonic()
    with ThreadPoolExecutor(num_threads + 1, thread_name_prefix="hogwild") as pool:
        try:
            threads = [pool.submit(work, k) for k in range(num_threads)]
            # The pool's extra thread ends the evaluation loop once all workers have finished.
            pool.submit(wait, threads).add_done_callback(lambda _: stop.set())
            for now in evaluation_times(stop, seconds, evaluate_every_seconds):
                record_evaluation(now)
        finally:
            stop.set()
    elapsed = time.monotonic() - began
    for thread in threads:
        thread.result()  # raises its error
    record_evaluation(elapsed)
    return HogwildRun(copy_model(), elapsed, steps, losses, evaluations)


def _add(leaves: Sequence[tuple[str, np.ndarray]], update: PyTree) -> None:
    """Adds an update to the shared leaves, in place and without a lock."""
    parts = jax.tree.leaves(update, is_leaf=lambda x: isinstance(x, Rows))
    if len(parts) != len(leaves):
        raise ValueError(
            f"the update has {len(parts)} leaves, the parameters have {len(leaves)}: "
            f"{[path for path, _ in leaves]}."
        )
    for (path, x), part in zip(leaves, parts, strict=True):
        if isinstance(part, Rows):
            np.add.at(x, part.indices, part.values)
            continue
        step = np.asarray(part)
        if step.shape != x.shape:
            raise ValueError(
                f"the update's leaf {path!r} has shape {step.shape}, the parameter {x.shape}."
            )
        np.add(x, step, out=x, casting="same_kind")
