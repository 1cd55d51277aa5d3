"""Reads files of token ids: ``.npy``, ``.npz``, or raw ``.bin`` with a given dtype.

Local files are memory-mapped. Files in a cloud storage bucket are either downloaded
(``read_tokens``) or read lazily with range requests (``open_tokens``).
"""

import concurrent.futures
import dataclasses
import io
import os
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from jdml.runtime.data_files import (
    NPY,
    existing,
    first_bytes,
    opened,
    read_npy_header,
    without_compression,
)
from jdml.runtime.storage import fetched, read_between, size_of

Tokens = npt.NDArray[np.integer[Any]]

TOKEN_SUFFIXES = (".bin", ".npy", ".npz")

# Number of tokens that are checked before training; each batch is checked again when it is drawn.
MAX_SAMPLED = 1 << 24
_BLOCK_TOKENS = 1 << 14
_HEADER_BYTES = 1024
_MAX_PARALLEL_REQUESTS = 16  # Applies to range requests to a bucket.


@dataclasses.dataclass(frozen=True, eq=False)
class RemoteTokens(np.lib.mixins.NDArrayOperatorsMixin):
    """A lazy 1-D array of ``size`` token ids that start at byte ``offset`` of a remote file.

    A contiguous slice is lazy too. Every other array operation downloads the tokens first.
    """

    url: str
    dtype: np.dtype[Any]
    offset: int
    size: int

    @property
    def shape(self) -> tuple[int]:
        """``(size,)``."""
        return (self.size,)

    def __len__(self) -> int:
        return self.size

    def __getitem__(self, index: Any) -> Any:
        if isinstance(index, slice) and index.step in (None, 1):
            selected = range(self.size)[index]
            offset = self.offset + selected.start * self.dtype.itemsize
            return dataclasses.replace(self, offset=offset, size=len(selected))
        if isinstance(index, (int, np.integer)):
            return self.windows([range(self.size)[index]], 1)[0, 0]
        return np.asarray(self)[index]

    def __iter__(self) -> Any:
        return iter(np.asarray(self))

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> npt.NDArray[Any]:
        data = read_between(self.url, self.offset, self.offset + self.size * self.dtype.itemsize)
        if len(data) != self.size * self.dtype.itemsize:
            raise OSError(f"{self.url} has become shorter since it was opened.")
        return np.array(np.frombuffer(data, self.dtype), dtype, copy=copy or None)

    def __array_ufunc__(self, ufunc: Any, method: Any, *inputs: Any, **options: Any) -> Any:
        arrays = (np.asarray(x) if isinstance(x, RemoteTokens) else x for x in inputs)
        return getattr(ufunc, method)(*arrays, **options)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_") or not hasattr(np.ndarray, name):
            raise AttributeError(name)
        return getattr(np.asarray(self), name)

    def windows(self, starts: Iterable[int], length: int) -> npt.NDArray[Any]:
        """Fetches ``length`` tokens from each start in parallel; returns ``[starts, length]``."""
        slices = [self[int(start) : int(start) + length] for start in starts]
        with concurrent.futures.ThreadPoolExecutor(_MAX_PARALLEL_REQUESTS) as threads:
            return np.stack(list(threads.map(np.asarray, slices)))


def holds_tokens(path: str | os.PathLike[str]) -> bool:
    """Checks whether the suffix, ignoring compression, indicates token ids rather than text."""
    path = Path(path)
    return without_compression(path).suffix.lower() in TOKEN_SUFFIXES and not path.is_dir()


def read_tokens(path: str | os.PathLike[str], dtype: npt.DTypeLike | None = None) -> Tokens:
    """Maps a token file into memory.

    Args:
      path: ``.npy`` (one-dimensional, integers), ``.npz`` with one such array, or ``.bin`` (raw
        integers, little-endian). A compressed file (``.npy.gz``) is read into memory, and one in a
        bucket is copied to the folder of temporary files.
      dtype: The dtype of the ids in a ``.bin`` file, such as ``"uint16"``, or ``">u2"`` if they are
        big-endian. The other formats store their dtype; if it is given, it must match.

    Returns:
      Read-only integers ``[num_tokens]``, backed by the file.

    Raises:
      OSError: the file does not exist or cannot be read; the error has the path.
      ValueError: the file is empty or has another suffix, or the dtype is not an integer or does
        not match the file.
    """
    file = existing(path, "token file")
    if not holds_tokens(file):
        raise ValueError(
            f"{file} is not a token file: expected a name ending in {', '.join(TOKEN_SUFFIXES)}."
        )
    if isinstance(file, str):
        with fetched(file) as copy:
            return read_tokens(copy, dtype)
    wanted = None if dtype is None else _validate_integer_dtype(np.dtype(dtype), file)
    try:
        raw = without_compression(file).suffix.lower() == ".bin"
        read = _map_bin if raw and not first_bytes(file).startswith(NPY) else _map_npy
        tokens = read(file, wanted)
    except OSError as error:
        raise OSError(
            error.errno, f"cannot read this token file: {error.strerror}", str(file)
        ) from error
    if not tokens.size:
        raise ValueError(f"the token file {file} is empty; give a file that holds tokens.")
    return tokens


