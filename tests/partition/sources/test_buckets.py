"""All readers return the same data from a bucket, here one in memory, as from a disk."""

import gzip
import importlib
import json
from typing import ClassVar

import numpy as np
import pytest
import scipy.sparse
from fsspec.implementations.memory import MemoryFileSystem
from sklearn.datasets import dump_svmlight_file

from jdml.partition.sources import LibsvmStream, NpyRows, NpyStream, libsvm, read_libsvm
from jdml.partition.sources.npy import map_npy
from jdml.partition.tokens import read_tokens
from jdml.text import Batches, prepare_documents, read_corpus, read_documents
from tests.support.pretrained_folder import byte_tokenizer

ROOT = "s3://bucket/data"
RANDOM = np.random.default_rng(0)
X = RANDOM.normal(size=(400, 50)).astype(np.float32)
SPARSE = scipy.sparse.random_array((400, 50), density=0.3, rng=RANDOM).tocsr()
Y = RANDOM.choice([-1.0, 1.0], 400)


class Bucket(MemoryFileSystem):
    """A bucket that records the number of bytes of each request."""

    protocol = "s3"
    store: ClassVar[dict] = {}
    pseudo_dirs: ClassVar[list] = [""]
    fetched: ClassVar[list] = []

    @classmethod
    def _strip_protocol(cls, path):
        return super()._strip_protocol(path.removeprefix("s3://"))

    def cat_file(self, path, start=None, end=None, **kwargs):
        found = super().cat_file(path, start, end, **kwargs)
        self.fetched.append(len(found))
        return found

    def get_file(self, *args, **kwargs):
        self.fetched.append("copy")
        return super().get_file(*args, **kwargs)


@pytest.fixture
def folder(tmp_path, monkeypatch):
    """A folder on the disk, and its copy in the bucket at ``ROOT``."""
    # the attribute fsspec.registry is not this module
    registry = importlib.import_module("fsspec.registry")
    monkeypatch.setitem(registry._registry, "s3", Bucket)
    monkeypatch.setattr(Bucket, "store", {})
    monkeypatch.setattr(Bucket, "fetched", [])
    np.save(tmp_path / "x.npy", X)
    np.save(tmp_path / "y.npy", Y)
    np.save(tmp_path / "ids.npy", np.arange(99, dtype=np.uint16))
    np.save(tmp_path / "fortran.npy", np.asfortranarray(X))
    (tmp_path / "cut.npy").write_bytes((tmp_path / "x.npy").read_bytes()[:-1])
    (tmp_path / "none.npy").write_bytes(b"")
    np.arange(99, dtype=np.uint16).tofile(tmp_path / "ids.bin")
    dump_svmlight_file(SPARSE, Y, str(tmp_path / "a.svm"), zero_based=False)
    (tmp_path / "a.svm.gz").write_bytes(gzip.compress((tmp_path / "a.svm").read_bytes()))
    (tmp_path / "wrong.svm").write_text("1 1:2\n1 x\n")
    (tmp_path / "texts").mkdir()
    (tmp_path / "texts" / "a.txt").write_text("Käse\n", encoding="utf-8")
    rows = [{"text": "one"}, {"text": "two"}]
    (tmp_path / "rows.jsonl").write_text("\n".join(map(json.dumps, rows)))
    Bucket().put(f"{tmp_path}/", f"{ROOT}/", recursive=True)
    Bucket.fetched.clear()
    return tmp_path


def test_rows_are_fetched_as_they_are_read(folder):
    rows = NpyRows(f"{ROOT}/x.npy")
    assert (rows.shape, rows.dtype) == (X.shape, X.dtype)
    np.testing.assert_array_equal(rows.read(7, 9), X[7:9])
    assert Bucket.fetched == [2 * rows.row_nbytes]
    np.testing.assert_array_equal(rows.read(3, 3), X[3:3])


def test_streams_fetch_chunk_by_chunk(folder, monkeypatch):
    monkeypatch.setattr(libsvm, "PARSED_AT_ONCE", 4000)
    dense = NpyStream(f"{ROOT}/x.npy", f"{ROOT}/y.npy", chunk_bytes=100 * 50 * 4)
    sparse = LibsvmStream(f"{ROOT}/a.svm", num_features=50, zero_based=False, chunk_bytes=1)
    assert sparse.num_chunks > 3
    for stream, expected in ((dense, X), (sparse, SPARSE.toarray())):
        Bucket.fetched.clear()
        chunks = [stream.chunk(k) for k in range(stream.num_chunks)]
        assert len(Bucket.fetched) >= len(chunks)
        assert max(Bucket.fetched) <= 100 * 50 * 4
        found = [c.rows.toarray() if stream.sparse else c.rows for c in chunks]
        np.testing.assert_allclose(np.concatenate(found), expected, rtol=1e-12)
        np.testing.assert_array_equal(np.concatenate([c.labels for c in chunks]), Y)


@pytest.mark.parametrize("name", ["a.svm", "a.svm.gz"])
def test_libsvm_files_are_read_whole(folder, name):
    here, there = read_libsvm(folder / name), read_libsvm(f"{ROOT}/{name}")
    assert (here.rows != there.rows).nnz == 0
    np.testing.assert_array_equal(here.labels, there.labels)
    assert "copy" not in Bucket.fetched


