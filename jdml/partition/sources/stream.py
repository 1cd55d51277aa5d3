"""Streams: data sets that are read in chunks of rows and need not fit into memory.

The rows come from LIBSVM files, ``.npy`` files or arrays. A stream knows where each chunk begins
before it reads any, so chunks can be read in random order (``minibatches.py``), by a compiled
program (``streamed_rows.py``) or one after the other (``accumulate``). All labels are kept in
memory, 8 bytes per row, because every method needs them in every pass.
"""

import abc
import contextlib
import os
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

import jax
import numpy as np
import numpy.typing as npt
import scipy.sparse
from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeRemainingColumn

from jdml._typing import PyTree
from jdml.partition.sources import libsvm
from jdml.partition.sources.libsvm import PARSED_AT_ONCE, ZeroBased
from jdml.partition.sources.npy import NpyRows
from jdml.runtime.data_files import existing, is_compressed

CHUNK_BYTES = 4 << 20
"""Default size of a chunk, in memory or as text."""


class Chunk(NamedTuple):
    """Consecutive rows of a stream.

    Attributes:
      rows: ``[num_rows, num_features]``, dense, or ``scipy.sparse.csr_array``.
      labels: ``[num_rows]``.
      start: Index of the first row.
    """

    rows: Any
    labels: npt.NDArray[Any]
    start: int


class Padded(NamedTuple):
    """A chunk padded to the shapes of the stream's largest chunk, for compiled programs.

    Attributes:
      x: Dense rows ``[most_rows, d]``, padded with zeros. For sparse rows, ``(row, column, value)``
        of the entries in row order, ``[most_entries]`` each, padded with value 0 in the last row
        and column 0.
      labels: ``[most_rows]``, padded with the chunk's first label.
      num_rows: Number of rows without padding.
    """

    x: Any
    labels: npt.NDArray[Any]
    num_rows: np.int32


class Stream(abc.ABC):
    """Base class of streams.

    Attributes:
      name: Name in messages and progress bars.
      shape: ``(num_rows, num_features)``.
      dtype: The dtype of values and labels.
      sparse: Whether rows are CSR.
      labels: ``[num_rows]``.
      starts: int64 ``[num_chunks + 1]``: the first row of each chunk, then the number of rows.
      most_entries: Largest number of entries in a chunk, if rows are sparse.
    """

    name: str
    shape: tuple[int, int]
    dtype: np.dtype[Any]
    sparse: bool
    labels: npt.NDArray[Any]
    starts: npt.NDArray[np.int64]
    most_entries: int = 0

    @property
    def num_chunks(self) -> int:
        """Number of chunks."""
        return len(self.starts) - 1

    @property
    def most_rows(self) -> int:
        """Number of rows of the largest chunk."""
        return int(np.diff(self.starts).max())

    @abc.abstractmethod
    def rows(self, number: int) -> Any:
        """Reads the rows of chunk ``number``."""

    def chunk(self, number: int) -> Chunk:
        """Reads chunk ``number``, with its labels."""
        start, stop = self.starts[number : number + 2].tolist()
        rows = self.rows(number)
        if rows.shape != (stop - start, self.shape[1]):
            raise ValueError(
                f"{self.name}: chunk {number} had {stop - start} rows and now has {rows.shape[0]}, "
                "so the data have changed since they were opened. Open them again."
            )
        return Chunk(rows, self.labels[start:stop], start)

    def padded(self, chunk: Chunk) -> Padded:
        """Pads a chunk to the shapes that all chunks of this stream share."""
        count, num_rows = len(chunk.labels), self.most_rows
        labels = np.full(num_rows, chunk.labels[0], self.labels.dtype)
        labels[:count] = chunk.labels
        if not self.sparse:
            x = chunk.rows
            if count < num_rows:
                x = np.concatenate((x, np.zeros((num_rows - count, self.shape[1]), x.dtype)))
            return Padded(x, labels, np.int32(count))
        entries, csr = chunk.rows.nnz, chunk.rows
        row = np.full(self.most_entries, num_rows - 1, np.int32)
        row[:entries] = np.repeat(np.arange(count, dtype=np.int32), np.diff(csr.indptr))
        column, value = np.zeros_like(row), np.zeros(self.most_entries, csr.dtype)
        column[:entries], value[:entries] = csr.indices, csr.data
        return Padded((row, column, value), labels, np.int32(count))


