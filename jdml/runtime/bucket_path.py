"""The path of a file or folder in a bucket, which jdml uses and passes to Orbax."""

import contextlib
import datetime
import errno
import fnmatch
import io
import os
from collections.abc import Iterator
from typing import IO, Any, Self

from etils.epath import gpath, stat_utils

from jdml.runtime.bucket_requests import (
    content_size,
    explained,
    file_system,
    open_object,
    read_info,
    scheme_of,
)


class BucketPath(gpath.PosixGPath):
    """A path of etils that caches no listing, and raises ``OSError`` if a request fails.

    With etils's own paths, an outage looks like a missing folder or an empty one.
    """

    def exists(self) -> bool:
        return bool(read_info(self))

    def is_dir(self) -> bool:
        return read_info(self).get("type") == "directory"

    def is_file(self) -> bool:
        return read_info(self).get("type") == "file"

    def stat(self) -> stat_utils.StatResult:
        if not (info := read_info(self)):
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), str(self))
        modified = info.get("mtime") or info.get("LastModified")
        return stat_utils.StatResult(
            is_directory=info["type"] == "directory",
            length=content_size(self, info),
            mtime=int(modified.timestamp()) if isinstance(modified, datetime.datetime) else 0,
        )

    def iterdir(self) -> Iterator[Self]:
        with explained(self):
            files, name = file_system(self)
            entries = files.ls(name, detail=True)
        if [(entry["name"], entry["type"]) for entry in entries] == [(name, "file")]:
            raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR), str(self))
        # Web consoles and gcsfuse represent a folder by an empty object "NAME/", which is listed.
        paths = {entry["name"].rstrip("/") for entry in entries} - {name}
        return (self / path.rpartition("/")[2] for path in sorted(paths))

    def glob(self, pattern: str) -> Iterator[Self]:
        first, _, rest = pattern.partition("/")
        with contextlib.suppress(FileNotFoundError, NotADirectoryError):
            for entry in self.iterdir():
                if fnmatch.fnmatchcase(entry.name, first):
                    yield from entry.glob(rest) if rest else [entry]

    def open(
        self,
        mode: str = "r",
        encoding: str | None = None,
        errors: str | None = None,
        **options: Any,
    ) -> IO[Any]:
        if mode == "rb":
            return open_object(self)
        if mode == "r":
            return io.TextIOWrapper(open_object(self), encoding or "utf-8", errors)
        return super().open(mode, encoding=encoding, errors=errors, **options)

    def write_bytes(self, data: bytes) -> int:
        with explained(self, writing=True):
            return super().write_bytes(data)

    def write_text(self, data: str, encoding: str | None = None, errors: str | None = None) -> int:
        return self.write_bytes(data.encode(encoding or "utf-8", errors or "strict"))

    def mkdir(self, mode: int | None = None, parents: bool = False, exist_ok: bool = False) -> None:
        """Does nothing, as a folder is only a prefix. s3fs would try to create the bucket."""

    def replace(self, target: str | os.PathLike[str]) -> Self:
        """Moves a file within the bucket."""
        with explained(self):
            files, name = file_system(self)
            files.mv(name, file_system(target)[1])
        return type(self)(target)

    def unlink(self, missing_ok: bool = False) -> None:
        with _allowing_missing(missing_ok), explained(self):
            files, name = file_system(self)
            files.rm_file(name)

    def rmtree(self, missing_ok: bool = False) -> None:
        with _allowing_missing(missing_ok), explained(self):
            files, name = file_system(self)
            files.rm(name, recursive=True)
            # S3 reports a refusal for each object of a request, and s3fs does not read these.
            for remaining in files.find(name) if scheme_of(self) == "s3" else ():
                files.rm_file(remaining)


def _allowing_missing(missing_ok: bool) -> contextlib.AbstractContextManager[None]:
    return contextlib.suppress(FileNotFoundError) if missing_ok else contextlib.nullcontext()
