"""Paths on disks and in buckets. tests/train/saving/test_buckets.py uses emulated buckets."""

import importlib.util
import os
from pathlib import Path

import pytest
from fsspec.implementations.local import LocalFileSystem

from jdml.runtime import bucket_requests, storage
from jdml.runtime.storage import (
    as_path,
    check_writable,
    concatenate,
    fetched,
    remove,
    rename,
    replace_text,
    replacing,
    scheme_of,
    staged,
)


def test_a_disk_has_paths_of_pathlib_and_a_bucket_has_its_slashes(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    # a folder that a program without support for buckets has created
    (tmp_path / "gs:/bucket/a/b").mkdir(parents=True)
    assert as_path(tmp_path) == tmp_path
    assert isinstance(as_path(str(tmp_path)), Path)
    for given in ("gs://bucket/a/b", Path("gs://bucket/a/b")):
        assert str(as_path(given)) == "gs://bucket/a/b"
        assert str(as_path(given) / "c") == "gs://bucket/a/b/c"
        assert scheme_of(given) == "gs"
    assert scheme_of("C:/x") is None
    assert scheme_of("/data/gs:/x") is None


@pytest.mark.parametrize("path", ["gcs://bucket/x", "az://bucket/x", "file:///tmp/x"])
def test_an_unknown_scheme_is_named(path):
    with pytest.raises(ValueError, match=rf"unknown scheme '{path.split(':')[0]}'; .*gs:// or s3"):
        as_path(path)


def test_no_module_makes_a_path_that_takes_a_failed_request_for_an_answer():
    """Use ``storage.as_epath`` instead."""
    sources = Path(storage.__file__).parents[1].rglob("*.py")
    found = [path.name for path in sources if "epath.Path(" in path.read_text("utf-8")]
    assert found == ["storage.py"]


def test_a_missing_package_is_named(monkeypatch):
    monkeypatch.setattr(importlib.util, "find_spec", lambda name: None)
    with pytest.raises(OSError, match=r"s3://bucket/x: s3:// needs a package: pip install s3fs"):
        check_writable(as_path("s3://bucket/x"))


def test_on_a_disk_folders_are_used_where_they_are(tmp_path):
    with staged(tmp_path / "a") as here, fetched(tmp_path / "a") as there:
        assert here == there == tmp_path / "a"
        here.mkdir()
    rename(tmp_path / "a", tmp_path / "b")
    remove(tmp_path / "b")
    remove(tmp_path / "b")
    assert not list(tmp_path.iterdir())


class ZonalBucket(LocalFileSystem):
    """Refuses what gcsfs refuses in a zonal bucket; there too, an upload overwrites in place."""

    def cp_file(self, *paths):
        raise NotImplementedError

    merge = cp_file

    def _open(self, path, mode="rb", **options):
        file = super()._open(path, mode, **options)
        file.details = {}
        return file


def test_a_zonal_bucket_renames_and_concatenates(tmp_path, monkeypatch):
    def file_system(path):
        return ZonalBucket(), str(path).replace("gs://bucket", str(tmp_path))

    monkeypatch.setattr(storage, "file_system", file_system)
    monkeypatch.setattr(bucket_requests, "file_system", file_system)
    monkeypatch.setattr(storage, "UPLOAD_PART", 2)
    (tmp_path / "old").mkdir()
    (tmp_path / "old/a").write_text("first ")
    (tmp_path / "old/b").write_text("second")
    new = as_path("gs://bucket/new")
    rename(as_path("gs://bucket/old"), new)
    assert os.listdir(tmp_path) == ["new"]
    concatenate([new / "a", new / "b"], new / "b")
    assert (tmp_path / "new/b").read_text() == "first second"


def test_a_special_character_in_a_bucket_is_refused():
    with pytest.raises(OSError, match=r"gs://bucket/run\[1\]: \[ is a wildcard in a bucket"):
        check_writable(as_path("gs://bucket/run[1]"))
    with pytest.raises(OSError, match="before the #"):
        check_writable(as_path("gs://bucket/run#1"))


def test_a_file_is_replaced_only_by_a_complete_one(tmp_path):
    file, link = tmp_path / "file", tmp_path / "link"
    file.write_text("old")
    file.chmod(0o640)
    link.symlink_to(file)

    def fail():
        with replacing(link) as draft:
            draft.write("half")
            draft.flush()
            assert file.read_text() == "old"
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        fail()
    assert (file.read_text(), sorted(os.listdir(tmp_path))) == ("old", ["file", "link"])
    replace_text(link, "new")
    assert (file.read_text(), file.stat().st_mode & 0o777, link.is_symlink()) == (
        "new",
        0o640,
        True,
    )
    with pytest.raises(FileNotFoundError, match="missing/file"):
        replace_text(tmp_path / "missing/file", "")


def test_a_pipe_is_written_and_not_replaced(tmp_path):
    os.mkfifo(tmp_path / "pipe")
    with open(os.open(tmp_path / "pipe", os.O_RDONLY | os.O_NONBLOCK)) as reader:
        replace_text(tmp_path / "pipe", "through")
        assert reader.read() == "through"
