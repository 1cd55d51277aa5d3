"""Keeps a run alive when stdout or stderr is redirected to a disk that fills up."""

import errno
import logging
import os
from typing import IO, Any

_log = logging.getLogger(__name__)
_reported: set[int] = set()  # file descriptors


def is_full(error: BaseException | None) -> bool:
    """Checks whether the error reports a full disk or an exceeded quota."""
    return isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EDQUOT)


class TolerantStream:
    """A text stream wrapper that flushes every write, and drops the text if the disk is full."""

    def __init__(self, stream: IO[str]) -> None:
        self._stream = stream

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)

    def write(self, text: str) -> int:
        try:
            self._stream.write(text)
            self._stream.flush()
        except OSError as error:
            if not is_full(error):
                raise
            self._drop_buffer()
            if (descriptor := self._stream.fileno()) not in _reported:
                _reported.add(descriptor)
                _log.warning("printed lines are lost, but the run continues: %s", error.strerror)
        return len(text)

    def flush(self) -> None:
        """Does nothing, because ``write`` has already flushed."""

    def _drop_buffer(self) -> None:
        """Discards the buffered text by flushing it to the null device.

        Otherwise Python would retry the write at exit, and replace the exit status with 120.
        """
        descriptor = self._stream.fileno()
        with open(os.dup(descriptor), "wb") as original, open(os.devnull, "wb") as nowhere:
            os.dup2(nowhere.fileno(), descriptor)
            try:
                self._stream.flush()
            finally:
                os.dup2(original.fileno(), descriptor)
