"""Random programs run their own step under ``jdml.jit`` and under their framework's ``jit``.

Every two features that work together meet in some program. ``JDML_SEED=1`` draws other programs.
"""

import jax
import numpy as np
import optax
import pytest

import jdml
from jdml.aggregate import mean_gradients
from jdml.communicate.codecs import int8
from tests.custom_step.programs import assert_close
from tests.support.sharded import assert_weights_split, assert_work_split
from tests.trainer.conftest import small_weights_sharded  # noqa: F401
from tests.trainer.drawn import (
    FRAMEWORKS,
    LAYERS,
    LOSSES,
    OPTIMIZERS,
    SEED,
    SGD,
    batch_at,
    drawn_programs,
    update_error,
)

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("small_weights_sharded")]

MESHES = {
    "planned": None,
    "hybrid": {"data": 2, "fsdp": 2},
    "tensor": {"data": 2, "fsdp": 2, "model": 2},
}
REWRITES = {
    "default": {},
    "remat": {"remat": "full"},
    "accumulate": {"accumulate": 2, "remat": "dots"},
}
# "plain_gradient" keeps the framework's own value_and_grad.
GRADIENTS = (*REWRITES, "plain_gradient")
STARTS = ("moved", "moved_donated", "init", "init_donated")

# Options that round the gradient, with bounds on the relative errors of the loss and the update.
# int8 rounds to 1/254 of a block's largest value, twice. bfloat16 rounds activations to 1/256.
ROUNDING = {
    "int8": ({"codec": int8()}, 1e-4, 0.02),
    "bfloat16": ({"precision": "bfloat16"}, 0.05, 0.05),
}

# With these layers and a plain mean, the workers' mean gradient is that of the whole batch.
SEPARABLE_LAYERS = ("convolution", "attention", "recurrent")


@pytest.mark.parametrize(
    ("framework", "layer", "loss", "optimizer", "mesh", "gradient", "start"),
    list(drawn_programs(SEED, LAYERS, LOSSES, OPTIMIZERS, MESHES, GRADIENTS, STARTS)),
)
def test_three_steps_equal_those_of_the_plain_loop(
    framework, layer, loss, optimizer, mesh, gradient, start
):
    program, tx = FRAMEWORKS[framework](layer, LOSSES[loss]), OPTIMIZERS[optimizer]
    batches = [batch_at(number) for number in range(3)]
    step, state = jit_and_create(program, tx, mesh, gradient, start)
    results, state = program.run(step, state, batches)
    assert_same_run((results, state), program.run_plain(tx, batches))
    assert_weights_split(state[0], step.mesh)
    assert_work_split(step.lower(*state, *program.inputs_at(0, batches[0])).compile(), step.mesh)


# The tests below take the first programs only, because the test above covers most of their pairs.


@pytest.mark.parametrize(
    ("framework", "layer", "loss", "mesh", "gradient"),
    list(drawn_programs(SEED, LAYERS, LOSSES, MESHES, REWRITES))[:3],
)
def test_a_last_batch_need_not_be_divisible(framework, layer, loss, mesh, gradient):
    program, batches = FRAMEWORKS[framework](layer, LOSSES[loss]), [batch_at(0), batch_at(1, 7, 3)]
    step, state = jit_and_create(program, SGD, mesh, gradient, "moved_donated")
    assert_same_run(program.run(step, state, batches), program.run_plain(SGD, batches))


@pytest.mark.parametrize(
    ("framework", "layer", "loss", "mesh", "gradient", "rounding"),
    list(drawn_programs(SEED, LAYERS, LOSSES, MESHES, REWRITES, ROUNDING))[:5],
)
def test_the_first_update_differs_only_by_rounding(
    framework, layer, loss, mesh, gradient, rounding
):
    program, batches = FRAMEWORKS[framework](layer, LOSSES[loss]), [batch_at(0)]
    options, loss_bound, update_bound = ROUNDING[rounding]
    step, state = jit_and_create(program, SGD, mesh, gradient, "moved", **options)
    results, (model, _) = program.run(step, state, batches)
    expected_results, expected = program.alone(SGD, batches)
    assert_close(results, expected_results, loss_bound)
    assert 1e-4 < update_error(model, expected, program.create()) < update_bound


@pytest.mark.parametrize(
    ("framework", "layer", "optimizer", "mesh", "gradient"),
    list(drawn_programs(SEED, SEPARABLE_LAYERS, OPTIMIZERS, MESHES, GRADIENTS))[:5],
)
def test_workers_that_average_their_gradients_equal_the_plain_loop(
    framework, layer, optimizer, mesh, gradient
):
    program, tx = FRAMEWORKS[framework](layer, LOSSES["mean"]), OPTIMIZERS[optimizer]
    batches = [batch_at(number) for number in range(3)]
    chain = optax.chain(mean_gradients("data"), tx)
    step, state = jit_and_create(program, chain, mesh, gradient, "init_donated", workers="data")
    results, state = program.run(step, state, batches)
    assert len(np.unique(results[0][0])) == step.mesh.shape["data"] > 1  # each has its own shard
    means = jax.tree.map(np.mean, jax.device_get(results))
    found = jax.tree.map(np.asarray, means), step.consensus(state)[0]
    assert_close(found, program.alone(tx, batches))
    assert_weights_split(state[0], step.mesh)


def jit_and_create(program, tx, mesh, gradient, start, **options):
    """Returns the program's step under ``jdml.jit``, and its initial state."""
    value_and_grad = jdml.value_and_grad if gradient in REWRITES else program.value_and_grad
    step = jdml.jit(
        program.make_step(tx, value_and_grad),
        MESHES[mesh],
        donate_argnums=(0, 1) if start.endswith("donated") else (),
        **REWRITES.get(gradient, {}),
        **options,
    )
    if start.startswith("init"):
        return step, step.init(lambda: program.create_state(tx), *program.inputs_at(0, batch_at(0)))
    return step, program.create_state(tx)


def assert_same_run(actual, expected):
    """Compares the results of all steps, the model and the optimizer's state."""
    for found, wanted in zip(actual, expected, strict=True):
        assert_close(found, wanted)
