"""The folder of compiled programs stays small, and several processes use it together or not."""

import os
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from jdml.runtime import compilation_cache
from tests.runtime.test_local_gpus import Store
from tests.waiting import PATIENCE, wait_until


def test_empty_files_and_those_read_longest_ago_are_removed(tmp_path, monkeypatch):
    monkeypatch.setattr(compilation_cache, "MAX_BYTES", 500_000)
    for read, (name, size) in enumerate({"a": 1, "b": 200_000, "c": 0, "d": 200_000}.items()):
        (tmp_path / name).write_bytes(bytes(size))
        os.utime(tmp_path / name, (read, 9 - read))
    assert compilation_cache.prepare(tmp_path)
    assert sorted(os.listdir(tmp_path)) == ["b", "d"]


class Coordinator(Store):
    def blocking_key_value_get(self, key, milliseconds):
        wait_until(lambda: key in self.entries)
        return self.entries[key]


@pytest.mark.parametrize(
    ("homes", "used", "expected"),
    [("aa", "aa", [True, True]), ("ab", "ab", [False, False]), ("ab", "cc", [True, True])],
)
def test_the_default_folder_must_be_shared(tmp_path, monkeypatch, homes, used, expected):
    here, client = threading.local(), Coordinator(2)
    monkeypatch.setattr(compilation_cache, "default_folder", lambda: str(tmp_path / here.home))

    def process(number):
        here.home, folder = homes[number], tmp_path / used[number]
        folder.mkdir(exist_ok=True)
        return compilation_cache.is_usable(client, number, str(folder), PATIENCE)

    with ThreadPoolExecutor(2) as pool:
        assert list(pool.map(process, range(2))) == expected
    assert not list(tmp_path.glob("*/.seen*"))
