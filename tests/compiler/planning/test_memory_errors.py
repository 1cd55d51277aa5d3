"""The advice in an error for lack of memory works when it is followed."""

import ast
import re

import jax
import jax.numpy as jnp
import pytest
from rich.console import Console

import jdml
from jdml.compiler.planning.memory_errors import StepTooLargeError

pytestmark = pytest.mark.slow


def lower(width, batch_size, is_centered=False, **options):
    def loss_fn(weights, x):
        for kernel in weights:
            x = jnp.tanh(x @ kernel - (x.mean(axis=0) if is_centered else 0))
        return jnp.square(x).mean()

    def step(weights, x):
        return jax.tree.map(jnp.subtract, weights, jdml.grad(loss_fn)(weights, x))

    weights = [jax.ShapeDtypeStruct((width, width), "float32")] * 4
    batch = jax.ShapeDtypeStruct((batch_size, width), "float32")
    options |= {"devices": jax.devices()[:4], "console": Console(quiet=True)}
    return jdml.jit(step, donate_argnums=0, **options).lower(weights, batch)


def test_another_mesh_of_the_same_devices_is_named():
    with pytest.raises(StepTooLargeError) as error:
        lower(2048, 8, mesh={"data": 4}, memory=6e7)
    assert "dim 0 (size 8) of 'x'; if that is wrong, pass sample_dims=" in str(error.value)
    mesh = ast.literal_eval(re.search(r"What would help: mesh=(\{.*?\})", str(error.value))[1])
    lower(2048, 8, mesh=mesh, memory=6e7)


@pytest.mark.parametrize("is_centered", [False, True])
def test_micro_batches_are_advised_only_if_the_step_takes_them(is_centered):
    with pytest.raises(StepTooLargeError, match="of the batch size") as error:
        lower(256, 16384, is_centered, memory=1.2e7, accumulate=1)
    assert ("accumulate=" in str(error.value)) != is_centered
    if not is_centered:
        assert "Leave out accumulate=" in str(error.value)
        lower(256, 16384, memory=1.2e7)
