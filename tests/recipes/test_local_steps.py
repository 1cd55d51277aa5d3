"""The commands take local steps without being asked, on every division of a worker."""

import dataclasses

import jax
import pytest
from flax import nnx

from jdml.models import Transformer
from jdml.recipes.layout.layout import choose_layout
from jdml.recipes.methods import build_optimizer
from jdml.recipes.options import parse
from jdml.recipes.preflight.memory import lower_step
from jdml.recipes.pretrain import PretrainOptions
from jdml.recipes.resolve.defaults import choose_schedule
from jdml.recipes.resolve.resolver import ConfigResolver
from jdml.sharding import collectives
from tests.recipes.small_decoders import DENSE, MIXTURE, ROWS, SEQ, batch_of


def options_and_layout(words, num_devices, shape=DENSE):
    options = parse(PretrainOptions, words.split())
    return options, choose_layout(options, shape, ROWS, SEQ, devices=jax.devices()[:num_devices])


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ("--mesh.model 1", (100, 50)),
        ("--mesh.model 2 --method local --every 500", (100, 50)),  # one worker
        ("--mesh.model 1 --method gossip --every 16", (112, 64)),
        ("--mesh.model 1 --method local --eval-every 7 --save-every 0", (7, 0)),
    ],
)
def test_default_evaluations_and_checkpoints_fall_on_rounds(words, expected):
    options, layout = options_and_layout(words, 2)
    choices = ConfigResolver(options)
    choose_schedule(choices, 1000, layout, eval_every=50, save_every=50)
    assert (choices.options.eval_every, choices.options.save_every) == expected


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "words"),
    [
        ("answers", "--mesh.stage 2 --mesh.seq 2 --mesh.model 1"),
        ("mixture", "--mesh.expert 2 --mesh.model 2"),
    ],
)
def test_workers_of_several_devices_communicate_only_in_rounds(kind, words):
    shape = dataclasses.replace(MIXTURE if kind == "mixture" else DENSE, num_layers=2)
    words += " --mesh.data 2 --method local --codec none"
    options, layout = options_and_layout(words, 8, shape)
    tx = build_optimizer(options, 1000, layout.workers, layout.num_workers)

    def make():
        return Transformer(dataclasses.replace(shape, **layout.changes), rngs=nnx.Rngs(0))

    lowered, _ = lower_step(layout, make, tx, batch_of(kind), local_steps=True)
    listed = collectives(lowered.compile(), layout.mesh)
    assert {c.branches for c in listed if "data" in c.axes} == {(("average_params", 1),)}
