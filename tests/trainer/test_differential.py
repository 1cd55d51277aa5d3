"""Random programs take three steps in a ``Trainer`` and in their framework's plain loop.

Every two features that work together meet in some program. ``JDML_SEED=1`` draws other programs.
"""

import jax.numpy as jnp
import numpy as np
import optax
import pytest
from rich.console import Console

import jdml
from jdml.aggregate import mean_gradients, parameter_server
from jdml.communicate.codecs import int8
from jdml.sharding.programs.memory import peak_bytes
from tests.support.plans import plan_of
from tests.support.sharded import assert_trainer_split
from tests.trainer.drawn import (
    FIRST_LAYER,
    FRAMEWORKS,
    LAYERS,
    LOSSES,
    OPTIMIZERS,
    SEED,
    SGD,
    batch_at,
    drawn_programs,
    update_error,
    with_frozen,
)
from tests.trainer.programs import assert_same

OPTIONS = {
    "tensor": {"mesh": {"fsdp": 2, "model": 2}, "remat": "full"},
    "zero": {"mesh": {"data": 2}, "zero": 2, "ema": 0.9, "skip_not_finite": True},
    "accumulate": {"mesh": {"fsdp": 2}, "accumulate": 2},
    "stages": {"mesh": {"stage": 2}, "micro_batches": 2},
    "frozen": {"mesh": {"fsdp": 2}, "frozen": FIRST_LAYER},
}

WORKERS = ("no_workers", "mean_gradients", "parameter_server")

# With these, the number of micro-batches is jdml's choice.
LEFT_OPEN = {
    "accumulate": {"mesh": {"fsdp": 2}, "remat": "none"},
    "stages": {"mesh": {"stage": 2, "data": 2}},
}

SOME_LAYERS = ("dropout", "attention", "recurrent")
SOME_LOSSES = ("masked_mean", "weighted_sum", "contrastive")

# Chains and options that round the gradient, and a bound of its relative error. int8 rounds to
# 1/254 of a block's largest value, once in each phase. bfloat16 rounds every activation to 1/256.
ROUNDING = {
    "int8": (optax.chain(mean_gradients("data", int8()), SGD), {}, 0.02),
    "int8_server": (parameter_server(SGD, "data", int8(), int8()), {}, 0.02),
    "bfloat16": (optax.chain(mean_gradients("data"), SGD), {"precision": "bfloat16"}, 0.05),
}


@pytest.mark.slow
@pytest.mark.usefixtures("small_weights_sharded")
@pytest.mark.parametrize(
    ("framework", "layer", "loss", "optimizer", "options", "workers"),
    list(drawn_programs(SEED, LAYERS, LOSSES, OPTIMIZERS, OPTIONS, WORKERS)),
)
def test_three_steps_equal_those_of_the_plain_loop(
    framework, layer, loss, optimizer, options, workers
):
    program, tx = FRAMEWORKS[framework](layer, LOSSES[loss]), OPTIMIZERS[optimizer]
    batches = [batch_at(number) for number in range(3)]
    results, expected = program.alone(with_frozen(tx) if options == "frozen" else tx, batches)
    trainer = trainer_of(program, batches[0], *with_workers(workers, tx, OPTIONS[options]))
    assert_same_steps(trainer, batches, results)
    assert_same(trainer.model, expected)
    assert_trainer_split(trainer)


@pytest.mark.slow
@pytest.mark.usefixtures("small_weights_sharded")
# Each of four devices gets the whole last batch, which then needs more than the memory given.
@pytest.mark.filterwarnings("ignore:Trainer. a batch of another shape")
@pytest.mark.parametrize(
    ("framework", "layer", "loss", "left_open", "workers"),
    list(drawn_programs(SEED, SOME_LAYERS, SOME_LOSSES, LEFT_OPEN, WORKERS)),
)
def test_what_jdml_has_chosen_holds_for_other_batches_and_another_loss(
    framework, layer, loss, left_open, workers, tmp_path
):
    def trainer_for(program, **more):
        tx, options = with_workers(workers, SGD, LEFT_OPEN[left_open])
        return trainer_of(program, batches[0], tx, options | more)

    # The example, a bucket of shorter samples, and a last batch that the devices do not divide.
    batches = [batch_at(0, 64, 16), batch_at(1, 12, 2), batch_at(2, 63, 16)]
    program, former = (FRAMEWORKS[framework](layer, x) for x in (LOSSES[loss], root_of_mean))
    if left_open == "accumulate":  # the run has kept the micro-batches of its former loss
        whole = trainer_for(former)
        # The whole batch must fit neither by the estimate nor by the compiled step.
        memory = 0.9 * min(plan_of(whole).memory.size, peak_bytes(whole.lower().compile()))
        trainer, first = (trainer_for(x, memory=memory) for x in (program, former))
        first.save(tmp_path)
        assert plan_of(first).has_chosen_micro_batches
        trainer.restore(tmp_path)
    else:
        trainer = trainer_for(program)
    results, expected = program.alone(SGD, batches)
    assert_same_steps(trainer, batches, results)
    assert_same(trainer.model, expected)


@pytest.mark.slow
@pytest.mark.usefixtures("small_weights_sharded")
@pytest.mark.parametrize(
    ("framework", "layer", "loss", "options", "rounding"),
    # The first of them, because the test above has the same pairs without rounding.
    list(drawn_programs(SEED, LAYERS, LOSSES, OPTIONS, ROUNDING))[:5],
)
def test_the_first_update_of_workers_differs_only_by_rounding(
    framework, layer, loss, options, rounding
):
    program, batch = FRAMEWORKS[framework](layer, LOSSES[loss]), batch_at(0)
    results, expected = program.alone(with_frozen(SGD) if options == "frozen" else SGD, [batch])
    tx, more, bound = ROUNDING[rounding]
    trainer = trainer_of(program, batch, tx, on_two_workers(OPTIONS[options]) | more)
    assert_same_steps(trainer, [batch], results, rtol=bound if more else 1e-4)
    assert 1e-4 < update_error(trainer.model, expected, program.create()) < bound


def trainer_of(program, batch, tx, options):
    arguments = program.create(), program.loss_fn, tx, batch
    return jdml.Trainer(*arguments, console=Console(quiet=True), **options)


def with_workers(workers, tx, options):
    """The optimizer and the options with which these workers compute what ``tx`` does alone."""
    if workers == "no_workers":
        return tx, options
    if workers == "mean_gradients":
        # SAM would refuse the keywords that a chain passes to mean_gradients.
        tx = optax.chain(mean_gradients("data"), optax.GradientTransformation(tx.init, tx.update))
    elif tx is OPTIMIZERS["clipped"]:
        tx = parameter_server(SGD, "data", clip_norm=0.5)
    else:
        # The server reads paths too, so the Trainer cannot tell which of them the masks expect.
        tx, options = parameter_server(tx, "data"), options | {"optimizer_paths": "short"}
    return tx, on_two_workers(options)


def on_two_workers(options):
    return options | {"mesh": {"data": 2} | options["mesh"]}


def root_of_mean(outputs, batch):
    return jnp.sqrt(LOSSES["mean"](outputs, batch)[0]), {}


def assert_same_steps(trainer, batches, results, rtol=1e-4):
    for batch, (value, metrics) in zip(batches, results, strict=True):
        found = trainer.step(batch)
        for name, x in {"loss": value, **metrics}.items():
            np.testing.assert_allclose(found[name], x, rtol=rtol, err_msg=name)
