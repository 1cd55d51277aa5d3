"""A constant mask is recognized from a few of its columns, with the result of reading all."""

import os
import random

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import linen
from jax import lax

from jdml.compiler.loss_passes.attention.constants import ConstantEvaluator
from jdml.kernels.attention import splash
from jdml.kernels.attention.visible import Band
from jdml.rewrite import fuse_attention
from jdml.tracing.primitives import get_primitive_name
from jdml.tracing.walk import walk_equations


def recognize(options, num_queries, num_keys):
    """Returns the kernel's band and the names of its masks. ``options`` gets the keys' tokens."""

    def attend(query, key, ids):
        return jax.nn.dot_product_attention(query, key, key, **options(ids))

    shapes = (2, num_queries, 4, 8), (2, num_keys, 2, 8), (2, num_keys)
    arrays = map(jax.ShapeDtypeStruct, shapes, ("float32", "float32", "int32"))
    jaxpr = jax.make_jaxpr(fuse_attention(attend))(*arrays)
    for call in (x for x in walk_equations(jaxpr) if get_primitive_name(x) == "jdml_kernel"):
        kernel, masks = call.params["kernel"], call.params["tree"].unflatten(call.invars)[1]
        if hasattr(kernel, "fallback"):
            kernel, masks = kernel.mask, kernel.mask.placeholders
        return (*kernel.band, *(name for name, x in masks._asdict().items() if x is not None))
    return None


def of_positions(function, dtype="int32", argument="mask"):
    def options(ids):
        positions = jnp.arange(ids.shape[1], dtype=dtype)
        return {argument: function(positions[:, None], positions[None])}

    return options


def of_ones(function, argument="mask"):
    return lambda ids: {argument: function(jnp.ones((ids.shape[1],) * 2))}


def of_flax(ids):
    mask = linen.combine_masks(
        linen.make_causal_mask(ids, dtype=jnp.bfloat16),
        linen.make_attention_mask(ids > 0, ids > 0),
        linen.make_attention_mask(ids, ids, jnp.equal),
    )
    return {"mask": mask > 0}


def sliced_from_longer(ids):
    length = ids.shape[1]
    causal = linen.make_causal_mask(jnp.ones((1, 2 * length)))[:, :, :length, :length]
    mask = linen.combine_masks(causal, jnp.ones_like(ids)[:, None, None])
    return {"bias": jnp.where(mask > 0, 0, -1e9)}


