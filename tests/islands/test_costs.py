"""The stated costs of a job, against the counters of its islands."""

import concurrent.futures

import numpy as np
import pytest

from jdml.islands import Job, auto
from jdml.islands.inspection.costs import costs_of
from jdml.islands.protocol import round_sync
from jdml.islands.store import FolderStore
from jdml.islands.store.link import measure_link
from tests.islands.training import Data, train


@pytest.mark.slow
@pytest.mark.parametrize("count", [2, 4])
def test_the_stated_bytes_are_those_that_islands_move(count, tmp_path, monkeypatch):
    moved, sizes = {"_get": 0, "_put": 0}, []

    def counting(name):
        plain = getattr(FolderStore, name)

        def request(store, key, *data, **more):
            found = plain(store, key, *data, **more)
            # In the first round, islands fetch whole changes until they know that they are many.
            if key.startswith(("changes/", "merged/")) and "/00000001/" not in key:
                sizes.append((name, len(data[0] if data else found or b"")))
            return found

        return request

    monkeypatch.setattr(FolderStore, "is_local", False)  # as in a bucket
    monkeypatch.setattr(round_sync, "NOTICEABLE", 200.0)  # nobody stands in for a late merger
    for name in moved:
        monkeypatch.setattr(FolderStore, name, counting(name))
    rng = np.random.default_rng(0)
    params = {"in": rng.random((16, 2048), "f") / 99, "out": rng.random((2048, 8), "f") / 99}
    settings = {"params": params, "rule": auto(), "delay": 1, "min": count}
    with concurrent.futures.ThreadPoolExecutor(count) as pool:
        list(pool.map(lambda k: train(tmp_path, f"n{k}", Data(k), **settings), range(count)))
    job = Job.open(tmp_path / "store")
    for name, size in sizes:
        moved[name] += size / count / (len(job.records()) - 1)
    costs = costs_of(job, count)
    # Each part also has a checksum.
    assert [moved["_put"], moved["_get"]] == pytest.approx([costs.up, costs.down], rel=0.01)


def test_measuring_a_link_leaves_nothing_behind(tmp_path):
    assert min(measure_link(tmp_path / "new/store", 100_000, 200.0)) > 0
    assert not list(tmp_path.iterdir())
