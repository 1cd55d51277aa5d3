"""The hidden files in which ``replacing`` writes on a disk, and the removal of abandoned ones.

A killed process leaves its draft behind. Other processes may be writing in the same folder, so a
writer holds a lock (``flock``) on its draft, which the operating system releases when it dies.
"""

import contextlib
import errno
import time
import uuid
from pathlib import Path
from typing import IO, Any

try:
    import fcntl
except ImportError:  # Windows
    fcntl = None  # type: ignore[assignment]

_UNLOCKED_SECONDS = 0.5  # a writer has no lock for a moment, after opening and before renaming
_IDLE_SECONDS = 600  # without locks, a draft is abandoned if it is unchanged for so long


def name_draft(target: Path) -> Path:
    """Returns a new path beside ``target``."""
    return target.with_name(f".jdml-{uuid.uuid4().hex[:12]}.draft")


def lock_draft(file: IO[Any]) -> None:
    """Marks an open draft as being in use, until it is closed."""
    if fcntl is not None:
        with contextlib.suppress(OSError):  # some file systems have no locks
            fcntl.flock(file, fcntl.LOCK_EX)


def remove_abandoned_drafts(folder: Path) -> None:
    """Removes the drafts in a folder whose writers have ended, as far as it is permitted."""
    if abandoned := list(filter(_is_abandoned, folder.glob(".jdml-*.draft"))):
        time.sleep(_UNLOCKED_SECONDS)
    for draft in filter(_is_abandoned, abandoned):
        with contextlib.suppress(OSError):
            draft.unlink()


def _is_abandoned(draft: Path) -> bool:
    with contextlib.suppress(OSError), draft.open("rb") as file:
        try:
            if fcntl is not None:
                fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
                return True
        except OSError as error:
            if error.errno in (errno.EWOULDBLOCK, errno.EACCES):  # the latter on SMB
                return False
        return time.time() - draft.stat().st_mtime > _IDLE_SECONDS
    return False  # it is gone, or belongs to another user