class ArrayStream(Stream):
    """A stream over arrays in memory, or memory-mapped arrays, whose pages the system may free.

    Args:
      rows: ``[num_rows, num_features]``, an array or ``scipy.sparse`` CSR.
      labels: ``[num_rows]``.
      chunk_rows: Number of rows in a chunk; by default, as many as fit into ``CHUNK_BYTES``.

    Raises:
      ValueError: the shapes of rows and labels do not match.
    """

    def __init__(self, rows: Any, labels: npt.ArrayLike, chunk_rows: int | None = None) -> None:
        self.sparse = scipy.sparse.issparse(rows)
        self._rows = scipy.sparse.csr_array(rows) if self.sparse else rows
        self.name, self.dtype = "arrays", np.dtype(rows.dtype)
        self.shape = _validate_shape(self.name, rows.shape)
        self.labels = _validate_labels(self.name, labels, self.shape[0])
        per_row = self.dtype.itemsize * self.shape[1]
        if self.sparse:
            # The mean bytes per row, rounded up. An entry is a value and a 4-byte column index.
            per_row = -(-self._rows.nnz * (self.dtype.itemsize + 4) // self.shape[0])
        self.starts = _compute_chunk_starts(self.shape[0], chunk_rows, per_row, CHUNK_BYTES)
        if self.sparse:
            self.most_entries = int(np.diff(self._rows.indptr[self.starts]).max())

    def rows(self, number: int) -> Any:
        return self._rows[self.starts[number] : self.starts[number + 1]]


class NpyStream(Stream):
    """A stream over the rows of a ``.npy`` file, which is read in chunks and not memory-mapped.

    Memory holds the labels, and the chunks that the caller keeps.

    Args:
      path: The file, with floats ``[num_rows, num_features]`` in C order.
      labels: ``[num_rows]``, or the path of a ``.npy`` file with the labels.
      chunk_bytes: Approximate size of a chunk.

    Raises:
      OSError: a file does not exist or cannot be read; the error has the path.
      ValueError: the shapes of rows and labels do not match, or the rows are not floats.
    """

    sparse = False

    def __init__(
        self,
        path: str | os.PathLike[str],
        labels: str | os.PathLike[str] | npt.ArrayLike,
        chunk_bytes: int = CHUNK_BYTES,
    ) -> None:
        self._file = NpyRows(path)
        self.name, self.dtype = str(path), self._file.dtype
        self.shape = _validate_shape(self.name, self._file.shape)
        if self.dtype.kind != "f":
            raise ValueError(f"{path} holds {self.dtype}; expected floats.")
        if isinstance(labels, (str, os.PathLike)):
            file = NpyRows(labels)
            labels = file.read(0, len(file))
        self.labels = _validate_labels(self.name, labels, self.shape[0])
        self.starts = _compute_chunk_starts(self.shape[0], None, self._file.row_nbytes, chunk_bytes)

    def rows(self, number: int) -> Any:
        return self._file.read(*self.starts[number : number + 2].tolist())


class LibsvmStream(Stream):
    """A stream over a LIBSVM file, which is parsed again in every pass.

    The constructor reads the file once. It checks every line, and stores the labels and the offset
    of each chunk. During a pass, memory holds about ``15 * PARSED_AT_ONCE`` (8 MB) for parsing, the
    labels, and the chunks that the caller keeps.

    Args:
      path: The file. It must not be compressed, because reading starts at the offset of a chunk.
      num_features: Number of columns; by default it follows from the largest index.
      zero_based: As for ``read_libsvm``.
      dtype: The dtype of values and labels.
      chunk_bytes: Approximate size of a chunk's text, at least ``PARSED_AT_ONCE``.

    Raises:
      OSError: the file does not exist or cannot be read; the error has the path.
      ValueError: a line is invalid (the message has its number), an index is beyond
        ``num_features``, or the file is compressed or has no rows.
    """

    sparse = True

    def __init__(
        self,
        path: str | os.PathLike[str],
        *,
        num_features: int | None = None,
        zero_based: ZeroBased = "auto",
        dtype: npt.DTypeLike = np.float64,
        chunk_bytes: int = CHUNK_BYTES,
    ) -> None:
        self.path, self.name = existing(path, "LIBSVM file"), str(path)
        self.dtype = libsvm.validate_float_dtype(dtype)
        if is_compressed(self.path):
            raise ValueError(
                f"{path} is compressed and cannot be streamed; unpack it, or use read_libsvm."
            )
        summary = libsvm.scan_libsvm(path)
        self._based = summary.based(path, zero_based, num_features)
        needed = summary.num_features(path, zero_based)
        self.shape = summary.num_rows, libsvm.resolve_num_features(path, num_features, needed)
        self.labels = summary.labels.astype(self.dtype)
        # A chunk consists of several of the parser's text blocks. Blocks without a row are merged
        # into a neighboring chunk.
        blocks_per_chunk = max(1, round(chunk_bytes / PARSED_AT_ONCE))
        first_blocks, starts = [0], [0]
        for k in range(blocks_per_chunk, len(summary.lines), blocks_per_chunk):
            if summary.row_offsets[k] > starts[-1] and summary.row_offsets[k] < summary.num_rows:
                first_blocks.append(k)
                starts.append(summary.row_offsets[k])
        self.starts = np.array([*starts, summary.num_rows], np.int64)
        # For each chunk, the (start byte, end byte, first line number) of each of its blocks.
        self._pieces = [
            [(summary.offsets[k], summary.offsets[k + 1], summary.lines[k]) for k in range(a, b)]
            for a, b in zip(first_blocks, [*first_blocks[1:], len(summary.lines)], strict=True)
        ]
        entry_offsets = np.concatenate(([0], np.cumsum(summary.nonzeros)))
        self.most_entries = int(np.diff(entry_offsets[[*first_blocks, len(summary.lines)]]).max())

    def rows(self, number: int) -> Any:
        options: Any = {
            "num_features": self.shape[1],
            "zero_based": self._based,
            "dtype": self.dtype,
        }
        blocks = [
            libsvm.read_block(self.path, *span, **options).rows for span in self._pieces[number]
        ]
        return blocks[0] if len(blocks) == 1 else scipy.sparse.vstack(blocks, format="csr")


def _validate_shape(name: str, shape: tuple[int, ...]) -> tuple[int, int]:
    if len(shape) != 2 or not shape[0]:
        raise ValueError(f"{name}: shape {shape}; expected [num_rows, num_features], with rows.")
    return shape[0], shape[1]


def _validate_labels(name: str, labels: npt.ArrayLike, num_rows: int) -> npt.NDArray[Any]:
    array = np.asarray(labels)
    if array.shape != (num_rows,):
        raise ValueError(f"{name}: {num_rows} rows, and labels of shape {array.shape}.")
    return array


def _compute_chunk_starts(
    num_rows: int, chunk_rows: int | None, row_nbytes: int, chunk_bytes: int
) -> npt.NDArray[np.int64]:
    """Returns each chunk's first row, then ``num_rows``; sizes differ by at most one row."""
    if chunk_rows is None:
        chunk_rows = max(1, chunk_bytes // max(1, row_nbytes))
    if chunk_rows < 1:
        raise ValueError(f"chunk_rows={chunk_rows}; expected at least 1.")
    num_chunks = -(-num_rows // chunk_rows)
    return np.arange(num_chunks + 1, dtype=np.int64) * num_rows // num_chunks


def accumulate(
    stream: Stream, contribution: Callable[[Chunk], PyTree], *, progress: bool | None = None
) -> PyTree:
    """Computes ``Σ_chunks contribution(chunk)`` in one pass, with two chunks in memory.

    Full-batch methods need such sums: the loss with its gradient,
    ``(Σ_i φ(x_iᵀw, y_i), Σ_i φ'(x_iᵀw, y_i) x_i)``, or the product of the Hessian with a vector,
    ``Σ_i φ''(x_iᵀw, y_i) (x_iᵀv) x_i``. In a compiled ``contribution``, use
    ``stream.padded(chunk)``, which has the same shapes for every chunk, and ignore the rows from
    ``num_rows`` on.

    Args:
      stream: The rows.
      contribution: A function from a chunk to a pytree of arrays.
      progress: Whether to show a progress bar on standard error; by default if that is a terminal.

    Returns:
      A pytree of NumPy arrays; floats are summed and returned in f64.
    """
    total: PyTree = None
    with show_progress(stream, progress) as show:
        for chunk in read_ahead(stream, range(stream.num_chunks)):
            chunk_sum = jax.tree.map(_promote_floats, contribution(chunk))
            total = chunk_sum if total is None else jax.tree.map(np.add, total, chunk_sum)
            show(chunk)
    return total


def read_ahead(stream: Stream, numbers: Iterable[int]) -> Iterator[Chunk]:
    """Yields these chunks in order; a thread reads the next chunk while the caller uses one.

    The caller may stop early: the thread ends when this iterator is deleted.
    """
    # A ``with`` statement would wait for the thread to end. The garbage collector may
    # close an abandoned iterator in any thread, at any point. If that thread holds a lock that the
    # reader thread needs in order to end, waiting for it would be a deadlock.
    reader = ThreadPoolExecutor(1, thread_name_prefix="read ahead")
    futures = (reader.submit(stream.chunk, number) for number in numbers)
    future = next(futures, None)
    while future is not None:
        chunk, future = future.result(), next(futures, None)
        yield chunk


@contextlib.contextmanager
def show_progress(
    stream: Stream, progress: bool | None, title: str | None = None
) -> Iterator[Callable[[Chunk], None]]:
    """Shows a progress bar of rows; yields a function to call after each chunk."""
    console = Console(stderr=True)
    if not (console.is_terminal if progress is None else progress):
        yield lambda chunk: None
        return
    columns = (
        TextColumn("{task.description}", markup=False),
        BarColumn(),
        MofNCompleteColumn(),
        TextColumn("rows"),
        TimeRemainingColumn(),
    )
    with Progress(*columns, console=console, transient=console.is_terminal) as bar:
        # Show only the file name, because a full path would crowd out the count.
        task = bar.add_task(title or Path(stream.name).name, total=stream.shape[0])
        yield lambda chunk: bar.advance(task, len(chunk.labels))


def _promote_floats(x: Any) -> np.ndarray:
    array = np.asarray(x)
    return array.astype(np.float64) if array.dtype.kind == "f" else array
