"""Turns the outputs of the training step into log records, with timings and bytes sent.

The metrics log has one record (``row``) per step, although one call may run several steps.

With methods such as local SGD, workers only communicate at the end of a round, and each holds its
own metrics until then. Averaging them in every step would make all processes wait for the slowest,
so calls are buffered until a round ends. The exchange is in a named conditional branch of the
program, and the metric ``branch.<name>`` shows which branch ran.

The buffered metrics usually travel with the message that precedes the exchange (see
``running/round_attachment.py``). The calls after that message then stay buffered for another round.
"""

import contextlib
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np

from jdml.runtime import sent_bytes
from jdml.runtime.warn import warn_once_per_job
from jdml.runtime.warning_categories import JdmlWarning
from jdml.sharding.batches.counts import split_count
from jdml.sharding.paths import leaves_with_paths
from jdml.train.monitor.array_means import ArrayMeans
from jdml.train.monitor.metrics_log import MetricsLog, Row
from jdml.train.monitor.progress import ProgressDisplay
from jdml.train.monitor.step_traffic import StepTraffic
from jdml.train.running.recovery import NotFiniteError
from jdml.train.running.settings import MonitorSettings
from jdml.train.running.skips import SkipCounter
from jdml.train.step.consensus import spans_processes
from jdml.train.step.diagnostics import is_diagnostic
from jdml.train.step.local_metrics import LocalMetrics, fetch_local_shards
from jdml.train.step.make import TrainStep

_Evaluate = Callable[[], dict[str, Any]]

EVALUATION_FAILED = "evaluation_failed"
"""Flags a record whose evaluation raised an error, so that a resumed run repeats it."""

MIN_BUFFERED_STEPS = 10
"""At least this many steps are buffered, so that short rounds do not each add an all-gather."""

FALLBACK_BUFFERED_STEPS = 100
"""The number of steps to buffer if the metrics do not show when the workers exchange."""

MAX_ATTACHED_BYTES = 32_000
"""More metrics than this go through the devices, because the coordinator keeps its messages."""

MAX_ATTACHED_SECONDS = 20.0
"""A longer round is logged completely at its end, where an all-gather then costs little."""

_RESERVED_KEYS = {"step", "seconds", "bytes_sent"}
"""Keys that a resumed run reads from its log, so no metric may overwrite them."""


class CallRecord(NamedTuple):
    """One call of the step that is waiting to be logged.

    Attributes:
      number: The step number after the call.
      metrics: The step's metrics, which the devices may still be computing.
      row: Extra entries for the record of the call's last step, such as a hook's.
      bytes_sent: Bytes that a hook sent outside the compiled step.
      traffic: The collectives of the program that ran.
      num_samples: The number of examples per step, or 0 if unknown.
      seconds: The duration of the call, set once it has finished.
    """

    number: int
    metrics: dict[str, Any]
    row: Mapping[str, Any]
    bytes_sent: int
    traffic: StepTraffic
    num_samples: int
    seconds: float = 0.0


class _StepMeans(NamedTuple):
    """One step's metrics, averaged over the workers, and the bytes that were sent for them."""

    metrics: dict[str, Any]
    bytes_sent: int


