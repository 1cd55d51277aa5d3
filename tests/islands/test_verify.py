"""``verify`` finds each kind of damage, and nothing in a sound store."""

import ctypes
import platform
import shutil
import sys

import numpy as np
import pytest

from jdml.islands.inspection.verify import verify
from jdml.islands.job.keys import anchor_key, change_key, digest_key, record_key
from jdml.islands.store import DamagedError
from tests.islands.stored_job import rewrite, stored_job


def flip(job, key):
    data = job.store.get(key)
    job.store.put(key, bytes([data[0] ^ 1]) + data[1:])


def test_a_sound_store_is_replayed_from_its_oldest_stored_model(tmp_path):
    whole = verify(stored_job(tmp_path / "whole"))
    assert (whole.replayed, whole.anchors, whole.problems) == ([1, 2, 3, 4, 5], [0, 3], [])
    pruned = verify(stored_job(tmp_path / "pruned", anchors=(3,)))
    assert (pruned.rounds, pruned.replayed, pruned.problems) == (5, [4, 5], [])
    assert "The replay began after round 3" in str(pruned)


DAMAGE = {
    "fast.1/part-00000 is damaged": lambda job: flip(job, change_key(2, "fast", 1, 0)),
    "fast.1/part-00000 is missing": lambda job: job.store.remove("changes/00000002"),
    "anchors/00000000 is damaged": lambda job: flip(job, anchor_key(0, 0)),
    "anchors/00000003 is damaged": lambda job: flip(job, anchor_key(3, 0)),
    "round 2: its changes give the model": lambda job: rewrite(job, 2, digest="0"),
    "round 2: the change of fast repeats its step 4": lambda job: rewrite(
        job, 2, {"parts": [(0, 4)]}
    ),
    "fast has the weight 1.5": lambda job: rewrite(job, 2, {"weight": 1.5}),
    "round 2: its record has the number 1": lambda job: rewrite(job, 2, round=1),
    "the store has the digest 1": lambda job: job.store.put(digest_key(1), b'"1"'),
    "digests/00000004 is missing": lambda job: job.store.delete(digest_key(4)),
    "lives/slow/1.json is missing": lambda job: job.store.remove("lives/slow"),
    "lives/slow/1.json is damaged": lambda job: job.store.put("lives/slow/1.json", b"{"),
    "files/a.txt is missing": lambda job: job.spec.update(files=["a.txt"]),
    "lengths/64 is missing": lambda job: rewrite(job, 5, num_steps=64),
    "seats/x/0 is missing": lambda job: rewrite(job, 5, readings={"x": {"readers": {"0": {}}}}),
}


@pytest.mark.parametrize("said", DAMAGE)
def test_damage_is_named_and_later_rounds_are_still_replayed(tmp_path, said):
    job = stored_job(tmp_path / "job")
    DAMAGE[said](job)
    verdict = verify(job)
    assert said in verdict.problems[0]
    assert verdict.replayed[-2:] == [4, 5]
    assert "intact" not in str(verdict)


def test_a_job_that_keeps_all_has_the_changes_before_its_oldest_model(tmp_path):
    job = stored_job(tmp_path / "job", anchors=(3,), keep_all=True)
    job.store.remove("changes/00000003")
    assert "00000003/fast.1/part-00000 is missing" in verify(job).problems[0]


@pytest.mark.parametrize("key", [change_key(5, "fast", 1, 0), record_key(5), digest_key(5)])
def test_the_rounds_before_a_damaged_one_stay_reachable(tmp_path, key):
    flip(job := stored_job(tmp_path / "job"), key)
    with pytest.raises(DamagedError, match="--round 4 "):
        job.newest()
    assert [job.arrays(job.newest(n))["b"][0] for n in range(5)] == [1, 3, 5, 7, 9]
    with pytest.raises(ValueError, match="has no round 6"):
        job.newest(6)


@pytest.mark.skipif(
    (platform.machine(), platform.libc_ver()[0]) != ("x86_64", "glibc"), reason="sets MXCSR"
)
def test_a_process_that_flushes_subnormal_numbers_gets_the_same_digests(tmp_path):
    job = stored_job(tmp_path / "job", {"w": np.zeros(4, np.float32)}, scale=1e-40)
    libm, usual = ctypes.CDLL("libm.so.6"), (ctypes.c_uint32 * 8)()
    libm.fegetenv(usual)
    job.store.timeout = None  # starts no thread, which would inherit the mode
    libm.fesetenv((ctypes.c_uint32 * 8)(*usual[:7], usual[7] | 0x8040))
    try:
        model = job.newest()
        assert sys.float_info.min / 2 == 0
    finally:
        libm.fesetenv(usual)
    assert model.digest == job.record(5).digest
    assert 0 < model.values[0][0] < np.finfo(np.float32).tiny


def test_lost_records_are_found(tmp_path):
    job = stored_job(tmp_path / "job")
    (tmp_path / "job" / record_key(5)).unlink()
    assert verify(job).problems == ["round 5 has left objects in the store, but has no record"]
    (tmp_path / "job" / record_key(2)).unlink()
    with pytest.raises(DamagedError, match=r"00000002\.json is missing"):
        verify(job)


def test_a_store_without_a_stored_model_is_not_called_sound(tmp_path):
    assert "no model is stored" in str(verify(stored_job(tmp_path / "job", anchors=())))


def test_objects_that_running_islands_remove_during_the_check_are_not_reported(tmp_path):
    job = stored_job(tmp_path / "job")

    def prune(done, total):
        if done == 2:
            for folder in ("anchors/00000000", "changes/00000002", "changes/00000003"):
                shutil.rmtree(tmp_path / "job" / folder)

    verdict = verify(job, prune)
    assert (verdict.replayed, verdict.problems) == ([1, 4, 5], [])
