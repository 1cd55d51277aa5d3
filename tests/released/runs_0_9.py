"""The programs that wrote the samples in ``stored/0.9`` with release 0.9 (f18180a1).

In a checkout of that release, ``python -m tests.released.runs_0_9 FOLDER`` writes them. Each run of
the Trainer stops after 7 of 15 steps.

================  ====================================================================
sample            content
================  ====================================================================
``annotated``     the Trainer's rules 5: annotations that decide an 8-bit codec's blocks
``planned``       the Trainer under a memory limit; its plan has three ``remat`` entries
``experiment``    the ``trainings`` of the aggregation experiment (``jdml.training.1``):
                  one has finished, and one has stopped after its first round
================  ====================================================================
"""

import contextlib
import shutil
import signal
import sys
import tempfile
from pathlib import Path
from unittest import mock

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import jdml
from experiments.trainings import Progress
from jdml.aggregate import mean_gradients
from jdml.communicate.codecs import int8
from tests.experiments.running import run_experiment
from tests.released.runs_0_8 import QUIET
from tests.released.trainer_runs import write
from tests.released.trainer_runs_0_6 import (
    ADAMW,
    FULL_BATCHES,
    NUM_STEPS,
    SGD,
    STOPPED_AT,
    init_params,
    mlp_loss,
    remove_machine_details,
)

LARGE_BATCH = np.tile(FULL_BATCHES[0], (4096, 1))


class Annotated(nnx.Module):
    """Its weights are so small that jdml would replicate them without the annotations."""

    def __init__(self):
        params = jax.tree.map(jnp.asarray, init_params())
        self.up = nnx.Param(params["up"], out_sharding=(None, "fsdp"))
        self.down = nnx.Param(params["down"], out_sharding=("fsdp", None))

    def loss(self, x):
        return mlp_loss({"up": self.up[...], "down": self.down[...]}, x)


def ignoring_other_arrays():
    """The arrays of other tests must not count."""
    return mock.patch("jdml.compiler.planning.budget.count_other_array_bytes", return_value=0)


def fit(name, folder, **options):
    if name == "annotated":
        batches = FULL_BATCHES
        task = Annotated, Annotated.loss, optax.chain(mean_gradients("data", int8()), SGD)
        layout = {"mesh": {"data": 2, "fsdp": 2}}
    else:
        batches = [LARGE_BATCH, np.flip(LARGE_BATCH, axis=1)]
        task = init_params, mlp_loss, ADAMW
        layout = {"devices": jax.devices()[:2], "memory": 1.2e6}
    with ignoring_other_arrays():
        trainer = jdml.Trainer(*task, batches[0], **layout, console=QUIET)
        return trainer, trainer.fit(batches, folder, NUM_STEPS, **options)


def run_aggregation(out):
    network = "--batch 2 --model.widths 2 --model.hidden 4"
    run_experiment("aggregation", f"--methods EC-DNN --seeds 0 1 --steps 96 {network}", out)


@contextlib.contextmanager
def stopping_the_second_seed():
    save_if_due = Progress.save_if_due

    def save_after_signal(progress, *args, **kwargs):
        if progress.record.name.endswith("seed 1"):
            signal.raise_signal(signal.SIGTERM)
        save_if_due(progress, *args, **kwargs)

    with mock.patch.object(Progress, "save_if_due", save_after_signal):
        yield


def write_experiment(folder):
    with stopping_the_second_seed(), pytest.raises(AssertionError):  # its status is 75
        run_aggregation(folder / "experiment")
    with tempfile.TemporaryDirectory() as uninterrupted:
        run_aggregation(uninterrupted)
        shutil.copy(Path(uninterrupted, "metrics.jsonl"), folder / "experiment.jsonl")


if __name__ == "__main__":
    jax.config.update("jax_num_cpu_devices", 8)
    destination = Path(sys.argv[1]).absolute()
    write(destination, ["annotated", "planned"], fit, STOPPED_AT)
    write_experiment(destination)
    remove_machine_details(destination)
