"""``fit`` with a method that has rounds: where it evaluates and saves, and how it ends."""

import io

import numpy as np
import optax
import pytest
from rich.console import Console

import jdml
from jdml.aggregate import average_params, consensus_admm
from jdml.train import Checkpointer
from jdml.train.running import save_clock

pytestmark = pytest.mark.slow

X = np.random.default_rng(0).normal(size=(8, 4)).astype(np.float32)
SGD = optax.sgd(0.1)
LOCAL = optax.chain(SGD, average_params("data", 4))
ADMM = consensus_admm(SGD, "data", rho=1.0, every=4)


def fit(folder, optimizer, num_steps=None, batches=lambda _: X, trainer=(), **options):
    """The steps with an evaluation, and what was printed."""
    console = Console(file=io.StringIO(), width=400)
    weights, loss_fn = np.zeros((4, 4), np.float32), lambda w, x: ((x @ w - x) ** 2).mean()
    own = {"mesh": {"data": 2}, "console": console, **dict(trainer)}
    made = jdml.Trainer(weights, loss_fn, optimizer, X, **own)
    rows = made.fit(batches, folder, num_steps, validation=X, plot=False, **options).rows
    return [row["step"] for row in rows if "val_loss" in row], console.file.getvalue()


def test_evaluations_after_an_epoch_wait_for_the_round_also_across_a_resume(tmp_path):
    assert fit(tmp_path, LOCAL, 7, [X] * 5, steps_per_epoch=5)[0] == [7]
    evaluated, said = fit(tmp_path, LOCAL, batches=[X] * 5, epochs=5)
    assert evaluated == [7, 8, 12, 16, 20, 25]
    assert "interrupts" not in said


def test_a_method_that_is_added_on_a_resume_has_rounds_of_its_own(tmp_path):
    fit(tmp_path, SGD, 3)
    assert fit(tmp_path, ADMM, 13)[0] == [1, 2, 3, 7, 11, 13]


def test_a_skipped_step_puts_the_end_of_its_round_off(tmp_path):
    def batches(number):
        return X * np.float32(np.nan if number == 3 else 1)

    evaluated, _ = fit(tmp_path, LOCAL, 10, batches, {"skip_not_finite": True})
    assert evaluated == [5, 9, 10]


def test_the_clock_saves_at_the_end_of_a_round(tmp_path, monkeypatch):
    monkeypatch.setattr(save_clock, "FIRST_SECONDS", 1e-9)
    fit(tmp_path, LOCAL, 15)
    assert Checkpointer(tmp_path / "checkpoints", read_only=True).steps() == [12, 15]


def test_own_intervals_stay_and_get_one_line_if_they_cut_a_round(tmp_path):
    evaluated, said = fit(tmp_path, LOCAL, 13, eval_every=6, save_every=8)
    assert evaluated == [6, 12, 13]
    (line,) = [x for x in said.splitlines() if "interrupts" in x]
    assert "eval_every= interrupts a round of 4 steps in step 6" in line
    assert "their models of 64 B" in line


def test_evaluations_do_not_wait_for_a_round_that_will_never_end(tmp_path):
    assert fit(tmp_path, LOCAL, 3)[0] == [1, 2, 3]
