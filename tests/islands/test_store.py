import errno
import os
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from jdml.islands.store import FolderStore, UnusableError, open_store
from tests.support.marks import with_emulators
from tests.support.waiting import PATIENCE, wait_until


def test_of_racing_writers_all_get_the_object_of_one(tmp_path):
    store, found = open_store(tmp_path), set()
    store.map(lambda i: found.add(store.create("rounds/1", bytes([i]) * 9999)), range(16))
    assert found == {store.get("rounds/1")}
    assert os.listdir(tmp_path / "rounds") == ["1"]


def test_map_runs_as_many_at_once_as_its_width_and_keeps_the_order(tmp_path):
    together, threads = threading.Barrier(16, timeout=PATIENCE), set()

    def meet(item):
        together.wait()
        threads.add(threading.current_thread())
        return item

    assert open_store(tmp_path).map(meet, range(48), width=16) == list(range(48))
    assert len(threads) == 16


def test_deleting_takes_one_object_and_one_request(tmp_path):
    store = open_store(tmp_path)
    for name in "ab":
        store.put(f"offers/{name}", b"x")
    for key in ("offers/a", "offers/a", "none/a"):
        store.delete(key)
    assert (store.requests, store.names("offers")) == (5, ["b"])


def test_a_store_that_overwrites_is_refused_also_after_a_failure(tmp_path):
    failures = [OSError("the request was lost")]

    class Careless(FolderStore):
        def _put(self, key, data, once):
            if data == b"second" and failures:
                raise failures.pop()
            super()._put(key, data, once=False)

    with pytest.raises(OSError, match="was lost"):
        Careless(tmp_path).prepare()
    with pytest.raises(UnusableError, match="use a store with conditional writes"):
        Careless(tmp_path).prepare()
    assert not os.listdir(tmp_path)


@pytest.mark.parametrize(
    ("codes", "raised"),
    [
        ([errno.ENOSYS] * 2, UnusableError),
        ([errno.EPERM] * 2, UnusableError),
        ([errno.ENOTSUP] * 2, UnusableError),
        ([errno.EIO] * 2, OSError),
        ([errno.EPERM], None),
    ],
)
def test_only_a_lasting_lack_of_hard_links_is_refused(tmp_path, monkeypatch, codes, raised):
    real, waiting, found = os.link, list(codes), None

    def link(*paths):
        if waiting:
            raise OSError(code := waiting.pop(), os.strerror(code))
        real(*paths)

    monkeypatch.setattr(os, "link", link)
    try:
        open_store(tmp_path).prepare()
    except OSError as error:
        found = type(error)
    assert (found, os.listdir(tmp_path)) == (raised, [])


def test_a_file_is_refused_instead_of_waited_for(tmp_path):
    (tmp_path / "file").write_text("")
    store = open_store(tmp_path / "file")
    assert (store.get("run.json"), store.names("")) == (None, [])
    with pytest.raises(UnusableError, match="File exists; islands need a folder"):
        store.prepare()


def test_every_request_that_hangs_times_out(tmp_path):
    released = threading.Event()

    class Hanging(FolderStore):
        def _check_there(self):
            released.wait()

    store = Hanging(tmp_path)
    store.timeout = 0.01
    for request in (store.get, store.get_lenient, store.names, store.delete, store.remove):
        with pytest.raises(TimeoutError):
            request("a")
    for request in (lambda: store.put("a", b""), lambda: store.create("a", b""), store.prepare):
        with pytest.raises(TimeoutError):
            request()
    released.set()


def test_an_abandoned_write_does_not_replace_a_later_one(tmp_path, monkeypatch):
    store, released, arrived = open_store(tmp_path), threading.Event(), threading.Event()
    store.timeout = 0.01
    with monkeypatch.context() as patch:
        patch.setattr(os, "fsync", lambda _: (arrived.set(), released.wait()))
        with pytest.raises(TimeoutError):
            store.put("a", b"old")
        assert arrived.wait(PATIENCE)
    store.timeout = None
    store.put("a", b"new")
    released.set()
    wait_until(lambda: os.listdir(tmp_path) == ["a"])
    assert store.get("a") == b"new"


class NfsClient:
    """The cache of nfs(5): a missing entry stays missing until its folder has been opened."""

    def __init__(self, monkeypatch):
        self.missing, self.replaced = set(), set()
        for owner, name in [(os, "open"), (os, "listdir"), (Path, "read_bytes"), (Path, "unlink")]:
            monkeypatch.setattr(owner, name, self.cached(getattr(owner, name)))

    def cached(self, function):
        def call(path, *arguments, **keywords):
            for entry in [*reversed(Path(path).parents), Path(path)]:
                if entry in self.missing or not entry.exists():
                    self.missing.add(entry)
                    raise FileNotFoundError(errno.ENOENT, "No such file")
            if path in self.replaced:
                self.replaced.remove(path)
                raise OSError(errno.ESTALE, "Stale file handle")
            self.missing = {entry for entry in self.missing if entry.parent != path}
            return function(path, *arguments, **keywords)

        return call


@pytest.mark.parametrize("existing", ["", "jobs/job", "jobs/job/rounds"])
@pytest.mark.parametrize("request_", ["get", "names", "delete"])
def test_a_folder_sees_through_the_cache_of_nfs(tmp_path, monkeypatch, existing, request_):
    (tmp_path / existing).mkdir(parents=True, exist_ok=True)
    store, file = open_store(tmp_path / "jobs/job"), tmp_path / "jobs/job/rounds/1"
    with monkeypatch.context() as patch:
        client = NfsClient(patch)
        assert (store.get("rounds/1"), store.names("rounds")) == (None, [])
        with pytest.raises(FileNotFoundError):
            file.read_bytes()
        file.parent.mkdir(parents=True, exist_ok=True)  # as another machine
        file.write_bytes(b"record")
        with pytest.raises(FileNotFoundError):
            file.read_bytes()
        if request_ == "get":
            client.replaced.add(file)
            assert store.get("rounds/1") == b"record"
        elif request_ == "names":
            assert store.names("rounds") == ["1"]
        else:
            store.delete("rounds/1")
            assert not file.exists()


class TestBuckets:
    pytestmark = with_emulators

    @pytest.mark.parametrize("program", ["bucket_program.py", "requests_program.py"])
    def test_s3_and_gs(self, program):
        done = subprocess.run(
            [sys.executable, Path(__file__).with_name(program)],
            capture_output=True,
            text=True,
            timeout=500,
            check=False,
            env=os.environ | {"JAX_PLATFORMS": "cpu"},
        )
        assert done.returncode == 0, done.stderr[-3000:]
