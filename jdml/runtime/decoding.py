"""Reads a text file as UTF-8 bytes, as blocks or as lines, whatever its encoding.

Files that are not text, such as archives or images, raise an error that names their format.
"""

from __future__ import annotations

import codecs
import contextlib
import functools
import io
import os
from collections.abc import Iterator
from typing import IO, cast

from jdml.runtime.data_files import NPY, first_bytes, is_compressed, opened

SUFFIXES = (".txt", ".md", ".rst", ".tex", ".html", ".json", ".csv", ".py", ".c", ".h", ".cc")
"""Suffixes of the files in a folder that are treated as text."""

MAX_LINE = 1 << 25
"""Maximum number of characters in a line, or in a row of a table."""

_BLOCK = 1 << 17
_NO_TEXT = {
    NPY: "a NumPy array; name it .npy, and its integers are token ids",
    b"PK\x03\x04": "a .zip or .npz archive; unpack it, or name it .npz if it holds token ids",
    b"\xd0\xcf\x11\xe0": "an office document; save it as .csv or .txt",
    b"PAR1": "a Parquet table; write its text column to a file of text",
    b"ARROW1": "an Arrow table; write its text column to a file of text",
    b"\x89HDF": "an HDF5 file; write what it holds to a file of text, or to .npy",
    b"%PDF": "a PDF document; extract its text",
    b"GGUF": "a GGUF model",
    b"SQLite format 3": "an SQLite database; write its text to a file",
    b"\x89PNG": "an image",
    b"\xff\xd8\xff": "an image",
    b"\x7fELF": "a program",
}
_MARKS = {  # UTF-32 first, because its mark begins with that of UTF-16
    codecs.BOM_UTF32_LE: "utf-32",
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
    codecs.BOM_UTF8: "utf-8-sig",
}


def text_start(path: str | os.PathLike[str], encoding: str | None = None) -> int | None:
    """Returns the byte offset of the text; None if the file needs decoding or decompression.

    Raises:
      ValueError: the file is not text.
    """
    start = _utf8_start(path, encoding)
    return None if is_compressed(path) else start


@contextlib.contextmanager
def opened_utf8(path: str | os.PathLike[str], encoding: str | None = None) -> Iterator[IO[bytes]]:
    """Opens a text file as UTF-8, positioned after its byte-order mark.

    Without a mark and an ``encoding``, the bytes are taken as they are, also if they are not valid.

    Raises:
      ValueError: as for :func:`text_blocks`.
    """
    start = _utf8_start(path, encoding)
    if start is None:
        yield io.BytesIO(b"".join(block.encode() for block in text_blocks(path, encoding)))
        return
    with opened(path) as file:
        file.read(start)
        yield file


def text_blocks(path: str | os.PathLike[str], encoding: str | None = None) -> Iterator[str]:
    """Yields the text of a file in blocks; a byte-order mark overrides ``encoding``.

    The file may be on a disk or in a bucket.

    Raises:
      ValueError: the file is not text, is damaged, or has another encoding; names the line.
    """
    with _opened_for_peeking(path) as file:
        encoding = _choose_encoding(path, file.peek(), encoding) or "UTF-8"
        blocks = iter(functools.partial(file.read, _BLOCK), b"")
        line = 1
        try:
            for text in codecs.iterdecode(blocks, encoding):
                yield text
                line += text.count("\n")
        except UnicodeError as error:
            raise _not_valid(path, encoding, line, error) from None


def lines(path: str | os.PathLike[str], encoding: str | None, newline: str) -> Iterator[str]:
    """Yields the lines of a text file with their endings; ``newline`` is as for ``open``.

    Raises:
      ValueError: as for :func:`text_blocks`; or a line has more than ``MAX_LINE`` characters.
    """
    with _opened_for_peeking(path) as file:
        encoding = _choose_encoding(path, file.peek(), encoding) or "UTF-8"
        number = 1
        try:
            with io.TextIOWrapper(file, encoding, newline=newline) as text:
                while line := text.readline(MAX_LINE + len("\r\n")):
                    if len(line) > MAX_LINE and len(line.rstrip("\r\n")) > MAX_LINE:
                        raise too_long(f"{path}, line {number}")
                    yield line
                    number += 1
        except UnicodeError as error:
            raise _not_valid(path, encoding, number, error) from None


@contextlib.contextmanager
def _opened_for_peeking(
    path: str | os.PathLike[str],
) -> Iterator[io.BufferedReader[io.RawIOBase]]:
    with opened(path) as raw, io.BufferedReader(cast(io.RawIOBase, raw)) as file:
        yield file


def too_long(where: str) -> ValueError:
    """The error for a row that exceeds ``MAX_LINE``."""
    return ValueError(
        f"{where}: a row may have at most {MAX_LINE:,} characters, and this one has more. Write "
        "one row in each line, or save a long text as a .txt file, whose length has no limit."
    )


def _not_valid(
    path: str | os.PathLike[str], encoding: str, line: int, error: UnicodeError
) -> ValueError:
    """The error for bytes that cannot be decoded, in a block that begins within ``line``."""
    if isinstance(error, UnicodeDecodeError):
        line += error.object[: error.start].count(b"\n")
    return ValueError(
        f"{path} is not valid {encoding}: line {line}, {getattr(error, 'reason', error)}. Save it "
        "as UTF-8, or name its encoding (--data-encoding), such as cp1252."
    )


def _utf8_start(path: str | os.PathLike[str], encoding: str | None) -> int | None:
    """The length of the byte-order mark of UTF-8, or 0; None if the file is to be decoded."""
    start = first_bytes(path)
    encoding = _choose_encoding(path, start, encoding)
    if start.startswith(codecs.BOM_UTF8):
        return len(codecs.BOM_UTF8)
    return None if encoding else 0


def _choose_encoding(
    path: str | os.PathLike[str], start: bytes, encoding: str | None
) -> str | None:
    """Returns the encoding of the byte-order mark in ``start``, or else ``encoding``.

    Raises:
      ValueError: the file is not text, or looks like UTF-16 without a mark; or ``encoding`` is
        unknown.
    """
    if os.fspath(path).lower().endswith((".xlsx", ".xlsm", ".ods", ".docx", ".odt")):  # zip files
        raise ValueError(f"{path} is an office document; save it as .csv or .txt.")
    for magic, what in _NO_TEXT.items():
        if start.startswith(magic):
            raise ValueError(f"{path} is not a text file: it is {what}.")
    for mark, marked_encoding in _MARKS.items():
        if start.startswith(mark):
            return marked_encoding
    try:
        is_wide = b"\0" in "a".encode(encoding or "UTF-8")
    except LookupError:
        raise ValueError(
            f"{path}: unknown encoding {encoding!r}; expected one such as cp1252."
        ) from None
    # In UTF-16, ASCII characters have zeros in either the even or the odd bytes.
    zeros = [half.count(0) / max(1, len(half)) for half in (start[:4096:2], start[1:4096:2])]
    if not is_wide and len(start) > 8 and max(zeros) > 0.5 and min(zeros) < 0.05:
        raise ValueError(
            f"{path} looks like UTF-16 without a byte-order mark: every other byte is 0. "
            "Save it as UTF-8 (iconv -f UTF-16LE -t UTF-8)."
        )
    return encoding


def as_typed(text: str, name: str) -> str:
    """Repairs command-line or piped text: bytes that the locale cannot decode are read as UTF-8."""
    try:
        return text.encode(errors="surrogateescape").decode()
    except UnicodeError:
        raise ValueError(f"{name} is neither UTF-8 nor in the locale's encoding.") from None
