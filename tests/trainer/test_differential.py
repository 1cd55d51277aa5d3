"""Drawn programs take three steps in a ``Trainer`` and in their framework's plain loop.

Every two features that work together meet in some program. ``JDML_SEED=1`` draws other programs.
"""

import itertools
import os
import random

import jax.numpy as jnp
import numpy as np
import optax
import pytest
from rich.console import Console

import jdml
from jdml.aggregate import mean_gradients
from tests.support.plans import plan_of
from tests.support.sharded import assert_trainer_split
from tests.trainer.drawn import FRAMEWORKS, LAYERS, LOSSES, OPTIMIZERS, SGD, batch_at
from tests.trainer.programs import assert_same

OPTIONS = {
    "tensor": {"mesh": {"fsdp": 2, "model": 2}, "remat": "full"},
    "zero": {"mesh": {"data": 2}, "zero": 2, "ema": 0.9, "skip_not_finite": True},
    "accumulate": {"mesh": {"fsdp": 2}, "accumulate": 2},
    "stages": {"mesh": {"stage": 2}, "micro_batches": 2},
    "workers": {"mesh": {"data": 2, "fsdp": 2}},
}

# With these, the number of micro-batches is jdml's choice.
LEFT_OPEN = {
    "accumulate": {"mesh": {"fsdp": 2}, "remat": "none"},
    "stages": {"mesh": {"stage": 2, "data": 2}},
}

SOME_LOSSES = ("masked_mean", "weighted_sum", "contrastive")

# With these, an option is documented to differ from one device.
DIFFERING = {
    "accumulate": {"batch_norm"},
    "stages": {"batch_norm", "contrastive"},
    "workers": {"batch_norm", "dropout", "masked_mean", "weighted_sum", "contrastive", "sam"},
}


SEED = os.environ.get("JDML_SEED", "0")


def drawn_programs(seed, *features):
    """Greedily takes the program with the most pairs that no earlier one has."""
    everything = itertools.product(FRAMEWORKS, *features)
    programs = [x for x in everything if DIFFERING.get(x[-1], set()).isdisjoint(x)]
    random.Random(seed).shuffle(programs)
    pairs = {x: set(itertools.combinations(x, 2)) for x in programs}
    missing = set().union(*pairs.values())
    while missing:
        yield (best := max(programs, key=lambda x: len(pairs[x] & missing)))
        missing.difference_update(pairs[best])


@pytest.mark.slow
@pytest.mark.usefixtures("small_weights_sharded")
@pytest.mark.parametrize(
    ("framework", "layer", "loss", "optimizer", "options"),
    list(drawn_programs(SEED, LAYERS, LOSSES, OPTIMIZERS, OPTIONS)),
)
def test_three_steps_equal_those_of_the_plain_loop(framework, layer, loss, optimizer, options):
    program, tx = FRAMEWORKS[framework](layer, LOSSES[loss]), OPTIMIZERS[optimizer]
    batches = [batch_at(number) for number in range(3)]
    results, expected = program.alone(tx, batches)
    if options == "workers":
        tx = optax.chain(mean_gradients("data"), tx)
    arguments = program.create(), program.loss_fn, tx, batches[0]
    trainer = jdml.Trainer(*arguments, console=Console(quiet=True), **OPTIONS[options])
    assert_same_steps(trainer, batches, results)
    assert_same(trainer.model, expected, with_keys=options != "workers")
    assert_trainer_split(trainer)


@pytest.mark.slow
@pytest.mark.usefixtures("small_weights_sharded")
@pytest.mark.parametrize(
    ("framework", "layer", "loss", "left_open"),
    list(drawn_programs(SEED, ("dropout", "attention", "recurrent"), SOME_LOSSES, LEFT_OPEN)),
)
def test_what_jdml_has_chosen_holds_for_other_batches_and_another_loss(
    framework, layer, loss, left_open, tmp_path
):
    def trainer_of(program, **more):
        arguments = program.create(), program.loss_fn, SGD, batches[0]
        return jdml.Trainer(*arguments, console=Console(quiet=True), **LEFT_OPEN[left_open], **more)

    # The example, a bucket of shorter samples, and a last batch that the devices do not divide.
    batches = [batch_at(0, 64, 16), batch_at(1, 12, 2), batch_at(2, 63, 16)]
    program, former = (FRAMEWORKS[framework](layer, x) for x in (LOSSES[loss], root_of_mean))
    if left_open == "accumulate":  # the run has kept the micro-batches of its former loss
        memory = 0.9 * plan_of(trainer_of(former)).memory.size
        trainer, first = (trainer_of(x, memory=memory) for x in (program, former))
        first.save(tmp_path)
        assert plan_of(first).has_chosen_micro_batches
        trainer.restore(tmp_path)
    else:
        trainer = trainer_of(program)
    results, expected = program.alone(SGD, batches)
    assert_same_steps(trainer, batches, results)
    assert_same(trainer.model, expected)


def root_of_mean(outputs, batch):
    return jnp.sqrt(LOSSES["mean"](outputs, batch)[0]), {}


def assert_same_steps(trainer, batches, results):
    for batch, (value, metrics) in zip(batches, results, strict=True):
        found = trainer.step(batch)
        for name, x in {"loss": value, **metrics}.items():
            np.testing.assert_allclose(found[name], x, rtol=1e-4, err_msg=name)
