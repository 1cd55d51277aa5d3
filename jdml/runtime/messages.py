"""Sends small values between the processes of a job, through the coordinator's key-value store.

Every process calls these functions from its main thread, in the same order; :mod:`.order` ends a
job that does not. With a single process they return at once. No process waits for its devices.
Processes are identified by their rank (see :mod:`.numbering`).

A message costs the coordinator a few operations for each process, so these functions are for rare
events: startup, a checkpoint, an error. Values that are compared in every step go through the
devices (:func:`jdml.runtime.vote.vote`), except in small jobs on accelerators. Small jobs also send
one message before each round of local steps, which :func:`expect_all_gather` speeds up.
"""

import contextlib
import functools
import json
import math
import time
import traceback
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np

from jdml._checks import abridged
from jdml._internals.errors import Failure, late_processes
from jdml._internals.processes import connection
from jdml.runtime import fingerprint, order
from jdml.runtime.background_requests import BackgroundRequests
from jdml.runtime.exit_on_failure import DisagreementError, JobError
from jdml.runtime.numbering import published_numbers, this_host

LONGEST_WAIT = 7 * 24 * 3600
"""The timeout in seconds that means "no limit", because the coordinator requires a finite one."""

FAILED_WAITS = 30.0
"""Seconds that a process with an error waits for the others, which may hang in a collective."""

_KEPT_MESSAGES = 1000  # older ones are deleted; collectives keep processes closer than this
_TREE_DEGREE = 4


class PeerError(ValueError):
    """Another process has failed or is doing something else, so this one must not try again."""


def coordinator() -> Any:
    """Returns the client for the coordinator's key-value store and barriers."""
    client = connection().client
    if client is None:
        raise RuntimeError(
            "the processes of this run are not connected: call jdml.sharding.initialize() first"
        )
    return client


def receive(client: Any, key: str, seconds: float) -> bytes | None:
    """The value that a process sets for the key; None if it does not arrive in this time."""
    try:
        return client.blocking_key_value_get_bytes(key, max(1, int(seconds * 1000)))
    except jax.errors.JaxRuntimeError as error:
        if Failure.DEADLINE.matches(error):
            return None
        raise


def barrier(name: str, timeout: float | None = 60.0) -> None:
    """Implements :func:`jdml.runtime.barrier`, for processes that are already connected."""
    host = this_host()
    if host.num_processes == 1:
        return
    timeout = LONGEST_WAIT if timeout is None else timeout
    try:
        coordinator().wait_at_barrier(f"jdml/{name}", int(timeout * 1000))
    except jax.errors.JaxRuntimeError as error:
        if not Failure.BARRIER_DEADLINE.matches(error):
            raise
        numbers = published_numbers()  # the coordinator names the late ones by their ids
        late = sorted(numbers.get(int(x), int(x)) for x in late_processes(error))
        who = f"process {', '.join(map(str, late))} did not reach it" if late else str(error)[:300]
        raise TimeoutError(
            f"barrier {name!r}: process {host.process_id} of {host.num_processes} waited "
            f"{timeout:g} s; {who}"
        ) from error


def all_gather(value: Any, what: str = "a message") -> list[Any]:
    """Gathers a JSON-serializable value from every process, in rank order; blocks until done.

    Args:
      value: This process's value.
      what: What the processes are doing, such as ``"an evaluation"``; it is the same in all.

    Raises:
      ValueError: another process has failed, or is doing something else.
    """
    if this_host().num_processes == 1:
        return [value]
    entries = _exchange(what, value)
    for number, entry in enumerate(entries):
        if entry.error:
            raise PeerError(f"Process {number}: {entry.error}")
    for number, entry in enumerate(entries):
        if entry.where != entries[0].where:
            raise PeerError(order.out_of_step((0, entries[0].where), (number, entry.where)))
    return [entry.value for entry in entries]


def expect_all_gather() -> None:
    """Asks the coordinator for the result of the next :func:`all_gather` now, without waiting.

    That call then takes one trip over the network between two processes, and two among more,
    instead of up to four. The processes need not agree on calling this, and any message may follow.
    """
    me, num_processes = this_host()
    if me == 0 and num_processes != 2:  # it collects the entries
        return
    number = order.position().messages + 1
    key = _result_key(_folder(number))
    _background().start_reading(
        key,
        functools.partial(receive, coordinator(), key, order.PAUSE),
        is_needed=lambda: order.position().messages <= number,
    )


def all_sum(values: Sequence[int], what: str = "a sum") -> list[int]:
    """Adds equally long vectors of all processes modulo 2^64; see :func:`all_gather`."""
    all_gather(None, f"{what} of {len(values)} numbers")
    return all_sum_in_background(values, str(order.position().messages), LONGEST_WAIT)


