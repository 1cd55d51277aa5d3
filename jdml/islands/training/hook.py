"""The hook that synchronizes an island with its job between two training steps.

After each step, process 0 asks the ``SyncScheduler`` for an action, and all processes carry it out:
continue training, wait for a round, copy the weights to the host to send an update, or move the
weights to a new global model (``"shift"``, ``"carry"`` or ``"reset"``). A shift keeps the
island's unsent progress in the weights, a carry keeps a fraction of it, and a reset drops it.
"""

import functools
import math
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, cast

import jax
import jax.numpy as jnp
import numpy as np
from jax.experimental import multihost_utils

from jdml._typing import PyTree
from jdml.islands.data.division import DividedBatches, Readings
from jdml.islands.encoding.vectors import Vector
from jdml.islands.hosts.rpc import LocalGroup
from jdml.islands.inspection.export import is_stored
from jdml.islands.island import Island, Log
from jdml.islands.training.runner import MemberRunner
from jdml.islands.training.start import Start, join, share_work
from jdml.islands.training.weights import DeviceWeights, with_step_shifted
from jdml.runtime.messages import run_on_all_ranks, run_on_rank0
from jdml.runtime.watchdog import set_status
from jdml.sharding.paths import leaves_with_paths
from jdml.train import TrainState
from jdml.train.running.settings import HookResult
from jdml.train.step.make import TrainStep

Evaluate = Callable[..., dict[str, float]]


