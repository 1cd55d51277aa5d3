"""The asynchronous ADMM experiment in a small run: its solution, a limit case and the report."""

import jax
import numpy as np
import pytest

from experiments.admm.convex import logistic
from experiments.async_admm import run
from experiments.async_admm.config import RHOS, Config
from experiments.async_admm.report import agrees, to_target
from experiments.async_admm.task import Minimise
from jdml.communicate.pace import ProximalTerm
from tests.experiments.running import assert_reported, read_rows, run_experiment


@pytest.mark.slow
def test_local_minima_are_exact_and_waiting_for_all_is_synchronous_admm():
    config = Config(workers=4, barriers=((4, 1),))
    with jax.enable_x64(True):
        problem = logistic(config.workers, config.ridge, 0)
        task = Minimise(problem, config.workers, config.solver_steps)
        centre = jax.tree.map(lambda x: x + 0.3, problem.start)
        move, *_ = task.step(1, problem.start, (), 0, ProximalTerm(0.5, centre))
        x = jax.tree.map(np.add, problem.start, move)
        gradient = jax.grad(lambda p: problem.loss_fn(p, task.share(1), None)[0])(x)
        # At a local minimum, the gradients of the part and of the penalty sum to zero.
        for name in x:
            np.testing.assert_allclose(gradient[name], -0.5 * (x[name] - centre[name]), atol=1e-4)
        assert run.same(config, problem, task, 4) < 1e-12


@pytest.mark.slow
def test_both_find_the_answer_and_the_late_one_is_not_waited_for(tmp_path):
    config, clock = Config(workers=4, barriers=((4, 1), (2, 3)), seeds=(0,)), "one slow worker"
    tiny = f"--workers 4 --barriers 4 1 2 3 --clocks '{clock}' --seeds 0 --virtual-seconds 120"
    run_experiment("async_admm", tiny, tmp_path)
    rows = read_rows(tmp_path / "metrics.jsonl")
    sync, partial = (
        [r for r in rows if (r["reports"], r["age"]) == barrier] for barrier in config.barriers
    )
    for mine in (sync, partial):
        assert agrees(config, mine) is not None
        assert mine[-1]["primal"] < 1e-2 * mine[0]["primal"]
        assert [r["round"] for r in mine] == list(range(1, len(mine) + 1))
    assert {sync[0]["rho"], partial[0]["rho"]} <= set(RHOS[1:-1])
    assert len(partial) > 1.5 * len(sync)
    (seconds,) = to_target(config, rows, clock, (4, 1), "virtual_seconds")
    assert seconds == agrees(config, sync)["virtual_seconds"]
    assert_reported(tmp_path, ["S = 4, τ = 1", "S = 2, τ = 3"], "async_admm")


@pytest.mark.slow
def test_the_search_finds_the_rho_whose_whole_run_is_fastest():
    config = Config(workers=4, barriers=((4, 1),), virtual_seconds=60.0)
    candidates = [run.Setting("even", 4, 1, 0, rho) for rho in (0.03, 0.2, 1.0, 3.0)]
    with jax.enable_x64(True):
        problem = logistic(config.workers, config.ridge, 0)
        task = Minimise(problem, config.workers, config.solver_steps)
        fastest = run.find_fastest(config, problem, task, candidates)
        rounds = {}
        for setting in candidates:
            rows = [row for row, _ in run.solve(config, problem, task, setting)]
            rounds[setting] = (agrees(config, rows) or {"round": np.inf})["round"]
    assert rounds[fastest] == min(rounds.values()) < np.inf


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"barriers": ((17, 1),)}, "expected 1 <= S <= 16"),
        ({"barriers": ((4, 0),)}, "τ >= 1"),
        ({"clocks": ("slow",)}, "--clocks 'slow' is not one of"),
        ({"seeds": ()}, "--seeds is empty"),
    ],
)
def test_bad_options(change, message):
    with pytest.raises(ValueError, match=message):
        Config(**change)
