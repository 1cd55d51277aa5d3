"""Reads one checkpoint for ``Checkpointer.restore``.

It reads the record and the arrays, and verifies their checksums (digests).

Only missing files and wrong bytes make a checkpoint *damaged*. If the storage refuses a read or
does not answer, all processes raise ``OSError``, and no older checkpoint is tried.
"""

import contextlib
import fnmatch
import functools
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

import jax

from jdml._checks import abridged, quoted
from jdml.migrations.checkpoints import migrate_record
from jdml.runtime import bounded_json, fingerprint
from jdml.runtime.garbage import collecting_rarely
from jdml.runtime.messages import all_gather
from jdml.runtime.numbering import this_host
from jdml.runtime.out_of_memory import failed_allocation
from jdml.runtime.storage import MISSING, StorageError
from jdml.train.saving import folder as folders
from jdml.train.saving import record
from jdml.train.saving.digest import digest_checkpoint
from jdml.train.saving.host_shards import copy_to_host
from jdml.train.step.last_round import find_arrays_to_read

_READ_ATTEMPTS = 5

DAMAGE = (*MISSING, ValueError)
"""The errors which show that a file is missing or has wrong bytes."""


class DamagedCheckpoint(Exception):
    """The step cannot be read, but an older one may be; the message is the reason."""


class CheckpointRemoved(FileNotFoundError):
    """The run has removed or replaced a step that was being read."""


def _make_removed_error(folder: Path, step: int) -> CheckpointRemoved:
    return CheckpointRemoved(
        f"step {step} is not in {folder}, or its run has replaced it while it was read. Read a "
        "newer step, or keep more with keep= or keep_every=."
    )


def retry_if_removed[T](read: Callable[[], T]) -> T:
    """Calls a function that chooses a checkpoint and reads it, and again if its run removes it."""
    for _ in range(_READ_ATTEMPTS - 1):
        with contextlib.suppress(CheckpointRemoved):
            return read()
    return read()


def gather_reads(read: Callable[[], Any], what: str) -> list[Any]:
    """Returns the JSON result of ``read`` in each process; if one gets an ``OSError``, all do."""
    try:
        result = read()
    except OSError as error:
        all_gather([None, f"Process {this_host().process_id}: {error}"], what)
        raise
    results, failures = zip(*all_gather([result, None], what), strict=True)
    if any(failures):
        raise StorageError(next(filter(None, failures)))
    return list(results)


def agreed_steps(folder: Path, limit: int | None = None) -> list[int]:
    """Returns the same complete steps in all processes, even while another job saves."""
    list_steps = functools.partial(folders.complete_steps, folder, limit)
    steps: list[int] = gather_reads(list_steps, "listing checkpoints")[0]
    return steps


def agreed_steps_from_newest(folder: Path) -> Iterator[int]:
    """Yields the newest step, and lists the older ones only if the caller asks for more."""
    if not (newest := agreed_steps(folder, limit=1)):
        raise CheckpointRemoved(f"the checkpoints in {folder} were removed while they were read.")
    yield from newest
    yield from (step for step in reversed(agreed_steps(folder)) if step not in newest)


def read_record(folder: Path, step: int) -> record.Json:
    """Returns a step's metadata.

    Raises:
      CheckpointRemoved: there is no such step.
      FileNotFoundError, ValueError: its record is missing or damaged; see ``DAMAGE``.
      OSError: the storage has failed.
    """
    path = folders.record_path(folder, step)
    try:
        content = bounded_json.read_bytes(path)
    except OSError:
        if not folders.is_finished(folder, step):
            raise _make_removed_error(folder, step) from None
        content = bounded_json.read_bytes(path)  # the step may have been saved again
    return migrate_record(record.unseal(content)) | {"step": step}  # A folder may be renamed.


def read_agreed_record(folder: Path, step: int) -> record.Json:
    """Returns the same record in all processes.

    Raises:
      CheckpointRemoved, DamagedCheckpoint, OSError: in all processes, if one cannot read it.
    """
    metadata: record.Json = {}

    def read() -> list[str | None]:
        try:
            metadata.update(read_record(folder, step))
        except CheckpointRemoved:
            return [None, None]
        except DAMAGE as error:
            return [None, str(error)]
        return [fingerprint.summary(metadata["digests"]), None]

    versions, damages = zip(*gather_reads(read, "reading a checkpoint"), strict=True)
    if any(damages):
        raise DamagedCheckpoint(next(filter(None, damages)))
    if None in versions or len(set(versions)) > 1:
        raise _make_removed_error(folder, step)
    return metadata


