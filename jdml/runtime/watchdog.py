"""Terminates a multi-process job if one of its processes makes no progress.

A process that is alive but stuck still sends heartbeats, so the others would wait for it in a
collective forever. Each process therefore counts the operations that all processes perform in the
same order (steps, saves, restores), and reports the count to the key-value store of JAX's
coordinator. It repeats the report every second, so missing reports reveal a suspended process.

A process that has made no progress within the time limit reads all reports:

- If a process has stopped reporting or is stuck behind the others, all processes exit.
- If a process is behind but still advancing, as during steps without communication, the others keep
  waiting.
- If no process is behind, they may be deadlocked. They exit once a training step has taken
  ``STEP_LIMITS`` times the limit.

JAX itself aborts a job if a process sends no heartbeats for some time, 100 s by default. Its
message does not say what the process was doing, so :func:`name_silent_processes` prints that first.
"""

import atexit
import contextlib
import math
import os
import sys
import threading
import time
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from jdml._checks import abridged
from jdml.runtime.time_limits import DaemonThreads

VARIABLE = "JDML_STALL_SECONDS"
DEFAULT_SECONDS = 1800.0

STEP_LIMITS = 4
"""A training step, with the evaluation after it, may take this many times the limit."""

REPORTS_PER_SECOND = 5
"""Maximum number of reports by the thread of one process. Each takes about 1 ms of a processor."""

MOST_TIME = 0.005
"""Maximum fraction of a process's time that steps may spend waiting for reports to be sent."""

KEY = "jdml/doing/"
"""Prefix of the keys under which processes report to the coordinator."""
_LEFT = "left"  # replaces the sequence number in the last report before a process exits
_MEETING = 10**9  # more than the operations between two calls of `mark_meeting`
# The current operation: (count, description, start time, whether it is a training step).
_now: tuple[int, str, float, bool] = (0, "nothing yet", 0.0, False)
_began = threading.Event()  # wakes the thread of `watch`
# Set by `watch`: sends a report from the calling thread, before an operation starts.
_report_first: Callable[[bool], None] | None = None


class StatusReport(NamedTuple):
    """The progress that one process has reported.

    Attributes:
      operations: Number of operations that the process has started.
      what: Description of the latest operation.
      number: Sequence number of the report, or ``_LEFT`` if the process has exited.
    """

    operations: int
    what: str
    number: str


def set_status(what: str, *, step: bool = False, rare: bool = False) -> None:
    """Records the start of an operation that every process performs, in the same order.

    This call normally blocks until the coordinator has the report, because a process that is
    suspended during the operation could not report it later. If steps are so short that blocking
    would take more than 0.5% of the time, a background thread reports some of them, within 0.2 s.

    Args:
      what: Description of the operation, for error messages.
      step: Whether the operation is a training step, which never takes hours.
      rare: Whether to always block for the report, as for a run's first step.
    """
    global _now
    _now = (_now[0] + 1, what, time.monotonic(), step)
    _began.set()
    if _report_first is not None:
        _report_first(rare)


def mark_meeting() -> None:
    """Records a synchronization point that processes may reach after different numbers of steps.

    Rounding the operation count up makes it equal in all processes again. A process that arrives
    early is then ahead of the others, so it is not considered stuck while it waits for them.
    """
    global _now
    count, what, _, is_step = _now
    _now = (count + _MEETING - count % _MEETING, what, time.monotonic(), is_step)


def current() -> str:
    """The description of the operation that this process began last."""
    return _now[1]


def limit_from_environment() -> float:
    """The limit in seconds from ``JDML_STALL_SECONDS``; 0 disables it.

    Raises:
      ValueError: the value is not a valid number of seconds.
    """
    text = os.environ.get(VARIABLE, str(DEFAULT_SECONDS))
    try:
        seconds = float(text)
    except ValueError:
        seconds = math.nan
    if not 0 <= seconds < math.inf:
        raise ValueError(f"{VARIABLE} must be a number of seconds, 0 for no limit, got {text!r}.")
    return seconds


