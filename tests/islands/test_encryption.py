"""A store with a key: what its provider can read, and what happens to objects that it changes."""

import json
import shutil

import numpy as np
import pytest

from jdml.cli.main import main
from jdml.islands import Island, Job, write_key
from jdml.islands.inspection.verify import verify
from jdml.islands.island import Clock
from jdml.islands.job import keys
from jdml.islands.protocol import Context
from jdml.islands.protocol.inbox import Inbox
from jdml.islands.protocol.joining import claim_data_rank
from jdml.islands.store import DamagedError, FolderStore, open_store
from jdml.islands.store.encryption import HEADER, read_key, with_key
from jdml.recipes.islands.extension import job_in_store
from jdml.recipes.islands.options import IslandOptions
from jdml.recipes.job.options import JobOptions
from tests.islands.stored_job import MOVE, WEIGHTS, stored_job
from tests.islands.training import Data, train


@pytest.fixture
def key(tmp_path):
    write_key(tmp_path / "job.key")
    return tmp_path / "job.key"


def objects_in(store):
    return sorted(x for x in store.rglob("*") if x.is_file() and x.name != HEADER)


def test_a_key_is_random_and_private_and_never_replaced(tmp_path, key, capsys):
    main(["islands", "key", str(other := tmp_path / "other.key")])
    before = read_key(other)
    assert before != read_key(key)
    assert other.stat().st_mode & 0o777 == 0o600
    with pytest.raises(SystemExit, match="2"):
        main(["islands", "key", str(other)])
    assert read_key(other) == before
    with pytest.raises(
        ValueError, match=r"\bkey\b"
    ) as refusal:  # the key itself instead of its file
        read_key(other.read_text())
    assert before.hex() not in str(refusal.value) + "".join(capsys.readouterr())


def test_the_commands_need_the_key_of_the_job_and_no_other(tmp_path, key, capsys):
    stored_job(store := tmp_path / "job", key=key)
    stored_job(plain := tmp_path / "plain")
    write_key(other := tmp_path / "other.key")
    main(["islands", "export", str(store), "--key", str(key), "--out", str(tmp_path / "out")])
    with np.load(tmp_path / "out/weights.npz") as saved:
        np.testing.assert_equal(dict(saved), {k: x + 5 * MOVE for k, x in WEIGHTS.items()})
    for place, given in [(store, None), (store, other), (store, store / HEADER), (plain, key)]:
        with pytest.raises(SystemExit, match="2"):
            main(["islands", "status", str(place), *["--key", str(given)] * bool(given)])
        (line,) = capsys.readouterr().err.splitlines()
        assert "key" in line
        with pytest.raises(ValueError, match=r"\bkey\b"):  # the first thing that a command does
            job_in_store(JobOptions(islands=IslandOptions(str(place), "home", key=given)), print)


@pytest.mark.slow
def test_every_changed_or_swapped_object_is_damaged(tmp_path, key):
    settings = {"rounds": 1, "anchors": (0,), "files": {"a.txt": "a"}, "key": key}
    job, _ = (stored_job(tmp_path / name, **settings) for name in ("job", "twin"))
    assert verify(job).problems == []
    files = objects_in(tmp_path / "job")
    for i, file in enumerate(files):
        name, right = str(file.relative_to(tmp_path / "job")), file.read_bytes()
        flipped = [right[:n] + bytes([right[n] ^ 1]) + right[n + 1 :] for n in (15, 20, 29)]
        moved = [files[i - 1].read_bytes(), (tmp_path / "twin" / name).read_bytes()]
        for wrong in [*flipped, *moved, right[:-1], right[:20], b"", job.store.get(name)]:
            file.write_bytes(wrong)
            try:
                problems = verify(Job.open(tmp_path / "job", key=key)).problems
            except DamagedError as error:
                problems = [str(error)]
            assert any(name in line for line in problems), name
        file.write_bytes(right)


@pytest.mark.slow
@pytest.mark.parametrize(
    "name",
    [
        *("lengths/99", "offers/fast.9.1", "members/x.json", "lives/x/1.json", "lives/fast/2.json"),
        *("seats/x/0", "states/x", "files/x", keys.anchor_key(4), keys.digest_key(6)),
    ],
)
def test_an_object_without_the_key_means_nothing_and_is_reported(tmp_path, key, name):
    def facts(job):
        listed = job.offers(), job.member_names(), job.lives(), job.anchors()
        return job.num_steps, listed, job.newest().digest

    before = facts(job := stored_job(tmp_path / "job", key=key))
    open_store(tmp_path / "job").put(name, b"")
    assert facts(job) == before
    assert any(name in line for line in verify(job).problems)


def test_a_round_leaves_out_a_change_that_is_not_authentic(tmp_path, key):
    job = stored_job(store := tmp_path / "job", key=key)
    shutil.copy(store / keys.change_key(5, "fast", 1, 0), store / keys.change_key(5, "slow", 1, 0))
    inbox = Inbox(Context(job, Island(store, "fast"), Clock(), 1, 32), lambda change: None)
    assert [inbox.is_sound(x) for x in job.record(5).changes] == [True, False]


def test_a_writer_recognises_its_object_after_a_lost_reply(tmp_path, key):
    class Forgetful(FolderStore):
        def _put(self, key, data, once):
            super()._put(key, data, once)
            if once:
                raise OSError("the reply was lost")

    store = with_key(Forgetful(tmp_path / "job"), key, create=True)
    assert [store.create("a", x) for x in (b"first", b"first", b"second")] == [b"first"] * 3
    sealed = set()
    for _ in range(2):
        store.put("b", b"same")
        sealed.add(open_store(tmp_path / "job").get("b"))
    assert len(sealed) == 2  # each writing has its own nonce


def test_a_key_keeps_the_time_limit_of_its_store_and_costs_no_request(tmp_path, key):
    inner = open_store(tmp_path / "job")
    inner.timeout = 500.0
    store = with_key(inner, key, create=True)
    assert store.timeout == 500.0
    before = store.requests
    store.map(lambda name: store.put(f"offers/{name}", b"x"), "ab", width=2)
    store.delete("offers/a")
    assert store.names("offers") == ["b"]
    assert store.requests == before + 4


def test_an_island_leaves_nothing_readable_in_its_store(tmp_path, key):
    result, printed = train(tmp_path, "a", Data(0), key=key)
    job = Job.open(store := tmp_path / "store", key=key)
    np.testing.assert_equal(job.arrays(job.newest()), dict(result.params))
    for _ in range(2):
        assert claim_data_rank(job, Island(store, "a"), "digest", False, Clock(), print) == 0
    assert "digest" not in job.store.names("seats")
    assert set(json.loads((store / HEADER).read_text())) == {"format", "job", "check"}
    for file in objects_in(store):
        contents = job.store.get(str(file.relative_to(store)))
        sealed = file.read_bytes()
        assert len(sealed) == len(contents) + 17 + 12 + 16  # the format's name, a nonce and a tag
        if len(contents) >= 8:  # fewer bytes can occur among random ones
            assert contents[:16] not in sealed
    own = [x.read_bytes() for x in objects_in(tmp_path / "a")]
    assert not any(read_key(key).hex().encode() in x for x in [*own, printed.encode()])
    with pytest.raises(ValueError, match=r"\bkey\b"):
        train(tmp_path, "b", Data(1))
    assert not (tmp_path / "b").exists()
