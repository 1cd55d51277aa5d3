"""Programs drawn from common blocks have the loss and gradients of one device, on any mesh.

They are the small versions of those in ``benchmarks/planning/drawn``. ``SEEDS=200:300`` adds
further seeds.
"""

import functools
import os

import jax
import numpy as np
import pytest
from rich.console import Console

import jdml
from benchmarks.planning.drawn.programs import draw
from tests.support.sharded import assert_work_split

SEEDS = [*range(24), 31]  # With 31, they draw every kind of input and every block.
if "SEEDS" in os.environ:
    SEEDS = sorted({*SEEDS, *range(*map(int, os.environ["SEEDS"].split(":")))})

MESHES = {
    "planned": None,
    "seq": {"seq": 8},
    "data_seq": {"data": 2, "seq": 4},
    "data": {"data": 8},
}


def make_step(model, value_and_grad):
    def step(params, batch):
        (loss, _), grads = value_and_grad(model.loss_fn, has_aux=True)(params, batch, None)
        return loss, grads

    return step


@functools.cache
def compute_on_one_device(seed):
    model = draw(seed, large=False).model
    step = jax.jit(make_step(model, jax.value_and_grad))
    return jax.device_get(step(model.create(), model.batch))


# A given mesh need not suit the program, and jdml then warns of its speed.
@pytest.mark.filterwarnings("ignore::jdml.PerformanceWarning")
@pytest.mark.quick("1-planned", "2-seq", "11-data_seq", "11-data")
@pytest.mark.parametrize("mesh", MESHES)
@pytest.mark.parametrize("seed", SEEDS)
def test_loss_and_gradients_equal_those_of_one_device(seed, mesh):
    program = draw(seed, large=False)
    print(program.description)
    if "seq" in mesh and not program.position_dims:
        pytest.skip("'data' shards the nodes and edges of a flat graph, and 'seq' is refused")
    model = program.model
    step = make_step(model, jdml.value_and_grad)
    step = jdml.jit(step, mesh=MESHES[mesh], console=Console(quiet=True))
    loss, grads = jax.device_get(step(model.create(), model.batch))

    # Devices sum float32 values in another order. A gradient can cancel to almost zero, as before a
    # norm, so its error also depends on the size of the largest gradient.
    expected_loss, expected_grads = compute_on_one_device(seed)
    np.testing.assert_allclose(loss, expected_loss, rtol=1e-4)
    largest = max(np.abs(leaf).max() for leaf in jax.tree.leaves(expected_grads))
    leaves = jax.tree.leaves_with_path(grads)
    for (path, actual), expected in zip(leaves, jax.tree.leaves(expected_grads), strict=True):
        tolerance = 1e-4 * np.abs(expected).max() + 1e-6 * largest
        name = jax.tree_util.keystr(path)
        np.testing.assert_allclose(actual, expected, rtol=0, atol=tolerance, err_msg=name)

    if mesh == "planned":
        return  # For a tiny program, repeating the work can be the fastest plan.
    compiled = step.lower(model.create(), model.batch).compile()
    assert_work_split(compiled, step.mesh, apart=["data"] * (len(model.batch["inputs"]) == 1))


@pytest.mark.quick("0")
@pytest.mark.parametrize("seed", SEEDS)
def test_the_large_version_has_the_same_weights_and_a_gradient(seed):
    small = draw(seed, large=False).model
    large = draw(seed, large=True).model
    _, grads = jax.eval_shape(make_step(large, jax.value_and_grad), large.shapes, large.batch)
    assert jax.tree.structure(grads) == jax.tree.structure(small.shapes)
