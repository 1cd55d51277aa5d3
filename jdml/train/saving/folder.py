"""Lists, validates and cleans up a checkpoint folder, and explains file system errors.

The folder has one subfolder per step, with the arrays and the record.

On a disk, the folder of a step gets its final name when all of its files are written. In a bucket,
folders cannot be renamed atomically; there a step is complete when it contains the object that
Orbax writes last.
"""

import contextlib
import errno
import itertools
import os
import re
import secrets
import shutil
import time
import uuid
from collections.abc import Iterable
from pathlib import Path

import jax

from jdml._checks import abridged
from jdml._internals.processes import has_opened_devices
from jdml.runtime import storage
from jdml.runtime.messages import all_gather, run_on_rank0
from jdml.runtime.numbering import this_host
from jdml.train.saving.record import FORMAT, RECORD_FILE

_MARKER = "jdml-checkpoints.json"
_MARKER_TEXT = f'{{"format": "{FORMAT}"}}\n'
LOCK = ".in-use"
_UNFINISHED = ".orbax-checkpoint-tmp"
_COMMITTED = "commit_success.txt"
_STEP_ENTRIES = {"state", "record", "metrics", "_CHECKPOINT_METADATA", _COMMITTED}

_NO_FAILURE = (None, errno.ENOENT, errno.ENOTDIR, errno.EISDIR)
# TensorStore's message for a failed request. 404 means a missing object, and 416 a short one.
_FAILED_READ = re.compile(
    r"^(UNAVAILABLE|DEADLINE_EXCEEDED|ABORTED|CANCELLED|PERMISSION_DENIED|UNAUTHENTICATED"
    r"|RESOURCE_EXHAUSTED): |curl_code=|http_response_code='(?!404|416)[345]"
)

VISIBILITY_TIMEOUT = 20.0
"""Time limit for a new file to appear on other machines of a network file system."""

HINTS = {
    errno.ENOSPC: "free some space, keep fewer checkpoints, or give another folder",
    errno.EDQUOT: "the quota is used up: free some space, or give another folder",
    errno.EACCES: "give a folder that this user may write to",
    errno.EPERM: "give a folder that this user may write to",
    errno.EROFS: "give a folder on another file system",
    errno.ENOTDIR: "a part of this path is a file; give another folder",
    errno.ENOENT: "the folder was removed; give another one",
}


def absolute(folder: str | os.PathLike[str]) -> Path:
    """Returns the absolute path, which Orbax requires and which stays valid after a ``chdir``.

    Raises:
      ValueError: Orbax would write the arrays to another folder.
    """
    path = storage.as_path(folder)
    path = path if storage.scheme_of(path) else path.expanduser().absolute()
    if "\\" in path.as_posix():
        raise ValueError(
            f"{path} has a backslash, which Orbax takes for a slash when it saves checkpoints; use "
            "a folder without one."
        )
    return path


def check_only_checkpoints(folder: Path) -> None:
    """Raises ``ValueError`` if the folder contains anything but checkpoints of this library."""
    names = _list_names(folder)
    if not names or _MARKER in names:
        return
    ours = {str(step) for step in complete_steps(folder)}  # copied without the marker file
    names = [name for name in names if name not in ours and not name.startswith(".")]
    if names and not (folder / _MARKER).is_file():  # process 0 may have written it meanwhile
        raise ValueError(
            f"{folder} contains other files than checkpoints of jdml: {abridged(names, 5)}. "
            "Use a new or empty folder; nothing was written."
        )


def _list_names(folder: Path) -> list[str]:
    """Returns the names in a folder, and none if the storage reports that it is missing."""
    storage.refresh(folder)
    try:
        return sorted(entry.name for entry in folder.iterdir())
    except FileNotFoundError:
        return []
    except NotADirectoryError:
        if not folder.is_file():  # the path is below a file
            return []
        message = "checkpoints need a folder, and this is a file"
        raise NotADirectoryError(errno.ENOTDIR, message, str(folder)) from None


def probe(folder: Path) -> None:
    """Creates the folder, and saves and reads a tiny array there before training starts.

    Each process does this on its own, because hosts may differ in their mounts and accounts.

    Raises:
      OSError: the folder cannot be created or written, or the disk is full. The error has the path.
    """
    storage.check_writable(folder)
    # Asking for the rank would open the devices, after which the processes could not connect.
    has_rank = has_opened_devices() or jax.distributed.is_initialized()
    writes_marker = not has_rank or this_host().process_id == 0
    try:
        _save_trial(folder / f".probe-{uuid.uuid4().hex[:12]}")
        if writes_marker and not (folder / _MARKER).is_file():
            storage.replace_text(folder / _MARKER, _MARKER_TEXT)
    except (OSError, ValueError) as error:  # TensorStore raises ValueError for every failure
        raise make_os_error(error, "cannot write checkpoints", folder) from error


