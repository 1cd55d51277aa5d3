"""Text, token ids and rows in common files are read correctly, or the error names the cause."""

import bz2
import gzip
import lzma
import os

import numpy as np
import pytest

from jdml.partition.sources import LibsvmStream, NpyRows, read_libsvm
from jdml.partition.tokens import read_tokens
from jdml.text import read_corpus, read_documents

TEXT = "Käse, and more\n"


@pytest.mark.parametrize(
    "write",
    [
        lambda text: text.encode("utf-8-sig"),
        lambda text: gzip.compress(text.encode()),
        lambda text: bz2.compress(text.encode()),
        lambda text: lzma.compress(text.encode("utf-8-sig")),
    ],
)
def test_text_is_utf8_whatever_it_was(tmp_path, write):
    file = tmp_path / "any name"
    file.write_bytes(write(TEXT))
    assert bytes(read_corpus(file).tokens) == TEXT.encode()


@pytest.mark.parametrize("encoding", ["cp1252", "utf-16", "utf-16-le", "utf-32"])
def test_another_encoding_is_asked_for(tmp_path, encoding):
    file = tmp_path / "a.md"
    file.write_bytes(TEXT.encode(encoding))
    assert bytes(read_corpus(file, encoding=encoding).tokens) == TEXT.encode()
    with pytest.raises(ValueError, match=r"a\.md is not .*UTF-8.*--data-encoding"):
        read_corpus(file)


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        (gzip.compress(TEXT.encode() * 999, mtime=0)[:-12], "incomplete or damaged"),
        (b"%PDF-1.7 ...", "a PDF document"),
        (b"PK\x03\x04....", "archive"),
        (b"\x93NUMPY....", "a NumPy array"),
        (b"", "is empty"),
    ],
)
def test_what_is_no_text_is_refused_by_its_name(tmp_path, content, cause):
    file = tmp_path / "a.txt"
    file.write_bytes(content)
    with pytest.raises(ValueError, match=rf"a\.txt .*{cause}"):
        read_corpus(file)


@pytest.mark.parametrize(
    ("name", "read"),
    [
        ("a", read_corpus),
        ("a.jsonl", lambda path: list(read_documents(path))),
        ("a.txt", lambda path: read_corpus(path.parent)),
        ("a.npy", read_tokens),
        ("a.svm", read_libsvm),
    ],
)
def test_a_pipe_is_refused_before_it_is_opened(tmp_path, name, read):
    os.mkfifo(tmp_path / name)
    with pytest.raises(ValueError, match=f"{name} is a pipe"):
        read(tmp_path / name)


def test_a_folder_has_capitals_and_compressed_files(tmp_path):
    (tmp_path / "A.TXT").write_text("one\n")
    (tmp_path / "b.txt.gz").write_bytes(gzip.compress(b"two\n"))
    assert bytes(read_corpus(tmp_path).tokens) == b"one\ntwo\n"


def test_token_ids(tmp_path):
    ids = np.array([1, 2, 300])
    for name, write in {
        "A.NPY": np.save,
        "a.npz": lambda file, x: np.savez(file, ids=x),
        "npz.npy": lambda file, x: np.savez(file, ids=x),
        "npy.bin": np.save,
    }.items():
        with (tmp_path / name).open("wb") as file:
            write(file, ids)
        assert read_corpus(tmp_path / name, vocab_size=301).tokens.tolist() == [1, 2, 300]
    ids.astype(">u2").tofile(tmp_path / "BIG.BIN")
    assert read_tokens(tmp_path / "BIG.BIN", ">u2").tolist() == [1, 2, 300]
    (tmp_path / "a.bin.gz").write_bytes(gzip.compress(ids.astype("<u2").tobytes()))
    assert read_tokens(tmp_path / "a.bin.gz", "uint16").tolist() == [1, 2, 300]
    with (tmp_path / "two.npz").open("wb") as file:
        np.savez(file, a=ids, b=ids)
    with pytest.raises(ValueError, match=r"archive of 2 arrays \(a, b\)"):
        read_tokens(tmp_path / "two.npz")


def test_libsvm_with_a_mark(tmp_path):
    file = tmp_path / "a.svm"
    file.write_bytes("+1 1:5\n-1 2:3\n".encode("utf-8-sig"))
    rows, labels = read_libsvm(file)
    assert rows.toarray().tolist() == [[5, 0], [0, 3]]
    assert labels.tolist() == [1, -1]
    assert LibsvmStream(file).rows(0).toarray().tolist() == [[5, 0], [0, 3]]


def test_libsvm_compressed_or_not_and_without_features(tmp_path):
    file = tmp_path / "a.svm.gz"
    file.write_bytes(b"1 1:5\n")  # the contents count, not the name
    assert read_libsvm(file).rows.shape == (1, 1)
    file.write_bytes(gzip.compress(b"1 1:5\n" * 999)[:-12])
    with pytest.raises(ValueError, match=r"a\.svm\.gz is a compressed file that is incomplete"):
        read_libsvm(file)
    file.write_bytes(b"1\n-1\n")
    assert read_libsvm(file).rows.shape == (2, 0)


def test_rows_are_in_this_machines_byte_order(tmp_path):
    np.save(tmp_path / "a.npy", np.arange(6, dtype=">f4").reshape(3, 2))
    rows = NpyRows(tmp_path / "a.npy")
    assert rows.dtype.isnative
    read = rows.read(1, 3)
    assert read.dtype.isnative
    assert read.tolist() == [[2, 3], [4, 5]]