def all_sum_in_background(values: Sequence[int], name: str, seconds: float) -> list[int]:
    """Like :func:`all_sum`, but for any thread, because calls are matched by name and not by order.

    The sums go up a tree of processes, and the total goes down. A process thus receives at most
    five vectors, however large the job is.

    Args:
      values: This process's vector.
      name: The same in all processes, and different from that of any concurrent call.
      seconds: The time limit for each message, after which ``TimeoutError`` is raised.
    """
    me, num_processes = this_host()
    total = np.array([x % 2**64 for x in values], "<u8")

    def send(key: str) -> None:
        coordinator().key_value_set_bytes(f"jdml/sums/{name}/{key}", total.tobytes())

    def take(key: str) -> np.ndarray:
        key = f"jdml/sums/{name}/{key}"
        if (message := receive(coordinator(), key, seconds)) is None:
            raise TimeoutError(f"process {me} timed out waiting for the others")
        coordinator().key_value_delete(key)  # it has only this reader
        return np.frombuffer(message, total.dtype)

    children = range(_TREE_DEGREE * me + 1, num_processes)[:_TREE_DEGREE]
    for child in children:
        total += take(f"from/{child}")
    if me != 0:
        send(f"from/{me}")
        total = take(f"to/{me}")
    for child in children:
        send(f"to/{child}")
    return total.tolist()


def differences(table: Mapping[str, str], what: str) -> list[str]:
    """One line for each entry in which the processes' tables differ, with every value."""
    digests = all_gather(fingerprint.summary(table), what)
    if len(set(digests)) == 1:
        return []
    # Only one table of each kind is sent, so the traffic is small even for a thousand hosts.
    me = this_host().process_id
    is_first_with_digest = digests.index(digests[me]) == me
    tables = all_gather(dict(table) if is_first_with_digest else None, what)
    return fingerprint.differences({i: tables[digests.index(x)] for i, x in enumerate(digests)})


def agree(
    caller: str, what: str, values: Mapping[str, Any], error: type[ValueError] = DisagreementError
) -> None:
    """Raises ``error`` in every process, unless all of them have the same named values.

    Args:
      caller: The function that the message names.
      what: What the values are, such as ``"options"``.
      values: Anything that :func:`jdml.runtime.fingerprint.flatten` takes.
      error: Pass ``ValueError`` if the values may agree when the job is started again.
    """
    if this_host().num_processes == 1:
        return
    table: dict[str, str] = {}
    for name, value in values.items():
        table |= fingerprint.flatten(value, name)
    if lines := differences(table, f"a comparison of {what}"):
        raise error(
            f"{caller}: the processes have different {what} ({abridged(lines, 4, ' | ')}). Make "
            "them the same in every process."
        )


def first_proposal(name: str, value: str) -> str:
    """Returns the first value that any process of the job has proposed under this name.

    Unlike the other functions here, it waits for no process, and only some may call it. A process
    that is not connected gets its own value.
    """
    client, key = connection().client, f"jdml/proposals/{name}"
    if client is None:
        return value
    try:
        client.key_value_set(key, value)
    except jax.errors.JaxRuntimeError as error:
        if not Failure.KEY_EXISTS.matches(error):
            raise
    return str(client.blocking_key_value_get(key, LONGEST_WAIT * 1000))


def run_on_rank0(function: Callable[[], Any]) -> Any:
    """Calls a function in process 0; all get its JSON result, ``ValueError`` or ``OSError``."""
    me, num_processes = this_host()
    if num_processes == 1:
        return function()
    key = f"{_next_folder('a message of process 0')}/all"
    if me != 0:
        return _outcome(_wait_for(key))
    try:
        value = function()
    except (OSError, ValueError) as error:
        _send(key, _failure(error))
        raise
    _send(key, ["", value])
    return value


def run_on_all_ranks(function: Callable[[], object]) -> None:
    """Calls a function in every process, and waits for all; all get the first error of any.

    Raises:
      ValueError, OSError: the function has raised it; the message names any other process than 0.
    """
    me, num_processes = this_host()
    if num_processes == 1:
        function()
        return
    local_outcome: list[Any] = ["", None]
    try:
        function()
    except (OSError, ValueError) as error:
        local_outcome = _failure(error, f"Process {me}: " if me else "")
    for outcome in all_gather(local_outcome):
        _outcome(outcome)


def raising_in_all[T](function: Callable[[], T], what: str = "a callback") -> T:
    """Calls a user's function in every process; if one fails, all do, and can save together.

    A process that fails raises its own error, and the others a ``ValueError`` that quotes it.
    """
    try:
        result = function()
    except (Exception, SystemExit) as error:
        report_failure(error, f"the end of {what}")
        raise
    all_gather(None, f"the end of {what}")
    return result


