"""Drawn programs take three steps in a ``Trainer`` and in their framework's plain loop.

Every two features that work together meet in some program. ``JDML_SEED=1`` draws other programs.
"""

import itertools
import os
import random

import numpy as np
import optax
import pytest
from rich.console import Console

import jdml
from jdml.aggregate import mean_gradients
from tests.support.sharded import assert_trainer_split
from tests.trainer.drawn import FRAMEWORKS, LAYERS, LOSSES, OPTIMIZERS, batch_at
from tests.trainer.programs import assert_same

OPTIONS = {
    "tensor": {"mesh": {"fsdp": 2, "model": 2}, "remat": "full"},
    "zero": {"mesh": {"data": 2}, "zero": 2, "ema": 0.9, "skip_not_finite": True},
    "accumulate": {"mesh": {"fsdp": 2}, "accumulate": 2},
    "stages": {"mesh": {"stage": 2}, "micro_batches": 2},
    "workers": {"mesh": {"data": 2, "fsdp": 2}},
}

# With these, an option is documented to differ from one device.
DIFFERING = {
    "accumulate": {"batch_norm"},
    "stages": {"batch_norm", "contrastive"},
    "workers": {"batch_norm", "dropout", "masked_mean", "weighted_sum", "contrastive", "sam"},
}


def drawn_programs(seed):
    """Greedily takes the program with the most pairs that no earlier one has."""
    everything = itertools.product(FRAMEWORKS, LAYERS, LOSSES, OPTIMIZERS, OPTIONS)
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
    list(drawn_programs(os.environ.get("JDML_SEED", "0"))),
)
def test_three_steps_equal_those_of_the_plain_loop(framework, layer, loss, optimizer, options):
    program, tx = FRAMEWORKS[framework](layer, LOSSES[loss]), OPTIMIZERS[optimizer]
    batches = [batch_at(number) for number in range(3)]
    results, expected = program.alone(tx, batches)
    if options == "workers":
        tx = optax.chain(mean_gradients("data"), tx)
    arguments = program.create(), program.loss_fn, tx, batches[0]
    trainer = jdml.Trainer(*arguments, console=Console(quiet=True), **OPTIONS[options])
    for batch, (value, metrics) in zip(batches, results, strict=True):
        found = trainer.step(batch)
        for name, x in {"loss": value, **metrics}.items():
            np.testing.assert_allclose(found[name], x, rtol=1e-4, err_msg=name)
    assert_same(trainer.model, expected, with_keys=options != "workers")
    assert_trainer_split(trainer)
