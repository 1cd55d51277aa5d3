"""One type of path for files on disks and in buckets (``gs://…``, ``s3://…``).

The path of a bucket is a ``BucketPath``, which has the methods of ``pathlib.Path``. Buckets have
two limits: an object can only be written as a whole, and renaming a folder is not atomic.

A path is absent only if the storage says so, by an error in ``MISSING``. Any other ``OSError`` is a
failure of the storage, from which nothing follows about the file.
"""

from __future__ import annotations

import contextlib
import importlib.util
import io
import os
import re
import shutil
import tempfile
import uuid
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any, Literal

from jdml.runtime import bucket_requests
from jdml.runtime.bucket_requests import PACKAGES as PACKAGES
from jdml.runtime.bucket_requests import READ_AHEAD as READ_AHEAD
from jdml.runtime.bucket_requests import StorageError as StorageError
from jdml.runtime.bucket_requests import explained as explained
from jdml.runtime.bucket_requests import file_system as file_system
from jdml.runtime.bucket_requests import scheme_of as scheme_of
from jdml.runtime.bucket_requests import url_of as url_of
from jdml.runtime.drafts import lock_draft, name_draft, remove_abandoned_drafts

if TYPE_CHECKING:
    from etils import epath

MISSING = (FileNotFoundError, NotADirectoryError, IsADirectoryError)
"""The errors which show that a path does not lead to a file."""

UPLOAD_PART = 64 << 20
"""Number of bytes in each request of an upload. S3 allows 10,000 of them for one object."""

CommitHook = Callable[[], contextlib.AbstractContextManager[object]]

_VERSIONS = ("generation", "ETag", "mtime", "created")  # metadata that changes with the content

# If TensorFlow is installed, as on Colab, etils gives it all buckets, although it cannot reach S3.
# etils reads the variable once, when the first path is used.
os.environ.setdefault("EPATH_USE_TF", "0")


def as_path(path: str | os.PathLike[str]) -> Path:
    """Converts a path; for a bucket it restores the slash that ``pathlib`` has removed.

    Raises:
      ValueError: the path has a scheme that is not in ``PACKAGES``.
    """
    text = os.fspath(path)
    match = bucket_requests.SCHEME.match(text)
    if match is None or (match[1] not in PACKAGES and os.path.exists(text)):
        return Path(path)
    scheme, rest = match[1], text[match.end() :]
    if scheme not in PACKAGES:
        known = " or ".join(f"{name}://" for name in PACKAGES)
        raise ValueError(
            f"{scheme}://{rest}: unknown scheme {scheme!r}; give a folder of this machine, or one "
            f"in a bucket ({known})."
        )
    from jdml.runtime.bucket_path import BucketPath  # etils takes a while to import

    bucket_path: Any = BucketPath(f"{scheme}://{rest}")
    return bucket_path


def as_epath(path: str | os.PathLike[str]) -> epath.Path:
    """Replaces ``epath.Path(path)``, whose paths in buckets take a failed request for an answer."""
    from etils import epath

    return epath.Path(as_path(path) if scheme_of(path) else path)


def open_file(path: str | os.PathLike[str], read_ahead: int = READ_AHEAD) -> IO[bytes]:
    """Opens a file for reading; for a bucket, about ``read_ahead`` bytes are buffered."""
    if scheme_of(path) is None:
        return open(path, "rb")
    return bucket_requests.open_object(path, read_ahead)


def read_between(path: str | os.PathLike[str], start: int, stop: int) -> bytes:
    """Bytes ``start .. stop - 1`` of a file, in one request; fewer if the file ends before."""
    if scheme_of(path) is None:
        with open(path, "rb") as file:
            file.seek(start)
            return file.read(stop - start)
    try:
        with explained(path):
            files, name = file_system(path)
            data = bytes(files.cat_file(name, start=start, end=stop)) if start < stop else b""
    except OSError:
        _check_has_ranges(path)
        raise
    if len(data) != max(stop - start, 0):
        _check_has_ranges(path)
    return data


