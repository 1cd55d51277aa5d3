"""Streams the rows of JSON and Arrow files, each with its location for error messages."""

import importlib
import itertools
import json
import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from jdml.runtime import decoding
from jdml.runtime.data_files import opened
from jdml.runtime.decoding import lines, text_blocks, too_long
from jdml.runtime.extras import import_optional

TABLES = (".jsonl", ".ndjson", ".json", ".csv", ".tsv", ".xlsx", ".parquet", ".arrow")

MAX_DEPTH = 64
"""The maximum nesting depth of lists and objects in a row."""

Rows = Iterator[tuple[str, Any]]
"""Pairs of a location, such as ``"line 3"``, and the row at that location."""

_NO_SPACE = re.compile(r"\S")
_ROWS_AT_ONCE = 256


class TextRow(dict[str, str]):
    """A row of a table whose fields are all text, so that a list can only be JSON text."""


def json_rows(path: str, encoding: str | None, suffix: str) -> Rows:
    """The rows of a ``.json`` or ``.jsonl`` file."""
    if suffix == ".json":
        yield from _JsonValues(path, text_blocks(path, encoding)).rows()
        return
    is_first = True
    for number, line in enumerate(lines(path, encoding), 1):
        if is_first and line.strip() == "[":  # an indented list as .jsonl
            yield from json_rows(path, encoding, ".json")
            return
        if not line.isspace():
            is_first = False
            yield f"line {number}", parse_json(line, f"{path}, line {number}")


def parse_json(text: str, where: str, what: str = "") -> Any:
    """Parses JSON; ``what`` is the subject of the error message, such as ``"its tools are "``."""
    try:
        return json.loads(text)
    except RecursionError:
        raise _too_deep(where) from None
    except ValueError as error:
        reason, rest = str(error), ""
        if isinstance(error, json.JSONDecodeError):
            reason, rest = f"{error.msg}: column {error.pos + 1}", text[error.pos :]
        raise _not_json(f"{where}: {what}", reason, rest) from None


def check_depth(value: Any, where: str) -> None:
    """Raises a ``ValueError`` for more than ``MAX_DEPTH`` levels of lists and objects."""
    level = [value]
    for _ in range(MAX_DEPTH + 1):
        inner = (
            x.values() if isinstance(x, dict) else x for x in level if isinstance(x, (dict, list))
        )
        level = [x for values in inner for x in values if isinstance(x, (dict, list))]
        if not level:
            return
    raise _too_deep(where)


def as_list(value: Any) -> list[Any]:
    """A list as it is, and any other value as a list of one."""
    return value if isinstance(value, list) else [value]


def without_nulls(row: Mapping[str, Any]) -> dict[str, Any]:
    """Removes the nulls that Arrow adds to give all objects in a column the same fields."""

    def cleaned(value: Any) -> Any:
        if isinstance(value, dict):
            return {name: cleaned(x) for name, x in value.items() if x is not None}
        if isinstance(value, list) and value and isinstance(value[0], (dict, list)):
            return [cleaned(x) for x in value]
        return value

    return {name: cleaned(value) for name, value in row.items()}


def _not_json(prefix: str, reason: str, rest: str) -> ValueError:
    """The error for JSON whose invalid part is ``rest``."""
    if rest.startswith(("```", "~~~")):
        reason = f"a Markdown fence; remove the lines that begin with {rest[:3]}"
    elif rest.startswith(("//", "/*", "#")):
        reason = "JSON has no comments; remove them"
    return ValueError(f"{prefix}not valid JSON ({reason}).")


def _too_deep(where: str) -> ValueError:
    return ValueError(
        f"{where}: lists and objects may be nested at most {MAX_DEPTH} levels deep, and these are "
        "deeper; correct or remove the row."
    )