def open_tokens(
    path: str | os.PathLike[str], dtype: npt.DTypeLike | None = None
) -> Tokens | RemoteTokens:
    """Opens a file like ``read_tokens``, but reads a remote ``.bin`` or ``.npy`` file lazily."""
    url = existing(path, "token file")
    if isinstance(url, Path) or Path(url).suffix.lower() not in (".bin", ".npy"):
        return read_tokens(path, dtype)
    wanted = None if dtype is None else _validate_integer_dtype(np.dtype(dtype), url)
    num_bytes, header = size_of(url) or 0, read_between(url, 0, _HEADER_BYTES)
    if url.lower().endswith(".bin") and not header.startswith(NPY):
        stored = _raw_dtype(url, wanted, num_bytes)
        tokens = RemoteTokens(url, stored, 0, num_bytes // stored.itemsize)
    else:
        file = io.BytesIO(header)
        try:
            shape, _, stored = read_npy_header(file)
        except ValueError as error:
            raise ValueError(f"{url} cannot be read as a .npy array of integers: {error}") from None
        _check_npy(url, shape, stored, wanted)
        tokens = RemoteTokens(url, stored, file.tell(), shape[0])
        if file.tell() + tokens.size * stored.itemsize > num_bytes:
            raise ValueError(f"{url} is shorter than its {tokens.size} tokens; copy it again.")
    if not tokens.size:
        raise ValueError(f"the token file {url} is empty; give a file that holds tokens.")
    return tokens


def check_ids(tokens: Tokens, vocab_size: int, name: str, position: int = 0) -> None:
    """Raises ``ValueError`` if an id is outside ``0 .. vocab_size - 1``.

    Checks every token of a short array, and 16 M tokens in evenly spaced blocks of a long one.

    Args:
      tokens: Integers of any shape.
      vocab_size: Number of ids.
      name: Name of the data in the error message.
      position: Offset of ``tokens`` within that data, for the position in the error message.
    """
    for start, block in sample_blocks(tokens.reshape(-1)):
        low, high = int(np.min(block)), int(np.max(block))
        if low < 0 or high >= vocab_size:
            bad = low if low < 0 else high
            where = position + start + int(np.argmax(block == bad))
            raise ValueError(
                f"{name} contains the token id {bad} (position {where}), but the vocabulary has "
                f"{vocab_size} ids, 0 to {vocab_size - 1}. Pass the vocabulary size of the "
                f"tokenizer that wrote the file, or the right dtype (read as {tokens.dtype})."
            )


def sample_blocks(tokens: Tokens | RemoteTokens) -> Iterator[tuple[int, Tokens]]:
    """Yields ``(start, block)``: all of a short array, or 16 M tokens spread over a long one."""
    num_blocks = -(-tokens.size // _BLOCK_TOKENS)
    num_sampled = min(num_blocks, MAX_SAMPLED // _BLOCK_TOKENS)
    for k in np.linspace(0, num_blocks - 1, num_sampled).round().astype(np.int64).tolist():
        yield k * _BLOCK_TOKENS, np.asarray(tokens[k * _BLOCK_TOKENS : (k + 1) * _BLOCK_TOKENS])


def _validate_integer_dtype(dtype: np.dtype[Any], file: Path | str) -> np.dtype[Any]:
    if not np.issubdtype(dtype, np.integer):
        raise ValueError(
            f"{file}: token ids are integers, got dtype {dtype}; expected one such as uint16."
        )
    return dtype


def _map_npy(file: Path, dtype: np.dtype[Any] | None) -> Tokens:
    data = _decompress(file)
    try:
        if data is not None:
            tokens = np.load(io.BytesIO(data), allow_pickle=False)
        else:
            tokens = np.load(file, mmap_mode="r", allow_pickle=False)
    except (ValueError, EOFError) as error:
        raise ValueError(f"{file} cannot be read as a .npy array of integers: {error}") from error
    if isinstance(tokens, np.lib.npyio.NpzFile):
        names = tokens.files
        if len(names) != 1:
            raise ValueError(
                f"{file} is an archive of {len(names)} arrays ({', '.join(names[:5])}); save "
                "the one with the token ids by itself, as .npy."
            )
        tokens = tokens[names[0]]
    _check_npy(file, tokens.shape, tokens.dtype, dtype)
    return np.asarray(tokens)


def _check_npy(
    file: Path | str, shape: tuple[int, ...], stored: np.dtype[Any], dtype: np.dtype[Any] | None
) -> None:
    if len(shape) != 1:
        raise ValueError(f"{file}: expected one dim of token ids, got shape {shape}.")
    _validate_integer_dtype(stored, file)
    if dtype is not None and dtype.newbyteorder("=") != stored.newbyteorder("="):
        raise ValueError(
            f"{file} contains {stored}, but dtype {dtype} was passed; leave the dtype out, "
            "because a .npy file contains it."
        )


def _map_bin(file: Path, dtype: np.dtype[Any] | None) -> Tokens:
    data = _decompress(file)
    num_bytes = file.stat().st_size if data is None else len(data)
    dtype = _raw_dtype(file, dtype, num_bytes)
    if not num_bytes:  # an empty file cannot be mapped
        return np.zeros(0, dtype)
    if data is not None:
        return np.frombuffer(data, dtype)
    return np.asarray(np.memmap(file, dtype=dtype, mode="r"))


def _raw_dtype(file: Path | str, dtype: np.dtype[Any] | None, num_bytes: int) -> np.dtype[Any]:
    """Validates the dtype of a raw ``.bin`` file, and returns it with an explicit byte order."""
    if dtype is None:
        raise ValueError(f"{file} is a raw file without a dtype; pass its dtype, such as uint16.")
    if num_bytes % dtype.itemsize:
        raise ValueError(
            f"{file} has {num_bytes} bytes, which is not a multiple of {dtype.itemsize} ({dtype}); "
            "the dtype is wrong, or the file is incomplete."
        )
    # Big-endian only if the user asked for it.
    return dtype if dtype.byteorder == ">" else dtype.newbyteorder("<")


def _decompress(file: Path) -> bytes | None:
    """Returns the contents of a compressed file, or None if the file is not compressed."""
    if without_compression(file) == file:  # the first bytes of a raw file can have any value
        return None
    with opened(file) as content:
        return content.read()
