"""``jdml choose RUN``: what it takes from runs of the Trainer and of the commands."""

import dataclasses
import json
import re
from pathlib import Path

import optax
import pytest

from jdml.cli.choose import Options, command
from jdml.plan.choose.assumptions import assumptions
from jdml.plan.choose.from_run import read_run
from tests.trainer.programs import LINEAR, WIDTH, batch_at, make

STORED = Path(__file__).parents[2] / "released/stored/0.5"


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


def test_the_run_s_exchange_is_subtracted_only_for_the_link_that_it_had():
    changes = {"processes": 2, "step_seconds": 3.0, "step_bytes": 250_000_000}
    run = dataclasses.replace(read_run(STORED / "admm"), **changes)

    def seconds(**given):
        return assumptions(vars(Options(**given)), run)["step_seconds"].value

    assert (seconds(bandwidth=1), seconds(run_bandwidth=1), seconds(step_seconds=7)) == (3, 1, 7)
    with pytest.raises(ValueError, match=r"would take 20 s .* steps took 3 s"):
        seconds(run_bandwidth=0.1)
    with pytest.raises(ValueError, match="and no --step-seconds"):
        seconds(run_bandwidth=1, step_seconds=7)


def test_a_folder_without_a_run_is_refused(tmp_path):
    with pytest.raises(ValueError, match="has no checkpoint; expected the folder of fit"):
        read_run(tmp_path / "missing")