CAUSAL, WINDOW = (None, 0), (99, 0)
MASKS = {
    "is_causal": (lambda _: {"is_causal": True}, CAUSAL),
    "local_window_size": (lambda _: {"local_window_size": (99, 5)}, (99, 5)),
    "triangles": (of_ones(lambda x: jnp.triu(jnp.tril(x), -99) == 1), WINDOW),
    "tiled": (of_ones(lambda x: jnp.tile(jnp.tril(x), (2, 4, 1, 1)) > 0), CAUSAL),
    # It adds a dimension, because JAX skips a broadcast that keeps the shape.
    "transposed": (
        of_ones(lambda x: lax.broadcast_in_dim(jnp.triu(x), (1, *x.shape), (2, 1)) > 0),
        CAUSAL,
    ),
    "additive": (of_ones(lambda x: jnp.triu(x * -jnp.inf, 1), "bias"), CAUSAL),
    "logarithm": (of_ones(lambda x: jnp.log(jnp.tril(x)), "bias"), CAUSAL),
    "abs": (of_positions(lambda q, k: abs(q - k) < 100, "float32"), (99, 99)),
    "unsigned": (of_positions(lambda q, k: q - k < 100, "uint32"), WINDOW),
    "clipped": (of_positions(lambda q, k: (k <= q) & (k >= jnp.maximum(q - 99, 0))), WINDOW),
    "cumsum": (of_positions(lambda q, k: jnp.ones_like(q).cumsum(0) > k), CAUSAL),
    "flax": (of_flax, (*CAUSAL, "keys", "segments")),
    "sliced": (sliced_from_longer, CAUSAL),
    "blocks": (of_positions(lambda q, k: (k <= q) & (q // 64 == k // 64)), (*CAUSAL, "pairs")),
    "padded": (of_positions(lambda q, k: (k <= q) & (k < 9000)), (*CAUSAL, "pairs")),
    "prefix": (of_positions(lambda q, k: (k <= q) | (k < 64)), (None, None, "pairs")),
    "rounded": (of_positions(lambda q, k: k <= q, "bfloat16"), (None, None, "pairs")),
    "alibi": (of_positions(lambda q, k: abs(q - k) * -0.5, "float32", "bias"), (None, None)),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", MASKS)
def test_few_columns_of_a_long_mask_are_read(name, monkeypatch):
    def summarize_few(*args, summarize=ConstantEvaluator.summarize):
        for i, summary in enumerate(summarize(*args)):
            assert i < 20  # of 16,384
            yield summary

    monkeypatch.setattr(ConstantEvaluator, "summarize", summarize_few)
    options, expected = MASKS[name]
    assert recognize(options, 2**17, 2**17) == expected


def draw_mask(seed, shape):
    """Returns a random mask that is often a band, or would be one without overflow or rounding."""
    choose = random.Random(seed).choice
    larger = (shape[0] + 2, shape[1] + 2)

    def draw_positions(dim, dtype, offset):
        values = np.arange(larger[dim], dtype=dtype)
        x = choose([
            lambda: lax.broadcasted_iota(dtype, larger, dim),
            lambda: lax.broadcasted_iota(dtype, larger[::-1], 1 - dim).T,
            lambda: lax.expand_dims(lax.iota(dtype, larger[dim]), [1 - dim]),
            lambda: lax.reshape(values, np.expand_dims(values, 1 - dim).shape),
            lambda: lax.expand_dims(np.where(values == choose([5, 99]), 4, values), [1 - dim]),
        ])()  # fmt: skip
        x = choose([x, x, x + choose([1, 3]), x - choose([1, 3])])
        limit = choose([0, 1, 4, larger[1 - dim] - 1, larger[1 - dim]])
        x = choose([x] * 12 + [jnp.maximum(x, limit), jnp.minimum(x, limit)] * 2 + [x * 2, -x])
        return x + offset if offset else x

    def draw_test():
        dtype, edge = choose([("i1", 120), ("u1", 248), ("i4", 2**31 - 8), ("f4", 2**24 - 8)])
        offset = choose([0, 0, edge, edge - 9])
        x, y = (draw_positions(dim, dtype, offset) for dim in choose([(0, 1), (1, 0)]))
        x, y = choose([(x, y)] * 4 + [(-x, -y), (x * 11, y * 11), (jnp.int8(x), jnp.float32(y))])
        compare = choose([jnp.less, jnp.less_equal, jnp.greater, jnp.greater_equal, jnp.not_equal])
        with jax.numpy_dtype_promotion("standard"):
            return compare(*choose([(x, y)] * 4 + [(x - y, 3), (abs(x - y), 3), (x + y, 9)]))

    mask = draw_test()
    mask = choose([
        lambda: mask, lambda: ~mask, lambda: jnp.tril(mask), lambda: mask[::-1],
        lambda: mask & draw_test(), lambda: mask | draw_test(),
    ])()  # fmt: skip
    mask = choose([
        lambda: mask[:-2, :-2], lambda: mask[2:, 1:-1],
        lambda: lax.dynamic_slice(mask, (choose([0, 2, 7]), choose([0, 1, 7])), shape),
    ])()  # fmt: skip
    return choose([
        lambda: mask, lambda: mask, lambda: jnp.tile(mask, (2, 4, 1, 1)),
        lambda: jnp.concatenate([mask[None], jnp.tril(mask)[None]] * 2),
        lambda: (~mask.ravel()).reshape(shape),
    ])()  # fmt: skip


def read_every_pair(mask):
    """Returns the band that a kernel should get, and "pairs" if it differs from the mask."""
    queries, keys = np.indices(mask.shape)[-2:]
    before, after = (x[mask].max(initial=0) for x in (queries - keys, keys - queries))
    if (mask == ((queries - keys <= before) & (keys - queries <= after))).all():
        return None if before == queries.max() else before, None if after == keys.max() else after
    return None, 0 if after == 0 else None, "pairs"


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(*map(int, os.environ.get("SEEDS", "0:12").split(":"))))
def test_a_random_mask_gets_the_band_of_all_its_pairs(seed, monkeypatch):
    monkeypatch.setattr(
        "jdml.compiler.loss_passes.attention.constants._PAIRS_AT_ONCE", (1, 30)[seed % 2]
    )
    shape = [(12, 12), (9, 21), (14, 10)][seed % 3]
    mask = np.asarray(jax.jit(lambda: draw_mask(seed, shape))())
    assert recognize(lambda _: {"mask": draw_mask(seed, shape)}, *shape) == read_every_pair(mask)


@pytest.mark.slow
@pytest.mark.parametrize("band", [Band(None, 0), Band(9, 0), Band(2, 7), Band(3, None)])
def test_the_cached_tiles_for_tpus_are_those_of_jax(band):
    plain = splash.splash_module().mask_lib.LocalMask
    cached, whole = (x((20, 20), band, 0) for x in (splash._with_cached_tiles(plain, band), plain))
    for row, column in np.ndindex(17, 16):
        tile = np.s_[row : row + 4, column : column + 5]
        np.testing.assert_array_equal(cached[tile], whole[tile])
