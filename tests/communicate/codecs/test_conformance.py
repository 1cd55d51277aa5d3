"""Tests that every codec must pass; the codecs are listed in ``registry.py``."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from jdml.testing import check_codec
from tests.communicate.codecs.registry import CODECS
from tests.support.marks import slow

# Compiling takes most of the time, so the tests of a codec run one after the other and share its
# program. The tests of these variants are slow.
SLOW = (
    "int8, odd block",
    "int4, block of one",
    "int2, two-sided",
    "int2, stochastic",
    "int8, stochastic",
    "random_k",
    "top_k",
    "fp8",
    "terngrad",
    "qsgd, one level",
    "qsgd, most levels",
)


def each_codec_that(promises):
    chosen = [slow(n) if n in SLOW else n for n, case in CODECS.items() if promises(case)]
    return pytest.mark.parametrize("name", chosen, scope="module")


each_codec = each_codec_that(lambda case: True)

ONE_OF_EACH_CLASS = list({type(case.codec): n for n, case in CODECS.items()}.values())

LARGEST = np.finfo(np.float32).max


def key_of(codec, seed=7):
    return jax.random.key(seed) if codec.needs_key else None


def length_of(codec, least=512):
    """The length of a row with whole blocks."""
    return -(-least // codec.granularity) * codec.granularity


@functools.cache
def compiled(codec):
    """One program for all tests of a codec: payload, decoded rows and their sum for three rows."""
    length = length_of(codec)

    @jax.jit
    def run(rows, key):
        payload = codec.encode_rows(rows, key)
        return payload, codec.decode_rows(payload, length), codec.decode_sum(payload, length)

    return run


def exchange(codec, rows, seed=7):
    """Payload, decoded rows and their sum for rows ``[3, length]``."""
    payload, decoded, total = compiled(codec)(jnp.asarray(rows, jnp.float32), key_of(codec, seed))
    return payload, np.asarray(decoded), np.asarray(total)


def round_trip(codec, x, seed=7):
    """The same row three times, decoded; the results differ if the codec draws random numbers."""
    return exchange(codec, np.broadcast_to(x, (3, length_of(codec))), seed)[1]


def gaussian(codec, *leading, seed=0):
    shape = (*leading, length_of(codec))
    return np.random.default_rng(seed).standard_normal(shape).astype(np.float32)


def relative_error(decoded, x):
    """The relative error, averaged over draws."""
    x = np.asarray(x, np.float64)
    return ((decoded.astype(np.float64) - x) ** 2).sum() / len(decoded) / (x**2).sum()


@pytest.mark.slow
@each_codec
def test_keeps_the_contract(name):
    case = CODECS[name]
    check_codec(case.codec, unbiased=case.unbiased)
    if case.codec.needs_key:
        with pytest.raises(ValueError, match="random numbers"):
            case.codec.encode(jnp.ones(3))


SHAPES = [((), "float32"), ((5,), "bfloat16"), ((2, 129), "float64")]


# The base class handles shapes and dtypes, so one codec of each class is tested.
@pytest.mark.each_value
@pytest.mark.quick("e3m0-*", "bf16-*", "identity-*")
@pytest.mark.parametrize(("shape", "dtype"), SHAPES)
@pytest.mark.parametrize("name", ONE_OF_EACH_CLASS)
def test_any_shape_and_float_dtype_with_the_stated_bytes(name, shape, dtype):
    codec = CODECS[name].codec

    def there_and_back(x, key):
        encoded = codec.encode(x, key)
        return encoded, codec.decode(encoded)

    with jax.enable_x64(dtype == "float64"):
        x = jnp.asarray(np.random.default_rng(1).standard_normal(shape), dtype)
        encoded, decoded = jax.jit(there_and_back)(x, key_of(codec))
    assert decoded.shape == shape
    assert decoded.dtype == x.dtype == dtype
    assert np.isfinite(decoded.astype(np.float32)).all()
    stated = codec.payload_bytes(codec.padded_length(x.size))
    assert encoded.nbytes == stated
    assert codec.bits_per_element(x.size) == 8 * stated / x.size


@each_codec
def test_nothing_takes_no_bytes(name):
    codec = CODECS[name].codec
    encoded = codec.encode(jnp.zeros((0, 3), jnp.bfloat16), key_of(codec))
    assert encoded.nbytes == 0
    assert codec.decode(encoded).shape == (0, 3)


@each_codec
def test_bits_per_element_are_those_of_the_docstring(name):
    case = CODECS[name]
    for blocks in (1, 3, 16):
        length = blocks * length_of(case.codec)
        assert case.codec.payload_bytes(length) * 8 / length == pytest.approx(case.bits(length))


@pytest.mark.slow
@each_codec
def test_the_largest_numbers_overflow_nothing(name):
    case = CODECS[name]
    signs = np.sign(gaussian(case.codec))
    one = np.zeros_like(signs)
    one[3] = -1
    for x in (signs, np.ones_like(signs), one):
        decoded = round_trip(case.codec, x * LARGEST)
        assert np.isfinite(decoded).all()
        bound = case.contraction(x * LARGEST)
        if bound < 1 and not case.codec.needs_key:
            assert relative_error(decoded, x * LARGEST) <= bound + 1e-6


@pytest.mark.slow
@each_codec
@pytest.mark.parametrize("kind", ["gaussian", "heavy-tailed", "sparse"])
def test_error_is_within_the_bound_at_any_scale(name, kind):
    """The scales range from subnormal numbers to nearly the largest number."""
    case = CODECS[name]
    x = gaussian(case.codec, seed=len(kind)).astype(np.float64)
    x = {"gaussian": x, "heavy-tailed": x**5, "sparse": x * (np.abs(x) > 2)}[kind]
    scales = [1.0, 1e-30, 1e-36, 1e-37, 1e-38, 1e-40, 1e-43, 1e34] if case.keeps_scale else [1.0]
    for scale in scales:
        scaled = (x * scale).astype(np.float32)
        draws = 4 if case.codec.needs_key else 1
        errors = [relative_error(round_trip(case.codec, scaled, k), scaled) for k in range(draws)]
        # An error of half of the smallest f32 for each element is unavoidable.
        least = x.size * 2.0**-300 / (scaled.astype(np.float64) ** 2).sum()
        bound = (np.sqrt(case.contraction(scaled)) + np.sqrt(least)) ** 2
        # The mean of twelve draws varies.
        assert np.mean(errors) <= bound * (1.3 if case.codec.needs_key else 1 + 1e-5), scale


@each_codec_that(lambda case: case.keeps_scale)
def test_every_subnormal_number_is_said_as_well_as_any(name):
    case = CODECS[name]
    count = np.arange(length_of(case.codec))
    bits = np.random.default_rng(0).integers(0, 1 << 23, count.size)
    x = np.asarray((bits >> count % 24) | (count % 2) << 31, np.uint32).view(np.float32)
    errors = [relative_error(round_trip(case.codec, x, k), x) for k in range(4)]
    assert np.mean(errors) <= case.contraction(x) * (1.3 if case.codec.needs_key else 1) + 1e-9


@pytest.mark.quick("one_bit")
@each_codec_that(lambda case: case.codec.fill == "wrap")
def test_a_constant_leaf_that_fills_no_block_stays_constant(name):
    """The padding of the last block must not change its scale."""
    codec = CODECS[name].codec
    x = jnp.full(codec.granularity + 3, -0.75)
    decoded = jax.jit(lambda x, key: codec.decode(codec.encode(x, key)))(x, key_of(codec))
    np.testing.assert_allclose(decoded, x, rtol=1e-6)


@pytest.mark.quick("identity")
@pytest.mark.parametrize(
    "name", ["identity", "int2, stochastic", "random_k, unbiased"], scope="module"
)
def test_traced_says_the_same_as_eager(name):
    """Codecs that draw; ``tests/references/test_codecs.py`` runs most others without jit."""
    codec = CODECS[name].codec
    rows = gaussian(codec, 3)
    eager = codec.encode_rows(jnp.asarray(rows), key_of(codec))
    decoded = codec.decode_rows(eager, length_of(codec))
    # Fusing a multiplication with an addition may change the rounding of elements at a boundary.
    same = np.isclose(exchange(codec, rows)[1], decoded, rtol=1e-6, atol=1e-6)
    assert same.mean() > (0.99 if codec.needs_key else 0.9999)


@each_codec
def test_refuses_integers_and_complex_numbers(name):
    codec = CODECS[name].codec
    for dtype in ("int32", "complex64", "bool"):
        with pytest.raises(ValueError, match=f"got dtype {dtype}"):
            codec.encode(jnp.ones(4, dtype), key_of(codec))
