"""Ends a job in which only process 0 makes a call that all must make, as under ``if rank == 0``.

A time limit alone would also end a correct job whose other processes are late. So while process 0
waits for process 1, a thread of process 1 answers whether its main thread is *blocked*: whether it
has ended, has gone past the call, or waits for the other processes in turn. The job ends if that
lasts. As long as process 1 is only *busy*, process 0 keeps waiting.
"""

import atexit
import contextlib
import functools
import json
import re
import sys
import threading
import time
import traceback

import jax

from jdml.runtime import messages, order
from jdml.runtime.exit_on_failure import has_failed
from jdml.runtime.numbering import this_host
from jdml.runtime.watchdog import end_process, run_until_exit

BLOCKED_SECONDS = 20.0
"""How long process 1 may be blocked. On CPUs, its first collective fails after 30 s."""

SILENT_SECONDS = 50.0
"""How long process 0 waits without any answer, which comes only once process 1 has used jdml."""

_KEY = "jdml/attendance/"
_QUESTION, _ANSWER, _ARRIVAL = f"{_KEY}asked/position", f"{_KEY}answer/state", f"{_KEY}arrival"
_BUSY, _BLOCKED, _ENDED = "busy", "blocked", "ended"
_WAITING_MODULES = re.compile(rf"{messages.__name__}|(jax|orbax)\..*(multihost.*|distributed)")


def require_all_processes(caller: str) -> None:
    """Waits in process 0 until process 1 makes the same call, and exits if it never will.

    All processes must synchronize before the next call of this function.
    """
    me, num_processes = this_host()
    if num_processes == 1 or me > 1:
        return
    client = messages.coordinator()
    if me == 1:
        client.key_value_set_bytes(_ARRIVAL, caller.encode(), True)
        return
    if messages.receive(client, _ARRIVAL, order.PAUSE) is None:
        client.key_value_set(_QUESTION, json.dumps(order.position()), True)
        _wait_for_arrival(caller)
        client.key_value_delete(_QUESTION)
    client.key_value_delete(_ARRIVAL)


def _wait_for_arrival(caller: str) -> None:
    client = messages.coordinator()
    started_at = busy_at = time.monotonic()
    last_answer = _read(_ANSWER)  # an earlier question may have left one
    has_answered = has_told = False
    while messages.receive(client, _ARRIVAL, order.PAUSE) is None:
        answer, now = _read(_ANSWER), time.monotonic()
        state = answer.partition(" ")[0]
        has_answered |= answer != last_answer
        # Process 1 may be waiting for a computation that is still running here, too.
        if (answer != last_answer and state == _BUSY) or _find_pending_arrays():
            busy_at = now
        last_answer = answer
        limit = BLOCKED_SECONDS if has_answered and state == _BLOCKED else SILENT_SECONDS
        if state == _ENDED or now - busy_at > limit:
            # After an exception, JAX would wait for the other processes to exit.
            end_process(
                f"{caller}: process 0 has called it, but process 1 has not. Call it in every "
                "process, and not under `if rank == 0`; only process 0 writes."
            )
        if now - started_at > SILENT_SECONDS and not has_told:
            has_told = True
            print(
                f"{caller}: process 0 is waiting for process 1, which is still busy. Every process "
                "must make this call.",
                file=sys.stderr,
                flush=True,
            )


@functools.cache
def start_answering() -> None:
    """In process 1 of a connected job, starts the thread that answers process 0."""
    if this_host().process_id != 1:
        return
    stop_event = threading.Event()

    def answer(state: str) -> None:  # the time tells a new answer from the previous one
        messages.coordinator().key_value_set(_ANSWER, f"{state} {time.monotonic()}", True)

    def monitor() -> None:
        pending: set[int] = set()
        while not stop_event.wait(order.PAUSE):
            with contextlib.suppress(Exception):  # the coordinator may have ended
                if question := _read(_QUESTION):
                    before, pending = pending, _find_pending_arrays()
                    is_stalled = bool(pending) and pending == before
                    is_blocked = _has_passed(order.Position(*json.loads(question))) or _is_waiting()
                    answer(_BLOCKED if is_blocked or is_stalled else _BUSY)

    def publish_end() -> None:
        if not has_failed():  # a failed process ends the job with its own error
            with contextlib.suppress(Exception):
                answer(_ENDED)

    atexit.register(publish_end)
    run_until_exit(monitor, "jdml attendance", stop_event)


def _read(key: str) -> str:
    """Returns the value of a key that is alone in its folder, without waiting; empty if unset."""
    entries = messages.coordinator().key_value_dir_get(key.rpartition("/")[0])
    return str(entries[0][1]) if entries else ""


def _has_passed(other: order.Position) -> bool:
    mine = order.position()
    return mine.steps > other.steps or mine.messages > other.messages


def _is_waiting() -> bool:
    """Checks whether the main thread is in a barrier or another exchange between the processes."""
    innermost = sys._current_frames()[threading.main_thread().ident or 0]
    modules = (frame.f_globals.get("__name__", "") for frame, _ in traceback.walk_stack(innermost))
    return any(map(_WAITING_MODULES.fullmatch, modules))


def _find_pending_arrays() -> set[int]:
    """Returns the ids of the arrays of several processes that this one is still computing."""
    pending = set()
    for array in jax.live_arrays():
        with contextlib.suppress(RuntimeError):  # the main thread may have donated it
            if not array.is_fully_addressable and not array.is_ready():
                pending.add(id(array))
    return pending
