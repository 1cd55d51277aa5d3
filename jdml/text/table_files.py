"""Detects a file's table format and reads its rows, for ``read_documents``.

CSV, TSV and Excel files are parsed by ``csv`` and ``openpyxl``. This module finds the header and
the delimiter, because ``csv.Sniffer`` finds none in a table of one column, or below a title. JSON,
Parquet and Arrow files are passed to ``tables``.
"""

import collections
import csv
import dataclasses
import datetime
import io
import itertools
import re
import statistics
import zipfile
from collections.abc import Iterable, Iterator
from typing import Any

from jdml.runtime import decoding
from jdml.runtime.data_files import opened, without_compression
from jdml.runtime.extras import import_optional
from jdml.runtime.printable import printable
from jdml.runtime.wording import counted
from jdml.text.forms import FormatDetector
from jdml.text.tables import Rows, TextRow, arrow_rows, json_rows

Records = Iterator[tuple[str, list[str]]]
"""The cells of each row, with its place in the file."""

MAX_WORKBOOK_BYTES = 1 << 31
"""The maximum size of an Excel file's content, unpacked."""
MAX_CELLS = 50_000_000
"""The maximum number of cells in a workbook, up to the last used row and column of each sheet."""

_DELIMITERS = ",;\t|"
_FIRST_LINES = 20  # the number of lines that are searched for the header
_QUOTING = 'put the whole field in quotation marks, and write "" for each one inside it'
# A quoted CSV field, in which "" stands for a quotation mark.
_QUOTED = re.compile(r'"[^"]*(""[^"]*)*"')


