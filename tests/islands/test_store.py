import os
import subprocess
import sys
from pathlib import Path

import pytest

from jdml.islands.store import Folder, UnusableError, open_store
from tests.train.test_buckets import pytestmark as with_emulators


def test_of_racing_writers_all_get_the_object_of_one(tmp_path):
    store, found = open_store(tmp_path), set()
    store.each(lambda i: found.add(store.create("rounds/1", bytes([i]) * 9999)), range(16))
    assert found == {store.get("rounds/1")}
    assert os.listdir(tmp_path / "rounds") == ["1"]


def test_a_store_that_overwrites_is_refused(tmp_path):
    class Careless(Folder):
        def _put(self, key, data, once):
            super()._put(key, data, once=False)

    with pytest.raises(UnusableError, match="use a store with conditional writes"):
        Careless(tmp_path).prepare()
    assert not os.listdir(tmp_path)


def test_a_file_is_refused_instead_of_waited_for(tmp_path):
    (tmp_path / "file").write_text("")
    store = open_store(tmp_path / "file")
    assert (store.get("run.json"), store.names("")) == (None, [])
    with pytest.raises(UnusableError, match="File exists; islands need a folder"):
        store.prepare()


class TestBuckets:
    pytestmark = with_emulators

    def test_islands_train_through_s3_and_gs(self):
        done = subprocess.run(
            [sys.executable, Path(__file__).with_name("bucket_program.py")],
            capture_output=True,
            text=True,
            timeout=500,
            check=False,
            env=os.environ | {"JAX_PLATFORMS": "cpu"},
        )
        assert done.returncode == 0, done.stderr[-3000:]
