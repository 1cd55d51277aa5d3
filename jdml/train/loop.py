"""The training loop: progress, metrics, evaluation, checkpoints and a clean stop."""

import functools
import itertools
import os
import signal
import time
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, Protocol

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import Mesh, NamedSharding, PartitionSpec
from rich.console import Console

from jdml.runtime.hosts import barrier
from jdml.runtime.stopping import stop_on_signals
from jdml.runtime.watchdog import doing
from jdml.sharding import full_gathers
from jdml.train.between import Between, Turn
from jdml.train.monitor.metrics_log import MetricsLog
from jdml.train.monitor.progress import Bar
from jdml.train.monitor.rows import Rows
from jdml.train.monitor.trace import traced
from jdml.train.monitor.traffic import Traffic
from jdml.train.monitor.traffic import format_bytes as format_bytes
from jdml.train.not_finite import (
    IfNotFinite,
    NotFiniteError,
    Returns,
    Watch,
    check_policy,
    explained,
)
from jdml.train.saving.checkpointer import Checkpointer
from jdml.train.state import TrainState
from jdml.train.step import TrainStep

PyTree = Any

COMPILE_SECONDS = 3600.0
"""How long processes wait for the others to finish compiling."""

_compiled = itertools.count()  # counts equally in every process

MOST_MOVES = 3
"""XLA reshards some arrays by gathering them whole; so many of the largest are reported."""


class Data(Protocol):
    """Interface of endless batches with a position that can be saved, such as ``Batches``."""

    def __next__(self) -> PyTree: ...
    def state(self) -> dict[str, Any]: ...


class FitResult(NamedTuple):
    """What :func:`fit` returns.

    Attributes:
      state: The training state after the last step.
      finished: False if the run was stopped (by Ctrl-C or SIGTERM) before ``num_steps``. A script
        should then exit with the status ``jdml.train.STOPPED``, which shows that the run is
        unfinished.
    """

    state: TrainState
    finished: bool


