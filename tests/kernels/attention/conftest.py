"""Queries, keys and values, and the expected results of attention."""

import functools

import jax
import pytest

from benchmarks.zoo.plain_attention import plain_attention
from tests.kernels.attention.passes import with_gradients
from tests.support.random_weights import normal


@pytest.fixture(scope="module")
def arrays():
    """``arrays(batch, heads, kv_heads, seq, head_dim)``: query, key, value, output's gradient."""

    @functools.cache
    def make(batch, heads, kv_heads, seq, head_dim):
        shapes = [(batch, n, seq, head_dim) for n in (heads, kv_heads, kv_heads, heads)]
        return tuple(normal(seed, shape) for seed, shape in enumerate(shapes))

    return make


@pytest.fixture(scope="module")
def expected(arrays):
    """``expected(causal, *sizes)``: the results of ``with_gradients`` with all scores at once."""

    @functools.cache
    def compute(causal, *sizes):
        plain = functools.partial(plain_attention, causal=causal)
        return jax.jit(with_gradients(plain))(*arrays(*sizes))

    return compute
