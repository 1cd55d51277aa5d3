"""``jdml choose RUN``: what it takes from runs of the Trainer and of the commands."""

import dataclasses
import json
import re
from pathlib import Path

import optax
import pytest

from jdml.choose.assumptions import DEFAULTS, assumptions
from jdml.choose.from_run import read_run
from jdml.cli.choose import command
from tests.trainer.programs import LINEAR, WIDTH, batch_at, make

STORED = Path(__file__).parents[1] / "released/stored/0.5"


@pytest.mark.slow
def test_a_run_of_the_trainer_gives_sizes_workers_and_time(tmp_path, capsys):
    trainer = make(LINEAR, optax.adam(0.1), mesh={"data": 4}, frozen="^b")
    rows = trainer.fit(batch_at, tmp_path, 8, plot=False).rows
    lines = (json.dumps(x | {"seconds": 9 + x["step"] / 4}) + "\n" for x in rows)
    (tmp_path / "metrics.jsonl").write_text("".join(lines))
    command([str(tmp_path), "--bandwidth", "0.001"])
    taken = dict(re.findall(r"--(\S+) (\S+) +from the run", capsys.readouterr().out))
    expected = {"workers": "4", "parameters": str(8 * WIDTH), "step-seconds": "0.25"}
    assert taken == expected | {"task": "fine-tuning"}


def test_a_command_s_run_counts_the_adapters_of_one_worker():
    run = read_run(STORED / "tuned")
    # Rank 2, beside four matrices of attention and three of the MLP, each of 8 × 8.
    assert (run.parameters, run.workers, run.steps) == (7 * 2 * (8 + 8), 2, 6)
    assert run.is_fine_tuning


@pytest.mark.parametrize(
    ("processes", "given", "seconds"),
    [(2, {}, 1.0), (1, {}, 3.0), (2, {"bandwidth": 0.1}, 3.0), (2, {"step_seconds": 7}, 7)],
)
def test_the_run_s_own_exchange_is_subtracted_if_it_can_have_used_the_link(
    processes, given, seconds
):
    changes = {"processes": processes, "step_seconds": 3.0, "step_bytes": 250_000_000}
    run = dataclasses.replace(read_run(STORED / "admm"), **changes)
    assert assumptions(dict.fromkeys(DEFAULTS) | given, run)["step_seconds"].value == seconds


def test_a_folder_without_a_run_is_refused(tmp_path):
    with pytest.raises(ValueError, match="has no checkpoint; expected the folder of fit"):
        read_run(tmp_path / "missing")
