"""A damaged file or an odd row gives documents, or one ``ValueError`` that says where it is."""

import contextlib
import csv
import gzip
import io
import json
import random
import warnings
import zipfile

import pytest

from jdml.text import DataWarning, read_documents
from jdml.text.forms import KNOWN

PAIRS = [{"question": f'Tide {n}, "low"?', "answer": "é;\nb", "weight": 1} for n in range(4)]
CALL = {"function": {"name": "tide", "arguments": '{"port": 1}'}}
CHAT = [{"role": "user", "content": "Q"}, {"role": "assistant", "content": "a"}]
PARTS = [{"type": "text", "text": "a", "train": 0}, {"type": "thinking", "text": "b"}]
RANGES = [{"begin_offset": 0, "end_offset": 1, "train": True}]
ROWS = [
    PAIRS[0] | {"system": "s", "history": [["Q", "a"]]},
    {"messages": [*CHAT, {"role": "assistant", "tool_calls": [CALL]}], "tools": [CALL]},
    {"messages": [CHAT[0], CHAT[1] | {"content": PARTS, "reasoning_content": PARTS}]},
    {"conversations": [{"from": "gpt", "value": "abc", "train_detail": RANGES}]},
    {"contents": [{"parts": [{"text": "Q"}, {"functionCall": {"name": "f", "args": {}}}]}]},
    {"prompt": CHAT[:1], "chosen": CHAT[1:], "rejected": "b"},
    {"input": {"messages": CHAT[:1]}, "preferred_output": CHAT[1:]},
    {"input_ids": [1, 2], "labels": [-100, 2], "attention_mask": [1, 1]},
]
NAMES = [*KNOWN, "role", "type", "parts", "name", "function", "json", "unlearnt", "tool_calls"]
VALUES = [None, True, 0, -1, 1.5, 2**70, "", "a", "[]", "{}", "[{", "null", "user", [], {}, [[]]]
PIECES = [
    *(b'"', b",", b";", b"\t", b"\r", b"\n", b" ", b"\0", b"\xff", b"\\", b"sep=", b"\xef\xbb\xbf"),
    *(b"[", b"]", b"{", b"}", b"<", b"NaN", b"\\ud800", b"9" * 5000, b"[" * 5000),
]
SLOW = [pytest.param(suffix, marks=pytest.mark.slow) for suffix in (".xlsx", ".parquet")]


def mutate_bytes(data, draws):
    for _ in range(draws.randint(1, 3)):
        start = draws.randrange(len(data) + 1)
        end = start + draws.choice([0, 0, 1, 1, 8, len(data)])
        piece = draws.choice([b"", draws.randbytes(1), draws.choice(PIECES)])
        data = data[:start] + piece + data[end:]
    return data


def mutate_value(value, draws):
    """Returns a copy in which one part is replaced, added, or written as JSON text."""
    if isinstance(value, (dict, list)) and value and draws.random() < 0.85:
        if isinstance(value, dict):
            name = draws.choice([*value, *value, draws.choice(NAMES)])
            return value | {name: mutate_value(value.get(name), draws)}
        index = draws.randrange(len(value))
        return [*value[:index], mutate_value(value[index], draws), *value[index + 1 :]]
    return draws.choice([*VALUES, CHAT, PARTS, CALL, [value], json.dumps(value)])