def watch(client: Any, process_id: int, num_processes: int, seconds: float) -> None:
    """Starts a thread that checks the progress until the process ends.

    Args:
      client: The client for the coordinator's key-value store.
      process_id: Number of this process.
      num_processes: Number of processes.
      seconds: The limit; 0 disables the checks.
    """
    if not seconds:
        return
    set_status("start")
    stop_event, report_lock = threading.Event(), threading.Lock()
    # The coordinator gets at most about a thousand reports per second.
    min_interval = max(1 / REPORTS_PER_SECOND, num_processes / 1000)
    repeat_interval = max(min(1.0, max(0.2, seconds / 10)), min_interval)
    # The last report's operation count, send time, duration and sequence number.
    sent_count, sent_at, send_seconds, number = 0, -math.inf, 0.0, 0

    def report(last: str = "") -> None:
        """Sends the current status unless it was just sent; ``last`` marks the final report."""
        nonlocal sent_count, sent_at, send_seconds, number
        with report_lock:  # so that no older report replaces a newer one
            count, what = _now[:2]
            began = time.monotonic()
            if count != sent_count or last or began - sent_at >= 0.9 * repeat_interval:
                number += 1
                text = f"{count} {what}\n{last or number}"
                client.key_value_set(f"{KEY}{process_id}", text, True)
                sent_count, sent_at = count, time.monotonic()
                send_seconds = sent_at - began

    def monitor() -> None:
        """Keeps reporting, and ends the process if the job has stalled.

        The stall timer starts at ``since``: the start of the current operation, or a later reset.
        After half of the limit, all reports are read as a baseline. After the full limit they are
        read again and compared with the baseline, by the rules in the module docstring.
        """
        checked_at = reset_at = time.monotonic()
        baseline_at = -math.inf
        baseline: dict[int, StatusReport] = {}
        while not stop_event.wait(min_interval):
            _began.wait(repeat_interval)
            _began.clear()
            count, what, since, is_step = _now
            now = time.monotonic()
            if now - checked_at > seconds / 4 + 1:
                reset_at = now  # the whole job may have been suspended, so restart the timer
            checked_at = now
            since = max(since, reset_at)
            has_baseline = baseline_at > since
            try:
                report()
                if now - since < (seconds if has_baseline else seconds / 2):
                    continue
                reports = read_reports(client)
            except Exception:  # the coordinator has ended, so JAX ends this process
                continue
            if not has_baseline:
                baseline, baseline_at = reports, now
                continue
            if now - since < seconds or count != _now[0]:
                continue
            if _least_count(reports) > _least_count(baseline):  # the slowest is catching up
                reset_at = now
                continue
            # On a busy machine, some reports come late.
            quiet = silent(baseline, reports) if now - baseline_at > 10 * repeat_interval else []
            text, behind = complaint(reports, process_id, num_processes, seconds, quiet)
            if text:
                if process_id in behind:  # let the waiting processes print their messages first
                    time.sleep(5.0)
                end_process(text)
            if is_step and now - since > STEP_LIMITS * seconds:
                end_process(
                    f"all {num_processes} processes have been at {what!r} for "
                    f"{STEP_LIMITS * seconds:g} s, and none is behind, so they are waiting for "
                    "each other. All processes are stopped; run the same command again to "
                    f"resume from the newest checkpoint. ({VARIABLE} sets a quarter of this "
                    "limit.)"
                )
        with contextlib.suppress(Exception):
            report(_LEFT)

    def report_first(rare: bool) -> None:
        """Reports at once if ``rare``, or if sending stays within the ``MOST_TIME`` budget."""
        if not stop_event.is_set() and (
            rare or send_seconds <= MOST_TIME * (time.monotonic() - sent_at)
        ):
            with contextlib.suppress(Exception):  # the coordinator may have ended
                report()

    global _report_first
    _report_first = report_first
    run_until_exit(monitor, "jdml watch", stop_event)


