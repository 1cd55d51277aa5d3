"""Finished trainings are skipped, and an interrupted one resumes from its checkpoint."""

import dataclasses
import signal
from functools import partial
from pathlib import Path

import jax.numpy as jnp
import pytest
from rich.console import Console

from experiments import trainings
from experiments.trainings import open_trainings


@dataclasses.dataclass
class Config:
    out: Path
    seeds: tuple = (0,)
    factor: int = 2


def run(config, after_round=lambda number: None):
    """Returns the values of all trainings, and the rounds that have run."""
    rounds = []

    def train(seed, progress):
        state, done = progress.restore(jnp.asarray(seed + 1))
        for number in range(done + 1, 4):
            rounds.append(number)
            state *= config.factor
            yield {"value": int(state)}
            after_round(number)
            progress.save_if_due(number, state)

    rows = []
    with open_trainings(config, Console(quiet=True), selectors=["seeds"]) as opened:
        for seed in config.seeds:
            rows += opened.run(f"seed {seed}", partial(train, seed))
    return [row["value"] for row in rows], rounds


def test_only_new_trainings_and_other_options_train(tmp_path):
    assert run(Config(tmp_path)) == ([2, 4, 8], [1, 2, 3])
    assert run(Config(tmp_path, seeds=(0, 1))) == ([2, 4, 8, 4, 8, 16], [1, 2, 3])
    assert run(Config(tmp_path, factor=3)) == ([3, 9, 27], [1, 2, 3])
    assert run(Config(tmp_path)) == ([2, 4, 8], [])


@pytest.mark.slow
def test_a_damaged_record_is_named(tmp_path):
    run(Config(tmp_path))
    (file,) = tmp_path.glob("trainings/*.json")
    file.write_text("{")
    with pytest.raises(ValueError, match=f"{file.name} is damaged"):
        run(Config(tmp_path))


@pytest.mark.slow
def test_sigterm_saves_the_current_round(tmp_path):
    with pytest.raises(SystemExit, match="75"):
        run(Config(tmp_path), lambda number: number == 2 and signal.raise_signal(signal.SIGTERM))
    assert run(Config(tmp_path)) == ([2, 4, 8], [3])


@pytest.mark.slow
def test_rows_without_a_complete_checkpoint_are_repeated(tmp_path, monkeypatch):
    monkeypatch.setattr(trainings, "SECONDS_PER_SAVE", 0)

    def break_second_save(number):
        if number == 2:
            monkeypatch.setattr(trainings.Checkpointer, "save", lambda *_: 1 / 0)

    with pytest.raises(ZeroDivisionError):
        run(Config(tmp_path), break_second_save)
    monkeypatch.undo()
    assert run(Config(tmp_path)) == ([2, 4, 8], [2, 3])