def _check_has_ranges(path: str | os.PathLike[str]) -> None:
    if scheme_of(path) == "gs" and bucket_requests.is_gzip_encoded(bucket_requests.read_info(path)):
        raise OSError(
            f"{url_of(path)} has Content-Encoding: gzip, so it cannot be read in parts; upload it "
            "without -Z."
        )


def read_blocks(path: Path, start: int, stop: int) -> Iterator[bytes]:
    """Yields bytes ``start .. stop - 1`` in blocks; raises ``OSError`` if the file is shorter."""
    for position in range(start, stop, READ_AHEAD):
        end = min(position + READ_AHEAD, stop)
        if len(block := read_between(path, position, end)) < end - position:
            raise OSError(f"{path}: another program has shortened the file")
        yield block


def size_of(url: str | os.PathLike[str]) -> int | None:
    """The size of a file on a disk or in a bucket; None if there is no such file."""
    if scheme_of(url) is None:
        return os.path.getsize(url) if Path(url).is_file() else None
    info = bucket_requests.read_info(url)
    return bucket_requests.content_size(url, info) if info.get("type") == "file" else None


def list_folder[AnyPath: (Path, epath.Path)](folder: AnyPath) -> list[AnyPath]:
    """Returns a folder's files and subfolders, sorted."""
    return sorted(folder.iterdir())


def list_files(url: str) -> dict[str, tuple[int, str]]:
    """Returns ``{relative path: (stored size, version)}`` for all files below a URL.

    If the URL is itself a file, the only key is ``""``.
    """
    return {
        name: (info["size"], str(next(filter(None, map(info.get, _VERSIONS)), "")))
        for name, info in _find_objects(url).items()
    }


def _find_objects(url: str | os.PathLike[str]) -> dict[str, dict[str, Any]]:
    if (info := bucket_requests.read_info(url)).get("type") == "file":
        return {"": info}
    with explained(url):
        files, name = file_system(url)
        info_by_path = files.find(name, detail=True)
    return {
        path[len(name) + 1 :]: info
        for path, info in info_by_path.items()
        if info["type"] == "file" and not path.endswith("/")
    }


def refresh(folder: Path) -> None:
    """Makes an NFS client revalidate its cache of a folder's entries. Buckets have no such cache.

    The client trusts cached entries, including "no such file", until the folder's cached attributes
    expire, which takes up to a minute. Opening the folder refreshes the attributes (close-to-open
    consistency; see nfs(5)).
    """
    if scheme_of(folder):
        return
    for is_first in (True, False):
        try:
            os.close(os.open(folder, os.O_RDONLY | getattr(os, "O_DIRECTORY", 0)))
            return
        except FileNotFoundError:  # the folder's own absence may be cached
            if is_first and folder != folder.parent:
                refresh(folder.parent)
        except PermissionError, NotADirectoryError:  # the request itself tells if this matters
            return


def rename(folder: Path, target: Path) -> None:
    """Renames a folder; in most buckets it moves the objects one by one."""
    if scheme_of(folder) is None:
        folder.rename(target)
        return
    with explained(folder):
        (files, source), (_, destination) = file_system(folder), file_system(target)
        try:
            for name in files.find(source):
                if not name.endswith("/"):  # s3fs cannot copy the object that represents a folder
                    files.cp_file(name, destination + name[len(source) :])
        except NotImplementedError:  # Google's zonal buckets cannot copy, but can rename a folder
            files.mv(source, destination, recursive=True)
            return
    remove(folder)


def remove(folder: Path) -> None:
    """Removes a folder and its content, if it exists."""
    if scheme_of(folder) is None:
        shutil.rmtree(folder, ignore_errors=True)
    else:
        as_epath(folder).rmtree(missing_ok=True)


def remove_file(path: Path) -> None:
    """Removes a file, if it exists."""
    as_path(path).unlink(missing_ok=True)


