"""The ADMM experiment in a small run, its convex problems, and the criterion for convergence."""

import jax
import numpy as np
import pytest

from experiments.admm.config import Config, NetworkConfig
from experiments.admm.convex import lasso, logistic
from experiments.admm.run import METHODS, agrees_from
from tests.experiments.running import assert_reported, read_rows, run_experiment

TINY = """
--workers 2 --seeds 0 --rounds 30 --local-steps 20 --variants "rho 10, adaptive"
--unlike.rounds 30 --unlike.local-steps 4 --unlike.rates 0.05 0.2
--network.rounds 2 --network.local-steps 3 --network.batch 8
--network.model.widths 4 --network.model.hidden 8
"""


@pytest.mark.slow
def test_a_small_run(tmp_path):
    run_experiment("admm", TINY, tmp_path)
    rows = read_rows(tmp_path / "metrics.jsonl")
    convex = [r for r in rows if "problem" in r]
    assert len(convex) == 2 * 30
    for problem, size in (("logistic regression", 31), ("lasso", 10)):
        mine = [r for r in convex if r["problem"] == problem]
        # The mean in f64 and three sums in f32 for the residuals. Between two workers, an
        # all-reduce sends each number once.
        assert mine[0]["bytes_sent"] == 8 * size + 4 * 3
        assert -1e-12 < mine[-1]["gap"] < 1e-6
    ends = [r for r in rows if "unlike" in r and r["round"] == 30]
    assert [r["contender"] for r in ends[::3]] == 3 * ["ADMM"]
    for admm, *rivals in zip(ends[::3], ends[1::3], ends[2::3], strict=True):
        assert admm["error"] < min(r["error"] for r in rivals)
        assert admm["zeros"] == admm["exact_zeros"]
    trained = {r["method"]: r for r in rows if "method" in r and r["steps"] == 6}
    assert set(trained) == set(METHODS)
    assert [trained[m]["round"] for m in METHODS] == [2, 2, 6]
    assert trained["ADMM"]["admm_rho"] == pytest.approx(NetworkConfig().rho)
    assert_reported(tmp_path, ["rho 10, adaptive"], "unlike", "residuals", "network")


@pytest.mark.parametrize(("make", "strength"), [(logistic, 1.0), (lasso, 0.05)])
def test_the_shares_are_the_whole_problem_and_its_answer_is_the_least(make, strength):
    """The losses of the padded parts sum to the smooth part of the objective over all data."""
    problem = make(8, strength, 0)
    rng = np.random.default_rng(0)
    values = []
    for scale in (0.0, 0.5):
        params = {k: scale * rng.normal(size=v.shape) for k, v in problem.start.items()}
        with jax.enable_x64(True):
            shares = {k: v.reshape(8, -1, *v.shape[1:]) for k, v in problem.batch.items()}
            parts = [
                float(problem.loss_fn(params, {k: v[i] for k, v in shares.items()}, None)[0])
                for i in range(8)
            ]
        w = params["w"]
        penalty = np.sum(w**2) / 2 if make is logistic else 8 * strength * np.sum(np.abs(w))
        values.append(problem.objective(params))
        np.testing.assert_allclose(sum(parts) + penalty, values[-1], rtol=1e-12)
    assert problem.best < min(values)


def test_agreement_counts_from_where_it_lasts():
    gaps = [1e-7, 1e-3, 5e-7, -2e-7]
    rows = [{"round": i, "gap": gap} for i, gap in enumerate(gaps, 1)]
    assert agrees_from(rows) == 3
    assert agrees_from(rows[:2]) is None
    assert agrees_from([{"round": 1, "gap": float("nan")}]) is None


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"rounds": 0}, "--rounds must be"),
        ({"network": NetworkConfig(local_steps=0)}, "--network.local-steps must be"),
        ({"seeds": ()}, "--seeds is"),
        ({"variants": ("rho 2",)}, "--variants 'rho 2' is not one of"),
    ],
)
def test_bad_options(change, message):
    with pytest.raises(ValueError, match=message):
        Config(**change)