def newest_record(folder: Path) -> record.Json:
    """Returns the newest intact metadata record, or ``{}`` if there is none."""

    def read() -> record.Json:
        for limit in (1, None):  # older steps are listed only if the newest is damaged
            for step in reversed(folders.complete_steps(folder, limit)):
                try:
                    return read_record(folder, step)
                except CheckpointRemoved:
                    raise
                except DAMAGE:
                    continue  # restore() warns about the damage
        return {}

    return retry_if_removed(read)


def read_saved_arrays(
    folder: Path, step: int, metadata: record.Json, requested: dict[str, Any]
) -> dict[str, jax.Array]:
    """Reads arrays of a step, and verifies them against its record.

    Raises:
      CheckpointRemoved, DamagedCheckpoint, OSError: in all processes, if one of them fails.
    """
    saved_paths = find_arrays_to_read(metadata, requested)
    types = {saved_paths[path]: x for path, x in requested.items()}
    try:
        arrays = _read_verified(folders.arrays_path(folder, step), types, metadata)
        return {path: arrays[saved] for path, saved in saved_paths.items()}
    except DamagedCheckpoint, OSError:  # On NFS, reading a removed file is a failure.
        if any(gather_reads(lambda: _is_removed(folder, step, metadata), "reading a checkpoint")):
            raise _make_removed_error(folder, step) from None
        raise


def _is_removed(folder: Path, step: int, metadata: record.Json) -> bool:
    """Checks whether the checkpoint with this record is gone, or another has taken its number."""
    try:
        return (
            not folders.is_finished(folder, step)
            or read_record(folder, step)["digests"] != metadata["digests"]
        )
    except DAMAGE as error:
        return isinstance(error, CheckpointRemoved)


@collecting_rarely()
def _read_verified(
    path: Path, requested: dict[str, Any], metadata: record.Json
) -> dict[str, jax.Array]:
    """Reads arrays, and raises ``DamagedCheckpoint`` in all processes if a digest differs."""
    from jdml.train.saving import orbax  # Orbax takes half a second to import.

    arrays: dict[str, jax.Array] = {}
    handled = sys.exception()

    def read() -> str | None:
        try:
            arrays.update(orbax.read_arrays(path, requested))
            return orbax.first_mismatch(arrays, requested)
        except Exception as error:
            _raise_unless_damaged(error, handled, path)
            return f"its arrays cannot be read ({folders.format_error(folders.root_cause(error))})"

    # The digests take a collective, so either all processes compute them or none.
    reasons = gather_reads(read, "reading a checkpoint's arrays")
    if any(reasons):
        own_reason = reasons[this_host().process_id]
        raise DamagedCheckpoint(own_reason or "its arrays cannot be read by another process")
    found = digest_checkpoint(copy_to_host(arrays))
    changed = found.unequal or record.digest_differences(found._asdict(), metadata)
    if changed:
        raise DamagedCheckpoint(
            f"{quoted(changed)}: the data differ from those that were saved (digests differ)"
        )
    return arrays


def _raise_unless_damaged(error: Exception, handled: BaseException | None, path: Path) -> None:
    """Raises if Orbax's error is one of the machine or the storage, or an interrupt."""
    if isinstance(error, MemoryError | jax.errors.JaxRuntimeError) or failed_allocation(error):
        raise error
    cause = folders.root_cause(error)
    # Orbax wraps Ctrl-C like any other error. Re-raise it, unless it is an earlier interrupt that
    # the caller is already handling.
    if isinstance(cause, KeyboardInterrupt | SystemExit) and cause is not handled:
        raise cause from None
    if failure := folders.find_storage_failure(error, handled):
        raise StorageError(
            f"{path} cannot be read now; start again when the storage works "
            f"({folders.format_error(failure)})"
        ) from None


def filter_leaves(named: Mapping[str, Any], patterns: str | Iterable[str]) -> dict[str, Any]:
    """Returns the leaves whose path matches one of the patterns, such as ``"params/*"``.

    Raises:
      ValueError: no leaf matches.
    """
    patterns = [patterns] if isinstance(patterns, str) else list(patterns)
    matches = {p: x for p, x in named.items() if any(fnmatch.fnmatchcase(p, q) for q in patterns)}
    if not matches:
        raise ValueError(
            f"no leaf matches {' or '.join(map(repr, patterns))}; the checkpoint has "
            f"{abridged(sorted(named), 5)}"
        )
    return matches
