"""The experiment with linear models in a small run: its rows, bytes and picture, and invalid
options."""

import shlex

import jax
import pytest
from rich.console import Console

from experiments.linear import run
from experiments.linear.config import Config
from experiments.linear.data import DATA
from experiments.linear.measure import Bench
from experiments.linear.methods import METHODS
from experiments.linear.wire import Wire
from jdml.models.linear import LinearProblem, l2, logistic
from jdml.optimize import newton_cholesky, solve
from jdml.optimize.base import known_methods
from jdml.partition import choose_partition
from tests.experiments.running import assert_reported, read_rows, run_experiment

TINY = "--data digits --shrink 23 --workers 4 --accuracy 1e-2 --max-rounds 500 --max-seconds 1e6"


def few(data):
    """A data set reduced to 80 samples."""
    x, y = DATA[data].load()
    return x[:80], y[:80]


@pytest.fixture(scope="module")
def bench():
    """Digits for two workers; the target accuracy is so high that the runs do not converge."""
    with jax.enable_x64(True):
        x, y = few("digits")
        problem = LinearProblem(x, y, logistic(), l2(0.1))
        least = solve(problem, newton_cholesky(), 1e-12, 50, progress=False).value
        yield Bench(problem, x, least, accuracy=1e-3, max_rounds=40, max_seconds=1e6)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "grid", "vectors", "scalars"),
    [
        # One sum per pass: the gradient with its 64 parameters, or 80 margins.
        ("gradient descent", (2, 1), 64, 16),
        # The parameters are gathered twice, 32 from each worker. The products of the curvature
        # pairs are scalar sums.
        ("L-BFGS", (1, 2), 80, 128),
        ("feature CoCoA", (1, 2), 80, 16),
    ],
)
def test_bytes_of_a_round(bench, method, grid, vectors, scalars):
    with jax.enable_x64(True):
        found = bench.measure(grid, method)
    assert 0 < found.rounds <= 40
    assert found.gaps[-1] < found.gaps[0]
    # Between two workers, an all-reduce sends each number once. Scalars are sent in addition.
    assert found.sent[0] == 0
    # The second round, because L-BFGS has one more product in the first, to scale its step.
    assert 8 * vectors <= found.sent[2] - found.sent[1] <= 8 * (vectors + scalars)


@pytest.mark.slow
def test_products_in_loops_are_counted(bench):
    with jax.enable_x64(True):
        by_sample, by_feature = (bench.measure(grid, "Newton-CG") for grid in ((2, 1), (1, 2)))
        path = bench._paths["Newton-CG"]
    assert by_sample.rounds == by_feature.rounds
    for k, counts in enumerate(path.counts()):
        # One product with X and one with its transpose for each step of conjugate gradients, and
        # the same for the margins of the direction and for the gradient.
        assert counts["margins"] == counts["parameters"] > 1
        for found, size in ((by_sample, 64), (by_feature, 80)):
            sent = found.sent[k + 1] - found.sent[k]
            assert 8 * size * counts["margins"] <= sent <= 8 * (size + 16) * counts["margins"]


def test_scalars_run_as_often_as_anything_does():
    wire = Wire(100, (1, 2), (10.0, 20.0, 1.0))
    assert wire.wants_counting
    assert wire.sent({"margins": 4, "parameters": 2, "objectives": 1}) == 100 + 3 * 10 + 3 * 1
    assert not Wire(100, (1, 2), (0, 0, 0)).wants_counting


@pytest.mark.slow
def test_a_small_run(tmp_path):
    methods = ("gradient descent", "consensus ADMM", "SAGA")
    run_experiment("linear", f"{TINY} --methods {shlex.join(methods)}", tmp_path)
    rows = read_rows(tmp_path / "metrics.jsonl")
    ways = {row["method"]: set() for row in rows}
    for row in rows:
        ways[row["method"]].add(row["by"])
        assert row["rounds"] > 0
        assert row["bytes"] > 0
        assert row["converged"]
    assert ways == {"gradient descent": {"sample", "feature", "both"}, "consensus ADMM": {"sample"}}
    refused = (tmp_path / "refused.txt").read_text()
    assert refused.count("saga does not support") == 3
    assert_reported(tmp_path, ways, "linear")


def test_every_method_is_in_the_table():
    named = {method.name for method in METHODS.values()}
    # Methods for constrained problems are not part of this experiment.
    assert {cls.name for cls in known_methods()} - named == {"frank_wolfe", "projected"}


@pytest.mark.slow
def test_the_report_of_nothing(tmp_path):
    config = Config(out=tmp_path, data=("digits",), methods=("SAGA",))
    choice = choose_partition(1797, 64, 1797 * 64, 8)
    run.write_report(config, [], {"digits": choice}, ["all of it"], Console(quiet=True))
    assert "all of it" in (tmp_path / "refused.txt").read_text()


def test_refused_options():
    with pytest.raises(ValueError, match=r"--methods 'newton' is not one of"):
        Config(methods=("newton",))
    with pytest.raises(ValueError, match=r"--data is empty"):
        Config(data=())
    with pytest.raises(ValueError, match=r"--workers must be at least 2"):
        Config(workers=1)
    with pytest.raises(ValueError, match=r"--accuracy must be above 0"):
        Config(accuracy=0.0)
    with pytest.raises(ValueError, match=r"--max-rounds must be at least 1"):
        Config(max_rounds=0)