class StepLogger:
    """A logger that times each call, checks its loss, and updates the log and the progress bar.

    All processes must make the same calls. A resumed run continues the totals in ``last``, its last
    log record.

    :meth:`add` puts a call into ``_running``. :meth:`finish` waits for the devices, times the call,
    and moves it to ``_buffered``. When the buffer is flushed, its metrics are averaged over the
    workers and logged. That happens after every call, unless workers in several processes take
    local steps (``_uses_buffer``). Then :meth:`receive_metrics` may bring the means of the buffered
    calls, which the next :meth:`finish` logs without any communication.
    """

    def __init__(
        self,
        step: TrainStep,
        metrics_log: MetricsLog,
        bar: ProgressDisplay,
        monitoring: MonitorSettings,
        last: Row | None,
    ) -> None:
        self._step, self._extra_entries = step, monitoring.of_step
        self._metrics_log, self._bar, self._name = metrics_log, bar, monitoring.name
        self._tokens, self._peak = monitoring.tokens_per_step, monitoring.peak_tokens_per_second
        self._seconds: float = last["seconds"] if last else 0.0
        self._bytes_sent: float = last["bytes_sent"] if last else 0
        self._running: deque[CallRecord] = deque()
        self._buffered: list[CallRecord] = []
        self._uses_buffer = step.local_steps and spans_processes(step.mesh, step.workers)
        self._not_shown = {"loss", *step.function.get_unweighted_metrics()}
        self._has_written = False
        self._array_means = ArrayMeans(monitoring.log)
        self.skips = SkipCounter(self._name, step, metrics_log.lazy_rows)
        self._metrics_bytes = 0  # bytes sent to average metrics, not yet added to a record
        self._shown_bytes = self._bytes_sent  # includes the buffered calls
        self._encoded: LocalMetrics | None = None  # from the last `encode_metrics`
        self._received: list[_StepMeans] = []  # for the first of the buffered calls
        # The calls that directly follow received metrics need no flush at the end of a round.
        self._follows_metrics, self._no_flush_until = False, 0
        self.restart_clock()

    @property
    def total_seconds(self) -> float:
        """The time of all finished calls, whether logged or buffered."""
        return self._seconds + sum(call.seconds for call in self._buffered)

    def add(self, call: CallRecord) -> None:
        """Queues a call that the devices may still be computing."""
        self._running.append(call)
        if self._follows_metrics:
            self._no_flush_until = call.number

    def encode_metrics(self) -> str | None:
        """Returns this process's part of the buffered metrics, or None to gather them later."""
        self._encoded = None
        is_long = self.total_seconds - self._seconds > MAX_ATTACHED_SECONDS
        if not self._uses_buffer or not self._has_written or is_long:
            return None
        if not self._buffered:
            return ""
        calls = [call.metrics for call in self._buffered]
        self._encoded = LocalMetrics(calls, self._step.function, self._step.steps_per_call)
        return self._encoded.encode() if self._encoded.nbytes <= MAX_ATTACHED_BYTES else None

    def receive_metrics(self, texts: Sequence[Any]) -> None:
        """Takes what :meth:`encode_metrics` has just returned in every process, in rank order."""
        self._follows_metrics = None not in texts
        if self._follows_metrics and self._encoded is not None:
            self._received = self._share_bytes(*self._encoded.decode_means(texts))

    def finish(self, flush: bool, evaluate: _Evaluate | None = None, ahead: int = 0) -> None:
        """Waits for the running calls, and logs those that need not stay buffered.

        Args:
          flush: Whether to log all buffered calls, because the processes will synchronize anyway.
            The last record then gets the means of the large metrics.
          evaluate: Returns extra entries for the last record. Its time is not counted.
          ahead: The number of most recent calls to leave running.

        Raises:
          NotFiniteError: a loss is not finite, or too many steps were skipped. The failing step is
            the last one logged.
        """
        count, self._follows_metrics = len(self._running) - ahead, False
        if count > 0:
            jax.block_until_ready(self._running[count - 1].metrics)
        # Calls that ran without a wait between them get equal shares of their time.
        seconds_per_call = (time.perf_counter() - self._clock) / max(count, 1)
        for _ in range(count):
            start, call = time.perf_counter(), self._running.popleft()
            self._buffered.append(call)
            is_last = flush and not self._running
            branches = self._read_branches(call) if self._uses_buffer else []
            self._shown_bytes += sum(map(call.traffic.count_bytes_sent, branches))
            flushes = is_last or self._should_flush(branches)
            step_metrics = self._mean_metrics() if flushes else self._take_received()
            call = self._buffered[-1] = call._replace(
                seconds=seconds_per_call + time.perf_counter() - start
            )
            self.restart_clock()
            if step_metrics:
                self._write(step_metrics, is_last, evaluate if is_last else None)
            if not flushes:
                self._show_local_progress(call)
            if not self._running:  # otherwise the devices have been computing the next call
                self.restart_clock()
        if flush and self._buffered:  # an error has ended the run between two rounds
            self._write(self._mean_metrics(), True, None)
        if flush and self._array_means.last_step:  # an error has followed the last record
            row = self._metrics_log.lazy_rows[-1]
            self._metrics_log.replace_last(row | self._array_means.take(row))

    def _mean_metrics(self) -> list[_StepMeans]:
        """Returns the means for all buffered calls, and gathers those that were not received."""
        before = sent_bytes.total()
        self._step.placer.check_used_batches()  # this comparison may bring metrics too
        received = self._take_received()
        others = self._buffered[len(received) // self._step.steps_per_call :]
        means = self._step.mean_metrics([call.metrics for call in others])
        return received + self._share_bytes(means, sent_bytes.total() - before)

    def _take_received(self) -> list[_StepMeans]:
        received, self._received = self._received, []
        return received

    def _share_bytes(self, means: list[dict[str, Any]], sent: int) -> list[_StepMeans]:
        """Divides a message's bytes among its steps, so that no record depends on the batching."""
        share = sent // max(len(means), 1)
        self._metrics_bytes += sent - share * len(means)
        return [_StepMeans(metrics, share) for metrics in means]

    def rewind_to(self, number: int) -> None:
        """Discards the records and calls after step ``number``. Earlier calls stay buffered."""
        share = (time.perf_counter() - self._clock) / max(len(self._running), 1)
        calls = *self._buffered, *(call._replace(seconds=share) for call in self._running)
        self._buffered = [call for call in calls if call.number <= number]
        self._received, self._follows_metrics, self._no_flush_until = [], False, 0
        self._metrics_log.back_to(number)
        if self._array_means.last_step > number:
            self._array_means.clear()
        self.skips = SkipCounter(self._name, self._step, self._metrics_log.lazy_rows)
        self._running.clear()
        self.restart_clock()

    def restart_clock(self) -> None:
        """Excludes the time since the last call from the logged step times."""
        self._clock = time.perf_counter()

    @contextlib.contextmanager
    def clock_paused(self) -> Iterator[None]:
        """Excludes the time spent in the block from the logged step times and the time left."""
        start = time.perf_counter()
        yield
        seconds = time.perf_counter() - start
        self._clock += seconds
        self._bar.exclude_time(seconds)

    def _read_branches(self, call: CallRecord) -> list[dict[str, Any]]:
        """Returns the ``branch.*`` metrics of each step of a call."""
        names = [name for name in call.metrics if name.startswith("branch.")]
        taken = {name: np.ravel(call.metrics[name]).tolist() for name in names}
        return [{k: x[i] for k, x in taken.items()} for i in range(self._step.steps_per_call)]

    def _should_flush(self, branches: list[dict[str, Any]]) -> bool:
        """Returns whether to log the buffered calls now. All processes get the same answer."""
        # The first average also sets up connections. On CPU, all processes must do that within 30
        # s, so it is not delayed.
        if not self._uses_buffer or not self._has_written:
            return True
        per_call, call = self._step.steps_per_call, self._buffered[-1]
        num_buffered = len(self._buffered) * per_call
        if num_buffered < MIN_BUFFERED_STEPS or call.number <= self._no_flush_until:
            return False
        rounds = [call.traffic.had_round(taken) for taken in branches]
        return num_buffered >= FALLBACK_BUFFERED_STEPS if rounds[0] is None else any(rounds)

    def _write(self, steps: list[_StepMeans], with_means: bool, evaluate: _Evaluate | None) -> None:
        """Logs a record for each of the first buffered steps, given their means."""
        per_call, self._has_written = self._step.steps_per_call, True
        calls, newest = self._buffered[: len(steps) // per_call], self._buffered[-1]
        del self._buffered[: len(calls)]
        for n, (metrics, metrics_bytes) in enumerate(steps):
            call, steps_left = calls[n // per_call], per_call - 1 - n % per_call
            is_last = call is newest and not steps_left
            elapsed = call.seconds / per_call
            number = call.number - steps_left
            values = self._array_means.add(number, _flatten_metrics(metrics))
            for name in sorted(values.keys() & _RESERVED_KEYS):
                message = f"the log has its own {name!r}, so your metric is 'metric_{name}' there"
                warn_once_per_job(f"{self._name}: {message}.", JdmlWarning)
                values[f"metric_{name}"] = values.pop(name)
            self._seconds += elapsed
            row = {"step": number, **values, "seconds": self._seconds}
            row |= self._speed(elapsed)
            row |= self._extra_entries(row["step"]) if self._extra_entries else {}
            sent = call.traffic.count_bytes_sent(values)
            if not steps_left:
                row |= call.row
                sent += call.bytes_sent
            self._metrics_bytes += metrics_bytes
            if self._metrics_bytes and (is_last or call.traffic.had_round(values)):
                sent, self._metrics_bytes = sent + self._metrics_bytes, 0
            self._bytes_sent += sent
            row |= {"bytes_per_step": sent, "bytes_sent": self._bytes_sent}
            failure = self.skips.add(row)
            if failure or (with_means and is_last):
                row |= self._array_means.take(row)
            evaluated = None
            if not failure and evaluate is not None and is_last:
                before = sent_bytes.total()
                try:
                    evaluated = evaluate()
                    row |= evaluated
                except BaseException:
                    self._metrics_log.append(row | {EVALUATION_FAILED: True})
                    raise
                eval_bytes = sent_bytes.total() - before
                self._bytes_sent += eval_bytes
                row |= {"bytes_per_step": sent + eval_bytes, "bytes_sent": self._bytes_sent}
            self._metrics_log.append(row)
            if call is newest:  # earlier calls were displayed when they were buffered
                self._shown_bytes = self._bytes_sent
                shown = [x for x in values if x not in self._not_shown and not is_diagnostic(x)]
                rate = call.num_samples / elapsed
                self._bar.update(row, evaluated=evaluated, metrics=shown, samples_per_second=rate)
            if failure:
                raise NotFiniteError(failure)

    def _show_local_progress(self, call: CallRecord) -> None:
        """Displays a buffered call, using the metrics of this process's workers only."""
        per_call = self._step.steps_per_call
        elapsed = call.seconds / per_call
        for i, number in enumerate(range(call.number - per_call + 1, call.number + 1)):
            extra = self._extra_entries(number) if self._extra_entries else {}
            row = {"step": number, "bytes_sent": self._shown_bytes, **self._speed(elapsed)}
            row, rate = {**row, **extra, **call.row}, call.num_samples / elapsed
            if self._bar.would_show(number):
                means = self._get_local_means(call, i)
                shown = [x for x in means if x != "loss"]
                self._bar.update(means | row, True, metrics=shown, samples_per_second=rate)
            else:
                self._bar.count(row, rate)

    def _get_local_means(self, call: CallRecord, index: int) -> dict[str, float]:
        """Averages the loss and its scalar metrics in one step over this process's workers."""
        metrics, loss = split_count(call.metrics)[0], call.metrics["loss"]
        hidden = self._not_shown | _RESERVED_KEYS
        shown = {k: x for k, x in metrics.items() if k not in hidden and not is_diagnostic(k)}
        means = {}
        for name, x in leaves_with_paths(shown | {"loss": loss}):
            if x.shape == loss.shape:
                values = fetch_local_shards(x).reshape(self._step.steps_per_call, -1)[index]
                finite = values[np.isfinite(values)]
                means[name] = float(finite.mean()) if finite.size else np.nan
        return means

    def _speed(self, seconds: float) -> dict[str, float]:
        """Returns the throughput entries for a step that took ``seconds``."""
        if not self._tokens:
            return {}
        rate = self._tokens / seconds
        share = {"share_of_peak": rate / self._peak} if self._peak else {}
        return {"tokens_per_second": rate, **share}


def _flatten_metrics(metrics: dict[str, Any]) -> dict[str, Any]:
    """Returns the metrics by name. Nested keys become ``outer/inner``."""
    is_flat = jax.tree_util.all_leaves(metrics.values())  # paths are slow to build in every step
    return metrics if is_flat else dict(leaves_with_paths(metrics))