def name_silent_processes(
    client: Any, process_id: int, num_processes: int, seconds: float, coordinator: int = 0
) -> None:
    """Starts a thread that prints one line about processes that have stopped responding.

    It needs the reports of :func:`watch`, which are repeated every second.

    Args:
      client: The client for the coordinator's key-value store.
      process_id: Number of this process.
      num_processes: Number of processes.
      seconds: Time after which the line is printed, if this process makes no progress.
      coordinator: Number of the process in which the coordinator runs.
    """
    stop_event = threading.Event()

    def log(text: str) -> None:
        print(
            f"{text} JAX will end the job, unless it continues soon.", file=sys.stderr, flush=True
        )

    def monitor() -> None:
        before: dict[int, StatusReport] = {}
        while not stop_event.wait(seconds / 4):
            _, what, since, _ = _now
            if time.monotonic() - since < seconds / 2:
                before = {}
                continue
            reports = _answer(lambda: read_reports(client), seconds / 4)
            # If the coordinator has ended, JAX ends this process.
            if stop_event.is_set() or reports == {}:
                return
            if reports is None:
                return log(
                    f"process {coordinator} of {num_processes} has stopped responding, while "
                    f"process {process_id} is at {what!r}."
                )
            if quiet := silent(before, reports):
                return log(
                    f"process {abridged(quiet, 8)} of {num_processes} has stopped responding: "
                    f"the last operation that it started is {reports[quiet[0]].what!r}."
                )
            before = reports

    run_until_exit(monitor, "jdml silence", stop_event)


def run_until_exit(look: Callable[[], None], name: str, over: threading.Event) -> None:
    """Runs ``look`` in a daemon thread; it must return once the event ``over`` is set at exit."""
    thread = threading.Thread(target=look, name=name, daemon=True)
    thread.start()

    def stop() -> None:
        over.set()
        _began.set()
        thread.join(5.0)  # a thread that still uses JAX would crash the interpreter at exit

    atexit.register(stop)


def _answer(
    ask: Callable[[], dict[int, StatusReport]], seconds: float
) -> dict[int, StatusReport] | None:
    """Returns ``ask()``, an empty dict if it fails, or None if it exceeds ``seconds``."""
    try:
        return DaemonThreads().submit(ask).result(seconds)
    except Exception as error:
        return None if isinstance(error, TimeoutError) else {}


def read_reports(client: Any) -> dict[int, StatusReport]:
    """The last report of each process, from the coordinator."""
    reports = {}
    for key, text in client.key_value_dir_get(KEY):
        operation, _, number = text.rpartition("\n")
        count, _, what = operation.partition(" ")
        reports[int(key.rpartition("/")[2])] = StatusReport(int(count), what, number)
    return reports


def _least_count(reports: dict[int, StatusReport]) -> int:
    return min(report.operations for report in reports.values())


def silent(before: dict[int, StatusReport], now: dict[int, StatusReport]) -> list[int]:
    """Returns the ranks that sent no new report between two snapshots and have not exited."""
    return sorted(rank for rank, x in now.items() if before.get(rank) == x and x.number != _LEFT)


def complaint(
    reports: dict[int, StatusReport],
    process_id: int,
    num_processes: int,
    seconds: float,
    quiet: Sequence[int] = (),
) -> tuple[str, list[int]]:
    """Returns an error message about the stuck processes, and their ranks.

    The stuck processes are those in ``quiet``, which have stopped reporting, or else those with the
    lowest operation count. If that includes every process, both results are empty.
    """
    last = _least_count(reports)
    behind = list(quiet) or sorted(rank for rank, x in reports.items() if x.operations == last)
    if len(behind) == len(reports):
        return "", []
    mine = reports[process_id].what if process_id in reports else "?"
    text = (
        f"process {abridged(behind, 8)} of {num_processes} is stuck: the last operation that it "
        f"started is {reports[behind[0]].what!r}, while process {process_id} has been at {mine!r} "
        f"for {seconds:g} s. All processes are stopped; run the same command again to resume from "
        f"the newest checkpoint. ({VARIABLE} sets the limit.)"
    )
    return text, behind


def end_process(text: str) -> None:
    """Prints the reason and exits with status 1, even if the main thread waits in a collective."""
    with contextlib.suppress(OSError):  # the output may be redirected to a full disk
        print(text, file=sys.stderr, flush=True)
        sys.stdout.flush()
    os._exit(1)