class _JsonValues:
    """Rows of a ``.json`` file: a list of rows, one row, or one row per line as in ``.jsonl``.

    Each row is parsed by ``json``. ``ijson`` would refuse the ``NaN`` that Python writes, change
    half of a character to "?", and set no limit on a row.
    """

    def __init__(self, path: str, blocks: Iterator[str]) -> None:
        self._path, self._blocks = path, blocks
        self._text = ""  # The buffered part of the file.
        self._at = 0  # The index of the first unparsed character in the buffer.
        self._line = 1  # The line of that character in the file.
        self._decode = json.JSONDecoder().raw_decode

    def rows(self) -> Rows:
        if self._peek() != "[":
            while self._peek():
                yield f"line {self._line}", self._value()
            return
        self._advance(self._at + 1)
        for number in itertools.count(1):
            if self._peek() == "]" and number == 1:
                break
            yield f"element {number} (line {self._line})", self._value()
            if self._peek() == "]":
                break
            if self._peek() != ",":
                raise self._invalid("Expecting ',' or ']'", self._at)
            self._advance(self._at + 1)
        self._advance(self._at + 1)
        if self._peek():
            raise self._invalid("Extra data after the list of rows", self._at)

    def _peek(self) -> str:
        """Skips spaces, and returns the next character; ``""`` at the end of the file."""
        while (found := _NO_SPACE.search(self._text, self._at)) is None:
            self._advance(len(self._text))
            if not self._read_more():
                return ""
        self._advance(found.start())
        return found[0]

    def _value(self) -> Any:
        """Parses the next JSON value, reading more of the file until the value is complete."""
        while True:
            try:
                value, end = self._decode(self._text, self._at)
            except RecursionError:
                raise _too_deep(f"{self._path}, line {self._line}") from None
            except json.JSONDecodeError as error:
                # An error near the end of the buffer may only mean that a token is incomplete.
                chars_left = len(self._text) - error.pos
                is_cut_off = chars_left < 16 or error.msg.startswith("Unterminated string")
                if not (is_cut_off and self._read_more()):
                    raise self._invalid(error.msg, len(self._text) - chars_left) from None
            except ValueError as error:  # an integer with thousands of digits
                raise self._invalid(str(error), self._at) from None
            else:
                self._advance(end)
                return value

    def _read_more(self) -> bool:
        """Drops the parsed text and extends the buffer; returns False at the end of the file.

        The unparsed text is doubled, so that a long row is parsed only a few times.
        """
        parts = [self._text[self._at :]]
        if len(parts[0]) > decoding.MAX_LINE:
            raise too_long(f"{self._path}, line {self._line}")
        wanted = min(len(parts[0]), decoding.MAX_LINE - len(parts[0]))
        size = 0
        while size <= wanted and (block := next(self._blocks, None)) is not None:
            parts.append(block)
            size += len(block)
        self._text, self._at = "".join(parts), 0
        return size > 0

    def _advance(self, to: int) -> None:
        self._line += self._text.count("\n", self._at, to)
        self._at = to

    def _invalid(self, reason: str, at: int) -> ValueError:
        line = self._line + self._text.count("\n", self._at, at)
        return _not_json(f"{self._path}, line {line}: ", reason, self._text[at:])


def arrow_rows(path: str, suffix: str) -> Rows:
    """The rows of a ``.parquet`` or ``.arrow`` file."""
    pyarrow = import_optional("pyarrow", f"reading {path}")
    with opened(path) as file:
        try:
            parts = (
                batch.slice(first, _ROWS_AT_ONCE).to_pylist()
                for batch in _record_batches(file, suffix)
                for first in range(0, len(batch), _ROWS_AT_ONCE)
            )
            for number, row in enumerate(itertools.chain.from_iterable(parts), 1):
                yield f"row {number}", without_nulls(row)
        except (pyarrow.ArrowException, ValueError, OverflowError, MemoryError) as error:
            kind = "a Parquet" if suffix == ".parquet" else "an Arrow"
            reason = str(error) or "it asks for too much memory"
            raise ValueError(
                f"{path}: not {kind} table, or an incomplete one ({reason})."
            ) from None


def _record_batches(file: Any, suffix: str) -> Iterable[Any]:
    if suffix == ".parquet":
        parquet = importlib.import_module("pyarrow.parquet")
        table = parquet.ParquetFile(file, buffer_size=1 << 20, pre_buffer=False)
        return table.iter_batches(_ROWS_AT_ONCE)
    ipc = importlib.import_module("pyarrow.ipc")
    is_stream = file.read(6) != b"ARROW1"
    file.seek(0)
    if is_stream:
        return map(_validate, ipc.open_stream(file))
    reader = ipc.open_file(file)
    return map(_validate, map(reader.get_batch, range(reader.num_record_batches)))


def _validate(batch: Any) -> Any:
    batch.validate(full=True)  # Arrow trusts the offsets in a file, and crashes on damaged ones.
    return batch
