"""The message of SparseLoCo, against NumPy."""

import itertools
import math

import jax
import numpy as np
import pytest

from jdml.communicate.codecs.sparse_tiles import SparseTiles, tile_shape
from tests.references.models import two_bit_top_k


def round_trip(code, x):
    message = jax.jit(code.encode)(x)
    assert (message.dtype, message.shape) == (np.uint8, code.message_shape(x.shape))
    return np.asarray(jax.jit(code.decode, static_argnums=1)(message, x.shape))


@pytest.mark.parametrize(
    ("shape", "tile"),
    [
        ((4096, 14336), (64, 64)),
        ((32, 4096, 32, 128), (1, 64, 1, 64)),  # neither layers nor heads share a tile
        ((4, 128, 4, 32), (1, 128, 1, 32)),
        ((30, 576, 8), (1, 288, 8)),
        ((50257, 768), (64, 64)),
        ((10000,), (3334,)),
        ((), ()),
    ],
)
def test_tiles(shape, tile):
    assert tile_shape(shape) == tile


def test_no_large_array_takes_more_than_0_4_bit_a_weight():
    lengths = (1, 3, 30, 65, 96, 129, 576, 4099)
    for shape in itertools.product(lengths, repeat=3):
        assert math.prod(tile_shape(shape)) <= 4096
    for shape in itertools.product(lengths, repeat=2):
        if math.prod(shape) >= 1024:
            assert 8 * math.prod(SparseTiles().message_shape(shape)) < 0.4 * math.prod(shape), shape


@pytest.mark.slow
@pytest.mark.parametrize("shape", [(131, 66), (3, 128, 2, 32), (5000,), (7,), (), (0, 4)])
def test_each_tile_keeps_its_largest_elements_and_the_error_shrinks(shape):
    x = np.asarray(np.random.default_rng(0).standard_t(3, size=shape), np.float32)
    x.reshape(-1)[100 : x.size // 2] = 0  # a tile with fewer than k elements to send
    found, tile = round_trip(SparseTiles(), x), tile_shape(shape)
    for corner in itertools.product(*map(range, [0] * x.ndim, shape, tile)):
        of = tuple(slice(c, c + t) for c, t in zip(corner, tile, strict=True))
        expected = two_bit_top_k(np.ravel(x[of]).astype(float), math.ceil(math.prod(tile) / 32))
        np.testing.assert_allclose(np.ravel(found[of]), expected, rtol=1e-6)  # f32 sums
    # The decoded array is a projection of x.
    assert np.sum((x - found) ** 2) + np.sum(found**2) == pytest.approx(np.sum(x**2), rel=1e-5)


@pytest.mark.slow
def test_everything_sent_without_quantisation_is_exact():
    x = np.random.default_rng(0).normal(size=(70, 70)).astype(np.float32)
    np.testing.assert_array_equal(round_trip(SparseTiles(1, quantise=False), x), x)


@pytest.mark.slow
@pytest.mark.parametrize("bad", [np.nan, -np.nan, np.inf, -np.inf])
def test_what_is_not_finite_arrives_and_of_equals_the_first_are_sent(bad):
    x = np.ones((128, 64), np.float32)
    x[127, 5] = bad
    found = round_trip(SparseTiles(), x)
    assert not np.isfinite(found[127, 5])
    np.testing.assert_array_equal(found[:64].ravel(), np.arange(4096) < 128)
