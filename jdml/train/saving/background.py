"""Follows a folder's save from its start until a caller has seen its outcome."""

import logging
from pathlib import Path

import jax

from jdml._checks import quoted
from jdml._internals.processes import call_before_threads_end
from jdml.train.saving import folder as folders
from jdml.train.saving.record import Json

_log = logging.getLogger(__name__)


class BackgroundSaves:
    """Runs the saves of one ``Checkpointer``, one at a time. All processes make the same calls.

    Attributes:
      last_record: The record of the last save, unless it has failed; or ``{}``.
      has_failed: Whether this process has seen its last save fail.
    """

    def __init__(self, folder: Path) -> None:
        # This imports Orbax. The first save would be too late, because it may follow a stop signal.
        from jdml.train.saving.writing import CheckpointWriter

        self._make_writer = CheckpointWriter
        self._folder = folder
        # `start` opens the writer on demand. `close` and a failed save discard it.
        self._writer: CheckpointWriter | None = None
        # The step of the running save, until `wait` has seen its outcome.
        self._saving: int | None = None
        self.last_record: Json = {}
        self.has_failed = False

    @property
    def is_open(self) -> bool:
        """Whether a save has started since the last ``close`` or failure."""
        return self._writer is not None

    def start(self, arrays: dict[str, jax.Array], record: Json, previous: Json) -> None:
        """Copies the arrays to the host, and starts to write them after the run's ``previous``."""
        self._saving, self.has_failed = record["step"], False
        try:
            if self._writer is None:
                self._writer = self._make_writer(self._folder)
            self._writer.start_saving(arrays, record, previous)
        except Exception as error:
            raise self._handle_failure(error) from None
        self.last_record = record
        _still_saving.add(self)

    def check(self) -> None:
        """Like :meth:`wait`, but returns at once if the save is still running."""
        if self._writer is not None and not self._writer.is_saving():
            self.wait()

    def wait(self) -> None:
        """Waits for the running save, and raises its error."""
        _still_saving.discard(self)
        if self._writer is None or self._saving is None:
            return
        try:
            unequal_paths = self._writer.wait()
        except Exception as error:
            raise self._handle_failure(error) from None
        step, self._saving = self._saving, None
        if unequal_paths:
            raise ValueError(
                f"save: the processes hold different values of {quoted(unequal_paths)}, which "
                f"should be replicated, and step {step} has only the first replica. Create the "
                "state from the same values in all processes."
            )

    def wait_for_others(self) -> None:
        """Waits for all of this process's saves to the folder.

        Checkpointers in one process share the folder's lock, as when a notebook cell runs twice.
        Without waiting, a new one would delete a save in progress as the leftovers of a killed run.
        """
        for other in list(_still_saving):
            if other._folder == self._folder:
                other.wait()

    def close(self) -> None:
        """Waits for the running save, and ends the background threads."""
        try:
            self.wait()
        finally:
            writer, self._writer = self._writer, None
            if writer is not None:
                writer.close()

    def _handle_failure(self, error: Exception) -> OSError:
        """Discards the writer, which is unreliable after an error, and its partial files."""
        step, self._saving, self.last_record = self._saving, None, {}
        self.has_failed = True
        writer, self._writer = self._writer, None
        try:
            if writer is not None:
                writer.close(has_failed=True)
        except Exception as second:
            _log.debug("closing after a failed save: %s", folders.format_error(second))
        if jax.process_index() == 0 and step is not None:
            folders.remove_unfinished(self._folder, step)
        return folders.make_os_error(
            error, f"the checkpoint of step {step} was not saved", self._folder
        )


# Those of this process that have started a save and not yet waited for it.
_still_saving: set[BackgroundSaves] = set()


def _finish_saves() -> None:
    for saves in list(_still_saving):
        try:
            saves.wait()
        except (OSError, ValueError) as error:  # raising would keep Python from ending the threads
            _log.error("%s", error)


# Orbax needs pools of threads, which Python shuts down before it calls the functions of `atexit`.
call_before_threads_end(_finish_saves)