def write_sample(suffix):
    """Returns the content of a valid file."""
    table = [list(PAIRS[0]), *(list(row.values()) for row in PAIRS)]
    if suffix in (".csv", ".tsv", ".txt"):
        text = io.StringIO()
        csv.writer(text, delimiter="\t" if suffix == ".tsv" else ",").writerows(table)
        return text.getvalue().encode()
    if suffix == ".json":
        return json.dumps(ROWS, indent=1).encode()
    if suffix in (".jsonl", ".jsonl.gz"):
        lines = "\n".join(map(json.dumps, ROWS)).encode()
        return lines if suffix == ".jsonl" else gzip.compress(lines, mtime=0)
    file = io.BytesIO()
    if suffix == ".xlsx":
        book = pytest.importorskip("openpyxl").Workbook()
        for cells in table:
            book.active.append(cells)
        book.save(file)
        return file.getvalue()
    pyarrow = pytest.importorskip("pyarrow")
    rows = pyarrow.Table.from_pylist([{"messages": CHAT, "id": n} for n in range(4)])
    if suffix == ".parquet":
        pytest.importorskip("pyarrow.parquet").write_table(rows, file)
    else:
        with pyarrow.ipc.new_stream(file, rows.schema) as writer:
            writer.write_table(rows)
    return file.getvalue()


def change_part(workbook, part, change):
    """Returns a workbook in which one of the archive's files is changed."""
    result = io.BytesIO()
    with zipfile.ZipFile(io.BytesIO(workbook)) as old, zipfile.ZipFile(result, "w") as new:
        for name in old.namelist():
            new.writestr(name, change(old.read(name)) if name == part else old.read(name))
    return result.getvalue()


def mutate_file(data, suffix, draws):
    if suffix != ".xlsx" or draws.random() < 0.3:
        return mutate_bytes(data, draws)
    part = draws.choice(["xl/worksheets/sheet1.xml", "xl/workbook.xml", "xl/styles.xml"])
    return change_part(data, part, lambda content: mutate_bytes(content, draws))


@contextlib.contextmanager
def naming_its_fault(place):
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DataWarning)
        warnings.filterwarnings("ignore", module="openpyxl")
        try:
            yield
        except (ValueError, OSError) as error:
            if place not in str(error):
                raise


@pytest.mark.parametrize(
    "suffix",
    [".csv", ".tsv", ".txt", ".json", ".jsonl", ".jsonl.gz", ".arrow", *SLOW],
)
def test_damaged_files(suffix, tmp_path):
    draws = random.Random(0)
    sample = write_sample(suffix)
    file = tmp_path / f"rows{suffix}"
    for _ in range(60):
        file.write_bytes(mutate_file(sample, suffix, draws))
        with naming_its_fault(file.name):
            list(read_documents(file))


def test_odd_rows():
    draws = random.Random(0)
    for _ in range(500):
        row = mutate_value(mutate_value(draws.choice(ROWS), draws), draws)
        with naming_its_fault("row 1"):
            list(read_documents([row]))


def test_a_damaged_offset_in_an_arrow_file_does_not_crash(tmp_path):
    offsets = b"".join(n.to_bytes(4, "little") for n in (0, 4, 13, 17))  # of the roles
    far = offsets[:4] + (1 << 30).to_bytes(4, "little") + offsets[8:]
    (tmp_path / "a.arrow").write_bytes(write_sample(".arrow").replace(offsets, far))
    with pytest.raises(ValueError, match="not an Arrow table"):
        list(read_documents(tmp_path / "a.arrow"))


def test_a_header_with_many_columns_takes_linear_time(tmp_path):
    (tmp_path / "a.csv").write_text(",".join(["text", *map(str, range(100_000)), "text"]))
    with pytest.raises(ValueError, match="two columns are called text"):
        list(read_documents(tmp_path / "a.csv"))


def test_a_small_workbook_cannot_fill_the_memory(tmp_path, monkeypatch):
    def move_cell(sheet):
        return sheet.replace(b'"C5"', b'"XFD1048576"')

    far = change_part(write_sample(".xlsx"), "xl/worksheets/sheet1.xml", move_cell)
    (tmp_path / "a.xlsx").write_bytes(far)
    with pytest.raises(ValueError, match="more than 50,000,000 cells"):
        list(read_documents(tmp_path / "a.xlsx"))
    monkeypatch.setattr("jdml.text.table_files.MAX_WORKBOOK_BYTES", 1000)
    with pytest.raises(ValueError, match="unpacks to more than 1,000 bytes"):
        list(read_documents(tmp_path / "a.xlsx"))
