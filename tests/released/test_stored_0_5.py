"""The stopped runs of 0.5 go on by the same call, with today's fixes; its exports load."""

import shutil

import numpy as np
import pytest
from flax import nnx
from rich.console import Console
from safetensors.numpy import load_file

import jdml
from jdml.cli.main import main
from jdml.models import add_lora
from jdml.train import read_metrics
from tests.released import trainer_runs_0_5 as runs
from tests.released.checkpoints import assert_next_loss, resuming_whole
from tests.released.trainer_runs import STOPPED_AT

STORED = runs.STORED / "0.5"
QUIET = Console(quiet=True)


def assert_goes_on(name, folder):
    """The log keeps its first rows, with their seconds, and the next step has the right batch."""
    rows = read_metrics(folder / "metrics.jsonl")
    before = [x for x in read_metrics(STORED / name / "metrics.jsonl") if x["step"] <= STOPPED_AT]
    assert rows[: len(before)] == before
    assert_next_loss("0.5", name, rows[STOPPED_AT]["loss"], STOPPED_AT)


def assert_same_export(trainer, name, folder):
    found, expected = load_file(trainer.export(folder)), load_file(STORED / f"{name}.safetensors")
    assert found.keys() == expected.keys() - {"drop/rngs/count"}  # no weight, but a counter
    for path in found:
        np.testing.assert_allclose(found[path], expected[path], atol=1e-5, err_msg=path)


@pytest.mark.never_sampled
@pytest.mark.quick("adapted")
@pytest.mark.parametrize("name", [name for name in runs.RUNS if name != "int8"])
def test_fit_resumes(name, tmp_path):
    folder = shutil.copytree(STORED / name, tmp_path / name)
    with resuming_whole(folder):
        runs.fit(name, folder, plot=False)
    assert_goes_on(name, folder)


@pytest.mark.slow
@pytest.mark.never_sampled
def test_workers_that_had_separate_losses_keep_their_state_and_get_the_global_loss():
    trainer, batch = runs.trainer_of("int8"), runs.data_of("int8")[STOPPED_AT]
    with resuming_whole(STORED / "int8"):
        trainer.restore(STORED / "int8")
    expected = runs.loss_fn(nnx.clone(trainer.model), batch)
    np.testing.assert_allclose(trainer.step(batch)["loss"], expected, rtol=1e-5)


def test_an_export_loads_whole_and_checks_its_adapters(tmp_path):
    trainer = runs.trainer_of("adapted")
    trainer.load(STORED / "adapted.safetensors")
    assert_same_export(trainer, "adapted", tmp_path)
    with pytest.raises(ValueError, match="alpha"):
        jdml.load(lambda: add_lora(runs.Tied(), 2), STORED / "adapted.safetensors", console=QUIET)


@pytest.mark.slow
@pytest.mark.never_sampled
def test_the_export_of_a_pipeline_loads_only_with_its_borders(tmp_path):
    trainer = runs.trainer_of("own_stages")
    trainer.load(STORED / "own_stages.safetensors")
    assert_same_export(trainer, "own_stages", tmp_path)
    params, pipe, options = runs.own_stages(layers=(1, 3))
    other = jdml.Trainer(params, pipe, runs.ADAMW, runs.batches_of(8)[0], console=QUIET, **options)
    with pytest.raises(ValueError, match="layers"):
        other.load(STORED / "own_stages.safetensors")


@pytest.mark.slow
@pytest.mark.never_sampled
def test_a_command_goes_on_within_a_round_of_admm(tmp_path, among_inputs):
    folder = shutil.copytree(STORED / "tuned", tmp_path / "tuned")
    with resuming_whole(folder):
        main([*runs.TUNED.split(), "tuned"])
    assert_goes_on("tuned", folder)