def report_failure(error: BaseException, what: str) -> bool:
    """Propagates an error to the other processes.

    Each :func:`all_gather` that they call raises the error, up to and including the one for
    ``what``.

    Returns:
      Whether all processes reached ``what`` within ``FAILED_WAITS`` seconds. They do not if they
      are waiting for this process in a collective.
    """
    if this_host().num_processes == 1:
        return True
    deadline = time.monotonic() + FAILED_WAITS
    with contextlib.suppress(TimeoutError, jax.errors.JaxRuntimeError):
        # Answer each all-gather of the others with the error, until all are at the same point.
        while len({entry.where for entry in _exchange(what, None, error, deadline)}) > 1:
            # Two processes that fail at different points would otherwise keep exchanging messages
            # forever, without ever timing out.
            if time.monotonic() > deadline:
                return False
        return True
    return False


class _Entry(NamedTuple):
    """One process's contribution to an all-gather.

    Attributes:
      where: The point in the program that the process has reached; must match in all processes.
      value: The value that the process sends.
      error: The description of the process's error; empty if it has not failed.
    """

    where: str
    value: Any
    error: str


def _exchange(
    what: str, value: Any, error: BaseException | None = None, deadline: float = math.inf
) -> list[_Entry]:
    """Every process sends its entry to process 0, which publishes all of them.

    Two processes read each other's entry instead, which saves a trip.
    """
    me, num_processes = this_host()
    folder = _next_folder(what if error is None else _with_origin(error))
    where = f"{what} (after {order.position().steps} programs on the devices)"
    own = _encode([where, value, "" if error is None else describe_error(error)])
    send = functools.partial(coordinator().key_value_set_bytes, f"{folder}/{me}", own)
    result_key = _result_key(folder)
    # A process that has failed may exit right after its message.
    if num_processes == 2 and error is None and _background().is_reading(result_key):
        _background().start_writing(send)
    else:
        send()
    if num_processes == 2:
        pair = [_Entry(*json.loads(own)), _Entry(*_wait_for(result_key, deadline))]
        return pair if me == 0 else pair[::-1]
    if me != 0:
        entries = _wait_for(result_key, deadline)
        return [_Entry(*x) for x in entries] * (num_processes // len(entries))
    entries = [_wait_for(f"{folder}/{number}", deadline) for number in range(num_processes)]
    # Equal entries are sent once, so that an agreement has the same size in any job.
    _send(f"{folder}/all", entries[:1] if len(set(map(json.dumps, entries))) == 1 else entries)
    return [_Entry(*x) for x in entries]


def describe_error(error: BaseException) -> str:
    """Formats an error for the messages of other processes."""
    return str(error) if isinstance(error, JobError) else f"{type(error).__name__}: {error}"


def _with_origin(error: BaseException) -> str:
    """Formats an error with its file and line, as the job may end before a traceback appears."""
    frames = traceback.extract_tb(error.__traceback__)
    origin = f" in {frames[-1].filename}, line {frames[-1].lineno}" if frames else ""
    return f"an error{origin} ({describe_error(error)})"


def _next_folder(what: str) -> str:
    """Returns the key prefix for the next message, and deletes the keys of an old message."""
    number = order.count_message(what)
    if number > _KEPT_MESSAGES and this_host().process_id == 0:
        coordinator().key_value_delete(f"{_folder(number - _KEPT_MESSAGES)}/")
    return _folder(number)


def _folder(number: int) -> str:
    return f"jdml/messages/{number}"


def _result_key(folder: str) -> str:
    """Returns the key that completes an all-gather for this process."""
    me, num_processes = this_host()
    return f"{folder}/{1 - me if num_processes == 2 else 'all'}"


@functools.cache
def _background() -> BackgroundRequests:
    return BackgroundRequests()


def _encode(value: Any) -> bytes:
    return json.dumps(value, default=_plain).encode()


def _send(key: str, value: Any) -> None:
    coordinator().key_value_set_bytes(key, _encode(value))


def _wait_for(key: str, deadline: float = math.inf) -> Any:
    """Returns the key's JSON value; raises ``TimeoutError`` after the monotonic ``deadline``."""
    wait: Callable[[float], bytes | None] = functools.partial(receive, coordinator(), key)
    if _background().is_reading(key):
        wait = _background().wait_for_read
    # Wait briefly first, so that only a long wait is announced to the other processes.
    if (message := wait(order.PAUSE)) is None:
        order.note_waiting()
        message = wait(min(deadline - time.monotonic(), LONGEST_WAIT))
    if message is None:
        raise TimeoutError(f"process {this_host().process_id} timed out waiting for the others")
    return json.loads(message)


def _plain(value: Any) -> Any:
    return value.tolist() if hasattr(value, "tolist") else str(value)


def _failure(error: Exception, prefix: str = "") -> list[Any]:
    """Encodes an error as ``[type name, message]``, for :func:`_outcome`."""
    return ["OSError" if isinstance(error, OSError) else "ValueError", f"{prefix}{error}"]


def _outcome(message: list[Any]) -> Any:
    """Returns the value in ``["", value]``, or raises the error that :func:`_failure` encoded."""
    kind, value = message
    if kind:
        raise (OSError if kind == "OSError" else ValueError)(value)
    return value
