"""The estimate of the memory that large logits take."""

import functools

import jax
import jax.numpy as jnp
import optax
import pytest

from jdml.plan import Layout, LossCase, parse_topology
from jdml.rewrite import in_pieces

WIDTH, VOCABULARY = 4096, 2**17
LAYOUT = Layout(fsdp=64)


def loss_fn(weights, state, batch, key, finish=jnp.float32):
    layers, table = weights
    x, _ = jax.lax.scan(lambda x, w: (x + jnp.tanh(x @ w), None), batch[0], layers)
    losses = optax.softmax_cross_entropy_with_integer_labels(finish(x @ table), batch[1])
    return losses.mean(), ({}, state)


def make_case(loss, depth=2):
    floats = functools.partial(jax.ShapeDtypeStruct, dtype="bfloat16")
    weights = floats((depth, WIDTH, WIDTH)), floats((WIDTH, VOCABULARY))
    batch = floats((256, 2048, WIDTH)), jax.ShapeDtypeStruct((256, 2048), "int32")
    return LossCase(loss, weights, batch, parse_topology("h100:64"), model_state=(), remat="auto")


@pytest.mark.parametrize(
    ("finish", "copies"),
    [(lambda x: x, 1), (jnp.float32, 3), (lambda x: 30 * jnp.tanh(jnp.float32(x) / 30), 4)],
)
def test_the_estimate_counts_the_float32_copies_of_the_logits(finish, copies):
    case = make_case(functools.partial(loss_fn, finish=finish))
    logits_bytes = 4 * 2048 * VOCABULARY * 2
    assert case.predict(LAYOUT).memory.temporaries / logits_bytes == pytest.approx(copies, rel=0.1)


def test_chunks_save_nearly_as_much_as_their_bound_but_no_more():
    whole = make_case(loss_fn).activations(LAYOUT)
    chunked = make_case(in_pieces(loss_fn, 8)).activations(LAYOUT)
    whole_bytes, chunked_bytes = (sum(x.estimate_bytes(0)) + x.head_bytes for x in (whole, chunked))
    assert 0.5 < (whole_bytes - chunked_bytes) / whole.max_bytes_saved_by_chunks <= 1