def _save_trial(path: Path) -> None:
    from jdml.train.saving import orbax  # Orbax takes half a second to import.

    try:
        orbax.write_trial_array(path)
        if not storage.scheme_of(path):  # as Orbax commits a step there
            path = path.rename(f"{path}-finished")
        orbax.check_trial_array(path)
    finally:
        with contextlib.suppress(OSError):  # a hidden folder does no harm
            storage.remove(path)


def complete_steps(folder: Path, limit: int | None = None) -> list[int]:
    """Returns the steps that were fully written and have a record, in ascending order.

    With ``limit``, only so many of the newest are returned, and older ones cost no request.
    """
    previous = None
    while True:
        listed = list_step_numbers(folder)[::-1]
        complete = list(itertools.islice((n for n in listed if is_complete(folder, n)), limit))
        # A run may have replaced a listed step by a newer one meanwhile, so look again.
        if complete == listed[:limit] or (listed, complete) == previous:
            return complete[::-1]
        previous = listed, complete


def latest_step(folder: Path) -> int | None:
    """Returns the newest complete step, or ``None``."""
    return max(complete_steps(folder, limit=1), default=None)


def is_complete(folder: Path, step: int) -> bool:
    """Checks whether a step was fully written, has a record, and is not being removed."""
    return is_finished(folder, step) and record_path(folder, step).is_file()


def broken_steps(folder: Path) -> list[int]:
    """Returns steps after the newest complete one that have no record, ascending.

    The folder of a step gets its name only after its record is written, so the record was lost
    later, for example by an incomplete copy. Older steps without a record are not listed: they were
    being deleted when the process ended, and the next save removes them. In a bucket, a folder with
    a step's name and other files is listed too, because saving that step would remove it.
    """
    return [
        step
        for step in _list_later_steps(folder)
        if _has_lost_record(folder, step) or foreign_files(folder, step)
    ]


def _has_lost_record(folder: Path, step: int) -> bool:
    # A run may finish or remove the step meanwhile, so it must be finished before and after.
    return (
        is_finished(folder, step)
        and not record_path(folder, step).is_file()
        and is_finished(folder, step)
    )


def _list_later_steps(folder: Path) -> list[int]:
    """Returns the numbered entries after the newest complete step."""
    listed, newest = list_step_numbers(folder), latest_step(folder)
    return [step for step in listed if newest is None or step > newest]


def foreign_files(folder: Path, step: int) -> list[str]:
    """Returns the non-hidden names in a step's folder that do not belong to a checkpoint."""
    step_folder = folder / str(step)
    if step_folder.is_file():
        return [step_folder.name]
    try:
        names = [entry.name for entry in storage.list_folder(step_folder)]
    except FileNotFoundError:  # its run may remove it at any time
        return []
    visible = [name for name in names if not name.startswith(".")]
    return sorted(name for name in visible if name.partition(_UNFINISHED)[0] not in _STEP_ENTRIES)


def list_step_numbers(folder: Path) -> list[int]:
    """Returns the numbers of all entries that are named like a step, in ascending order."""
    return sorted(int(name) for name in _list_names(folder) if re.fullmatch("0|[1-9][0-9]*", name))


def is_finished(folder: Path, step: int) -> bool:
    """Checks whether a step's save has ended, and its removal has not begun."""
    storage.refresh(folder)
    path = folder / str(step)
    return (path / _COMMITTED if storage.scheme_of(folder) else path).exists()


def record_path(folder: Path, step: int) -> Path:
    """Returns the path of a step's metadata file."""
    return folder / str(step) / "record" / RECORD_FILE


def arrays_path(folder: Path, step: int) -> Path:
    """Returns the path of a step's arrays."""
    return folder / str(step) / "state"


def set_aside(folder: Path, steps: Iterable[int]) -> None:
    """Renames damaged steps to ``damaged-<step>``, so that these steps can be saved again."""
    for step in steps:
        names = (f"damaged-{step}" + (f"-{n}" if n > 1 else "") for n in itertools.count(1))
        free = next(name for name in names if not (folder / name).exists())
        storage.rename(folder / str(step), folder / free)


