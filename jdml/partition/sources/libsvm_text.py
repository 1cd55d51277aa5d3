"""Parses LIBSVM text to arrays: fast for regular text, line by line otherwise.

The fast parser checks a whole chunk at once. It looks at each pair of consecutive non-digit bytes,
and at whether there are digits between them; a table lists the allowed combinations. Valid text is
converted to one number per line and read by SciPy's Matrix Market reader, which is the fastest
number parser among the dependencies of JAX. All other text goes to the slow parser, which accepts
every valid line and reports the first invalid one.
"""

import io
import re
from typing import NamedTuple

import numpy as np
import numpy.typing as npt
import scipy.io

# Byte classes. The three separators must come first. _POWER_SIGN is the sign of an exponent.
_SPACE, _NEWLINE, _COLON, _SIGN, _DOT, _EXPONENT, _POWER_SIGN, _OTHER, _DIGIT = range(9)

_CLASSES = bytearray([_OTHER] * 256)
for _chars, _class in (
    (b" \t\r", _SPACE),
    (b"\n", _NEWLINE),
    (b":", _COLON),
    (b"+-", _SIGN),
    (b".", _DOT),
    (b"eE", _EXPONENT),
    (b"0123456789", _DIGIT),
):
    for _char in _chars:
        _CLASSES[_char] = _class


def _make_transition_table() -> npt.NDArray[np.bool_]:
    """Returns the valid transitions ``[byte class, digits in between, next class]``, flattened."""
    allowed = np.zeros((8, 2, 8), np.bool_)
    ends = [_SPACE, _NEWLINE]
    for begin in (*ends, _COLON, _SIGN):
        allowed[begin, 1, [*ends, _EXPONENT]] = True
        allowed[begin, :, _DOT] = True
    for begin in (*ends, _COLON):
        allowed[begin, 0, _SIGN] = True
    for begin in ends:
        allowed[begin, 0, ends] = True
        allowed[begin, 1, _COLON] = True
    allowed[_DOT, :, [*ends, _EXPONENT]] = True
    allowed[_EXPONENT, 1, ends] = allowed[_POWER_SIGN, 1, ends] = True
    allowed[_EXPONENT, 0, _POWER_SIGN] = True
    return allowed.reshape(-1)


_FORBIDDEN = ~_make_transition_table()
_ONE_PER_LINE = bytes.maketrans(b" \t\r:", b"\n\n\n\n")
# Matches a line's label (group 1) and the "qid:123" after it.
_QUERY = re.compile(rb"^([ \t]*[^\s:]+[ \t]+)qid:\d+(?=\s)", re.MULTILINE)
# Matches a plus sign that is followed by neither a digit nor a decimal point.
_LONE_PLUS = re.compile(rb"\+(?![\d.])")
_HEADER = b"%%%%MatrixMarket matrix array real general\n%d 1\n"


class ParsedRows(NamedTuple):
    """The parsed rows of a text.

    Attributes:
      labels: f64 ``[num_rows]``.
      indices: int64 ``[num_nonzeros]``, as written: zero- or one-based.
      values: f64 ``[num_nonzeros]``.
      row_sizes: int64 ``[num_rows]``: entries of each row.
      num_lines: Number of lines, including lines without a row.
    """

    labels: npt.NDArray[np.float64]
    indices: npt.NDArray[np.int64]
    values: npt.NDArray[np.float64]
    row_sizes: npt.NDArray[np.int64]
    num_lines: int


class MalformedLine(Exception):
    """An invalid line; ``line`` is its number in the parsed text, counted from 0."""

    def __init__(self, line: int, reason: str) -> None:
        super().__init__(reason)
        self.line, self.reason = line, reason


def parse(text: bytes) -> ParsedRows:
    """Parses rows ``label index:value …``; skips comments after ``#``, empty lines and ``qid:…``.

    Args:
      text: Complete lines; the newline at the end of the last line is optional.

    Raises:
      MalformedLine: a line is not a valid row, its indices do not ascend, or a number is not
        finite. The error names the first such line.
    """
    plain = text if text.endswith(b"\n") else text + b"\n"
    if b"#" in plain:
        plain = re.sub(rb"#[^\n]*", b"", plain)
    if b"qid:" in plain:
        plain = _QUERY.sub(rb"\1", plain)
    parsed = None
    if not _LONE_PLUS.search(plain):
        if b"+" in plain:  # SciPy's reader does not accept a leading plus sign
            plain = plain.replace(b"\n+", b"\n").replace(b":+", b":").removeprefix(b"+")
        parsed = _parse_vectorized(plain)
    return _parse_line_by_line(text) if parsed is None else parsed


