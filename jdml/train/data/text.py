"""Reads text as bytes, each a token, from a file, a folder or Python's standard library."""

import codecs
import contextlib
import errno
import os
import sysconfig
import warnings
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import numpy as np
import numpy.typing as npt

from jdml.partition.sources.files import (
    first_bytes,
    read_utf8,
    stands_as_text,
    without_compression,
)
from jdml.runtime.storage import fetched, scheme_of

Bytes = npt.NDArray[np.uint8]

SUFFIXES = (".txt", ".md", ".rst", ".tex", ".html", ".json", ".csv", ".py", ".c", ".h", ".cc")

# Tests are left out because they contain unusual bytes and long tables; the other folders because
# they differ between machines with the same Python version.
_NOT_LIBRARY = frozenset(
    {"test", "tests", "idle_test", "site-packages", "dist-packages", "__pycache__", "lib-dynload"}
)
_NOT_LIBRARY_FILES = frozenset({"sitecustomize.py", "usercustomize.py", "_distutils_system_mod.py"})


def read_text(
    path: str | os.PathLike[str],
    suffixes: Sequence[str] = SUFFIXES,
    max_bytes: int | None = None,
    encoding: str | None = None,
) -> Bytes:
    """The text of a file, or of every file in a folder, joined by newlines, as UTF-8.

    Text with a byte-order mark is decoded accordingly, and files compressed with gzip, bzip2, xz or
    zstd are decompressed. Any other text is used unchanged, with a warning if it is not UTF-8. A
    file that needs no conversion is memory-mapped. A folder is read recursively, sorted by relative
    path; hidden files and folders are skipped, and links to folders are not followed.

    Args:
      path: File (any suffix) or folder. From a bucket (``gs://…``, ``s3://…``) it is copied to the
        folder of temporary files.
      suffixes: Suffixes of the files to read from a folder, such as ``(".txt",)``, which includes
        ``.TXT`` and ``.txt.gz``.
      max_bytes: Maximum number of bytes to read.
      encoding: Encoding of text without a byte-order mark, such as ``"cp1252"``.

    Returns:
      uint8 ``[num_bytes]``.

    Raises:
      OSError: the path does not exist or cannot be read. The error has the path.
      ValueError: the file is empty, truncated, or has another format or encoding; or the folder has
        no text files with these suffixes.
    """
    if scheme_of(path):
        with fetched(path) as copy:
            return read_text(copy, suffixes, max_bytes, encoding)
    root = Path(path).expanduser()
    if not root.exists():
        raise FileNotFoundError(
            errno.ENOENT, "no such text file or folder; give the path of one that exists", str(root)
        )
    if root.is_file():
        return _map_file(root, max_bytes, encoding)
    wanted = tuple(s if s.startswith(".") else f".{s}" for s in suffixes)
    others: Counter[str] = Counter()

    def keep(name: str) -> bool:
        if _hidden(name):
            return False
        suffix = without_compression(name).suffix.lower()
        if suffix not in wanted:
            others[suffix or "(no suffix)"] += 1
        return suffix in wanted

    data = _join(_files(root, keep, _hidden), max_bytes, encoding)
    if not data.size:
        seen = ", ".join(f"{n} {suffix}" for suffix, n in others.most_common(5)) or "no files"
        raise ValueError(
            f"no text in {root}: looked for non-empty files ending in {' '.join(wanted)} and found "
            f"none (other files there: {seen}). Give a folder of text, or its suffixes."
        )
    return data


def standard_library(max_bytes: int = 16 << 20) -> Bytes:
    """The source of Python's standard library: about 11 MB of text that every machine has.

    It consists of the ``.py`` files under ``sysconfig.get_path("stdlib")``, sorted by relative
    path, without tests and without files that are generated when Python is built. The bytes are the
    same for the same Python version.

    Args:
      max_bytes: Maximum number of bytes to read.

    Returns:
      uint8 ``[num_bytes]``.

    Raises:
      ValueError: this Python has no library sources (a frozen or zipped interpreter).
    """
    root = Path(sysconfig.get_path("stdlib"))

    def keep(name: str) -> bool:
        generated = name in _NOT_LIBRARY_FILES or name.startswith("_sysconfigdata")
        return name.endswith(".py") and not generated

    def skip(folder: str) -> bool:
        return folder in _NOT_LIBRARY or folder.startswith("config-")

    data = _join(_files(root, keep, skip), max_bytes, None)
    if not data.size:
        raise ValueError(
            f"Python's standard library at {root} holds no .py files; give a text file or folder."
        )
    return data


def _hidden(name: str) -> bool:
    return name.startswith(".")


def _files(
    root: Path, keep: Callable[[str], bool], skip_folder: Callable[[str], bool]
) -> list[Path]:
    """The files under ``root`` whose names pass ``keep``, sorted by path."""

    def fail(error: OSError) -> None:
        raise OSError(error.errno, f"cannot list this folder: {error.strerror}", error.filename)

    found = []
    for folder, folders, names in os.walk(root, onerror=fail):
        folders[:] = [name for name in folders if not skip_folder(name)]
        found += [Path(folder, name) for name in names if keep(name)]
    # Sorted by the parts of the path, so that the order does not depend on the path separator.
    return sorted(found, key=lambda path: path.parts)


def _join(paths: Sequence[Path], max_bytes: int | None, encoding: str | None) -> Bytes:
    def contents() -> Iterator[bytes]:
        left = max_bytes
        for path in paths:
            with _named(path):
                data = read_utf8(path, encoding)
            if not data:
                continue
            data = data if data.endswith(b"\n") else data + b"\n"
            if left is not None:
                data = data[:left]
                left -= len(data)
            yield data
            if left == 0:
                return

    return np.frombuffer(b"".join(contents()), dtype=np.uint8)


def _map_file(path: Path, max_bytes: int | None, encoding: str | None) -> Bytes:
    with _named(path):
        if not path.stat().st_size:
            raise ValueError(f"the text file {path} is empty; give a file that holds text.")
        if encoding is None and stands_as_text(path):
            _warn_unless_utf8(path)
            return np.asarray(np.memmap(path, dtype=np.uint8, mode="r")[:max_bytes])
        data = np.frombuffer(read_utf8(path, encoding), np.uint8)
    if not data.size:
        raise ValueError(f"the text file {path} is empty; give a file that holds text.")
    return data[:max_bytes]


@contextlib.contextmanager
def _named(path: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise OSError(
            error.errno, f"cannot read this text file: {error.strerror}", str(path)
        ) from error


def _warn_unless_utf8(path: Path) -> None:
    start = first_bytes(path, 1 << 20)
    try:
        codecs.getincrementaldecoder("utf-8")().decode(start)  # may end within a character
    except UnicodeDecodeError as error:
        warnings.warn(
            f"{path} is not valid UTF-8 from byte {error.start} on, so its bytes are used "
            'unchanged. Pass its encoding, such as encoding="cp1252", to train on UTF-8.',
            stacklevel=4,
        )
