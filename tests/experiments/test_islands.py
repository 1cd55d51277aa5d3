"""The demonstration of islands, with the real commands."""

import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
from flax import nnx

from jdml.islands import Job
from jdml.islands.status import mean_loss
from jdml.models import load_pretrained
from jdml.sharding import make_mesh, presets
from jdml.sharding.paths import leaves_with_paths

ROOT = Path(__file__).parents[2]


@pytest.mark.slow
def test_three_islands_end_with_the_model_that_is_exported(tmp_path):
    done = subprocess.run(
        [sys.executable, ROOT / "experiments/islands/run.py", "--rounds", "12", "--out", tmp_path],
        cwd=ROOT,
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert "The store is sound: 12 records" in done.stdout
    assert (tmp_path / "islands.png").stat().st_size > 10_000
    (folder,) = tmp_path.glob("job-*")
    job = Job.open(folder / "store")
    records = job.records()
    assert {x.name: x.life for x in job.members()} == {"home": 1, "late": 1, "spot": 2}
    assert mean_loss(records[-1]) < mean_loss(records[0]) - 1
    mesh, expected = make_mesh({"data": -1, "fsdp": 1, "model": 1}), job.arrays(job.newest())
    for place in (".", "home", "spot", "late"):
        model = load_pretrained(folder / place / "model", mesh, presets.fsdp_tensor())
        found = {path: np.asarray(x) for path, x in leaves_with_paths(nnx.state(model))}
        np.testing.assert_equal(found, expected)
