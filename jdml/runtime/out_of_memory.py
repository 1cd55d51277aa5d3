"""Turns a failed allocation into one line that says what did not fit, and what to change."""

import contextlib
from collections.abc import Iterator

from jdml._internals.errors import Failure

_LONGEST = 200


class OutOfMemoryError(MemoryError):
    """A part of a command did not fit in memory; the message is one line with a remedy."""

    exit_status = 1


def failed_allocation(error: BaseException | None) -> str | None:
    """Returns the allocator's message if the error or a cause is an OOM error, otherwise None."""
    while error is not None:
        if isinstance(error, MemoryError):
            return str(error) or "the host has no more memory"
        # From the second call of a program on, JAX reports a failed allocation as a ValueError.
        if isinstance(error, RuntimeError | ValueError) and error.__cause__ is None:
            lines = filter(Failure.ALLOCATION.matches, str(error).splitlines())
            return next((line[:_LONGEST] for line in lines), None)
        error = error.__cause__
    return None


@contextlib.contextmanager
def needing_memory(what: str, remedy: str) -> Iterator[None]:
    """Converts a failed allocation inside the block to an :class:`OutOfMemoryError`.

    If blocks are nested, the innermost one supplies the message.

    Args:
      what: The operation that runs in the block; the subject of the message.
      remedy: The change that the message suggests to the user.
    """
    try:
        yield
    except OutOfMemoryError:
        raise
    except Exception as error:
        if (words := failed_allocation(error)) is None:
            raise
        raise OutOfMemoryError(f"{what} ran out of memory; {remedy}. ({words})") from error
