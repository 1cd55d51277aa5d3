"""Documents in common file formats as token ids, and errors that name the position."""

import bz2
import codecs
import gzip
import json

import pytest

from jdml.text import Document, encode_documents, read_documents
from tests.support.pretrained_folder import byte_tokenizer

CHAT = [{"role": "user", "content": "Hi"}, {"role": "assistant", "content": "Hé"}]


def contents(*args, **options):
    return [document.content for document in read_documents(*args, **options)]


# Reading


def test_tables_as_programs_write_them(tmp_path):
    lines = '{"text": "one"}\r\n\r\n{"text": "t\u2028wo", "id": 2}\r\n{"text": ""}'
    (tmp_path / "a.jsonl").write_bytes(codecs.BOM_UTF8 + lines.encode())
    assert contents(tmp_path / "a.jsonl") == ["one", "t\u2028wo"]
    (tmp_path / "b.csv").write_bytes('id;text\r\n1;"a ""b""\r\nc"\r\n2;Käse\r\n'.encode("cp1252"))
    assert contents(tmp_path / "b.csv", encoding="cp1252") == ['a "b"\r\nc', "Käse"]
    with pytest.raises(ValueError, match=r"b\.csv is not valid UTF-8: line 4, .* such as cp1252"):
        contents(tmp_path / "b.csv")
    (tmp_path / "c.csv").write_text("id\ttext\n1\tx,y\n", encoding="utf-16")
    assert contents(tmp_path / "c.csv", encoding="utf-16") == ["x,y"]
    # longer than the default limit of csv
    (tmp_path / "d.csv").write_text("text\n" + "long " * 50_000)
    assert len(contents(tmp_path / "d.csv")[0]) == 249_999
    (tmp_path / "e.json").write_text(json.dumps([{"body": "five"}, {"body": None}], indent=1))
    assert contents(tmp_path / "e.json") == ["five"]
    assert contents((tmp_path / "e.json").rename(tmp_path / "e.jsonl")) == ["five"]


def test_conversations_in_their_usual_columns(tmp_path):
    rows = [
        {"messages": CHAT},
        {"conversations": [{"from": "human", "value": "Hi"}, {"from": "gpt", "value": "Hé"}]},
        {"prompt": "Hi", "completion": "Hé"},
        {"prompt": CHAT[:1], "completion": CHAT[1:]},
        {"instruction": "Hi", "input": "", "output": "Hé", "text": "Hi Hé"},
        {"messages": json.dumps(CHAT)},
    ]
    assert contents(rows) == [CHAT] * 6
    assert contents([{"chat": CHAT, "text": "no"}], column="chat") == [CHAT]


def test_a_folder_as_it_is_cloned(tmp_path):
    pyarrow = pytest.importorskip("pyarrow")
    parquet = pytest.importorskip("pyarrow.parquet")
    for name in (".git", "data"):
        (tmp_path / name).mkdir()
    (tmp_path / ".git/x.txt").write_text("no")
    (tmp_path / "README.md").write_text("no")
    (tmp_path / "notes.txt.bz2").write_bytes(bz2.compress(b"a note\n"))
    parquet.write_table(pyarrow.table({"messages": [CHAT]}), tmp_path / "data/train.parquet")
    (tmp_path / "data/more.jsonl.gz").write_bytes(gzip.compress(b'{"text": "more"}\n'))
    found = list(read_documents(tmp_path))
    assert [document.content for document in found] == ["more", CHAT, "a note"]
    assert found[1].where == f"{tmp_path}/data/train.parquet, row 1"