def concatenate(parts: Sequence[Path], target: Path) -> None:
    """Joins objects within a bucket, atomically. On S3, all but the last need 5 MiB to 5 GiB.

    Google's zonal buckets cannot join objects. There the parts are downloaded and uploaded again,
    which is not atomic.
    """
    with explained(target):
        files, name = file_system(target)
        try:
            files.merge(name, [file_system(part)[1] for part in parts])
        except NotImplementedError:
            _concatenate_locally(parts, target)


def _concatenate_locally(parts: Sequence[Path], target: Path) -> None:
    # The target may be one of the parts, so all are read before the upload overwrites it.
    with tempfile.TemporaryFile() as joined:
        for part in parts:
            with open_file(part) as file:
                shutil.copyfileobj(file, joined)
        joined.seek(0)
        with replacing(target, "wb") as file:
            shutil.copyfileobj(joined, file)


class _Upload(io.RawIOBase):
    """A stream to an object in a bucket, which only :meth:`commit` creates or replaces."""

    def __init__(self, target: Path) -> None:
        self._target, self._buffer = target, bytearray()
        self._remote: Any = None  # fsspec's file, once there is more than one part

    def writable(self) -> bool:
        return True

    def write(self, data: Any) -> int:
        # All parts but the last have the same size, as some S3 services require.
        taken = data[: UPLOAD_PART - len(self._buffer)]
        self._buffer += taken
        if len(self._buffer) == UPLOAD_PART:
            with explained(self._target, writing=True):
                files, name = file_system(self._target)
                self._remote = self._remote or files.open(name, "wb", block_size=UPLOAD_PART)
                self._remote.write(self._buffer)
            self._buffer.clear()
        return len(taken)

    def commit(self) -> None:
        with explained(self._target, writing=True):
            if self._remote is None:
                files, name = file_system(self._target)
                files.pipe_file(name, bytes(self._buffer))
            else:
                self._remote.write(self._buffer)
                self._remote.close()
                self._remote = None

    def close(self) -> None:
        if self._remote is not None and not self.closed:
            self._remote.closed = True  # fsspec would commit the file when it is collected
            with contextlib.suppress(OSError), explained(self._target):
                self._remote.discard()
        super().close()


@contextlib.contextmanager
def replacing(
    path: str | os.PathLike[str],
    mode: Literal["w", "wb"] = "w",
    *,
    around_commit: CommitHook = contextlib.nullcontext,
) -> Iterator[IO[Any]]:
    """Yields an open file that takes the place of ``path`` when the context ends without an error.

    Until then, and after an error or a crash, an earlier file is unchanged. Text is UTF-8. On a
    disk a link is followed, and the earlier file's permissions are kept. For a bucket the data is
    streamed without a local copy, so the file cannot seek. The context ``around_commit()``
    encloses only the last action, which replaces the file.
    """
    target = as_path(path)
    encoding = None if mode == "wb" else "utf-8"
    if scheme_of(target):
        with _Upload(target) as upload:
            binary = io.BufferedWriter(upload)
            stream: IO[Any] = io.TextIOWrapper(binary, encoding) if encoding else binary
            yield stream
            stream.flush()
            with around_commit():
                upload.commit()
        return
    exists = target.exists()
    if exists and not (target.is_file() and os.access(target, os.W_OK)):
        # Devices and pipes are written directly; for other such targets, open() raises an error.
        with target.open(mode, encoding=encoding) as file:
            yield file
        return
    target = target.resolve()
    draft = name_draft(target)
    try:
        with draft.open(mode, encoding=encoding) as file:
            lock_draft(file)
            if exists:
                with contextlib.suppress(OSError):  # some file systems have no permissions
                    shutil.copymode(target, draft)
            yield file
            file.flush()
            os.fsync(file.fileno())  # some file systems only now report a full disk
        with around_commit():
            draft.replace(target)
    except OSError as error:
        if error.filename == os.fspath(draft):
            error.filename = os.fspath(path)
        raise
    finally:
        with contextlib.suppress(OSError):
            draft.unlink()


