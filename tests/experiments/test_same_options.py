"""A folder shows only the results of its own options."""

import dataclasses
from pathlib import Path

import numpy as np
import pytest
from rich.console import Console

from experiments.pretrained.config import Config
from experiments.refusal import RefusalError
from experiments.same_options import check_same_options
from jdml.train import Checkpointer

pytestmark = pytest.mark.slow  # for Orbax


def check(config, **changes):
    config = dataclasses.replace(config, **changes)
    runs = {config.out: 16 * config.epochs}
    return check_same_options(config, runs, Console(), length="epochs", may_grow=["patience"])


def save(config, step, keywords):
    with Checkpointer(config.out / "checkpoints", **keywords) as saver:
        saver.save(step, {"weights": np.zeros(2)})


def test_only_options_that_continue_a_run_may_change(tmp_path):
    config = Config(out=tmp_path, epochs=2)
    save(config, 32, check(config))
    refusals = {
        "Got --learning-rate 0.1, but .* with --learning-rate 0.004;": {"learning_rate": 0.1},
        "Got --exact, but .* with --no-exact;": {"exact": True},
        "Got --epochs 1, but .* for 32 steps;": {"epochs": 1},
        "Got --patience 1, but": {"patience": 1},
        "Got --simulate 4, but": {"simulate": 4},
    }
    for message, changes in refusals.items():
        with pytest.raises(RefusalError, match=message):
            check(config, **changes)
    longer = dataclasses.replace(config, epochs=3, patience=5, simulate=4)
    save(config, 48, check(longer))
    assert check(longer)["config"]["patience"] == 5


def test_tuples_and_paths_equal_their_stored_values(tmp_path):
    @dataclasses.dataclass(frozen=True)
    class Copied(Config):
        widths: tuple[int, ...] = (16, 16)
        data: Path = Path("digits.npz")

    config = Copied(out=tmp_path)
    save(config, 16, check(config))
    assert check(config)["config"]["widths"] == [16, 16]
    with pytest.raises(RefusalError, match=r"Got --widths 8, but .* with --widths 16 16;"):
        check(config, widths=(8,))


def test_a_folder_without_options_resumes_with_a_note(tmp_path, capsys):
    config = Config(out=tmp_path)
    save(config, 16, {})
    assert check(config) == {}
    assert "no stored options" in capsys.readouterr().out
