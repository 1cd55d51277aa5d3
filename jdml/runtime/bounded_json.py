"""Reads JSON within limits, so that a damaged file cannot exhaust the memory or the stack.

Every JSON file that jdml reads goes through :func:`read`, or through its two halves. The limits
are checked before anything is parsed; ``docs/reference/limits.md`` compares them with real files.
"""

import json
import os
from typing import Any

import numpy as np

from jdml.runtime import storage

MAX_BYTES = 100_000_000
"""The size of a document; the format ``safetensors`` has the same limit for its header."""
MAX_DEPTH = 128
"""The number of nested lists and objects."""
MAX_CONTAINERS = 5_000_000
"""The number of lists and objects, which take far more room in memory than in a file."""

_BLOCK = 1 << 16  # bytes that are read at a time
_NOT_STRUCTURE = bytes(byte for byte in range(256) if byte not in b'"[]{}')


def read(path: str | os.PathLike[str]) -> Any:
    """Reads a JSON file on a disk or in a bucket; raises as :func:`parse`, or ``OSError``."""
    return parse(read_bytes(path), path)


def read_bytes(path: str | os.PathLike[str]) -> bytes:
    """Returns a file's content; raises ``ValueError`` as soon as it passes ``MAX_BYTES``."""
    blocks, size = [], 0
    with storage.open_file(path) as file:
        while block := file.read(_BLOCK):
            blocks.append(block)
            size += len(block)
            check_size(size, path)
    return b"".join(blocks)


def parse(data: bytes | str, where: object) -> Any:
    """Parses JSON in UTF-8.

    Raises:
      ValueError: the data is not JSON, or passes a limit. The message begins with ``where``.
    """
    if isinstance(data, str):
        data = data.encode(errors="surrogatepass")
    check_limits(data, where)
    try:
        return json.loads(data.decode("utf-8-sig", "surrogatepass"))
    except ValueError as error:
        raise ValueError(f"{where}: not valid JSON ({error})") from None


def check_size(num_bytes: int, where: object) -> None:
    """Raises ``ValueError`` for more than ``MAX_BYTES``."""
    if num_bytes > MAX_BYTES:
        raise ValueError(f"{where}: too large; jdml reads up to {MAX_BYTES:,} bytes of JSON")


def check_limits(data: bytes, where: object) -> None:
    """Raises ``ValueError`` if :func:`parse` would refuse this JSON for its size or depth."""
    check_size(len(data), where)
    if data.count(b"[") + data.count(b"{") <= MAX_DEPTH:
        return
    brackets = _find_brackets(data)
    is_opening = (brackets == ord("[")) | (brackets == ord("{"))
    if np.count_nonzero(is_opening) > MAX_CONTAINERS:
        raise ValueError(
            f"{where}: too large; jdml reads JSON with up to {MAX_CONTAINERS:,} lists and objects"
        )
    # Brackets beyond these can only close more than was opened, where the parser stops.
    steps = np.where(is_opening[: 2 * MAX_CONTAINERS], np.int32(1), np.int32(-1))
    if np.max(steps.cumsum(dtype=np.int32), initial=0) > MAX_DEPTH:
        raise ValueError(f"{where}: nested too deeply; jdml reads JSON of up to {MAX_DEPTH} levels")


def _find_brackets(data: bytes) -> np.ndarray:
    """Returns the brackets and braces that are outside of strings, as uint8."""
    unescaped = data.replace(b"\\\\", b"").replace(b'\\"', b"")
    marks = np.frombuffer(unescaped.translate(None, _NOT_STRUCTURE), np.uint8)
    is_quote = marks == ord('"')
    is_in_string = np.logical_xor.accumulate(is_quote)
    return marks[~(is_in_string | is_quote)]