class IslandHook:
    """The run's ``StepHook``. Process 0 has the ``runner`` and decides; all processes act.

    Every process calls :meth:`join`, then the hook itself between steps, and finally :meth:`close`.

    Attributes:
      error: A failure that stopped training, which the caller raises after the run is saved.
      divided: The batches, if islands split a shared dataset; set by the caller after joining.
    """

    runner: MemberRunner

    def __init__(
        self, weights: DeviceWeights, batches: Any, step: TrainStep, num_steps: int, log: Log
    ) -> None:
        self._weights, self._batches = weights, batches
        self._group, self._step, self._per_call = LocalGroup(), step, step.steps_per_call
        self._num_steps, self._log, self._is_private = num_steps, log, step.privacy is not None
        self._is_rank0 = jax.process_index() == 0
        self._metrics: list[Any] = []  # of the steps since the last send or reset
        self._has_begun = False
        self._copied = 0.0  # total seconds spent sending and adopting weights
        self._uploaded = 0  # uploaded bytes that were already reported to the loop
        self.error: Exception | None = None
        self.divided: DividedBatches | None = None

    def join(self, island: Island, start: Start, params: PyTree, folder: Path) -> str:
        """Creates or joins the job with these trained parameters; returns its id."""
        # The sharding over processes depends on the job's layout, which is unknown before joining.
        # So at first process 0 gets all weights.
        weights = self._read(params, lambda: start.scratch.vector(start.layout.size))
        joined = self._group.broadcast(
            lambda: join(island, start, cast(Vector, weights), self._log)
        )
        job = joined.job if joined else None
        if partition := share_work(island, job, start.scratch, self._log):
            self._group, weights = partition.group, None
            self._weights.transfer.spans = partition.spans
            start.scratch.forget()  # the file of all weights
            weights = self._read(params, partition.vector)

        def begin() -> str:
            assert weights is not None
            assert joined is not None
            self.runner = MemberRunner(island, start, joined, weights, folder, self._log)
            return str(joined.job.spec["id"])

        return str(run_on_rank0(begin))

    def __call__(
        self,
        state: TrainState,
        number: int,
        metrics: Mapping[str, Any] | None,
        stopping: Callable[[], int],
    ) -> HookResult:
        """Carries out the scheduler's actions until training can continue or must stop.

        ``number`` is the loop's step number. The result has the scheduler's, which may jump.
        ``metrics`` is None before the first step and after a rollback to a checkpoint.
        """
        if not self._has_begun:
            self._begin()
        if metrics is not None:
            self._metrics.append(metrics)
        if self._is_rank0 and metrics is None:  # the state is new, or comes from a checkpoint
            self.runner.scheduler.forget()
        elif self._is_rank0:
            self.runner.scheduler.trained()
        step, finished, log_entries = number, False, {}
        while True:
            try:
                action, step, finished, log_entries = run_on_rank0(self._next_action)
            except (OSError, ValueError) as error:
                if metrics is None:
                    raise
                self.error = error  # raised when the run is saved
                break
            if action == "train" or (action == "wait" and stopping()):
                break
            set_status(f"{action} of an island")
            if action != "wait":
                jax.block_until_ready(state)
                began = time.perf_counter()
                state = self._send(state) if action == "send" else self._adopt(state, action)
                seconds = time.perf_counter() - began
                self._copied += seconds
                if self._is_rank0:
                    self.runner.scheduler.copied(seconds)
        stop = bool(stopping()) or self.error is not None
        if metrics is None or not finished:  # the loop ends at num_steps
            step = min(step, self._num_steps - self._per_call)
        if stop and not finished and self._is_rank0:
            self.runner.stop()
        state = state if step == number else with_step_shifted(state, step - number)
        bytes_sent = log_entries.get("island_bytes_up", self._uploaded) - self._uploaded
        self._uploaded += 0 if metrics is None else bytes_sent
        return HookResult(state, step, log_entries, bytes_sent, stop)

    def _begin(self) -> None:
        self._has_begun = True
        if self._is_rank0:
            self.runner.begin()
        if (position := run_on_rank0(lambda: self.runner.position)) is not None:
            try:
                self._batches.restore(position)
            except ValueError:
                self._log(
                    "its data has changed since it last sent an update, so the data position is "
                    "not restored"
                )

    def _next_action(self) -> tuple[str, int, bool, dict[str, float]]:
        """Returns ``(action, step number, is finished, log entries)``; only for process 0."""
        action = self.runner.next_action()
        scheduler, store = self.runner.scheduler, self.runner.member.job.store
        row = {
            "island_round": scheduler.round,
            "island_waited": self.runner.waited,
            "island_copied": self._copied,
            "island_requests": store.requests,
            "island_bytes_up": store.bytes_up,
            "island_bytes_down": store.bytes_down,
        }
        return action, scheduler.step, scheduler.is_finished, row

    def _read_span(self, params: PyTree) -> Vector | None:
        """The trained parameters that the scheduler's action needs."""
        (span,) = _from_rank0(lambda: [self.runner.scheduler.span])
        return self._read(params, lambda: self.runner.member.job.partition.vector(span), span)

    def _read(
        self, params: PyTree, new: Callable[[], Vector], span: slice | None = None
    ) -> Vector | None:
        """Copies the parameters into a new vector, and returns the local shard. Collective."""
        vector = self._group.broadcast(new)
        # Process 0 must not have the vector encoded before all have written their shares.
        run_on_all_ranks(lambda: self._weights.read(params, vector, span and [span]))
        return vector

    def _send(self, state: TrainState) -> TrainState:
        vector, work = self._read_span(state.params), dict[str, Any]()
        metrics, self._metrics = self._step.mean_metrics(self._metrics), []
        if not self._is_private:  # These values depend on the data, and have no privacy noise.
            losses = np.array([step["loss"] for step in metrics], np.float32)
            finite = losses[np.isfinite(losses)]  # the step may have skipped the others
            work = {
                "loss": float(finite.mean()) if finite.size else None,
                "report": self.divided.report() if self.divided else None,
                "position": self._batches.state(),
                "model_state": self._model_state(state),
            }
        if self._is_rank0 and vector is not None:
            self.runner.scheduler.send(vector, **work)
        return state

    def _model_state(self, state: TrainState) -> dict[str, Any] | None:
        if not jax.tree.leaves(state.model_state):
            return None
        arrays = {}
        for path, x in leaves_with_paths(self._step.consensus(state)[1]):
            if not is_stored(x):
                continue
            x = multihost_utils.process_allgather(x, tiled=True)
            # NumPy's files have no bfloat16.
            arrays[path] = x.astype(np.float32) if jnp.issubdtype(x.dtype, jnp.floating) else x
        return arrays

    def on_global_model(self, evaluate: Evaluate) -> Evaluate:
        """Wraps ``evaluate`` so that it gets the global model instead of the local weights.

        The extra copy fits in the device memory that gradients use during a step.
        """

        @functools.wraps(evaluate)  # the run reads its signature
        def on_global_model(params: PyTree, *model_state: PyTree) -> dict[str, float]:
            adopted = self.runner.scheduler.adopted if self._is_rank0 else None
            # Before its first round and after its last, an island's weights are the global model.
            if run_on_rank0(lambda: adopted is not None and not self.runner.scheduler.is_finished):
                vector = self._group.broadcast(lambda: adopted and adopted.model.values[0])
                params = self._step.with_frozen(self._weights.placed(vector))
            metrics = evaluate(params, *model_state)
            loss = float(metrics.get("val_loss", math.nan))
            if adopted is not None and math.isfinite(loss) and not self._is_private:
                self.runner.scheduler.validation = adopted.record.round, loss
            return metrics

        return on_global_model

    def _adopt(self, state: TrainState, action: Any) -> TrainState:
        """Moves the weights, and any position in shared data, to the new global model."""
        is_new = self._is_rank0 and self.runner.scheduler.adopted is None
        weights = self._read_span(state.params) if action == "carry" else None
        shift = self._group.broadcast(lambda: self.runner.scheduler.adopt(action, weights))
        target, base, _ = shift or (None, None, None)
        spans = _from_rank0(lambda: shift.spans if shift else [])
        if self.divided is not None:
            self.divided.follow(*run_on_rank0(self._readings), is_reset=action == "reset")
            if self._is_rank0:
                self._log_passes(self.divided, is_new)
        if action == "reset":
            self._metrics = []
        return self._weights.move(state, target, base, action == "reset", spans)

    def _readings(self) -> tuple[Readings, int]:
        assert self.runner.scheduler.adopted is not None
        record = self.runner.scheduler.adopted.record
        return record.readings, record.round

    def _log_passes(self, divided: DividedBatches, is_new: bool) -> None:
        scheduler = self.runner.scheduler
        if scheduler.is_finished and not is_new:
            self._log(divided.summary())
        elif is_new and not scheduler.is_finished:
            self._log(
                divided.forecast((self._num_steps - scheduler.step) / (scheduler.steps.pooled or 1))
            )

    def close(self) -> None:
        """Leaves the job."""
        if hasattr(self, "runner"):
            self.runner.close()
        self._group.close()


def _from_rank0(spans: Callable[[], list[slice]]) -> list[slice]:
    """Broadcasts spans from process 0; even processes without a shard take part in copying them."""
    return [slice(*x) for x in run_on_rank0(lambda: [(x.start, x.stop) for x in spans()])]
