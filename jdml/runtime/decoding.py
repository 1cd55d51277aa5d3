"""Reads a text file in blocks or in lines, as UTF-8 unless the caller names another encoding.

Files that are not text, such as archives or images, raise an error.
"""

import codecs
import contextlib
import functools
import io
import os
from collections.abc import Iterator
from typing import IO, cast

from jdml.runtime.data_files import NPY, opened

MAX_LINE = 1 << 25
"""Maximum number of characters in a line, or in a row of a table."""

_BLOCK = 1 << 17
_UTF8 = "utf-8-sig"  # skips the byte-order mark that Excel writes
_REMEDY = "Save it as UTF-8, or name its encoding (--data-encoding), such as cp1252 or utf-16."
_NO_TEXT = {
    NPY: "a NumPy array; name it .npy, and its integers are token ids",
    b"PK\x03\x04": "an archive or an office document; unpack it, or save it as .csv or .txt",
    b"%PDF": "a PDF document; extract its text",
}


def text_blocks(path: str | os.PathLike[str], encoding: str | None = None) -> Iterator[str]:
    """Yields the text of a file, on a disk or in a bucket, in blocks.

    Raises:
      ValueError: the file is not text, is damaged, or has another encoding; names the line.
    """
    with _opened_if_text(path, encoding) as file:
        blocks = iter(functools.partial(file.read, _BLOCK), b"")
        line = 1
        try:
            for text in codecs.iterdecode(blocks, encoding or _UTF8):
                yield text
                line += text.count("\n")
        except UnicodeError as error:
            raise _not_valid(path, encoding, line, error) from None


def lines(path: str | os.PathLike[str], encoding: str | None) -> Iterator[str]:
    """Yields the lines of a text file with their endings: LF, CRLF or CR.

    Raises:
      ValueError: as for :func:`text_blocks`; or a line has more than ``MAX_LINE`` characters.
    """
    with _opened_if_text(path, encoding) as file:
        number = 1
        try:
            with io.TextIOWrapper(file, encoding or _UTF8, newline="") as text:
                while line := text.readline(MAX_LINE + len("\r\n")):
                    if len(line) > MAX_LINE and len(line.rstrip("\r\n")) > MAX_LINE:
                        raise too_long(f"{path}, line {number}")
                    yield line
                    number += 1
        except UnicodeError as error:
            raise _not_valid(path, encoding, number, error) from None


@contextlib.contextmanager
def _opened_if_text(path: str | os.PathLike[str], encoding: str | None) -> Iterator[IO[bytes]]:
    with opened(path) as raw, io.BufferedReader(cast(io.RawIOBase, raw)) as file:
        start = file.peek()[:4096]
        for magic, what in _NO_TEXT.items():
            if start.startswith(magic):
                raise ValueError(f"{path} is not a text file: it is {what}.")
        try:
            has_zeros = "\0" in start.decode(encoding or _UTF8, "ignore")
        except LookupError:
            raise ValueError(
                f"{path}: unknown encoding {encoding!r}; expected one such as cp1252."
            ) from None
        if has_zeros:
            raise ValueError(f"{path} is not {encoding or 'UTF-8'} text: it has zeros. {_REMEDY}")
        yield file


def too_long(where: str) -> ValueError:
    """The error for a row that exceeds ``MAX_LINE``."""
    return ValueError(
        f"{where}: a row may have at most {MAX_LINE:,} characters, and this one has more. Write "
        "one row in each line, or save a long text as a .txt file, whose length has no limit."
    )


def _not_valid(
    path: str | os.PathLike[str], encoding: str | None, line: int, error: UnicodeError
) -> ValueError:
    """The error for bytes that cannot be decoded, in a block that begins within ``line``."""
    if isinstance(error, UnicodeDecodeError):
        line += error.object[: error.start].count(b"\n")
    reason = getattr(error, "reason", error)
    return ValueError(
        f"{path} is not valid {encoding or 'UTF-8'}: line {line}, {reason}. {_REMEDY}"
    )
