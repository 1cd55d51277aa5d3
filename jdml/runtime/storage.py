"""One type of path for files on disks and in buckets (``gs://…``, ``s3://…``).

The path of a bucket is an ``etils.epath.Path``, which has the methods of ``pathlib.Path`` and uses
fsspec. Buckets have two limits: an object can only be written as a whole, and renaming a folder is
not atomic.
"""

import contextlib
import importlib.util
import logging
import os
import re
import shutil
import tempfile
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Any, Literal

PACKAGES = {"gs": "gcsfs", "s3": "s3fs"}
"""The package that fsspec needs for each scheme."""

_SCHEME = re.compile(r"([A-Za-z][A-Za-z0-9+.-]+):/+(?=[^/])")


def as_path(path: str | os.PathLike[str]) -> Path:
    """Converts a path; for a bucket it restores the slash that ``pathlib`` has removed.

    Raises:
      ValueError: the path has a scheme that is not in ``PACKAGES``.
    """
    text = os.fspath(path)
    found = _SCHEME.match(text)
    if found is None or (found[1] not in PACKAGES and os.path.exists(text)):
        return Path(path)
    scheme, rest = found[1], text[found.end() :]
    if scheme not in PACKAGES:
        known = " or ".join(f"{name}://" for name in PACKAGES)
        raise ValueError(
            f"{scheme}://{rest}: unknown scheme {scheme!r}; give a folder of this machine, or one "
            f"in a bucket ({known})."
        )
    from etils import epath

    made: Any = epath.Path(f"{scheme}://{rest}")
    return made


def scheme_of(path: str | os.PathLike[str]) -> str | None:
    """``"gs"`` or ``"s3"``; ``None`` for a disk."""
    found = _SCHEME.match(os.fspath(path))
    return found[1] if found and found[1] in PACKAGES else None


def refresh(path: Path) -> None:
    """Clears fsspec's cache of a bucket's folders, which other processes may have changed."""
    if scheme_of(path) and (file_system := getattr(path._backend, "fs", None)):  # type: ignore[attr-defined]
        file_system(path).invalidate_cache()


def rename(folder: Path, target: Path) -> None:
    """Renames a folder; in a bucket it moves the objects one by one."""
    if scheme_of(folder) is None:
        folder.rename(target)
        return
    import fsspec

    files, source = fsspec.core.url_to_fs(os.fspath(folder), use_listings_cache=False)
    _, destination = fsspec.core.url_to_fs(os.fspath(target), use_listings_cache=False)
    for name in files.find(source):
        files.cp_file(name, destination + name[len(source) :])
    files.rm(source, recursive=True)


def remove(folder: Path) -> None:
    """Removes a folder and its content, if it exists."""
    if scheme_of(folder) is None:
        shutil.rmtree(folder, ignore_errors=True)
        return
    import fsspec

    files, name = fsspec.core.url_to_fs(os.fspath(folder), use_listings_cache=False)
    if files.exists(name):
        files.rm(name, recursive=True)


def upload(file: Path, target: Path) -> None:
    """Copies a file to a bucket, where the object appears only when it is complete."""
    import fsspec

    files, remote = fsspec.core.url_to_fs(os.fspath(target), use_listings_cache=False)
    files.put_file(os.fspath(file), remote)
    refresh(target.parent)


@contextlib.contextmanager
def replacing(path: str | os.PathLike[str], mode: Literal["w", "wb"] = "w") -> Iterator[IO[Any]]:
    """Yields an open file that takes the place of ``path`` when the context ends without an error.

    Until then, and after an error or a crash, an earlier file is unchanged. Text is UTF-8. On a
    disk a link is followed, and the earlier file's permissions are kept.
    """
    target, encoding = as_path(path), None if mode == "wb" else "utf-8"
    if scheme_of(target):  # an open object would be stored when it is closed, also after an error
        with tempfile.TemporaryDirectory(prefix="jdml-") as place:
            with (Path(place) / "draft").open(mode, encoding=encoding) as file:
                yield file
            upload(Path(place) / "draft", target)
        return
    exists = target.exists()
    if exists and not (target.is_file() and os.access(target, os.W_OK)):
        with target.open(mode, encoding=encoding) as file:  # a device or a pipe; or an error
            yield file
        return
    target = target.resolve()
    draft = target.with_name(f".jdml-{uuid.uuid4().hex[:12]}.draft")
    try:
        with draft.open(mode, encoding=encoding) as file:
            if exists:
                with contextlib.suppress(OSError):  # some file systems have no permissions
                    shutil.copymode(target, draft)
            yield file
            file.flush()
            os.fsync(file.fileno())  # some file systems only now report a full disk
        draft.replace(target)
    except OSError as error:
        if error.filename == os.fspath(draft):
            error.filename = os.fspath(path)
        raise
    finally:
        with contextlib.suppress(OSError):
            draft.unlink()


