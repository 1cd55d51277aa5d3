"""The TPU kernel, interpreted on the CPU, equals attention with all scores."""

import functools

import jax
import numpy as np
import pytest

from jdml.kernels.attention.splash import (
    block_sizes,
    largest_block,
    padded_length,
    splash_attention,
)
from jdml.models.transformer.scores import attend
from jdml.sharding import Rules, make_mesh, no_mesh, use_rules
from tests.kernels.attention.passes import with_gradients

SIZES = (2, 4, 2, 128, 8)  # batch, heads, kv_heads, seq, head_dim
SEGMENTS = jax.device_put(np.stack([np.arange(128) // n for n in (50, 90)]).astype(np.int32))


def plain(query, key, value, **options):
    key, value = (x.repeat(query.shape[1] // x.shape[1], axis=1) for x in (key, value))
    return attend(query, key, value, **options)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "shape"),
    [
        ({"window": 20, "softcap": 2.0, "segment_ids": SEGMENTS}, None),
        ({}, {"data": 2, "model": 2}),
        ({"segment_ids": SEGMENTS}, {"data": 1, "model": 4}),  # fewer key heads than devices
        ({"causal": False}, None),
    ],
)
def test_equals_all_scores_at_once(arrays, options, shape):
    args = arrays(*SIZES)
    wanted = jax.jit(with_gradients(functools.partial(plain, **options)))(*args)
    run = with_gradients(functools.partial(splash_attention, interpret=True, **options))
    if shape is None:
        with no_mesh():
            got = jax.jit(run)(*args)
    else:
        mesh = make_mesh(shape, devices=jax.devices()[: np.prod([*shape.values()])])
        kv_heads = "model" if shape["model"] == 2 else None
        with use_rules(mesh, Rules(batch="data", heads="model", kv_heads=kv_heads, seq=None)):
            got = jax.jit(run)(*args)
    for a, b in zip(got, wanted, strict=True):
        np.testing.assert_allclose(a, b, atol=2e-5)


@pytest.mark.slow
@pytest.mark.parametrize(("window", "fused"), [(None, True), (600, False)])
def test_large_blocks_equal_all_scores_at_once(arrays, window, fused):
    assert ("use_fused_bwd_kernel" in block_sizes((2048, 2048), 1024, window)) == fused
    args, ids = arrays(1, 2, 1, 2048, 8), np.arange(2048, dtype=np.int32)[None] // 1500
    options = {"window": window, "segment_ids": jax.device_put(ids)}
    wanted = jax.jit(with_gradients(functools.partial(plain, **options)))(*args)
    attend = functools.partial(splash_attention, interpret=True, block=1024, **options)
    with no_mesh():
        got = jax.jit(with_gradients(attend))(*args)
    for a, b in zip(got, wanted, strict=True):
        np.testing.assert_allclose(a, b, atol=2e-5)


def test_every_length_gets_large_blocks_and_little_padding():
    for length in range(1024, 10_000, 7):
        padded = padded_length(length, 512)
        sizes = block_sizes((padded, 4096), 512, None)
        assert length <= padded < 1.25 * length
        assert padded % sizes["block_q"] == 0
        assert sizes["block_q"] >= 256
        assert sizes["block_kv"] == 512


def test_wide_heads_get_smaller_blocks():
    assert [largest_block(width, "bfloat16") for width in (64, 256, 512)] == [512, 512, 384]
    assert [largest_block(width, "float32") for width in (128, 512, 1024)] == [512, 256, 0]
