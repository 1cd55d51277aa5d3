"""An object store in a folder. Hard links provide the atomic create-if-absent write."""

import contextlib
import errno
import os
import uuid
from pathlib import Path

from jdml.islands.store.base import Store, UnusableError
from jdml.runtime import storage
from jdml.runtime.time_limits import seconds_left

_PERMANENT_ERRORS = {
    errno.EACCES,
    errno.EPERM,
    errno.EROFS,
    errno.ENOTSUP,
    errno.EEXIST,
    errno.ENOTDIR,
}
_NO_LINKS = {errno.ENOSYS, errno.ENOTSUP, errno.EOPNOTSUPP, errno.EPERM, errno.EMLINK, errno.EXDEV}


class FolderStore(Store):
    """A folder on a disk or a network file system, which must have hard links."""

    is_local = True

    def __init__(self, root: Path) -> None:
        super().__init__(str(root))
        self._root = root.absolute()
        self._has_job = False  # whether the job's run.json has ever been seen

    def prepare(self) -> None:
        try:
            self._request(lambda: self._root.mkdir(parents=True, exist_ok=True), "creating", "")
            super().prepare()
        except OSError as error:
            if error.errno not in _PERMANENT_ERRORS:
                raise
            raise UnusableError(
                f"{self.name}: {error.strerror}; islands need a folder in which they can create "
                "files and hard links"
            ) from error

    def _is_unsupported(self, error: OSError) -> bool:
        return error.errno in _NO_LINKS

    def _check_there(self) -> None:
        """Keeps a file system that is no longer mounted from being taken for an empty store."""
        had_job = self._has_job  # read first, because another thread may see the job's creation
        if (self._root / "run.json").exists():
            self._has_job = True
        elif had_job:
            raise OSError(f"{self.name} has disappeared")

    def _current(self, key: str) -> Path:
        """The path of a key, after refreshing this machine's cache of its folder."""
        self._check_there()
        storage.refresh((self._root / key).parent)
        return self._root / key

    def _get(self, key: str) -> bytes | None:
        try:
            try:
                return self._current(key).read_bytes()
            except OSError as error:
                if error.errno != errno.ESTALE:  # NFS: replaced or deleted while it was read
                    raise
                return self._current(key).read_bytes()
        except FileNotFoundError, NotADirectoryError, IsADirectoryError:
            self._check_there()
            return None
        except PermissionError as error:
            raise UnusableError(f"{self.name}/{key}: {error.strerror}") from error

    def _put(self, key: str, data: bytes, once: bool) -> None:
        """Writes atomically. With ``once``, raises ``FileExistsError`` if the key exists."""
        target = self._current(key)
        for folder in reversed(Path(key).parents[:-1]):  # never the root
            (self._root / folder).mkdir(exist_ok=True)
        draft = target.with_name(f".{uuid.uuid4().hex[:12]}.draft")
        try:
            with draft.open("wb") as file:
                file.write(data)
                file.flush()
                os.fsync(file.fileno())
            # Raises after a timeout: an abandoned write must not replace a later one.
            seconds_left()
            (os.link if once else os.replace)(draft, target)
        finally:
            draft.unlink(missing_ok=True)

    def _names(self, folder: str) -> list[str]:
        try:
            return os.listdir(self._current(folder))
        except FileNotFoundError, NotADirectoryError:
            self._check_there()
            return []

    def _remove(self, folder: str) -> None:
        storage.remove(path := self._current(folder))
        # Also remove the parent (a round's folder) if it is now empty, as a bucket would.
        if folder.count("/") > 1:
            with contextlib.suppress(OSError):
                path.parent.rmdir()

    def _delete(self, key: str) -> None:
        with contextlib.suppress(FileNotFoundError, NotADirectoryError):
            self._current(key).unlink()
