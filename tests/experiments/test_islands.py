"""The demonstration of islands, with the real commands."""

import signal

import numpy as np
import pytest
from flax import nnx

from experiments.islands import run
from experiments.islands.config import Config
from jdml.islands import Job
from jdml.islands.inspection.status import mean_loss
from jdml.islands.inspection.verify import verify
from jdml.models import load_pretrained
from jdml.sharding import make_mesh, presets
from jdml.sharding.paths import leaves_with_paths
from tests.experiments.running import read_rows

TINY = """
--model.num-layers 1 --model.embed-dim 32 --model.head-dim 8 --model.mlp-dim 32 --model.remat none
--eval-batches 1 --schedule.peak 0.01 --schedule.warmup-steps 5
"""


@pytest.mark.slow
def test_three_islands_end_with_the_model_that_is_exported(tmp_path, monkeypatch, request, capsys):
    monkeypatch.setattr(run, "MODEL", TINY)
    before = signal.getsignal(signal.SIGTERM)
    request.addfinalizer(lambda: signal.signal(signal.SIGTERM, before))
    run.main(Config(out=tmp_path, rounds=8, every=5))
    assert (tmp_path / "islands.png").stat().st_size > 10_000
    (folder,) = tmp_path.glob("job-*")
    job = Job.open(folder / "store")
    records = job.records()
    assert records[-1].step == 40
    assert not verify(job).problems
    assert {x.name: x.life for x in job.members()} == {"home": 1, "late": 1, "spot": 2}
    assert mean_loss(records[-1]) < mean_loss(records[0]) - 1
    # The baselines have taken as many steps, outside the job.
    alone, doubled = (read_rows(folder / x / "report/metrics.jsonl")[-1] for x in run.BASELINES)
    assert alone["step"] == doubled["step"] == 40
    assert doubled["epoch"] == pytest.approx(2 * alone["epoch"], rel=0.01)
    printed = capsys.readouterr().out
    assert f"{alone['val_loss']:.3f} for one job alone" in printed
    assert f"{doubled['val_loss']:.3f} with twice its batch" in printed
    mesh, expected = make_mesh({"data": -1, "fsdp": 1, "model": 1}), job.arrays(job.newest())
    for place in (".", "home", "spot", "late"):
        model = load_pretrained(folder / place / "model", mesh, presets.fsdp_tensor())
        found = {path: np.asarray(x) for path, x in leaves_with_paths(nnx.state(model))}
        np.testing.assert_equal(found, expected)