def remove_step(folder: Path, step: int) -> None:
    """Deletes a step. It first stops counting as finished, so that no reader finds it damaged."""
    path = folder / str(step)
    if storage.scheme_of(folder):
        (path / _COMMITTED).unlink(missing_ok=True)
        storage.remove(path)
    elif path.is_symlink():
        path.unlink()
    else:
        storage.remove(path.rename(f"{path}{_UNFINISHED}-{secrets.token_hex(4)}"))


def remove_unfinished(folder: Path, step: int) -> None:
    """Deletes the files of a failed save of this step, which would take space on a full disk."""
    if storage.scheme_of(folder):
        return  # buckets are never full, and the next save removes the files
    for leftover in folder.glob(f"{step}{_UNFINISHED}*"):
        shutil.rmtree(leftover, ignore_errors=True)


def remove_interrupted(folder: Path) -> None:
    """Deletes what interrupted saves have left, and on a disk also interrupted removals."""
    if not storage.scheme_of(folder):
        for leftover in folder.glob(f"[0-9]*{_UNFINISHED}*"):
            storage.remove(leftover)
        return
    for step in _list_later_steps(folder):
        if not is_finished(folder, step) and not foreign_files(folder, step):
            storage.remove(folder / str(step))


def check_shared(folder: Path) -> None:
    """Checks that a small file written by process 0 is visible to all others.

    Every process must call this function.

    Raises:
      OSError: some processes do not see the file. All processes raise it, with their numbers.
    """
    if jax.process_count() == 1 or storage.scheme_of(folder):
        return

    def create_file() -> str:
        name = f".seen-{secrets.token_hex(8)}"
        (folder / name).touch()
        return name

    # The others look only when the file exists, because NFS remembers that a file was missing.
    file = folder / run_on_rank0(create_file)
    deadline = time.monotonic() + VISIBILITY_TIMEOUT
    while not (seen := file.exists()) and time.monotonic() < deadline:
        time.sleep(0.2)
        storage.refresh(folder)
    ranks = [str(rank) for rank, sees in enumerate(all_gather(seen)) if not sees]
    if jax.process_index() == 0:
        file.unlink(missing_ok=True)
    if failed_ranks := ", ".join(ranks[:8]):
        raise OSError(
            f"process {failed_ranks} of {jax.process_count()} does not see what process 0 writes "
            f"to {folder}: the processes do not share this folder. Give all the same absolute "
            "path, on a network file system or in a bucket if they run on several machines."
        )


def make_os_error(error: Exception, what: str, path: Path) -> OSError:
    """Returns an ``OSError`` for ``path`` with the message ``what`` and the root cause's errno."""
    cause = root_cause(error)
    number = _error_number(cause)
    if number is None or storage.scheme_of(path):  # a service's message says more than an errno
        return OSError(errno.EIO, f"{what}: {format_error(cause)}", str(path))
    hint = f"; {HINTS[number]}" if number in HINTS else ""
    return OSError(number, f"{what}: {os.strerror(number)}{hint}", str(path))


def root_cause(error: BaseException) -> BaseException:
    """Returns the first error in the chain of causes that has an errno, or else the last one.

    Orbax wraps the errors that explain a failure in errors of its own.
    """
    chain = _list_causes(error)
    return next((e for e in chain if _error_number(e) is not None), chain[-1])


def _list_causes(error: BaseException) -> list[BaseException]:
    chain = [error]
    while (inner := chain[-1].__cause__ or chain[-1].__context__) and inner not in chain:
        chain.append(inner)
    return chain


def find_storage_failure(
    error: BaseException, handled: BaseException | None = None
) -> BaseException | None:
    """Returns the cause of a failed read, if it is that the storage has refused or not answered.

    Only other errors show that files are missing, or that their bytes are wrong. ``handled`` is an
    unrelated error that the caller was handling when the read began.
    """
    causes = itertools.takewhile(lambda cause: cause is not handled, _list_causes(error))
    return next(filter(_is_storage_failure, causes), None)


def _is_storage_failure(error: BaseException) -> bool:
    if isinstance(error, OSError):
        return not isinstance(error, storage.MISSING)
    return bool(_FAILED_READ.search(str(error))) or _error_number(error) not in _NO_FAILURE


def format_error(error: BaseException) -> str:
    """Returns the error's type and message on one line of limited length."""
    text = " ".join(str(error).split())
    return f"{type(error).__name__}: {text[:400]}{'…' if len(text) > 400 else ''}"


def _error_number(error: BaseException) -> int | None:
    if isinstance(error, OSError) and error.errno:
        return error.errno
    # TensorStore, which writes the files, gives the error number only in its message.
    match = re.search(r"os_error_code='(\d+)'", str(error))
    return int(match[1]) if match else None
