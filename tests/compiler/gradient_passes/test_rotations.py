"""A roll along a dim that ``seq`` shards, and its gradient, against those on one device."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from rich.console import Console

import jdml
from jdml.sharding import collectives


def joined_across_calls(x, shift):
    head = jax.jit(lambda x: x[:, :-shift])(x)
    return jnp.concatenate([jax.checkpoint(lambda x: x[:, -shift:])(x), head], axis=1)


def roll(x, shift):
    return jnp.roll(x, shift, axis=1)


def compile_gradient(rotate, shift, length):
    """Returns the compiled gradient, after comparing its result with one device's."""

    def loss_fn(kernel, x):
        return jnp.mean(jnp.tanh(rotate(x @ kernel, shift) @ kernel) * x)

    random = np.random.default_rng(0)
    arguments = random.normal(size=(4, 4)) / 2, random.normal(size=(2, length, 4))
    step = jdml.jit(jdml.grad(loss_fn), mesh={"data": 2, "seq": 4}, console=Console(quiet=True))
    np.testing.assert_allclose(step(*arguments), jax.jit(jax.grad(loss_fn))(*arguments), atol=1e-6)
    return step.lower(*arguments).compile()


@pytest.mark.quick("-3")
@pytest.mark.parametrize("shift", [1, -3, 8, -8, 31])
def test_each_pass_sends_one_message(shift):
    listed = collectives(compile_gradient(roll, shift, length=32))
    assert [x.kind for x in listed if x.kind != "all-reduce"] == ["collective-permute"] * 2


@pytest.mark.slow
@pytest.mark.parametrize(
    ("rotate", "shift", "length"), [(roll, 9, 32), (roll, 2, 30), (joined_across_calls, 3, 32)]
)
def test_other_rolls_keep_their_result(rotate, shift, length):
    compile_gradient(rotate, shift, length)
