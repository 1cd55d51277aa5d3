"""Ends a job of several processes if one of them makes no progress.

A process that is alive but stuck still sends heartbeats, so the others would wait for it in a
collective for ever. Each process therefore counts the operations that all processes perform in the
same order (steps, saves, restores), and reports the count to the coordinator. It repeats the report
every second, so that a suspended process is known by its silence. A process without progress for
the time limit reads the reports. If another process has been silent, or is behind, all of them end.
If none is, they may be waiting for each other: a training step that takes several times the limit
ends them too. A process that is behind but still advances, as between the rounds of local steps, is
waited for.

JAX itself ends a job if a process sends no heartbeats for some time, 100 s by default. Its message
does not say what the process was doing, so the other processes print that before.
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

REPORTS_PER_SECOND = 50
"""Maximum number of reports by the thread of one process."""

MOST_TIME = 0.005
"""Maximum share of a process's time in which steps wait for a report."""

KEY = "jdml/doing/"
"""Prefix of the keys under which processes report to the coordinator."""
_LEFT = "left"  # instead of a report's number: the process has ended, and reports nothing more
_MEETING = 10**9  # more than the operations between two calls of `mark_meeting`
_now: tuple[int, str, float, bool] = (0, "nothing yet", 0.0, False)
_began = threading.Event()  # wakes the thread of `watch`
_report_first: Callable[[bool], None] | None = None


class StatusReport(NamedTuple):
    """How many operations a process has begun, the last one, and the number of the report."""

    operations: int
    what: str
    number: str


def set_status(what: str, *, step: bool = False, rare: bool = False) -> None:
    """Records the start of an operation that every process performs, in the same order.

    The operation begins when the coordinator has its report, because a process that is suspended
    reports nothing more. Only if steps are so short that they would wait for reports for more than
    0.5% of the time, a thread reports some of them, within about 20 ms.

    Args:
      what: Description for the message.
      step: Whether it is a step of a training loop, which never takes hours.
      rare: Whether it is rare, like a run's first step, so that it is always reported first.
    """
    global _now
    _now = (_now[0] + 1, what, time.monotonic(), step)
    _began.set()
    if _report_first is not None:
        _report_first(rare)


def mark_meeting() -> None:
    """Records a point that all processes reach, but perhaps after different numbers of steps.

    Their counts are equal again afterwards. A process that has come early is ahead of the others,
    so it is not taken for stuck while it waits for them.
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
    over, reporting = threading.Event(), threading.Lock()
    # The coordinator gets at most about a thousand reports per second.
    apart = max(1 / REPORTS_PER_SECOND, num_processes / 1000)
    pause = max(min(1.0, max(0.2, seconds / 10)), apart)
    told, reported, took, number = 0, -math.inf, 0.0, 0

    def report(last: str = "") -> None:
        """Reports the current operation, unless the coordinator has heard of it just now."""
        nonlocal told, reported, took, number
        with reporting:  # so that no older report replaces a newer one
            count, what = _now[:2]
            began = time.monotonic()
            if count != told or last or began - reported >= 0.9 * pause:
                number += 1
                text = f"{count} {what}\n{last or number}"
                client.key_value_set(f"{KEY}{process_id}", text, True)
                told, reported = count, time.monotonic()
                took = reported - began

    def look() -> None:
        looked = awake = time.monotonic()
        read = -math.inf
        before: dict[int, StatusReport] = {}  # the reports after half of the time limit
        while not over.wait(apart):
            _began.wait(pause)
            _began.clear()
            count, what, since, step = _now
            now = time.monotonic()
            if now - looked > seconds / 4 + 1:
                awake = now  # all processes may have been suspended, and get the whole time again
            looked, since = now, max(since, awake)
            try:
                report()
                if now - since < (seconds if read > since else seconds / 2):
                    continue
                found = read_reports(client)
            except Exception:  # the coordinator has ended, so JAX ends this process
                continue
            if read <= since:
                before, read = found, now
                continue
            if now - since < seconds or count != _now[0]:
                continue
            if _least_count(found) > _least_count(before):  # the slowest is catching up
                awake = now
                continue
            # On a busy machine, some reports come late.
            quiet = silent(before, found) if now - read > 10 * pause else []
            text, behind = complaint(found, process_id, num_processes, seconds, quiet)
            if text:
                if process_id in behind:  # the others print the message first, with what waits
                    time.sleep(5.0)
                end_process(text)
            if step and now - since > STEP_LIMITS * seconds:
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
        if not over.is_set() and (rare or took <= MOST_TIME * (time.monotonic() - reported)):
            with contextlib.suppress(Exception):  # as above
                report()

    global _report_first
    _report_first = report_first
    run_until_exit(look, "jdml watch", over)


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
    over = threading.Event()

    def say(text: str) -> None:
        print(
            f"{text} JAX will end the job, unless it continues soon.", file=sys.stderr, flush=True
        )

    def look() -> None:
        before: dict[int, StatusReport] = {}
        while not over.wait(seconds / 4):
            _, what, since, _ = _now
            if time.monotonic() - since < seconds / 2:
                before = {}
                continue
            found = _answer(lambda: read_reports(client), seconds / 4)
            if over.is_set() or found == {}:  # if the coordinator has ended, JAX ends this process
                return
            if found is None:
                return say(
                    f"process {coordinator} of {num_processes} has stopped responding, while "
                    f"process {process_id} is at {what!r}."
                )
            if quiet := silent(before, found):
                return say(
                    f"process {abridged(quiet, 8)} of {num_processes} has stopped responding: "
                    f"the last operation that it started is {found[quiet[0]].what!r}."
                )
            before = found

    run_until_exit(look, "jdml silence", over)


def run_until_exit(look: Callable[[], None], name: str, over: threading.Event) -> None:
    """Runs ``look`` in a thread; at exit ``over`` is set, after which it must return."""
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
    """The result of ``ask``: empty if it fails, and None if it takes longer than this."""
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
    """The processes that have repeated no report between two moments, except those that ended."""
    return sorted(rank for rank, x in now.items() if before.get(rank) == x and x.number != _LEFT)


def complaint(
    reports: dict[int, StatusReport],
    process_id: int,
    num_processes: int,
    seconds: float,
    quiet: Sequence[int] = (),
) -> tuple[str, list[int]]:
    """A message about the processes that are silent or else behind, and their numbers.

    Both are empty if there are none.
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
    with contextlib.suppress(OSError):  # their disk may be full
        print(text, file=sys.stderr, flush=True)
        sys.stdout.flush()
    os._exit(1)