def test_mapped_arrays_outlive_their_copy(folder):
    np.testing.assert_array_equal(map_npy(f"{ROOT}/x.npy"), X)
    for name in ("ids.npy", "ids.bin"):
        tokens = read_tokens(f"{ROOT}/{name}", "uint16")
        np.testing.assert_array_equal(tokens, np.arange(99))


@pytest.mark.parametrize("name", ["a[1]/b[2].txt", "a[1]"])
def test_brackets_in_a_name_are_no_wildcard(folder, name):
    Bucket().pipe_file(f"{ROOT}/a[1]/b[2].txt", b"meant\n")
    Bucket().pipe_file(f"{ROOT}/a1/b2.txt", b"matched\n")
    assert bytes(read_corpus(f"{ROOT}/{name}").tokens) == b"meant\n"
    with pytest.raises(FileNotFoundError):
        read_corpus(f"{ROOT}/a[1-2]")


def test_text_and_documents(folder):
    assert bytes(read_corpus(f"{ROOT}/texts").tokens) == "Käse\n".encode()
    found = list(read_documents(f"{ROOT}/rows.jsonl"))
    assert [d.content for d in found] == ["one", "two"]
    assert found[1].where == f"{ROOT}/rows.jsonl, line 2"


@pytest.mark.parametrize("name", ["many.npy", "many.bin"])
def test_only_the_tokens_of_a_batch_are_fetched(folder, name):
    tokens = np.random.default_rng(1).integers(0, 999, 100_000).astype(np.uint16)
    np.save(folder / "many.npy", tokens)
    tokens.tofile(folder / "many.bin")
    Bucket().put(str(folder / name), f"{ROOT}/{name}")
    corpora = [read_corpus(f"{x}/{name}", vocab_size=999, dtype="u2") for x in (folder, ROOT)]
    here, there = (Batches(corpus.split()[0], 4, 16) for corpus in corpora)
    assert (
        sum(Bucket.fetched) < tokens.nbytes / 2
    )  # probes, whose size is independent of the file's
    Bucket.fetched.clear()
    np.testing.assert_array_equal(next(there)["inputs"], next(here)["inputs"])
    assert Bucket.fetched == [2 * 17] * 4
    here.restore(there.state())
    there.restore(here.state())
    assert corpora[1].tokens.max() == 998
    assert (corpora[1].tokens[5:9] == tokens[5:9]).all()
    with pytest.raises(ValueError, match=rf"{name} contains the token id 9\d\d"):
        read_corpus(f"{ROOT}/{name}", vocab_size=900, dtype="u2")


def test_text_is_prepared_from_a_bucket_into_one(folder):
    def prepare():
        return prepare_documents(
            read_documents(f"{ROOT}/rows.jsonl"), tokenizer, 8, f"{ROOT}/ready"
        )

    tokenizer = byte_tokenizer()
    first = prepare()
    Bucket.fetched.clear()
    assert [tokenizer.decode(ids) for ids, _ in first.read([1])] == ["two"]
    assert Bucket.fetched == [4 * 4]
    assert prepare().folder == first.folder
    Bucket().pipe(f"{ROOT}/rows.jsonl", b'"three"')
    assert tokenizer.decode(prepare()[0][0]) == "three"


READERS = [read_libsvm, LibsvmStream, map_npy, NpyRows, read_tokens]


@pytest.mark.parametrize("read", READERS)
def test_a_missing_file_is_named_as_on_a_disk(folder, read):
    said = []
    for root in (folder, ROOT):
        with pytest.raises(FileNotFoundError) as caught:
            read(f"{root}/missing.npy")
        said.append(str(caught.value).replace(str(root), "ROOT"))
    assert said[0] == said[1]
    assert "\n" not in said[0]


@pytest.mark.parametrize(
    ("read", "name", "said"),
    [
        (read_libsvm, "wrong.svm", r"wrong\.svm, line 2"),
        (LibsvmStream, "a.svm.gz", "compressed"),
        (NpyRows, "cut.npy", r"cut\.npy cannot be read as a \.npy array"),
        (NpyRows, "none.npy", r"none\.npy cannot be read as a \.npy array"),
        (NpyRows, "a.svm", r"a\.svm cannot be read as a \.npy array"),
        (NpyRows, "fortran.npy", "in Fortran order"),
        (map_npy, "cut.npy", r"cut\.npy cannot be read as a \.npy array"),
        (read_tokens, "x.npy", "expected one dim"),
    ],
)
def test_damage_is_named_as_on_a_disk(folder, read, name, said):
    for root in (str(folder), ROOT):
        with pytest.raises(ValueError, match=said) as caught:
            read(f"{root}/{name}")
        assert f"{root}/{name}" in str(caught.value)


def test_a_bucket_that_does_not_answer_is_named(folder, monkeypatch):
    def refuse(*args, **kwargs):
        raise RuntimeError("no credentials\nwere found")

    monkeypatch.setattr(Bucket, "info", refuse)
    with pytest.raises(OSError, match=r"s3://bucket/data/x\.npy: .*no credentials were"):
        NpyRows("s3:/bucket/data/x.npy")  # the form that pathlib produces
