"""Detects processes whose collective operations are out of order, and ends the job in seconds.

All processes must perform the same sequence of *steps* (programs on the devices) and *messages*
(exchanges through the coordinator, see :mod:`.messages`). Each process counts both. Along one
sequence neither count decreases. So if one process has started more steps and another more
messages, their sequences differ and they are deadlocked. The same holds if a process has exited
with fewer steps or messages. No timeout is involved, so a slow process is never a false positive.

A process publishes its counts only when it has waited for a message for a while, and when it exits.
The others read the counts only while they make no progress.

Processes also deadlock if they enter a collective from programs compiled for different shapes. If
their batch shapes have not been compared, they publish a checksum of the shapes when they stall.
"""

import atexit
import contextlib
import functools
import json
import threading
import zlib
from typing import NamedTuple

from jdml._internals.processes import connection
from jdml.runtime.exit_on_failure import has_failed
from jdml.runtime.numbering import this_host
from jdml.runtime.watchdog import end_process, run_until_exit

PAUSE = 2.0
"""Seconds without progress after which a process publishes its counts, or reads the others'."""

_KEY = "jdml/order/"


class Position(NamedTuple):
    """The numbers of steps and messages that a process has started, and its latest operation."""

    steps: int = 0
    messages: int = 0
    what: str = "its start"
    is_waiting: bool = False
    has_ended: bool = False
    shapes: int = 0  # a checksum of all that `note_shapes` was given


_position = Position()
_shapes = 0


def position() -> Position:
    """The position of this process."""
    return _position


def count_step(what: str) -> None:
    """Notes that this process starts a program on the devices of all processes."""
    _advance(Position(_position.steps + 1, _position.messages, what, shapes=_shapes))


def count_message(what: str) -> int:
    """Notes that this process takes part in a message, and returns the message's number."""
    _advance(Position(_position.steps, _position.messages + 1, what, shapes=_shapes))
    return _position.messages


def note_shapes(shapes: str | None) -> None:
    """Adds batch shapes that were not compared across processes to the checksum.

    None resets the checksum, once all shapes have been compared.
    """
    global _shapes
    _shapes = 0 if shapes is None else zlib.crc32(shapes.encode(), _shapes)


def note_waiting() -> None:
    """Shows the others that this process waits for a message."""
    _advance(_position._replace(is_waiting=True))
    _publish("waiting")


def _publish(name: str) -> None:
    """Publishes this process's position under a key that all processes share.

    Any one position suffices to reveal a conflict, so the coordinator keeps only the newest.
    """
    if (client := connection().client) is not None:
        client.key_value_set(_KEY + name, json.dumps([this_host().process_id, *_position]), True)


def conflicts(mine: Position, other: Position) -> bool:
    """Checks whether the other process can never join the operation that this one has started."""
    if other.has_ended:
        return other.steps < mine.steps or (mine.is_waiting and other.messages < mine.messages)
    return other.steps < mine.steps and other.messages > mine.messages


def out_of_step(one: tuple[int, str], other: tuple[int, str]) -> str:
    """Returns the error message for two conflicting processes, each as ``(rank, operation)``."""
    first, second = (f"process {number} is at {what}" for number, what in sorted([one, other]))
    return (
        f"the processes are out of step: {first}, while {second}. Every process must make the "
        "same calls in the same order, and have equally many batches."
    )


def _advance(new: Position) -> None:
    global _position
    _position = new
    _start_watching()


@functools.cache
def _start_watching() -> None:
    """Starts, once, the thread that checks for conflicts whenever this process stalls."""
    state, stop_event = connection(), threading.Event()

    def monitor() -> None:
        before = None
        # The coordinator gets at most 100 reads per second.
        while not stop_event.wait(max(PAUSE, state.num_processes / 100)):
            if _position is before:  # no progress since the last check
                _end_on_conflict(before)
            before = _position

    run_until_exit(monitor, "jdml order", stop_event)
    atexit.register(_publish_end)


def _end_on_conflict(mine: Position) -> None:
    """Ends this process if a published position shows that it is deadlocked."""
    state = connection()
    try:
        published = state.client.key_value_dir_get(_KEY) if state.client else []
        if mine.shapes:
            _publish("stalled")
    except Exception:  # the coordinator has ended, so JAX ends this process
        return
    for _, text in published:
        rank, *fields = json.loads(text)
        if conflicts(mine, other := Position(*fields)):
            end_process(out_of_step((this_host().process_id, mine.what), (rank, other.what)))
        is_same_point = (mine.steps, mine.messages) == (other.steps, other.messages)
        if is_same_point and mine.shapes != other.shapes:
            end_process(
                f"the processes {rank} and {this_host().process_id} have passed batches of "
                "different shapes to their local steps. Every process must pass the same shapes "
                "in a step: pad to a common length."
            )


def _publish_end() -> None:
    global _position
    if not has_failed():  # a failed process ends the job with its own error and status
        _position = _position._replace(what="the end of its program", has_ended=True)
        with contextlib.suppress(Exception):  # the coordinator may have ended
            _publish("ended")
