"""Turns a failed allocation into one line that says what did not fit, and what to change."""

import contextlib
from collections.abc import Iterator

from jdml._internals.errors import Failure

_LONGEST = 200


class OutOfMemoryError(MemoryError):
    """A part of a command did not fit in memory; the message is one line with a remedy."""

    exit_status = 1


def failed_allocation(error: BaseException | None) -> str | None:
    """The allocator's words, if the error or one of its causes is a lack of memory."""
    while error is not None:
        if isinstance(error, MemoryError):
            return str(error) or "the host has no more memory"
        # JAX raises a ValueError when it calls a program for the second time.
        if isinstance(error, RuntimeError | ValueError) and error.__cause__ is None:
            lines = filter(Failure.ALLOCATION.matches, str(error).splitlines())
            return next((line[:_LONGEST] for line in lines), None)
        error = error.__cause__
    return None


@contextlib.contextmanager
def needing_memory(what: str, remedy: str) -> Iterator[None]:
    """Raises :class:`OutOfMemoryError` if an allocation fails; the innermost block explains it."""
    try:
        yield
    except OutOfMemoryError:
        raise
    except Exception as error:
        if (words := failed_allocation(error)) is None:
            raise
        raise OutOfMemoryError(f"{what} ran out of memory; {remedy}. ({words})") from error
