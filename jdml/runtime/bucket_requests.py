"""Makes requests to buckets through fsspec, so that a failed one is never taken for an answer.

``FileNotFoundError`` means that the service has reported a missing object. Every other failure is
a ``StorageError`` of one line. Do not call fsspec's ``isdir``, ``isfile``, ``glob`` or ``walk``:
they return False or nothing when a request fails.
"""

import contextlib
import io
import logging
import os
import re
import tempfile
from collections.abc import Iterator
from pathlib import Path, PurePosixPath
from typing import IO, Any

PACKAGES = {"gs": "gcsfs", "s3": "s3fs"}
"""The package that fsspec needs for each scheme."""

READ_AHEAD = 4 << 20
"""Number of bytes to prefetch when an object in a bucket is read sequentially."""

# Matches "gs://", and also the "gs:/" that pathlib makes of it, but not a drive such as "C:/".
SCHEME = re.compile(r"([A-Za-z][A-Za-z0-9+.-]+):/+(?=[^/])")


class StorageError(OSError):
    """The storage has refused a request or not answered it, which says nothing about the file."""


def scheme_of(path: str | os.PathLike[str]) -> str | None:
    """Returns ``"gs"`` or ``"s3"`` for a path in a bucket, and ``None`` for a local path."""
    match = SCHEME.match(os.fspath(path))
    return match[1] if match and match[1] in PACKAGES else None


def url_of(path: str | os.PathLike[str]) -> str | None:
    """The URL of a path in a bucket, also if ``pathlib`` removed a slash; ``None`` for a disk."""
    scheme, _, rest = os.fspath(path).partition(":")
    return f"{scheme}://{PurePosixPath(rest.lstrip('/'))}" if scheme_of(path) else None


def file_system(path: str | os.PathLike[str], **options: Any) -> tuple[Any, str]:
    """Returns a bucket's fsspec file system, without a listings cache, and the path within it."""
    import fsspec

    url = url_of(path) or os.fspath(path)
    files, name = fsspec.core.url_to_fs(url, use_listings_cache=False, **options)
    return files, name.rstrip("/")


def read_info(path: str | os.PathLike[str]) -> dict[str, Any]:
    """Returns fsspec's description of an object or a folder, or ``{}`` if there is none."""
    with explained(path):
        files, name = file_system(path)
        try:
            return dict(files.info(name))
        except FileNotFoundError:
            return {}
        except PermissionError:
            # An S3 policy for the prefix "team/" refuses requests for an object named "team".
            if not files.isdir(name):
                raise
            return {"type": "directory", "size": 0}


def is_gzip_encoded(info: dict[str, Any]) -> bool:
    """Checks whether an object was uploaded as by ``gcloud storage cp -Z``.

    Its listed size is the compressed one, but a download is decompressed, and cannot have a range.
    """
    return info.get("contentEncoding") == "gzip"


def download_decoded(path: str | os.PathLike[str], target: Path) -> None:
    """Copies the whole content of a gzip-encoded object to a local file."""
    with explained(path):
        files, name = file_system(path)
        # Given headers, gcsfs makes one request instead of splitting the listed size into ranges.
        files.get_file(name, os.fspath(target), headers={"Accept-Encoding": "gzip"})


def content_size(path: str | os.PathLike[str], info: dict[str, Any]) -> int:
    """Returns the number of bytes that a reader of the object gets."""
    if not is_gzip_encoded(info):
        return int(info["size"])
    with open_object(path) as file:
        return file.seek(0, os.SEEK_END)


def open_object(path: str | os.PathLike[str], read_ahead: int = READ_AHEAD) -> IO[bytes]:
    """Opens an object for reading, and buffers about ``read_ahead`` bytes."""
    with explained(path):
        files, name = file_system(path)
        file = files.open(name, "rb", block_size=read_ahead, cache_type="readahead")
    if scheme_of(path) != "gs" or not is_gzip_encoded(file.details):
        return io.BufferedReader(_Download(path, file), min(read_ahead, 1 << 16))
    file.close()
    # An open file stays readable after its folder is removed.
    with tempfile.TemporaryDirectory(prefix="jdml-", ignore_cleanup_errors=True) as place:
        download_decoded(path, Path(place, "content"))
        return Path(place, "content").open("rb")


class _Download(io.RawIOBase):
    """An open file of fsspec, whose reads raise ``OSError`` if they fail or end early."""

    def __init__(self, path: str | os.PathLike[str], file: Any) -> None:
        self._path = path
        self._file = file

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        return int(self._file.seek(offset, whence))

    def readinto(self, buffer: Any) -> int:
        data = self._read(min(len(buffer), self._count_remaining()))
        buffer[: len(data)] = data
        return len(data)

    def readall(self) -> bytes:
        return self._read(self._count_remaining())

    def close(self) -> None:
        self._file.close()
        super().close()

    def _count_remaining(self) -> int:
        return int(max(self._file.size - self._file.tell(), 0))

    def _read(self, size: int) -> bytes:
        with explained(self._path):
            data: bytes = self._file.read(size)
        if len(data) < size:
            raise OSError(f"{url_of(self._path)}: another program has shortened the file")
        return data


@contextlib.contextmanager
def explained(
    path: str | os.PathLike[str], *, writing: bool = False, refused: type[OSError] | None = None
) -> Iterator[None]:
    """Converts errors of fsspec and cloud clients to a one-line ``OSError``, without their logs.

    Args:
      path: The file or folder in a bucket.
      writing: Whether the context creates what it needs, so that only the bucket can be missing.
      refused: The exception type for permanent errors (not found, no credentials or permission),
        so that callers can tell them from errors that are worth a retry.
    """

    def drop_record(record: logging.LogRecord) -> bool:  # one filter per call, for thread safety
        return False

    log = logging.getLogger(PACKAGES[scheme_of(path) or "gs"])
    log.addFilter(drop_record)
    try:
        yield
    except Exception as error:  # the type depends on the scheme
        url = str(url_of(path))
        missing = f"bucket {'/'.join(url.split('/')[:3])}" if writing else "such file or folder"
        text = f"{type(error).__name__}: {' '.join(str(error).split())[:200]}"
        permanent_reason = _refusal(error, text, missing)
        default_type = FileNotFoundError if isinstance(error, FileNotFoundError) else StorageError
        error_type = refused if permanent_reason and refused else default_type
        raise error_type(f"{url}: {permanent_reason or text}") from error
    finally:
        log.removeFilter(drop_record)


def _refusal(error: Exception, text: str, missing: str) -> str | None:
    """Explains a not-found, credentials or permission error; returns None for other errors."""
    # Find the HTTP status codes 401, 403 and 404, but not such digits in an address or a key.
    status = re.findall(r"(?<![\w:/.-])40[134](?![\w/])", text)
    if isinstance(error, FileNotFoundError) or "404" in status or "NoSuchBucket" in text:
        return f"there is no {missing}, or this account may not see it"
    if "credentials" in text.lower() or "401" in status or "Anonymous" in text:
        return (
            "no credentials were found; log in (gcloud auth application-default login, aws "
            f"configure), or run on a machine with a service account ({text})"
        )
    if isinstance(error, PermissionError) or "403" in status:
        return f"this account does not have permission ({text})"
    return None