def remove_drafts(paths: Sequence[Path]) -> None:
    """Removes what killed calls of :func:`replacing` have left.

    On a disk, these are the drafts in the folders of ``paths``. On S3 they are the unfinished
    uploads of ``paths``, which are billed until they are aborted.
    """
    for folder in {path.resolve().parent for path in paths if scheme_of(path) is None}:
        remove_abandoned_drafts(folder)
    for path in (path for path in paths if scheme_of(path) == "s3"):
        with contextlib.suppress(OSError), explained(path):  # listing needs its own permission
            files, name = file_system(path)
            bucket, _, key = name.partition("/")
            listing = files.call_s3("list_multipart_uploads", Bucket=bucket, Prefix=key)
            for upload in (x for x in listing.get("Uploads", ()) if x["Key"] == key):
                abort = {"Bucket": bucket, "Key": key, "UploadId": upload["UploadId"]}
                files.call_s3("abort_multipart_upload", **abort)


def replace_text(path: str | os.PathLike[str], text: str) -> None:
    """Writes a text file atomically, with :func:`replacing`."""
    with replacing(path) as file:
        file.write(text)


def check_writable(folder: Path) -> None:
    """Checks a bucket's folder by writing and removing a small object; does nothing for a disk.

    Raises:
      OSError: names in one line what is missing: a package, the bucket, credentials, permission.
        Or the path has a wildcard, with which a removal would reach other folders.
    """
    if scheme_of(folder) is None:
        return
    check_name(folder)
    if scheme_of(folder) == "gs" and "#" in os.fspath(folder):
        raise OSError(f"{folder}: Orbax would save to the path before the #; use a name without it")
    with explained(folder, writing=True):
        files, probe = file_system(folder / f".probe-{uuid.uuid4().hex[:12]}")
        files.pipe_file(probe, b"\0")
        files.rm_file(probe)


def check_name(folder: Path) -> None:
    """Checks, without a request, that a bucket's package is installed and its path is valid."""
    scheme = str(scheme_of(folder))
    if importlib.util.find_spec(PACKAGES[scheme]) is None:
        raise OSError(f"{folder}: {scheme}:// needs a package: pip install {PACKAGES[scheme]}")
    if wildcard := re.search(r"[*?[]", os.fspath(folder)):
        raise OSError(f"{folder}: {wildcard[0]} is a wildcard in a bucket; use a name without it")


@contextlib.contextmanager
def fetched(path: str | os.PathLike[str]) -> Iterator[Path]:
    """Yields a local path; for a bucket's file or folder, a copy that is deleted at the end.

    Memory that is mapped from the copy stays readable afterwards.

    Raises:
      OSError, ValueError: errors of the context, with the bucket's path in place of the copy's.
    """
    source = as_path(path)
    if scheme_of(source) is None:
        yield source
        return
    with tempfile.TemporaryDirectory(prefix="jdml-") as place:
        copy = Path(place) / source.name
        found = _find_objects(source)
        encoded = {name for name, info in found.items() if bucket_requests.is_gzip_encoded(info)}
        names = sorted(found.keys() - encoded)
        for name in encoded:
            bucket_requests.download_decoded(source / name, copy / name)
        with explained(source):
            if not found:
                raise FileNotFoundError
            files, remote = file_system(source)
            # Given two lists, fsspec does not expand wildcards in the names.
            objects = [f"{remote}/{name}".rstrip("/") for name in names]
            if objects:
                files.get(objects, [os.fspath(copy / name) for name in names])
        try:
            yield copy
        except (OSError, ValueError) as error:
            raise type(error)(str(error).replace(str(copy), str(source))) from error


@contextlib.contextmanager
def staged(folder: str | os.PathLike[str]) -> Iterator[Path]:
    """Yields a local folder to write to; for a bucket, its content is uploaded at the end.

    The upload also happens if the context raises an error.
    """
    target = as_path(folder)
    if scheme_of(target) is None:
        yield target
        return
    with tempfile.TemporaryDirectory(prefix="jdml-") as place:
        try:
            yield Path(place)
        finally:
            with explained(target, writing=True):
                files, remote = file_system(target)
                files.put(f"{place}/", f"{remote}/", recursive=True)
