"""Reads LIBSVM files, whose lines are ``label index:value …``, into sparse matrices.

Text is parsed in *blocks* of complete lines to bound the memory use. ``read_libsvm`` loads an
entire file. ``scan_libsvm`` indexes the blocks, so that a stream can later load each with
``read_block``.
"""

import codecs
import dataclasses
import itertools
import os
from collections.abc import Iterator
from typing import Any, Literal, NamedTuple

import numpy as np
import numpy.typing as npt
import scipy.sparse

from jdml.partition.sources.libsvm_text import MalformedLine, ParsedRows, parse
from jdml.runtime.data_files import existing, opened
from jdml.runtime.storage import read_between

ZeroBased = bool | Literal["auto"]

PARSED_AT_ONCE = 1 << 19
"""Bytes of text that are parsed at a time. Parsing takes about 15 times as much memory, and larger
blocks are not faster."""

MAX_LINE_BYTES = 100_000_000


class Examples(NamedTuple):
    """Rows and their labels.

    Attributes:
      rows: CSR or dense ``[num_rows, num_features]``.
      labels: ``[num_rows]``.
    """

    rows: Any
    labels: npt.NDArray[Any]


@dataclasses.dataclass(frozen=True, eq=False)
class LibsvmSummary:
    """Sizes, offsets and labels of a file, from one pass over it.

    Attributes:
      num_rows: Number of rows.
      num_nonzeros: Number of entries.
      min_index, max_index: Smallest and largest index as written in the file; 0 and -1 if the file
        has no entries.
      offsets: Byte offset of each block of about ``PARSED_AT_ONCE`` bytes, then the file's size.
      lines: Number of each block's first line, from 0.
      row_offsets: Number of each block's first row, then the number of rows.
      nonzeros: Number of entries in each block.
      labels: f64 ``[num_rows]``.
    """

    num_rows: int
    num_nonzeros: int
    min_index: int
    max_index: int
    offsets: tuple[int, ...]
    lines: tuple[int, ...]
    row_offsets: tuple[int, ...]
    nonzeros: tuple[int, ...]
    labels: npt.NDArray[np.float64]

    def based(
        self, path: str | os.PathLike[str], zero_based: ZeroBased, num_features: int | None = None
    ) -> bool:
        """Checks whether indices start at 0; ``"auto"`` assumes so if the index 0 occurs.

        Raises:
          ValueError: ``zero_based`` is False, but the index 0 occurs; or it is ``"auto"``, and
            the indices fit ``num_features`` columns either way.
        """
        return _resolve_zero_based(path, zero_based, self.min_index, self.max_index, num_features)

    def num_features(self, path: str | os.PathLike[str], zero_based: ZeroBased) -> int:
        """Returns the number of columns that the largest index requires."""
        return max(0, self.max_index + (1 if self.based(path, zero_based) else 0))


def read_libsvm(
    path: str | os.PathLike[str],
    *,
    num_features: int | None = None,
    zero_based: ZeroBased = "auto",
    dtype: npt.DTypeLike = np.float64,
) -> Examples:
    """Reads a whole file as a ``scipy.sparse.csr_array`` and labels.

    Comments after ``#``, empty lines and ``qid:…`` are skipped. Files may be compressed with gzip,
    bzip2 or xz.

    Args:
      path: The file.
      num_features: Number of columns; by default it follows from the largest index. Set it for a
        test set that must have the same columns as a training set.
      zero_based: Whether indices in the file start at 0 (True) or 1 (False). ``"auto"`` assumes 0
        if the index 0 occurs. With ``num_features``, it must be given unless the first or the last
        column has an entry, since the wrong start would shift the columns.
      dtype: The dtype of values and labels, f32 or f64.

    Raises:
      OSError: the file does not exist or cannot be read; the error has the path.
      ValueError: a line is invalid (the message has its number, from 1), an index is beyond
        ``num_features``, ``zero_based`` is needed, or the file has no rows.
    """
    dtype = validate_float_dtype(dtype)
    labels, indices, values, sizes = [], [], [], []
    for *_, parsed in _parse_blocks(path):
        labels.append(parsed.labels.astype(dtype))
        # Indices are stored in 32 bits unless a block has larger ones.
        fits_int32 = np.max(parsed.indices, initial=0) < 2**31
        indices.append(parsed.indices.astype(np.int32 if fits_int32 else np.int64))
        values.append(parsed.values.astype(dtype))
        sizes.append(parsed.row_sizes)
    columns = np.concatenate(indices)
    smallest, largest = (int(np.min(columns)), int(np.max(columns))) if columns.size else (0, -1)
    starts_at_0 = _resolve_zero_based(path, zero_based, smallest, largest, num_features)
    needed = max(0, largest + (1 if starts_at_0 else 0))
    num_features = resolve_num_features(path, num_features, needed)
    if not starts_at_0:
        columns -= columns.dtype.type(1)
    rows = _make_csr(np.concatenate(values), columns, np.concatenate(sizes), num_features)
    return Examples(rows, np.concatenate(labels))