def replace_text(path: str | os.PathLike[str], text: str) -> None:
    """Writes a text file as a whole or not at all, with :func:`replacing`."""
    with replacing(path) as file:
        file.write(text)


def check_writable(folder: Path) -> None:
    """Checks a bucket's folder by writing and removing a small object; does nothing for a disk.

    Raises:
      OSError: names in one line what is missing: a package, the bucket, credentials, permission.
        Or the path has a wildcard, with which a removal would reach other folders.
    """
    scheme = scheme_of(folder)
    if scheme is None:
        return
    _check_bucket(folder, scheme)
    probe = folder / f".probe-{uuid.uuid4().hex[:12]}"
    bucket = "/".join(os.fspath(folder).split("/")[:3])
    with _explained(folder, f"there is no bucket {bucket}"):
        probe.write_bytes(b"\0")
        refresh(folder)
        probe.unlink()


def _check_bucket(folder: Path, scheme: str) -> None:
    if importlib.util.find_spec(PACKAGES[scheme]) is None:
        raise OSError(f"{folder}: {scheme}:// needs a package: pip install {PACKAGES[scheme]}")
    if wildcard := re.search(r"[*?[]", os.fspath(folder)):
        raise OSError(f"{folder}: {wildcard[0]} is a wildcard in a bucket; use a name without it")


def file_system(folder: Path) -> tuple[Any, str]:
    """A file system of fsspec for a bucket's folder, without caches, and the folder's name in it.

    Raises:
      OSError: the scheme's package is missing, or the path has a wildcard.
    """
    import fsspec

    _check_bucket(folder, str(scheme_of(folder)))
    options = {"use_listings_cache": False, "skip_instance_cache": True}
    files, name = fsspec.core.url_to_fs(os.fspath(folder), **options)
    return files, name.rstrip("/")


@contextlib.contextmanager
def _explained(path: Path, missing: str) -> Iterator[None]:
    """Converts errors of fsspec and cloud clients to a one-line ``OSError``, without their logs."""
    log = logging.getLogger(PACKAGES[scheme_of(path) or "gs"])
    log.addFilter(_nothing)
    try:
        yield
    except Exception as error:  # the type depends on the scheme
        raise OSError(f"{path}: {refusal(error, missing) or in_one_line(error)}") from error
    finally:
        log.removeFilter(_nothing)


def _nothing(record: logging.LogRecord) -> bool:
    return False


def in_one_line(error: Exception) -> str:
    """The type and the beginning of the text of a cloud client's error."""
    return f"{type(error).__name__}: {' '.join(str(error).split())[:200]}"


def refusal(error: Exception, missing: str) -> str | None:
    """Says that something is ``missing``, or credentials or a permission; None for other errors."""
    text = in_one_line(error)
    status = re.findall(r"(?<![\w:/.-])40[134](?![\w/])", text)  # not a part of an address or a key
    if isinstance(error, FileNotFoundError) or "404" in status or "NoSuchBucket" in text:
        return f"{missing}, or this account may not see it"
    if "credentials" in text.lower() or "401" in status or "Anonymous" in text:
        return (
            "no credentials were found; log in (gcloud auth application-default login, aws "
            f"configure), or run where an account is given ({text})"
        )
    if isinstance(error, PermissionError) or "403" in status:
        return f"this account may not do that ({text})"
    return None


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
    import fsspec

    with tempfile.TemporaryDirectory(prefix="jdml-") as place:
        copy = Path(place) / source.name
        files, remote = fsspec.core.url_to_fs(os.fspath(source), use_listings_cache=False)
        with _explained(source, "there is no such file or folder"):
            files.get(remote, os.fspath(copy), recursive=files.isdir(remote))
        try:
            yield copy
        except (OSError, ValueError) as error:
            raise type(error)(str(error).replace(str(copy), str(source))) from error


@contextlib.contextmanager
def staged(folder: str | os.PathLike[str]) -> Iterator[Path]:
    """Yields a local folder to write to; for a bucket, its content is uploaded at the end."""
    target = as_path(folder)
    if scheme_of(target) is None:
        yield target
        return
    import fsspec

    with tempfile.TemporaryDirectory(prefix="jdml-") as place:
        try:
            yield Path(place)
        finally:
            files, remote = fsspec.core.url_to_fs(os.fspath(target), use_listings_cache=False)
            files.put(f"{place}/", f"{remote}/", recursive=True)