@pytest.mark.parametrize(
    ("name", "content", "message"),
    [
        ("a.jsonl", '{"text": "x"}\n{"text": ', r"a\.jsonl, line 2: not valid JSON"),
        ("a.jsonl", '```json\n"x"\n```', r"line 1: .*fence; remove the lines that begin with ```"),
        ("a.json", '["x"]\n```', r"line 2: .*Markdown fence"),
        ("a.jsonl", '"x"\r"y" # why', r"line 2: .*no comments; remove them"),
        ("a.json", '[\n// rows\n"x"]', r"line 2: .*no comments; remove them"),
        ("a.csv", 'text\n"a\nb\n"c"\nd', r'line 2: a quotation mark is not closed .* write ""'),
        ("a.csv", 'text\na\n"b" c', r"line 3: a quotation mark is not closed"),
        ("a.jsonl", '"x"\n[1]', r"a\.jsonl, line 2: expected an object with named fields, got \[1"),
        ("a.jsonl", '{"text": 3}', r"line 1: expected text for text, got 3"),
        ("a.jsonl", '{"id": 3, "n": 4}', r"line 1: found no text, .* in the columns \(id, n\)"),
        ("a.jsonl", '{"messages": [{"role": "user"}]}', r"message 1 needs role and content"),
        ("a.csv", 'id,text\n1,"x\ny"\n2', r"a\.csv, line 4: it has 1 field, .* names 2"),
        ("a.parquet", "PAR1", r"a\.parquet: not a Parquet table, or an incomplete one"),
        ("a.txt", "%PDF", r"a\.txt is not a text file: it is a PDF"),
    ],
)
def test_damage_is_named_with_its_line(tmp_path, name, content, message):
    if name == "a.parquet":
        pytest.importorskip("pyarrow")
    (tmp_path / name).write_text(content)
    with pytest.raises(ValueError, match=message):
        contents(tmp_path / name)


def test_what_is_not_there(tmp_path):
    with pytest.raises(FileNotFoundError, match="no such text file or folder"):
        contents(tmp_path / "gone.txt")
    with pytest.raises(ValueError, match=r"no text in .*looked for files ending in \.txt"):
        contents(tmp_path)
    with pytest.raises(ValueError, match=r"several splits, train, test; .*dataset\['train'\]"):
        contents({"train": [], "test": []})


# Encoding


@pytest.mark.parametrize(
    ("long", "expected"),
    [("split", ["abcd", "defg", "g<end>"]), ("cut", ["abcd"]), ("drop", [])],
)
def test_documents_longer_than_the_window(long, expected):
    documents = [Document("abcdefg", "book.txt"), Document("xy", "2")]
    with pytest.raises(ValueError, match=r"book\.txt: the document has 8 tokens, .* only 4"):
        encode_documents(documents, byte_tokenizer(), 3)
    found = encode_documents(documents, byte_tokenizer(), 3, long=long)
    texts = [byte_tokenizer().decode(found[n][0], special=True) for n in range(len(found))]
    assert texts == [*expected, "xy<end>"]


def test_documents_that_teach_nothing():
    with pytest.raises(ValueError, match=r"a\.jsonl, line 7: .*answer"):
        encode_documents([Document(CHAT[:1], "a.jsonl, line 7")], byte_tokenizer(), 99)
    with pytest.raises(
        ValueError, match=r"a\.txt: .* the id 256, but .* embedding has only 98 rows"
    ):
        encode_documents([Document("ab", "a.txt")], byte_tokenizer(), 8, vocab_size=98)
    with pytest.raises(ValueError, match="my text: there are no tokens to train on"):
        encode_documents([], byte_tokenizer(), 8, name="my text")
    with pytest.raises(ValueError, match="expected the result of load_tokenizer, got str"):
        encode_documents([], "gpt2", 8)


def test_the_last_documents_are_held_out():
    found = encode_documents([Document(x, x) for x in "abcdefghij"], byte_tokenizer(), 8)
    trained, held_out = found.split(0.2)
    assert byte_tokenizer().decode(trained.ids[::2]) == "abcdefgh"
    assert byte_tokenizer().decode(held_out[1][0], special=True) == "j<end>"
    assert trained.fingerprint() != held_out.fingerprint()
    with pytest.raises(ValueError, match="leaves none for training"):
        encode_documents([Document("a", "a")], byte_tokenizer(), 8).split()
