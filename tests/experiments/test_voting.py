"""The voting experiment in a small run, and the majority of the workers' signs."""

import jax
import numpy as np
import pytest
from jax.sharding import PartitionSpec as P

from experiments.voting.config import Config
from experiments.voting.run import median_of_gradients, vote_on_signs
from jdml.sharding import make_mesh
from tests.experiments.running import assert_reported, read_rows, run_experiment


@pytest.mark.slow
def test_a_small_run(tmp_path):
    tiny = "--workers 4 --faulty 0 1 --steps 40 --eval-every 20 --model.widths 4 --model.hidden 8"
    run_experiment("voting", tiny, tmp_path)
    rows = read_rows(tmp_path / "metrics.jsonl")
    errors = {(r["by"], r["faulty"]): r["error"] for r in rows if r["part"] == "gradients"}
    for robust in ("vote", "clipped mean", "median"):
        assert errors[robust, 1] < errors["mean", 1]
        # Each has been tried with at least three learning rates.
        assert len(list(tmp_path.glob(f"trainings/{robust.replace(' ', '-')}-0-faulty-*"))) >= 3
    assert_reported(tmp_path, ["vote", "clipped mean", "median"], "voting")


@pytest.mark.parametrize(
    ("combination", "expected"),
    [(vote_on_signs, [1, -1, 0, -1]), (median_of_gradients, [1, -1, 0, 0])],
)
def test_what_four_workers_agree_on(combination, expected):
    mesh = make_mesh({"data": 4}, devices=jax.devices()[:4])
    tx = combination("data")
    columns = np.array([[1, 5, 0, -1], [1, -9, 0, 0], [-50, -1, 0, 0], [2, -1, 0, 0]], np.float32)
    combined = jax.jit(
        jax.shard_map(lambda x: tx.update(x[0], tx.init(x))[0], mesh=mesh, in_specs=P("data"),
                      out_specs=P())
    )  # fmt: skip
    np.testing.assert_array_equal(combined(columns), expected)


def test_refused():
    with pytest.raises(ValueError, match=r"--faulty 9 of --workers 8"):
        Config(faulty=(0, 9))
    with pytest.raises(ValueError, match=r"--steps 30 must be a multiple"):
        Config(steps=30)