def _parse_vectorized(text: bytes) -> ParsedRows | None:
    """Parses the whole text at once; returns ``None`` if any part of it is irregular."""
    # 1. Check the syntax of the numbers. ``kinds`` holds the class of each non-digit byte, and
    # has_digits[i] is True if there are digits between kinds[i] and kinds[i + 1].
    classes = np.frombuffer(text.translate(bytes(_CLASSES)), np.uint8)
    offset_type: type[np.integer] = np.int32 if len(text) < 2**31 else np.int64
    offsets = np.flatnonzero(classes != _DIGIT).astype(offset_type)
    kinds = classes[offsets]
    # Add a newline before the first line, so that it begins like all others.
    kinds = np.concatenate((np.array([_NEWLINE], np.uint8), kinds))
    has_digits = np.diff(offsets, prepend=offsets.dtype.type(-1)) > 1
    signs = (kinds[1:] == _SIGN) & (kinds[:-1] == _EXPONENT) & ~has_digits
    kinds[1:][signs] = _POWER_SIGN
    # 16 and 8 are the strides of the flattened [8, 2, 8] table.
    if _FORBIDDEN[kinds[:-1] * np.uint8(16) + has_digits * np.uint8(8) + kinds[1:]].any():
        return None
    dots = np.flatnonzero(kinds[1:-1] == _DOT)  # the text ends with a newline
    if not np.all(has_digits[dots] | has_digits[dots + 1]):  # a decimal point without digits
        return None

    # 2. Check the structure of the lines. Any text between two separators is a number, and a number
    # that ends at a colon is an index.
    separators = np.flatnonzero(kinds <= _COLON)
    ends = kinds[separators[1:]]
    offsets = np.concatenate((np.array([-1], offsets.dtype), offsets))[separators]
    is_number = np.diff(offsets) > 1
    is_index = (ends == _COLON)[is_number]
    cumulative_numbers = np.cumsum(is_number)[ends == _NEWLINE]
    numbers_per_line = np.diff(cumulative_numbers, prepend=0)
    num_lines = len(numbers_per_line)
    numbers_per_line = numbers_per_line[numbers_per_line > 0]
    # Each row starts with its label, which is followed by index:value pairs.
    label_positions = np.cumsum(numbers_per_line) - numbers_per_line
    if np.any(numbers_per_line % 2 == 0):
        return None
    is_entry = np.ones(len(is_index), np.bool_)
    is_entry[label_positions] = False
    pairs = is_index[is_entry].reshape(-1, 2)
    if is_index[label_positions].any() or not pairs[:, 0].all() or pairs[:, 1].any():
        return None
    if not len(is_index):
        empty = np.zeros(0)
        return ParsedRows(empty, empty.astype(np.int64), empty, empty.astype(np.int64), num_lines)
    # 3. Convert all numbers, and check their values.
    matrix_market = _HEADER % len(is_index) + text.translate(_ONE_PER_LINE)
    try:
        numbers = scipy.io.mmread(io.BytesIO(matrix_market)).reshape(-1)
    except ValueError, OverflowError:  # a number outside the range of f64
        return None
    if not np.all(np.isfinite(numbers)):
        return None
    entries = numbers[is_entry].reshape(-1, 2)
    if entries.size and np.max(entries[:, 0]) >= 2**53:  # f64 may have rounded such an index.
        return None
    indices = entries[:, 0].astype(np.int64)
    row_sizes = numbers_per_line // 2
    # Indices must increase, except across the boundary between two rows.
    ascends = np.diff(indices) > 0
    row_starts = np.cumsum(row_sizes)[:-1]
    ascends[row_starts[(row_starts > 0) & (row_starts < len(indices))] - 1] = True
    if not ascends.all():
        return None
    return ParsedRows(numbers[label_positions], indices, entries[:, 1].copy(), row_sizes, num_lines)


def _parse_line_by_line(text: bytes) -> ParsedRows:
    labels: list[float] = []
    indices: list[int] = []
    values: list[float] = []
    sizes: list[int] = []
    lines = text.split(b"\n")
    if not lines[-1]:
        lines.pop()
    for number, line in enumerate(lines):
        words = line.partition(b"#")[0].split()
        if not words:
            continue
        labels.append(_parse_number(words[0], number, "the label"))
        words = words[1:]
        if words and words[0].startswith(b"qid:") and words[0][4:].isdigit():
            words = words[1:]
        last = -1
        for word in words:
            index, colon, value = word.partition(b":")
            if not colon or not index.isdigit() or not float(index) < 2**53:
                raise MalformedLine(number, f"expected index:value, got {_quote_word(word)}")
            previous, last = last, int(float(index))  # int() refuses thousands of leading zeros
            if last <= previous:
                raise MalformedLine(
                    number, f"index {last} follows {previous}; the indices of a row must increase"
                )
            indices.append(last)
            values.append(_parse_number(value, number, f"the value of index {last}"))
        sizes.append(len(words))
    return ParsedRows(
        np.array(labels, np.float64),
        np.array(indices, np.int64),
        np.array(values, np.float64),
        np.array(sizes, np.int64),
        len(lines),
    )


def _parse_number(word: bytes, line: int, what: str) -> float:
    try:
        number = float(word)
    except ValueError:
        raise MalformedLine(line, f"{what} is not a number: {_quote_word(word)}") from None
    if not np.isfinite(number) or b"_" in word:
        raise MalformedLine(line, f"{what} is not a finite number: {_quote_word(word)}")
    return number


def _quote_word(word: bytes) -> str:
    text = word.decode("utf-8", "replace")
    return repr(text if len(text) <= 40 else text[:40] + "…")
