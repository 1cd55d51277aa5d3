"""The commands take local steps without being asked, on every division of a worker."""

import dataclasses
import io

import jax
import pytest
from flax import nnx
from rich.console import Console

from jdml.models import Transformer
from jdml.recipes.dry_run import lower_step
from jdml.recipes.job import Job
from jdml.recipes.layout import choose_layout
from jdml.recipes.options import parse
from jdml.recipes.pretrain import PretrainOptions
from jdml.sharding import collectives
from tests.recipes.layout.test_training import DENSE, MIXTURE, ROWS, SEQ, batch_of


def job_of(words, num_devices, folder, shape=DENSE, recipe="train"):
    options = parse(PretrainOptions, words.split())
    layout = choose_layout(options, shape, ROWS, SEQ, devices=jax.devices()[:num_devices])
    return Job(recipe, options, "run", folder, shape, layout, 1000, {}, Console(file=io.StringIO()))


@pytest.mark.parametrize(
    ("words", "recipe", "expected"),
    [
        ("--mesh.model 1", "train", (False, 50, 50)),
        ("--mesh.model 2 --method local --every 500", "train", (False, 50, 50)),
        ("--mesh.model 1 --method gossip --every 16", "train", (True, 64, 64)),
        ("--mesh.model 1 --method local --every 16", "finetune", (True, 112, 16)),
        ("--mesh.model 1 --method local --eval-every 7 --save-every 0", "train", (True, 7, 0)),
    ],
)
def test_default_evaluations_and_checkpoints_fall_on_rounds(words, recipe, expected, tmp_path):
    job = job_of(words, 2, tmp_path, recipe=recipe)
    assert (job.local_steps, job.eval_every, job.save_every) == expected


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "words"),
    [
        ("answers", "--mesh.stage 2 --mesh.seq 2 --mesh.model 1"),
        ("answers", "--mesh.fsdp 2 --mesh.model 2"),
        ("mixture", "--mesh.expert 2 --mesh.model 2"),
    ],
)
def test_workers_of_several_devices_communicate_only_in_rounds(kind, words, tmp_path):
    shape = dataclasses.replace(MIXTURE if kind == "mixture" else DENSE, num_layers=2)
    job = job_of(f"{words} --mesh.data 2 --method local --codec none", 8, tmp_path, shape)

    def make():
        return Transformer(dataclasses.replace(shape, **job.layout.changes), rngs=nnx.Rngs(0))

    lowered, _ = lower_step(job.layout, make, job.optimizer(), batch_of(kind), local_steps=True)
    listed = collectives(lowered.compile(), job.layout.mesh)
    assert {c.branches for c in listed if "data" in c.axes} == {(("average_params", 1),)}
