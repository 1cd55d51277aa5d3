"""Opens text files that may be compressed, begin with a byte-order mark, or be in UTF-16.

The format is detected from the first bytes of a file, not from its suffix. Files that are not text,
such as archives or pictures, are refused with a message that names their format.
"""

import bz2
import codecs
import contextlib
import errno
import gzip
import io
import lzma
import os
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Any

from jdml.partition.sources import buckets
from jdml.runtime.extras import install_command


class _Zstd(io.RawIOBase):
    """Decompresses zstd. The package's own reader takes an incomplete file for a shorter one."""

    def __init__(self, file: Any) -> None:
        try:
            import zstandard
        except ImportError:
            raise ImportError(
                f"a file compressed by zstd needs the package zstandard: {install_command('text')}"
            ) from None
        self._error = zstandard.ZstdError
        self._new_frame = zstandard.ZstdDecompressor(max_window_size=2**31).decompressobj
        self._frame = self._new_frame()
        self._ready, self._position = io.BytesIO(), 0
        self._file = file if hasattr(file, "read") else open(file, "rb")  # noqa: SIM115

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        while not (size := self._ready.readinto(buffer)):
            # Few bytes at a time, because each can stand for 32 KB.
            data = (self._frame.eof and self._frame.unused_data) or self._file.read(2048)
            if not data and self._frame.eof:
                break
            if not data:
                raise EOFError("it ends within a frame")
            if self._frame.eof:
                self._frame = self._new_frame()
            try:
                self._ready = io.BytesIO(self._frame.decompress(data))
            except self._error as error:
                raise EOFError(str(error)) from None
        self._position += size
        return size

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        """Moves forward, by decompressing what lies between."""
        target = offset + self._position * (whence == os.SEEK_CUR)
        if whence == os.SEEK_END or target < self._position:
            raise io.UnsupportedOperation("a file compressed by zstd can only be read forward")
        while self._position < target and self.read(min(target - self._position, 1 << 20)):
            pass
        return self._position

    def close(self) -> None:
        if hasattr(self, "_file"):
            self._file.close()
        super().close()


_COMPRESSED: dict[bytes, Any] = {
    b"\x1f\x8b\x08": gzip.open,
    b"BZh": bz2.open,
    b"\xfd7zXZ\x00": lzma.open,
    b"\x28\xb5\x2f\xfd": lambda file, mode: io.BufferedReader(_Zstd(file)),
}
COMPRESSED_SUFFIXES = (".gz", ".bz2", ".xz", ".zst", ".zstd")

NPY, ZIP = b"\x93NUMPY", b"PK\x03\x04"
_NO_TEXT = {
    NPY: "a NumPy array; name it .npy, and its integers are token ids",
    ZIP: "a .zip or .npz archive; unpack it, or name it .npz if it holds an array of token ids",
    b"PAR1": "a Parquet table; write its text column to a file of text",
    b"ARROW1": "an Arrow table; write its text column to a file of text",
    b"\x89HDF": "an HDF5 file; write what it holds to a file of text, or to .npy",
    b"%PDF": "a PDF document; extract its text",
    b"GGUF": "a GGUF model",
    b"SQLite format 3": "an SQLite database; write its text to a file",
    b"\x89PNG": "a picture",
    b"\xff\xd8\xff": "a picture",
    b"\x7fELF": "a program",
}
_MARKS = {  # UTF-32 first, because its mark begins with that of UTF-16
    codecs.BOM_UTF32_LE: "utf-32",
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
    codecs.BOM_UTF8: "utf-8-sig",
}


def without_compression(path: str | os.PathLike[str]) -> Path:
    """The path without a compression suffix such as ``.gz``."""
    path = Path(path)
    return path.with_suffix("") if path.suffix.lower() in COMPRESSED_SUFFIXES else path


def existing(path: str | os.PathLike[str], what: str) -> Path | str:
    """The path of a file on this machine, or the URL of one in a bucket.

    Raises:
      OSError: the file does not exist, or its bucket cannot be read. The message calls it ``what``.
    """
    url = buckets.url_of(path)
    file = Path(path).expanduser() if url is None else url
    if not (file.exists() if isinstance(file, Path) else buckets.is_file(file)):
        raise FileNotFoundError(
            errno.ENOENT, f"no such {what}; give the path of one that exists", str(file)
        )
    return file


def opened(path: str | os.PathLike[str], read_ahead: int = buckets.READ_AHEAD) -> IO[bytes]:
    """Opens a file for reading, and decompresses it if needed."""
    unpack, url = _opener(path), buckets.url_of(path)
    if url is None:
        return unpack(path, "rb")
    file = buckets.open_url(url, read_ahead)
    return file if unpack is open else unpack(file, "rb")


