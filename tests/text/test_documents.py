"""Documents in common file formats as token ids, and errors that name the position."""

import bz2
import codecs
import gzip
import json

import numpy as np
import pytest

from jdml.text import Document, encode_documents, read_documents

CHAT = [{"role": "user", "content": "Hi"}, {"role": "assistant", "content": "Hé"}]


class Letters:
    """A tokenizer whose ids are the numbers of letters; 0 is the end."""

    stop = (0,)

    def encode(self, text):
        return np.array([ord(letter) for letter in text], np.int32)

    def conversation(self, messages):
        text, is_answer = "", []
        for message in messages:
            text += message["content"]
            is_answer += [message["role"] == "assistant"] * len(message["content"])
        if not any(is_answer):
            raise ValueError("the conversation has no answer")
        return self.encode(text), np.array(is_answer)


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
    assert contents(tmp_path / "c.csv") == ["x,y"]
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
        ("a.jsonl", '"x"\n[1]', r"a\.jsonl, line 2: expected an object with named fields, got \[1"),
        ("a.jsonl", '{"text": 3}', r"line 1: expected text for text, got 3"),
        ("a.jsonl", '{"id": 3, "n": 4}', r"line 1: found no text, .* in the columns \(id, n\)"),
        ("a.jsonl", '{"messages": [{"role": "user"}]}', r"message 1 needs role and content"),
        ("a.csv", 'id,text\n1,"x\ny"\n2', r"a\.csv, line 4: it has 1 fields, .* names 2"),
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


def test_the_loss_counts_texts_and_answers():
    found = encode_documents([Document("ab", "1"), Document(CHAT, "2")], Letters(), 4)
    assert [found[n][0].tolist() for n in range(len(found))] == [[97, 98, 0], [72, 105, 72, 233]]
    assert found[0][1].all()
    assert found[1][1].tolist() == [False, False, True, True]


@pytest.mark.parametrize(
    ("long", "expected"),
    [("split", ["abcd", "defg", "g\0"]), ("cut", ["abcd"]), ("drop", [])],
)
def test_documents_longer_than_the_window(long, expected):
    documents = [Document("abcdefg", "book.txt"), Document("xy", "2")]
    with pytest.raises(ValueError, match=r"book\.txt: the document has 8 tokens, .* only 4"):
        encode_documents(documents, Letters(), 3)
    found = encode_documents(documents, Letters(), 3, long=long)
    texts = ["".join(map(chr, found[n][0])) for n in range(len(found))]
    assert texts == [*expected, "xy\0"]


def test_documents_that_teach_nothing():
    with pytest.raises(ValueError, match=r"a\.jsonl, line 7: the conversation has no answer"):
        encode_documents([Document(CHAT[:1], "a.jsonl, line 7")], Letters(), 8)
    with pytest.raises(
        ValueError, match=r"a\.txt: .* the id 98, but .* embedding has only 98 rows"
    ):
        encode_documents([Document("ab", "a.txt")], Letters(), 8, vocab_size=98)
    with pytest.raises(ValueError, match="my text: there are no tokens to train on"):
        encode_documents([], Letters(), 8, name="my text")


def test_the_last_documents_are_held_out():
    found = encode_documents([Document(x, x) for x in "abcdefghij"], Letters(), 8)
    trained, held_out = found.split(0.2)
    assert trained.ids[::2].tolist() == list(map(ord, "abcdefgh"))
    assert held_out[1][0].tolist() == [ord("j"), 0]
    assert trained.fingerprint() != held_out.fingerprint()
    with pytest.raises(ValueError, match="leaves none for training"):
        encode_documents([Document("a", "a")], Letters(), 8).split()
