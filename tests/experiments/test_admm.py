"""The ADMM experiment in a small run, its convex problems, and the criterion for convergence."""

import re

import jax
import numpy as np
import pytest

from experiments.admm import run
from experiments.admm.all_reduce import descend
from experiments.admm.beside_local_sgd import CONTENDERS
from experiments.admm.config import LBFGS, Config, NetworkConfig
from experiments.admm.convex import lasso, logistic, non_negative
from experiments.admm.run import LARGE_BATCH, METHODS, agrees_from
from tests.experiments.running import assert_reported, read_rows, run_experiment
from tests.support.accelerators import as_accelerators

TINY = """
--workers 2 --seeds 0 --rounds 30 --local-steps 20 --variants "rho 10, adaptive"
--unlike.rounds 30 --unlike.local-steps 4 --unlike.rates 0.05 0.2
--network.rounds 2 --network.local-steps 3 --network.batch 8
--network.model.widths 4 --network.model.hidden 8
"""


@pytest.mark.slow
def test_a_small_run(tmp_path, monkeypatch):
    monkeypatch.setattr(run, "RATE_FACTORS", (1, 4))
    run_experiment("admm", TINY, tmp_path)
    rows = read_rows(tmp_path / "metrics.jsonl")
    convex = [r for r in rows if "problem" in r and r["variant"] != LBFGS]
    assert len(convex) == 2 * 30
    for problem, size in (("logistic regression", 31), ("lasso", 10)):
        mine = [r for r in convex if r["problem"] == problem]
        # The mean in f64 and three sums in f32 for the residuals. Between two workers, an
        # all-reduce sends each number once.
        assert mine[0]["bytes_sent"] == 8 * size + 4 * 3
        assert -1e-12 < mine[-1]["gap"] < 1e-6
        baseline = [r for r in rows if (r.get("problem"), r.get("variant")) == (problem, LBFGS)]
        assert len(baseline) <= 30
        assert -1e-12 < baseline[-1]["gap"] < 1e-6
    for problem in ("lasso", "weights ≥ 0", "logistic regression"):
        ends = {r["contender"]: r for r in rows if r.get("unlike") == problem}
        assert {name: r["round"] for name, r in ends.items()} == dict.fromkeys(CONTENDERS, 30)
        admm, each_round, each_step, plain, accelerated = (ends[name] for name in CONTENDERS)
        assert admm["error"] < min(each_round["error"], each_step["error"])
        assert accelerated["error"] < plain["error"]
        assert admm["zeros"] == accelerated["zeros"] == admm["exact_zeros"]
    trained = {r["method"]: r for r in rows if "method" in r and r["steps"] == 6}
    assert set(trained) == set(METHODS)
    assert [trained[m]["round"] for m in METHODS] == [2, 2, 2, 6]
    assert trained[LARGE_BATCH]["rate"] in (0.03, 0.12)
    assert trained["ADMM"]["admm_rho"] == pytest.approx(NetworkConfig().rho)
    assert_reported(tmp_path, ["rho 10, adaptive", LBFGS], "unlike", "residuals", "network")


@pytest.mark.slow
def test_tpus_get_no_float64(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(run, "RATE_FACTORS", (1,))
    monkeypatch.setattr(run, "METHODS", ("ADMM", LARGE_BATCH))
    monkeypatch.setattr(run.beside_local_sgd, "CONTENDERS", ("ADMM", "all-reduce, accelerated"))
    with as_accelerators("v5e", num_host_cpus=2) as chip:
        run_experiment("admm", f"{TINY} --unlike.rounds 2", tmp_path)
    assert "2 simulated devices of the host's CPU" in capsys.readouterr().out
    assert any(step.num_devices == 2 and step.num_runs for step in chip.steps)
    assert [x.name for x in chip.programs if re.search(r"[<x]f64>", x.text)] == []
    ends = {r["problem"]: r for r in read_rows(tmp_path / "metrics.jsonl") if "bytes_sent" in r}
    assert ends["lasso"]["bytes_sent"] == 30 * (8 * 10 + 4 * 3)  # still in f64


@pytest.mark.slow
@pytest.mark.parametrize(
    "make",
    [lambda: logistic(4, 1.0, None), lambda: lasso(4, 0.05, None), lambda: non_negative(4, None)],
    ids=["logistic", "lasso", "non_negative"],
)
def test_a_round_of_the_all_reduce_is_one_step_with_the_mean_of_the_workers_gradients(make):
    problem, rate = make(), 0.2
    parts = {k: v.reshape(4, -1, *v.shape[1:]) for k, v in problem.batch.items()}
    gradients_of = jax.vmap(jax.grad(lambda *x: problem.loss_fn(*x, None)[0]), (None, 0))
    expected = problem.start
    for model in descend(problem, [rate], 3, is_accelerated=False)[rate]:
        gradients = gradients_of(expected, parts)
        moved = {k: x - rate * gradients[k].mean(0) for k, x in expected.items()}
        expected = problem.prox(moved, rate / 4)
        for name in expected:  # f32 sums of hundreds of samples, in another order
            np.testing.assert_allclose(model[name], expected[name], atol=1e-6)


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
        ({"ridge": 0.0}, "--ridge must be above 0"),
        ({"seeds": ()}, "--seeds is"),
        ({"variants": ("rho 2",)}, "--variants 'rho 2' is not one of"),
    ],
)
def test_bad_options(change, message):
    with pytest.raises(ValueError, match=message):
        Config(**change)