@dataclasses.dataclass(frozen=True)
class TableFile:
    """A file that may be a table.

    A CSV file whose header has a space after each delimiter is read without the spaces before its
    fields. Spaces inside quotation marks always stay.

    ``forms.num_known(cells)`` counts the cells that are recognized names of document columns.
    ``forms.summary`` collects notes for the user. Its ``note_new_rule(n)`` records that the file
    was read differently before version n of the tokenized format (``packed.VERSION``).
    """

    path: str
    encoding: str | None
    forms: FormatDetector
    is_among_texts: bool = False  # If so, a .json file may be a project's settings.

    def rows(self) -> Rows | None:
        """``("line 3", row)`` for each row; None for a file of plain text.

        Raises:
          ValueError: a line is damaged or too long. The message names the file and the line.
          ImportError: the package for the file's format is missing.
        """
        suffix = without_compression(self.path).suffix.lower()
        if suffix == ".json" and self.is_among_texts and self._is_object_without_text():
            return None
        if suffix in (".txt", "") and (suffix := self._format_of_text()):
            self.forms.summary.note("files of text, read as tables", self.path, expected=True)
            self.forms.summary.note_new_rule(4)
        if suffix in (".parquet", ".arrow"):
            return arrow_rows(self.path, suffix)
        if suffix in (".json", ".jsonl", ".ndjson"):
            return json_rows(self.path, self.encoding, suffix)
        if suffix in (".csv", ".tsv"):
            return self._with_names(self._csv())
        return self._workbook() if suffix == ".xlsx" else None

    def _is_object_without_text(self) -> bool:
        """Returns whether the file starts a JSON object, but is no table of documents."""
        start = next(decoding.text_blocks(self.path, self.encoding), "")
        return start.lstrip().startswith("{") and not self._format_of_text()

    def _format_of_text(self) -> str:
        """Returns ``".json"`` or ``".csv"`` if the text starts like a known table; else ``""``."""
        start = next(decoding.text_blocks(self.path, self.encoding), "").lstrip()
        try:
            # This matches the start of a JSON object, or of a list of objects.
            if re.match(r'(\[\s*)?\{\s*"', start):
                if self.forms.num_known(next(json_rows(self.path, self.encoding, ".json"))[1]):
                    return ".json"
                self._note("files of JSON, read as one text unless --columns names their columns")
            elif self.forms.num_known(self._cells(start.partition("\n")[0])):
                widths = [len(x) for _, x in itertools.islice(self._csv(), _FIRST_LINES) if x]
                is_rectangular = len(widths) > 1 and min(widths) == max(widths)
                return ".csv" if is_rectangular and max(widths) > 1 else ""
        except ValueError as error:
            what = "files that resemble a table, read as one text"
            self.forms.summary.note(what, str(error), expected=True)
        return ""

    def _with_names(self, records: Records) -> Rows:
        """The rows after the first one, whose cells name the columns."""
        place, names = next(records, ("", []))
        counts = collections.Counter(filter(None, names))
        if twice := [name for name, count in counts.items() if count > 1]:
            raise self._error(place, f"two columns are called {printable(twice[0])}; rename one")
        for place, cells in records:
            # Spreadsheets write empty rows, and empty cells after the last column.
            must_be_blank = cells if len(cells) < len(names) else cells[len(names) :]
            if "".join(must_be_blank).strip():
                reason = f"it has {counted(len(cells), 'field')}, but the header names {len(names)}"
                if any(cell.startswith(' "') for cell in cells):
                    reason += "; remove the spaces before quotation marks"
                raise self._error(place, reason)
            yield place, TextRow(zip(names, cells, strict=False))

    def _find_header(self, first_rows: list[list[str]]) -> int:
        """The index of the row that names the columns; notes the titles above it."""
        widths = [sum(bool(cell.strip()) for cell in cells) for cells in first_rows]
        for header, cells in enumerate(first_rows):
            # One word such as "text" may also be a value below a header of unknown names.
            is_widest = max(widths[:header], default=0) < max(widths[header], 2)
            if self.forms.num_known(cells) >= (1 if is_widest else 2):
                break
        else:  # The rows will be rejected; pick the likeliest header for the error message.
            common_width = statistics.mode([x for x in widths[::-1] if x] or [0])
            header = next((n for n, width in enumerate(widths) if width >= common_width), 0)
        for number in itertools.compress(range(header), widths):
            self._note("lines above the header, skipped", f"line {number + 1}")
        return header

    def _lines(self, start: int = 0) -> Iterator[str]:
        """Returns the lines from index ``start`` on; a lone carriage return also ends a line."""
        return itertools.islice(decoding.lines(self.path, self.encoding), start, None)

    def _csv(self) -> Records:
        """Returns the records of a CSV or TSV file, starting with the header.

        Unless the file declares a delimiter, the most frequent one in the header is used. CSV
        quoting applies, except in a TSV file whose quotation marks are ordinary text.
        """
        first_lines = list(itertools.islice(self._lines(), _FIRST_LINES)) or [""]
        delimiter = None
        # Files for Excel may declare their delimiter in a first line such as "sep=;".
        if stated := re.fullmatch(r'"?sep=([^\r\n"])"?\s*', first_lines[0], re.IGNORECASE):
            first_lines[0], delimiter = "", stated[1]
        header = self._find_header([self._cells(line, delimiter) for line in first_lines])
        delimiter = delimiter or max(_DELIMITERS, key=first_lines[header].count)
        skips_spaces = _is_spaced(first_lines[header], delimiter)
        if skips_spaces:
            what = "files with a space after each delimiter, read without spaces before fields"
            self.forms.summary.note(what, self.path, expected=True)
            self.forms.summary.note_new_rule(5)
        if delimiter != "\t" or not _has_literal_quotes(self._lines(header), skips_spaces):
            return self._quoted(header, delimiter, skips_spaces)
        self.forms.summary.note_new_rule(4)
        numbered = enumerate(self._lines(header), header + 1)
        return ((f"line {n}", _split_at_tabs(line, skips_spaces)) for n, line in numbered)

    def _cells(self, line: str, delimiter: str | None = None) -> list[str]:
        """The cells of a line that may be a header, by default at its most frequent delimiter."""
        line = line.partition("\r")[0][: csv.field_size_limit()]
        delimiter = delimiter or max(_DELIMITERS, key=line.count)
        skips = _is_spaced(line, delimiter)
        return next(csv.reader([line], delimiter=delimiter, skipinitialspace=skips))

    def _quoted(self, start: int, delimiter: str, skips_spaces: bool) -> Records:
        """The records from a line on; a field in quotation marks may span several lines."""
        lines_of_row: list[str] = []

        def source() -> Iterator[str]:
            size = 0  # of the row so far
            for line in self._lines(start):
                size = size + len(line) if lines_of_row else len(line)
                if lines_of_row and size > decoding.MAX_LINE:
                    reason = f"a row may have at most {decoding.MAX_LINE:,} characters"
                    raise self._error(place, f"{reason}; close each quotation mark")
                lines_of_row.append(line)
                yield line

        reader = csv.reader(
            source(), delimiter=delimiter, skipinitialspace=skips_spaces, strict=True
        )
        while True:
            place = f"line {start + reader.line_num + 1}"
            lines_of_row.clear()
            limit = csv.field_size_limit(decoding.MAX_LINE)  # a global setting
            try:
                cells = next(reader, None)
            except csv.Error:
                reason = "a quotation mark is not closed where its field ends"
                raise self._error(place, f"{reason}; {_QUOTING}") from None
            finally:
                csv.field_size_limit(limit)
            if cells is None:
                return
            has_space = not skips_spaces and len(cells) > 1 and cells[1].startswith(" ")
            if has_space and _is_spaced("".join(lines_of_row), delimiter):
                self._note("rows with a space after each delimiter, which is kept as text", place)
            yield place, cells

    def _workbook(self) -> Rows:
        """The rows of all sheets that have known columns, or else of the first."""
        book = self._load_workbook()
        sheets = {x.title: [list(map(_as_text, row)) for row in x.values] for x in book.worksheets}
        titles = [x for x in sheets if any(map(self.forms.num_known, sheets[x][:_FIRST_LINES]))]
        titles = titles or list(sheets)[:1]
        if len(titles) > 1:
            self.forms.summary.note_new_rule(6)
        for title, rows in sheets.items():
            if title in titles:
                yield from self._with_names(self._sheet(title, rows))
            elif rows:
                self._note("sheets without known columns, skipped", f"sheet {title}")

    def _load_workbook(self) -> Any:
        openpyxl = import_optional("openpyxl", f"reading {self.path}")
        with opened(self.path) as file:  # zipfile would report a failed read as damage
            content = io.BytesIO(file.read())
        try:
            size = sum(part.file_size for part in zipfile.ZipFile(content).infolist())
            if size > MAX_WORKBOOK_BYTES:
                raise ValueError(f"it unpacks to more than {MAX_WORKBOOK_BYTES:,} bytes")
            book = openpyxl.load_workbook(content, data_only=True)
            if sum(sheet.max_row * sheet.max_column for sheet in book.worksheets) > MAX_CELLS:
                raise ValueError(f"its sheets extend over more than {MAX_CELLS:,} cells")
        except Exception as error:  # openpyxl and zipfile raise many types
            reason = f"not a workbook that can be read ({error}); save it as .csv"
            raise ValueError(f"{self.path}: {reason}.") from None
        return book

    def _sheet(self, title: str, rows: list[list[str]]) -> Records:
        for number in range(self._find_header(rows[:_FIRST_LINES]), len(rows)):
            yield f"sheet {printable(title)}, row {number + 1}", rows[number]

    def _note(self, what: str, *place: str) -> None:
        self.forms.summary.note(what, ", ".join([self.path, *place]))

    def _error(self, place: str, reason: str) -> ValueError:
        return ValueError(f"{self.path}, {place}: {reason}.")


def _is_spaced(row: str, delimiter: str) -> bool:
    """Whether a row has several fields, and a space before each later one that is not empty."""
    later = [x for x in _QUOTED.sub('""', row).split(delimiter)[1:] if x.strip()]
    return bool(later) and all(x.startswith(" ") for x in later)


def _split_at_tabs(line: str, skips_spaces: bool) -> list[str]:
    cells = line.rstrip("\r\n").split("\t")
    return [x.lstrip(" ") for x in cells] if skips_spaces else cells


def _has_literal_quotes(lines: Iterable[str], skips_spaces: bool) -> bool:
    """Checks whether all TSV lines have equal width, and some quotes do not follow CSV quoting."""
    widths, is_literal = set(), False
    for cells in (_split_at_tabs(line, skips_spaces) for line in lines if line.strip()):
        widths.add(len(cells))
        if len(widths) > 1:
            return False
        is_literal = is_literal or any('"' in x and not _QUOTED.fullmatch(x) for x in cells)
    return is_literal


def _as_text(cell: object) -> str:
    if isinstance(cell, datetime.datetime):  # a workbook stores a date as its midnight
        return str(cell).removesuffix(" 00:00:00")
    return "" if cell is None else str(cell).replace("_x000D_", "\r")  # Excel's escape