def scan_libsvm(path: str | os.PathLike[str]) -> LibsvmSummary:
    """Scans a file once, with bounded memory, for its sizes, labels and the offsets of its rows.

    Raises:
      OSError: the file does not exist or cannot be read; the error has the path.
      ValueError: a line is invalid (the message has its number), or the file has no rows.
    """
    blocks = []
    smallest, largest = 2**62, -1  # Sentinels, until the first feature index is seen.
    for offset, end, line, parsed in _parse_blocks(path):
        blocks.append((offset, end, line, len(parsed.indices), parsed.labels))
        smallest = int(np.min(parsed.indices, initial=smallest))
        largest = int(np.max(parsed.indices, initial=largest))
    offsets, ends, lines, nonzeros, labels = zip(*blocks, strict=True)
    return LibsvmSummary(
        num_rows=sum(map(len, labels)),
        num_nonzeros=sum(nonzeros),
        min_index=smallest if largest >= 0 else 0,
        max_index=largest,
        offsets=(*offsets, ends[-1]),
        lines=lines,
        row_offsets=tuple(itertools.accumulate(map(len, labels), initial=0)),
        nonzeros=nonzeros,
        labels=np.concatenate(labels),
    )


def read_block(
    path: str | os.PathLike[str],
    offset: int,
    end: int,
    line: int,
    *,
    num_features: int,
    zero_based: bool,
    dtype: npt.DTypeLike = np.float64,
) -> Examples:
    """Reads the rows between two byte offsets of :class:`LibsvmSummary`.

    ``line`` is the number of the first line, for error messages. The file must be uncompressed.

    Raises:
      ValueError: a line is invalid, an index is beyond ``num_features``, or the file has changed.
    """
    text = read_between(path, offset, end)
    if len(text) != end - offset:
        raise ValueError(f"{path} has become shorter since it was scanned; scan it again.")
    parsed = _parse_block(path, text, line)
    columns = parsed.indices if zero_based else parsed.indices - 1
    if columns.size:
        if np.min(columns) < 0:
            raise ValueError(f"{path}: the index 0 occurs, and zero_based is False.")
        resolve_num_features(path, num_features, int(np.max(columns)) + 1)
    dtype = validate_float_dtype(dtype)
    columns = columns.astype(np.int32 if num_features < 2**31 else np.int64)
    rows = _make_csr(parsed.values.astype(dtype), columns, parsed.row_sizes, num_features)
    return Examples(rows, parsed.labels.astype(dtype))


def _parse_blocks(path: str | os.PathLike[str]) -> Iterator[tuple[int, int, int, ParsedRows]]:
    """Yields ``(start offset, end offset, first line number, parsed rows)`` for each block."""
    with opened(existing(path, "LIBSVM file")) as file:
        if file.read(len(codecs.BOM_UTF8)) != codecs.BOM_UTF8:
            file.seek(0)
        rest, offset, line, has_rows = bytearray(), file.tell(), 0, False
        while (data := file.read(PARSED_AT_ONCE)) or rest:
            rest += data
            if data and b"\n" not in data:  # the line is longer than one read
                if len(rest) > MAX_LINE_BYTES:
                    raise ValueError(
                        f"{path}, line {line + 1}: longer than {MAX_LINE_BYTES:,} bytes; expected "
                        "one row per line."
                    )
                continue
            # An incomplete last line is left for the next block, except at the end of the file.
            block_end = rest.rfind(b"\n") + 1 if data else len(rest)
            text, rest = bytes(rest[:block_end]), rest[block_end:]
            parsed = _parse_block(path, text, line)
            yield offset, offset + block_end, line, parsed
            offset, line = offset + block_end, line + parsed.num_lines
            has_rows = has_rows or len(parsed.labels) > 0
    if not has_rows:
        raise ValueError(f"{path} holds no rows; give a file that does.")


def _parse_block(path: str | os.PathLike[str], text: bytes, line: int) -> ParsedRows:
    try:
        return parse(text)
    except MalformedLine as error:
        raise ValueError(
            f"{path}, line {line + error.line + 1}: {error.reason}. A LIBSVM line reads "
            '"label index:value index:value …", indices ascending.'
        ) from None


def _make_csr(
    values: npt.NDArray[Any], columns: npt.NDArray[Any], sizes: npt.NDArray[Any], num_features: int
) -> scipy.sparse.csr_array:
    pointers = np.zeros(len(sizes) + 1, columns.dtype if len(values) < 2**31 else np.int64)
    np.cumsum(sizes, out=pointers[1:])
    return scipy.sparse.csr_array((values, columns, pointers), shape=(len(sizes), num_features))


def resolve_num_features(path: str | os.PathLike[str], given: int | None, needed: int) -> int:
    """Returns ``given``, or ``needed`` if that is None; raises if ``given`` is too small."""
    if given is None:
        return needed
    if needed > given:
        raise ValueError(
            f"{path} has the feature {needed} (counted from 1), but num_features={given}; pass at "
            f"least {needed}."
        )
    return given


def _resolve_zero_based(
    path: str | os.PathLike[str],
    zero_based: ZeroBased,
    smallest: int,
    largest: int,
    num_features: int | None,
) -> bool:
    if zero_based == "auto":
        if num_features is not None and smallest > 0 and largest < num_features:
            raise ValueError(
                f"{path}: its indices, {smallest} to {largest}, fit {num_features} columns whether "
                "they start at 0 or at 1; pass zero_based=False for a file of LIBSVM's own "
                "convention, or True for one that scikit-learn wrote with its default."
            )
        return smallest == 0 and largest >= 0
    if not zero_based and smallest == 0 and largest >= 0:
        raise ValueError(
            f"{path}: the index 0 occurs, but zero_based=False means that indices start at 1; pass "
            'zero_based=True, or "auto".'
        )
    return zero_based


def validate_float_dtype(dtype: npt.DTypeLike) -> np.dtype[Any]:
    found = np.dtype(dtype)
    if found not in (np.dtype(np.float32), np.dtype(np.float64)):
        raise ValueError(f"LIBSVM values are read as float32 or float64, got dtype {found}.")
    return found