def fit(
    step: TrainStep,
    state: TrainState,
    data: Data,
    num_steps: int,
    *,
    mesh: Mesh,
    workers: str | tuple[str, ...] = "data",
    checkpointer: Checkpointer | None = None,
    save_every: int = 0,
    evaluate: Callable[[TrainState], dict[str, float]] | None = None,
    eval_every: int = 0,
    log: MetricsLog | None = None,
    tokens_per_step: int = 0,
    name: str = "training",
    console: Console | None = None,
    if_not_finite: IfNotFinite = "stop",
    profile: str | os.PathLike[str] | None = None,
    profile_calls: int = 3,
    between: Between | None = None,
    peak_tokens_per_second: float | None = None,
    counted_axes: Sequence[str] = (),
) -> FitResult:
    """Trains from ``state`` until ``state.step == num_steps``.

    Each row of the log holds:

    - ``step``, ``loss`` and the other metrics of the step, and the results of ``evaluate``;
    - ``seconds``, the time spent in steps since the start of the run, including the time before it
      was resumed, without compilation, evaluation and saving;
    - ``tokens_per_second``;
    - ``bytes_per_step`` and ``bytes_sent``, in the step and in total.

    The bytes are those that one device sends over mesh axes that include the worker axis, according
    to the compiled program. Exchanges that happen only on some steps count when they happen
    (``jdml.communicate.branch``). A collective in a loop of unknown length counts once.

    If ``step`` takes several steps per call, it gets as many batches at once. The log still has a
    row for each step, with an equal share of the call's time. Checkpoints, evaluations and stops
    happen after the call in which they are due.

    With ``make_step(..., local_steps=True)`` and workers in several processes, the processes do not
    wait for each other between rounds. The rows are the same, but they are logged and checked
    later: after the first round that is at least ten steps after the last row, and before an
    evaluation, a checkpoint or a stop. The bytes of their all-reduce count in that step.

    Args:
      step: The step from :func:`jdml.train.make_step`.
      state: The training state from ``init`` or from a checkpoint.
      data: Endless batches, at the position that belongs to ``state``.
      num_steps: Total number of steps of the run, including those before it was resumed.
      mesh: The mesh of the step.
      workers: The worker axis of the mesh, or a tuple of axes.
      checkpointer: Saves the run every ``save_every`` steps, at the end, and on Ctrl-C or SIGTERM.
        If only one process gets the signal, all of them still stop and save after the same step.
      save_every: Number of steps between checkpoints; 0 saves only at the end.
      evaluate: Function of the state that is called every ``eval_every`` steps and at the end. It
        is not called when a signal stops the run, because time may be short.
      eval_every: Number of steps between evaluations; 0 evaluates only at the end.
      log: Log that gets a row for each step.
      tokens_per_step: Number of tokens (or samples) in a global batch, for ``tokens_per_second``.
      name: Name shown before the progress bar.
      console: Where to print; by default the standard output of process 0.
      if_not_finite: What to do after a step whose loss is not finite: ``"stop"`` the run, or go
        ``"back"`` to the newest checkpoint and continue with the following batches. Such a state is
        never saved. ``make_step(..., skip_not_finite=True)`` skips such steps instead.
      profile: Folder for a trace by JAX's profiler, which starts at the third call of the step.
        View it with TensorBoard (``pip install xprof``) or at https://ui.perfetto.dev.
      profile_calls: Number of calls of the step to trace.
      between: Function that is called between steps, and may replace the state, change the step
        number or stop the run (:data:`jdml.train.between.Between`). Its time counts as the step's.
      peak_tokens_per_second: The rate at which the devices would compute at their peak. Rows then
        have ``share_of_peak``, the model FLOPs utilisation.
      counted_axes: Mesh axes besides the workers' whose bytes count, such as ``("fsdp",)``.

    Raises:
      NotFiniteError: the loss is not finite, or the parameters are not when they are to be saved;
        or the run returned to the same checkpoint three times, or skipped a hundred steps in a row.
      ValueError: the number of remaining steps is not a multiple of the steps per call.
      OSError: another run saves to the checkpointer's folder, or a save failed.
    """
    first = int(state.step)
    log = MetricsLog(None) if log is None else log
    logged = log.rows[-1] if log.rows else None
    if console is None:
        console = Console(quiet=jax.process_index() != 0)
    if first >= num_steps:
        return FitResult(state, True)
    check_policy(if_not_finite, checkpointer)
    if checkpointer is not None:
        checkpointer.claim()
    per_call = step.steps_per_call
    if (num_steps - first) % per_call:
        raise ValueError(
            f"fit: {num_steps - first} steps are left from step {first} to num_steps={num_steps}, "
            f"which is not a multiple of steps_per_call={per_call}. Set num_steps to "
            f"{first + -(-(num_steps - first) // per_call) * per_call}, or use another "
            "steps_per_call in make_step."
        )

    saved = first
    if between is not None:
        state, first = between(state, first, None, lambda: 0)[:2]
        if first < saved:
            log.back_to(first)

    batch = _next(data, per_call)
    started = time.perf_counter()
    doing(f"compiling {name}", rare=True)
    compiled = step.lower(state, batch).compile()
    # On CPU, the job fails if one process reaches the first collective over 30 s after the others.
    barrier(f"compiled/{next(_compiled)}", timeout=COMPILE_SECONDS)
    traffic = Traffic(compiled, mesh, workers, per_call, counted_axes)
    at_most = "" if traffic.always == traffic.at_most else "at most "
    over = " and ".join(map(repr, (workers, *counted_axes)))
    console.print(
        f"{name}: compiled in {time.perf_counter() - started:.1f} s; each device sends "
        f"{at_most}{format_bytes(traffic.at_most)} per step over {over}",
        markup=False,
    )
    if step.local_steps and not traffic.is_local:
        console.print(
            f"{name}: the steps are not local: the method, the weighing by counts or a collective "
            "in the loss makes the workers wait for each other in every step",
            markup=False,
        )
    for move in full_gathers(compiled)[:MOST_MOVES]:
        console.print(f"{name}: {move}", markup=False)

    # On CPU, steps that run concurrently can take the threads that each other's collectives need.
    on_cpu = mesh.devices.flat[0].platform == "cpu"
    watch, returns = (
        Watch(name),
        Returns(checkpointer, functools.partial(console.print, markup=False)),
    )
    number, ahead = first, [batch]
    with (
        stop_on_signals() as told,
        Bar(console, name, first, num_steps) as bar,
        traced(compiled, profile, profile_calls) as call,
    ):
        rows = Rows(step, traffic, log, bar, watch, tokens_per_step, peak_tokens_per_second)
        if logged is not None:
            rows.go_on_from(logged)
        while True:
            before = number
            number += per_call
            batch = ahead.pop() if ahead else _next(data, per_call)
            doing(f"step {number} of {name}", step=True, rare=number == first + per_call)
            state, metrics = call(state, batch, *step.extra_args)
            if on_cpu:
                jax.block_until_ready(state)
            turn = Turn(state, number) if between is None else between(state, number, metrics, told)
            state, number = turn.state, turn.step
            stop, finished = told(), number == num_steps
            last = finished or bool(stop) or turn.stop
            saving = checkpointer is not None and (last or _due(before, number, save_every))
            evaluating = evaluate is not None and (
                finished or (not last and _due(before, number, eval_every))
            )
            if on_cpu:
                jax.block_until_ready(state)
            try:
                rows.add(metrics, turn)
                if on_cpu or saving or evaluating or last:
                    more = functools.partial(evaluate, state) if evaluate and evaluating else None
                    rows.finish(saving or evaluating or last, more)
                if saving or last:
                    watch.state(number, state)
            except NotFiniteError as error:
                if if_not_finite == "stop" or stop:
                    raise explained(error, checkpointer) from None
                state = returns.state(error, state)
                number = saved = int(state.step)
                if between is not None:
                    state, number = between(state, number, None, told)[:2]
                rows.back_to(number)
                continue
            if checkpointer is not None and saving and number > saved:
                saved = number
                log.flush()  # a resumed run needs all rows up to its checkpoint
                checkpointer.save(number, state, data=data.state(), wait=last)
                rows.restart_clock()
            elif checkpointer is not None:
                checkpointer.check()  # a save in the background may have failed
            if last:
                break
    doing(f"the end of {name}")
    if finished and stop:  # the run is complete, so the signal applies to the process
        signal.raise_signal(stop)
    return FitResult(state, finished)


def _due(before: int, number: int, every: int) -> bool:
    """Whether a step number after ``before`` and up to ``number`` is a multiple of ``every``."""
    return every > 0 and number // every > before // every


def _next(data: Data, per_call: int) -> PyTree:
    """The next batch, or if ``per_call`` > 1 several batches, stacked along a new leading dim."""
    if per_call == 1:
        return next(data)
    batches = [next(data) for _ in range(per_call)]
    return jax.tree.map(lambda *xs: _stack(xs), *batches)


def _stack(xs: tuple[Any, ...]) -> Any:
    if not isinstance(xs[0], jax.Array):
        return np.stack(xs)
    sharding = xs[0].sharding
    if not isinstance(sharding, NamedSharding):
        return jnp.stack(xs)
    # The stacked batches have the same sharding, so that no row moves to another device.
    spec = PartitionSpec(None, *sharding.spec)
    return _stack_placed(xs, NamedSharding(sharding.mesh, spec))


@functools.partial(jax.jit, static_argnums=1)
def _stack_placed(xs: tuple[jax.Array, ...], sharding: NamedSharding) -> jax.Array:
    return jax.lax.with_sharding_constraint(jnp.stack(xs), sharding)
