"""The stopped runs of 0.4 resume by the same call, with today's fixes."""

import shutil

import jax
import numpy as np
import pytest
from flax import nnx
from safetensors.numpy import load_file

import jdml
from jdml.cli.main import main
from jdml.train import read_metrics
from tests.released import runs_0_1_and_0_4 as runs
from tests.released import trainer_runs
from tests.released.checkpoints import STORED, assert_next_loss, read_arrays, resuming_whole
from tests.released.trainer_runs import NUM_STEPS, STOPPED_AT

SAMPLES = STORED / "0.4"

# Another version of JAX may round the last bit of a drawn weight differently.
pytestmark = pytest.mark.filterwarnings("ignore:.*other values of the frozen weights")


@pytest.mark.never_sampled
@pytest.mark.quick("plain")
@pytest.mark.parametrize("name", ["plain", "averaged", "stages", "workers"])
def test_fit_resumes(name, tmp_path):
    folder = shutil.copytree(SAMPLES / name, tmp_path / name)
    before = read_metrics(folder / "metrics.jsonl")
    with resuming_whole(folder):
        rows = trainer_runs.fit(name, folder, plot=False)[1].rows
    assert rows[:STOPPED_AT] == before  # with their seconds, so not run again
    assert_next_loss("0.4", name, rows[STOPPED_AT]["loss"], STOPPED_AT)


@pytest.mark.slow
@pytest.mark.never_sampled
def test_a_run_that_dropped_writes_and_masked_other_weights_keeps_its_state(tmp_path):
    def is_unmasked_moment(path):
        return "/inner_states/False/" in path and path.endswith("kernel")

    folder = shutil.copytree(SAMPLES / "writing", tmp_path / "writing")
    with (
        resuming_whole(folder, is_lost=is_unmasked_moment) as restored,
        pytest.warns(UserWarning, match="kernel.* of its state cannot be used"),
    ):
        trainer_runs.fit("writing", folder)
    end = read_arrays(folder)
    size = restored["model_state/model/size"] + 1.5 * (NUM_STEPS - STOPPED_AT)
    assert end["model_state/model/size"] == size
    assert end["params/teacher"].all()
    assert trainer_runs.trainer_of("writing").restore(folder) == NUM_STEPS


@pytest.mark.slow
@pytest.mark.never_sampled
def test_new_adapters_stay_zero_and_the_moving_average_is_completed(tmp_path):
    folder = shutil.copytree(SAMPLES / "adapted", tmp_path / "adapted")
    with resuming_whole(folder) as restored:
        rows = runs.fit_adapted(folder, plot=False).rows
    assert len(rows) == NUM_STEPS
    assert restored["model_state/steps"] == STOPPED_AT
    for name in ("norm/mean", "norm/var"):
        average = restored[f"model_state/statistics/{name}"]
        np.testing.assert_array_equal(average, restored[f"model_state/model/{name}"])
    end = read_arrays(folder)
    assert end.keys() == restored.keys()
    assert {x.any() for path, x in end.items() if "/mix/lora/" in path} == {False}
    assert runs.make_adapted_trainer().restore(folder) == NUM_STEPS


@pytest.mark.slow
@pytest.mark.never_sampled
def test_a_private_run_on_a_file_that_is_now_read_differently_keeps_its_budget(among_inputs):
    shutil.copytree(SAMPLES / "private", "private")
    shutil.copy(SAMPLES / "spaced.csv", ".")
    before = read_metrics("private/exact/metrics.jsonl")
    with resuming_whole("private/exact"), pytest.warns(UserWarning, match="tokens"):
        main(runs.PRIVATE.split())
    rows = read_metrics("private/exact/metrics.jsonl")
    assert rows[:STOPPED_AT] == before
    spent = [row["epsilon"] for row in rows]
    assert (len(spent), spent) == (NUM_STEPS, sorted(set(spent)))
    assert 1.98 < spent[-1] <= 2


@pytest.mark.quick("workers")
@pytest.mark.parametrize("name", ["averaged", "stages", "workers"])
def test_load_gives_the_weights_from_which_a_run_goes_on(name):
    trainer = trainer_runs.trainer_of(name)
    trainer.restore(SAMPLES / name)
    skip = trainer_runs.RUNS[name][1].get("frozen")
    model = jdml.load(lambda: trainer_runs.Model(False), SAMPLES / name, ema=False, skip=skip)
    if name == "workers":  # This release stored only the consensus of the last round.
        with jdml.train.Checkpointer(SAMPLES / name / "checkpoints", read_only=True) as saved:
            consensus = saved.restore(None, only="opt_state/*z/*").state
        loaded = jax.tree.leaves(nnx.state(model, nnx.Param))
        np.testing.assert_equal(jax.device_get(loaded), jax.device_get(jax.tree.leaves(consensus)))
        return
    weights = [jax.tree.leaves(nnx.state(x, nnx.Not(nnx.RngState))) for x in (model, trainer.model)]
    for found, expected in zip(*weights, strict=True):
        np.testing.assert_allclose(found, expected, atol=1e-6)  # the rounding of the workers' mean


def test_an_export_loads_whole():
    model = jdml.load(lambda: trainer_runs.Model(True), SAMPLES / "plain.safetensors")
    expected = load_file(SAMPLES / "plain.safetensors")
    for path, weights in nnx.to_flat_state(nnx.state(model, nnx.Not(nnx.RngState))):
        np.testing.assert_array_equal(weights[...], expected["/".join(map(str, path))])