def read_between(path: str | os.PathLike[str], start: int, stop: int) -> bytes:
    """Bytes ``start .. stop - 1`` of a file for which :func:`has_places` is true."""
    url = buckets.url_of(path)
    if url is not None:
        return buckets.read_range(url, start, stop)
    with open(path, "rb") as file:
        file.seek(start)
        return file.read(stop - start)


def has_places(path: str | os.PathLike[str]) -> bool:
    """Whether the file can be read from any offset: it is neither compressed nor in UTF-16."""
    return _opener(path) is open and _marked(first_bytes(path)) in (None, "utf-8-sig")


def first_bytes(path: str | os.PathLike[str], number: int = 4096) -> bytes:
    """The first ``number`` bytes of the decompressed content."""
    with opened(path, read_ahead=number) as file, damage_named(path):
        return file.read(number)


def opened_text(path: str | os.PathLike[str]) -> IO[bytes]:
    """Opens a text file as UTF-8, positioned after its byte-order mark.

    A file without a byte-order mark is not decoded: its bytes are returned as they are.

    Raises:
      ValueError: the file has a known format that is not text; the message names the format and
        says what to do.
    """
    encoding = marked_encoding(path, first_bytes(path))
    if encoding == "utf-8-sig":
        file = opened(path)
        file.read(len(codecs.BOM_UTF8))
        return file
    if encoding is not None:
        with opened(path) as file, damage_named(path):
            return io.BytesIO(_to_utf8(path, file.read(), encoding))
    return opened(path)


def marked_encoding(path: str | os.PathLike[str], start: bytes) -> str | None:
    """The encoding that the byte-order mark among a text file's first bytes names, if any.

    Raises:
      ValueError: the file is not text, or is in UTF-16 without a mark.
    """
    for magic, what in _NO_TEXT.items():
        if start.startswith(magic):
            raise ValueError(f"{path} is not a text file: it is {what}.")
    encoding = _marked(start)
    if encoding is None and _looks_like_utf16(start):
        raise ValueError(
            f"{path} looks like UTF-16 without a byte-order mark: every other byte is 0. "
            "Save it as UTF-8 (iconv -f UTF-16LE -t UTF-8)."
        )
    return encoding


@contextlib.contextmanager
def damage_named(path: str | os.PathLike[str]) -> Iterator[None]:
    """Converts the errors that damaged compressed files raise to a ``ValueError`` with the path."""
    try:
        yield
    except (EOFError, gzip.BadGzipFile, zlib.error, lzma.LZMAError) as error:
        raise ValueError(
            f"{path} is a compressed file that is incomplete or damaged ({error}); copy it again."
        ) from None


def _opener(path: str | os.PathLike[str]) -> Any:
    url = buckets.url_of(path)
    with open(path, "rb") if url is None else buckets.open_url(url, 4096) as file:
        start = file.read(8)
    return next((o for magic, o in _COMPRESSED.items() if start.startswith(magic)), open)


def read_utf8(path: str | os.PathLike[str], encoding: str | None = None) -> bytes:
    """Reads the whole text of a file as UTF-8.

    Args:
      path: The file.
      encoding: Encoding of a file without a byte-order mark; ``None`` returns its bytes unchanged.

    Raises:
      ValueError: the file is not text, has another encoding, or is damaged.
    """
    with opened_text(path) as file, damage_named(path):
        data = file.read()
    marked = _marked(first_bytes(path)) is not None
    return data if encoding is None or marked else _to_utf8(path, data, encoding)


def stands_as_text(path: str | os.PathLike[str]) -> bool:
    """Whether :func:`read_utf8` returns the bytes of the file unchanged.

    Raises:
      ValueError: the file is not text.
    """
    opened_text(path).close()
    return _opener(path) is open and _marked(first_bytes(path)) is None


def _to_utf8(path: str | os.PathLike[str], data: bytes, encoding: str) -> bytes:
    try:
        return data.decode(encoding).encode()
    except LookupError:
        raise ValueError(
            f"{path}: unknown encoding {encoding!r}; expected one such as cp1252."
        ) from None
    except UnicodeDecodeError as error:
        raise ValueError(
            f"{path} is not valid {encoding}: byte {error.start}, {error.reason}. Save it as UTF-8."
        ) from None


def _marked(start: bytes) -> str | None:
    return next((name for mark, name in _MARKS.items() if start.startswith(mark)), None)


def _looks_like_utf16(start: bytes) -> bool:
    even, odd = start[::2], start[1::2]
    zeros = (even.count(0) / max(1, len(even)), odd.count(0) / max(1, len(odd)))
    return len(start) > 8 and max(zeros) > 0.5 and min(zeros) < 0.05
