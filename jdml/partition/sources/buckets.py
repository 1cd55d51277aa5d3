"""Reads files in buckets (``gs://…``, ``s3://…``) through fsspec: whole, by range or in order."""

import contextlib
import os
from collections.abc import Iterator
from typing import IO, Any

from jdml.runtime.storage import as_path, scheme_of

READ_AHEAD = 4 << 20
"""Bytes that a file read from start to end fetches at a time, besides those asked for."""

_VERSIONS = ("generation", "ETag", "mtime", "created")  # what changes with an object's content


def url_of(path: str | os.PathLike[str]) -> str | None:
    """The URL of a path in a bucket, also if ``pathlib`` removed a slash; ``None`` for a disk."""
    return os.fspath(as_path(path)) if scheme_of(path) else None


def is_file(url: str) -> bool:
    """Whether the bucket has this file.

    Raises:
      OSError: the bucket cannot be read; the message has the URL and the cause in one line.
    """
    with _explained(url):
        files, name = _found(url)
        try:
            return bool(files.info(name)["type"] == "file")
        except FileNotFoundError:
            return False


def list_files(url: str) -> dict[str, tuple[int, str]]:
    """Size and version of each file in a folder, by its path within it; a file's own is ``""``."""
    with _explained(url):
        files, name = _found(url)
        name = name.rstrip("/")
        found = {name: files.info(name)} if files.isfile(name) else files.find(name, detail=True)
    return {
        path[len(name) + 1 :]: (
            about["size"],
            str(next(filter(None, map(about.get, _VERSIONS)), "")),
        )
        for path, about in found.items()
        if about["type"] == "file" and not path.endswith("/")
    }


def open_url(url: str, read_ahead: int = READ_AHEAD) -> IO[bytes]:
    """Opens a file for reading; memory holds about ``read_ahead`` bytes of it at a time."""
    with _explained(url):
        files, name = _found(url)
        file: IO[bytes] = files.open(name, "rb", block_size=read_ahead, cache_type="readahead")
        return file


def read_range(url: str, start: int, stop: int) -> bytes:
    """Bytes ``start .. stop - 1`` of a file, in one request; fewer if the file ends before."""
    if start == stop:
        return b""
    with _explained(url):
        files, name = _found(url)
        found: bytes = files.cat_file(name, start=start, end=stop)
        return found


def _found(url: str) -> tuple[Any, str]:
    import fsspec

    files, name = fsspec.core.url_to_fs(url, use_listings_cache=False)
    return files, name


@contextlib.contextmanager
def _explained(url: str) -> Iterator[None]:
    """Converts errors of fsspec and cloud clients, whose types vary, to an ``OSError``."""
    try:
        yield
    except Exception as error:
        reason = " ".join(str(error).split())[:200]
        kind = FileNotFoundError if isinstance(error, FileNotFoundError) else OSError
        raise kind(f"{url} cannot be read: {type(error).__name__}: {reason}") from error
