"""A sum over parts has the derivatives of a plain sum, and computes only the requested ones."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from jdml.models.loss import sum_of_parts


def draws(*shape):
    return np.random.default_rng(len(shape)).normal(size=shape).astype(np.float32)


BIAS, KERNEL, ROWS = draws(4), draws(3, 4), draws(5, 2, 3)


def in_parts(bias, kernel, rows):
    def of_part(kernel, rows):
        return jnp.sum(jnp.tanh(rows @ kernel + bias) ** 2)

    return sum_of_parts(of_part, kernel, (rows,))


def at_once(bias, kernel, rows):
    return jnp.sum(jnp.tanh(rows @ kernel + bias) ** 2)


@pytest.mark.slow
def test_value_and_gradients():
    """Also of an array that the function uses without receiving it as an argument."""
    of_all = (0, 1, 2)
    found, wanted = (
        jax.jit(jax.value_and_grad(jax.jit(f), of_all))(BIAS, KERNEL, ROWS)
        for f in (in_parts, at_once)
    )
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, rtol=1e-5, atol=1e-6), found, wanted)


@pytest.mark.slow
def test_forward_mode_and_second_derivatives():
    def twice(f):
        change = jax.jvp(lambda kernel: f(BIAS, kernel, ROWS), (KERNEL,), (draws(3, 4) + 1,))
        return change, jax.hessian(f, 1)(BIAS, KERNEL, ROWS)

    found, wanted = (jax.jit(twice, static_argnums=0)(f) for f in (in_parts, at_once))
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, rtol=1e-4, atol=1e-5), found, wanted)


@pytest.mark.parametrize(("of", "products"), [(None, 1), (0, 1), (1, 2), (2, 2), ((1, 2), 3)])
def test_computes_only_the_requested_gradients(of, products):
    f = in_parts if of is None else jax.grad(in_parts, of)
    program = jax.jit(f).lower(BIAS, KERNEL, ROWS).as_text()
    assert program.count("dot_general") == products
