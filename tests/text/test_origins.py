"""Files are read as streams within limits, and only those of the wanted split."""

import json
import tracemalloc

import pytest

from jdml.runtime import decoding
from jdml.text import DataWarning, read_documents

ROWS = [{"text": f'Buoy "{n}" é', "id": [n, True, None, 1.5]} for n in range(20)]


def contents(*args, **options):
    return [document.content for document in read_documents(*args, **options)]


def write(folder, files):
    for name, text in files.items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_text(json.dumps({"text": name}) if text is None else text)


@pytest.mark.parametrize("block", [1, 7, 64])
def test_rows_do_not_depend_on_the_blocks_of_a_file(tmp_path, monkeypatch, block):
    monkeypatch.setattr(decoding, "_BLOCK", block)
    lines = "\n".join(json.dumps(row, ensure_ascii=False) for row in ROWS)
    files = {"a.json": json.dumps(ROWS, indent=1), "b.json": lines, "c.jsonl": lines}
    write(tmp_path, files | {"d.json": " [ ] ", "e.txt": "\n  two  é \n words \n\n"})
    assert contents(tmp_path) == [row["text"] for row in ROWS] * 3 + ["two  é \n words"]


@pytest.mark.parametrize("name", ["a.jsonl", "a.json", "a.csv"])
def test_the_first_row_does_not_read_the_file(tmp_path, name):
    rows = ['"' + "tide " * 200 + '"'] * 8000
    texts = {"a.json": f"[{','.join(rows)}]", "a.csv": "\n".join(["text", *rows])}
    write(tmp_path, {name: texts.get(name, "\n".join(rows))})
    documents = read_documents(tmp_path / name)
    tracemalloc.start()
    next(documents)
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    documents.close()
    assert peak < 1e6  # of 8 MB


@pytest.mark.parametrize(
    ("name", "text", "message"),
    [
        (
            "a.json",
            json.dumps(ROWS[:2], indent=1).replace("1.5", "1.5 2"),
            "line 8: not valid JSON",
        ),
        ("a.json", '[\n"a"\n"b"]', "line 3: not valid JSON .Expecting ',' or"),
        ("a.json", '["a",\n"b', "line 2: not valid JSON .Unterminated"),
        ("a.json", '["a",\n"' + "b" * 300_000, "line 2: a row may have at most 200,000 char"),
        ("a.jsonl", '"a"\n"' + "b" * 300_000, "line 2: a row may have at most 200,000 char"),
        ("a.jsonl", "[" * 90_000 + "]" * 90_000, "line 1: .* at most 64 levels"),
        ("a.jsonl", '{"text": "a", "b": ' + "[" * 65 + "]" * 65 + "}", "line 1: .* at most 64"),
        ("a.csv", 'text\na\n"b\nc\nd\n', "line 3: a quotation mark is not closed"),
        ("a.csv", "text\n" + '"a\n",' * 50_000, "line 2: a row may have at most 200,000 char"),
        ("a.json", '[\n{"id": ' + "9" * 5000 + "}]", "line 2: not valid JSON"),
        ("a.jsonl", '{"input_ids": "[]"}', "line 1: expected an integer for each token"),
        ("a.csv", "text,text\na,b\n", "line 1: two columns are called text"),
    ],
    ids=lambda value: value[:30],
)
def test_a_fault_is_named_with_its_line(tmp_path, monkeypatch, name, text, message):
    monkeypatch.setattr(decoding, "MAX_LINE", 200_000)
    write(tmp_path, {name: text})
    with pytest.raises(ValueError, match=f"{name}, {message}"):
        contents(tmp_path / name)


def test_empty_rows_of_a_spreadsheet(tmp_path):
    write(tmp_path, {"a.csv": "\nText,id\r,\n\nlow,1\r\n,,,\n"})
    assert contents(tmp_path / "a.csv") == ["low"]


def test_zstd(tmp_path):
    zstd = pytest.importorskip("compression.zstd")
    long = zstd.ZstdCompressor(options={zstd.CompressionParameter.window_log: 28})
    data = zstd.compress(b'"one"\n' * 9000) + long.compress(b'"two"\n') + long.flush()
    (tmp_path / "a.jsonl.zst").write_bytes(data)
    assert contents(tmp_path) == ["one"] * 9000 + ["two"]
    for damaged in data[:-3], data[:4] + bytes([255] * 9):
        (tmp_path / "a.jsonl.zst").write_bytes(damaged)
        with pytest.raises(ValueError, match=r"jsonl\.zst is a compressed file that is incomplete"):
            contents(tmp_path)


@pytest.mark.parametrize("name", ["a.jsonl", "a.json", "a.txt"])
def test_a_byte_of_another_encoding_is_named_with_its_line(tmp_path, name):
    (tmp_path / name).write_bytes(b'"tide"\n' * 30_000 + b'"caf\xe9"\n')
    with pytest.raises(ValueError, match="is not valid UTF-8: line 30001,"):
        contents(tmp_path / name)


def test_utf16_without_a_mark_is_read_if_it_is_named(tmp_path):
    (tmp_path / "a.jsonl").write_bytes('"a"\n"b\u2028é"\r\n"c"\n'.encode("utf-16-le"))
    assert contents(tmp_path, encoding="utf-16-le") == ["a", "b\u2028é", "c"]


