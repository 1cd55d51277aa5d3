"""``test_store.py`` runs this in a network without other hosts."""

import concurrent.futures
import os
import sys
import tempfile
from pathlib import Path

import pytest

sys.path.insert(0, str(Path(__file__).parents[2]))

from benchmarks.harness.emulator import emulators, stay_alone


def two_islands(scheme: str, place: Path) -> None:
    """Two islands train through a bucket, which keeps two anchors."""
    import numpy as np

    from jdml.islands.job import Job
    from tests.islands.training import Data, train

    store = f"{scheme}://bucket/run"
    settings = {"store": store, "min": 2, "every": 2, "anchor_every": 1, "delay": 0}
    with concurrent.futures.ThreadPoolExecutor() as pool:
        runs = [pool.submit(train, place, x, Data(i), **settings) for i, x in enumerate("ab")]
    job = Job.open(store)
    for run in runs:
        np.testing.assert_array_equal(run.result()[0].params["in"], job.arrays(job.newest())["in"])
    assert [len(record.changes) for record in job.records()] == [2] * 6
    assert 0 not in job.anchors()
    assert 1 not in job.numbers("changes")
    with pytest.raises(OSError, match=f"there is no bucket {scheme}://missing"):
        train(place, "c", Data(0), store=f"{scheme}://missing/run")
    with pytest.raises(ValueError, match=r"contains run but no run\.json"):
        train(place, "c", Data(0), store=f"{scheme}://bucket")


def no_account(place: Path) -> None:
    """Missing credentials are not waited for."""
    from tests.islands.training import Data, train

    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
        del os.environ[name]
    with pytest.raises(OSError, match="no credentials were found"):
        train(place, "c", Data(0), store="s3://bucket/run")


if __name__ == "__main__":
    stay_alone()
    with emulators(), tempfile.TemporaryDirectory() as folder:
        for scheme in ("s3", "gs"):
            two_islands(scheme, Path(folder) / scheme)
        no_account(Path(folder))