def test_an_indented_list_with_the_nan_that_python_writes(tmp_path):
    write(tmp_path, {"a.jsonl": json.dumps([{"text": "a", "id": float("nan")}], indent=1)})
    assert contents(tmp_path) == ["a"]


def test_test_and_validation_files_are_not_trained_on(tmp_path):
    held_out = ["dev/0.jsonl", "test-00000-of-00001.jsonl", "x_Valid.jsonl"]
    write(tmp_path, dict.fromkeys(["latest.jsonl", "train.jsonl", *held_out, "scan.pdf"]))
    with pytest.warns(DataWarning, match=r"files with an unknown suffix, skipped: 1 \(scan.pdf\)"):
        assert contents(tmp_path) == ["latest.jsonl", "train.jsonl"]
    (tmp_path / "scan.pdf").unlink()
    documents = read_documents(tmp_path)
    assert set(documents.splits) == {"train", "validation", "test"}
    assert "split validation, not trained on: 2 (dev/0.jsonl, x_V" in str(documents.summary)
    assert contents(tmp_path, split="dev") == held_out[::2]
    assert len(contents(tmp_path, split="all")) == 5
    assert contents(tmp_path / held_out[1]) == [held_out[1]]  # named by the user
    with pytest.raises(ValueError, match="has no split 'other', only validation, train, test"):
        contents(tmp_path, split="other")


def test_a_folder_of_texts_loses_none_of_them(tmp_path):
    texts = {"manual/intro.md": "a", "manual/notes.adoc": "c", "elsewhere/chapter.md": "b"}
    write(tmp_path, texts)
    folder = tmp_path / "manual"
    (folder / "more").symlink_to(tmp_path / "elsewhere")
    assert contents(folder) == ["a", "b", "c"]
    (folder / "loop").symlink_to(folder)
    (folder / "picture.bmp").write_bytes(b"BM\0\0\0\1")
    with pytest.warns(DataWarning, match=r"(?s)links into or around.*suffix, skipped: 1 \(picture"):
        assert contents(folder) == ["a", "b", "c"]


def test_a_word_in_the_name_of_a_text_does_not_decide_alone(tmp_path):
    write(tmp_path, {"intro.md": "a", "unit-test.md": "b"})
    with pytest.raises(ValueError, match=r"unit-test\.md suggest test.*split='all'"):
        contents(tmp_path)
    assert contents(tmp_path, split="all") == ["a", "b"]
    assert contents(tmp_path, split="train") == ["a"]
    (tmp_path / "intro.md").rename(tmp_path / "unit-train.md")
    assert contents(tmp_path) == ["a"]


def test_the_card_of_a_cloned_data_set_names_its_splits(tmp_path):
    pytest.importorskip("yaml")
    card = """---
configs:
- config_name: north
  data_files:
  - split: train
    path: north/*
  - split: test
    path: north/b.*
- config_name: south
  data_files: south.jsonl
---
"""
    files = dict.fromkeys(["north/a.jsonl", "north/b.jsonl", "south.jsonl"])
    write(tmp_path, files | {"README.md": card})
    assert contents(tmp_path) == ["north/a.jsonl", "south.jsonl"]
    assert contents(tmp_path, subset="north", split="test") == ["north/b.jsonl"]
    with pytest.raises(ValueError, match=r"no subset 'east'; .* lists north, south"):
        contents(tmp_path, subset="east")
    merges = "".join(f"a{n + 1}: &{n + 1} {{<<: [*{n}, *{n}]}}\n" for n in range(20))
    (tmp_path / "README.md").write_text(f"---\na0: &0 {{data_files: x}}\n{merges}---\n")
    with pytest.raises(ValueError, match="aliases"):
        contents(tmp_path)
    (tmp_path / "README.md").write_text("---\nconfigs: [data_files]\n---\n")
    with pytest.raises(ValueError, match="its header cannot be read"):
        contents(tmp_path)


@pytest.mark.slow
def test_data_sets_on_a_disk_and_by_name(tmp_path, monkeypatch):
    datasets = pytest.importorskip("datasets")
    calls = [{"name": "tide", "arguments": {name: 1}} for name in "ab"]
    rows = [{"messages": [{"role": "assistant", "tool_calls": [call]}]} for call in calls]
    parts = {"train": rows, "dev": [{"text": "held out"}]}
    whole = datasets.DatasetDict({k: datasets.Dataset.from_list(x) for k, x in parts.items()})
    whole.with_format("numpy").save_to_disk(tmp_path / "saved")
    asked = []

    def load_dataset(*arguments, **options):
        asked.append((arguments, options))
        return whole

    monkeypatch.setattr(datasets, "load_dataset", load_dataset)
    arrow = next((tmp_path / "saved/train").glob("*.arrow"))
    for source in (tmp_path / "saved", tmp_path / "saved/train", arrow, whole["train"]):
        assert contents(source) == contents(rows)  # without the nulls that Arrow fills in
    assert contents(tmp_path / "saved", split="validation") == ["held out"]
    assert contents("harbour/tides@v1", subset="north") == contents(rows)
    assert asked == [(("harbour/tides", "north"), {"revision": "v1"})]
    with pytest.raises(FileNotFoundError, match="no such text file"):
        contents("harbour/tides.jsonl")
