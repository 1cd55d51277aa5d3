import functools

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from jdml.communicate.codecs import int8, random_k, threshold, top_k
from tests.support.as_for_gpus import as_for_gpus
from tests.support.marks import slow


def gaussian(*shape, seed=0):
    return np.random.default_rng(seed).standard_normal(shape).astype(np.float32)


def from_bits(bits):
    return np.asarray(bits, np.uint32).view(np.float32)


@functools.cache
def compiled(codec):
    return jax.jit(lambda x: codec.decode(codec.encode(x)))


def round_trip(codec, x):
    return np.asarray(compiled(codec)(x))


def magnitudes(x):
    return np.asarray(x, np.float32).view(np.uint32) & 0x7FFFFFFF


def check_largest(decoded, x, k):
    """Every element is 0 or unchanged, and the unchanged ones are k of the largest."""
    sent = magnitudes(decoded) > 0
    np.testing.assert_array_equal(decoded[sent].view(np.uint32), x[sent].view(np.uint32))
    largest = np.sort(magnitudes(x))[::-1][:k]
    np.testing.assert_array_equal(np.sort(magnitudes(decoded[sent]))[::-1], largest[largest > 0])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("length", "k"),
    [(1, 1), (33, 1.0), (1000, 1), (20_000, 0.01), (20_000, 0.3)],
)
def test_keeps_the_largest(length, k):
    x = gaussian(length, seed=length)
    codec = top_k(k)
    check_largest(round_trip(codec, x), x, codec.num_slots(length))


@pytest.mark.parametrize("sampled", [slow("alike"), "all zero", "all large", "all equal"])
def test_a_sample_that_tells_nothing_costs_time_alone(sampled):
    """For long rows the threshold is estimated from 65,536 elements, here every fifth."""
    x = gaussian(5 * 65_536)
    if sampled == "all zero":
        x[::5] = 0
    elif sampled == "all large":
        x[::5] += 100
    elif sampled == "all equal":
        x[::5] = 2.5
    codec = top_k(0.01)
    check_largest(round_trip(codec, x), x, codec.num_slots(x.size))


@pytest.mark.slow
@pytest.mark.parametrize("k", [5, pytest.param(300, marks=pytest.mark.slow)])
@pytest.mark.parametrize(
    "values",
    [
        [1.0],
        [1.0, -1.0, 2.0, 0.0],
        [0.0] * 100 + [1e-3],
        list(from_bits([1, 2, 3, 0x7FFFFF, 0x800000, 0x80000001])),  # subnormal and small numbers
        [3e38, -3e38, 1e-38],
    ],
)
def test_ties_zeros_and_extremes(k, values):
    """Elements with equal magnitudes, for few candidates (k = 5) and many.

    ``check_largest`` counts the elements that are sent.
    """
    x = np.resize(np.asarray(values, np.float32), 3000)
    np.random.default_rng(0).shuffle(x)
    check_largest(round_trip(top_k(k), x), x, k)


@pytest.mark.slow
@pytest.mark.parametrize("block", [None, 1024])
def test_nan_comes_before_infinity_and_that_before_all_numbers(block):
    codec, x = top_k(2, block=block), gaussian(2048)
    x[[3, 700, 900]] = [np.inf, np.finfo(np.float32).max, -np.inf]
    decoded = round_trip(codec, x)
    np.testing.assert_array_equal(decoded[[3, 700, 900]], [np.inf, 0, -np.inf])
    x[[5, 6]] = from_bits([0x7FC00000, 0xFFFFFFFF])
    decoded = round_trip(codec, x)
    assert np.isnan(decoded[[5, 6]]).all()
    assert not decoded[:5].any()
    every = np.full(2048, from_bits([0x7FFFFFFF])[0])
    assert np.isnan(round_trip(codec, every)).sum() == (2 if block is None else 4)


@pytest.mark.slow
def test_of_each_block_the_largest():
    x = gaussian(3 * 96) * np.repeat([1, 100, 0.01], 96).astype(np.float32)
    codec = top_k(5, block=96)
    decoded = round_trip(codec, x)
    for part, whole in zip(decoded.reshape(3, 96), x.reshape(3, 96), strict=True):
        check_largest(part, whole, 5)
    assert codec.num_slots(3 * 96) == 15
    # The leaf ends within a block; the zeros that pad it are not sent.
    check_largest(round_trip(codec, x[:100])[96:], x[96:100], 5)


@pytest.mark.slow
def test_values_go_through_their_codec_in_the_order_of_their_places():
    """The last of the blocks of 16 is padded for forty values, and the padding is removed again."""
    x, values = gaussian(2000), int8(16)
    codec = top_k(40, values)
    sent = np.argsort(-np.abs(x))[:40]
    sent = sent[np.argsort(sent // 63 + 1000 * (sent % 63))]  # bit i of word w: element 63 i + w
    expected = np.zeros_like(x)
    expected[sent] = round_trip(values, x[sent])
    np.testing.assert_array_equal(round_trip(codec, x), expected)
    bytes_of_values = values.payload_bytes(48)
    assert codec.payload_bytes(2000) == top_k(40).payload_bytes(2000) - 4 * 40 + bytes_of_values


@pytest.mark.slow
def test_rows_are_chosen_from_by_themselves_and_summed_at_once():
    rows = gaussian(3, 3000) * np.asarray([[1], [1e-20], [1e20]], np.float32)
    codec = top_k(100)
    payload = codec.encode_rows(jnp.asarray(rows))
    decoded = np.asarray(codec.decode_rows(payload, 3000))
    for part, whole in zip(decoded, rows, strict=True):
        check_largest(part, whole, 100)
    np.testing.assert_allclose(codec.decode_sum(payload, 3000), decoded.sum(0), rtol=1e-6)


def test_sums_without_making_rows():
    codec, length = top_k(10), 4096
    payload = jax.eval_shape(codec.encode_rows, jnp.zeros((7, length)))
    traced = jax.make_jaxpr(lambda p: codec.decode_sum(p, length))(payload)
    assert max(v.aval.size for e in traced.jaxpr.eqns for v in e.outvars) == length


def test_one_percent_in_int8_costs_under_three_bytes_per_element_sent():
    codec, length = top_k(0.01, int8()), 1 << 22
    assert codec.payload_bytes(length) / codec.num_slots(length) < 2.2
    # An all-gather of payloads among four workers, compared with a ring all-reduce of f32.
    assert 3 * codec.payload_bytes(length) / (2 * 3 / 4 * 4 * length) < 0.012


@pytest.mark.parametrize("k", [0, -1, 0.0, 1.5, float("nan"), True, "10", None])
def test_refuses_an_amount_that_is_neither_a_count_nor_a_part(k):
    with pytest.raises(ValueError, match=r"top_k\(k=.*expected an int >= 1.*or a float in \(0, 1"):
        top_k(k)


@pytest.mark.slow
def test_one_element_and_all_of_them_are_two_codecs():
    """Programs are cached by codec, and 1 == 1.0, so the two must not be equal."""
    for one, every in ((top_k(1), top_k(1.0)), (random_k(1), random_k(1.0))):
        assert one != every
    assert threshold(0, 1) != threshold(0, 1.0)
    x = gaussian(33)
    assert (round_trip(top_k(1), x) != 0).sum() == 1
    np.testing.assert_array_equal(round_trip(top_k(1.0), x), x)


def test_refuses_more_than_there_are_and_odd_arguments():
    codec = top_k(11)
    for attempt in (
        lambda: codec.encode(jnp.ones(10)),
        lambda: jax.eval_shape(codec.encode_rows, jnp.ones((2, 10))),
        lambda: codec.payload_bytes(10),
    ):
        with pytest.raises(ValueError, match=r"k=11.*a row has only 10 elements.*Pass a fraction"):
            attempt()
    with pytest.raises(ValueError, match=r"k=65.*only 64"):
        top_k(65, block=64)
    for block in (0, 100, 64.0):
        with pytest.raises(ValueError, match="multiple of 32"):
            top_k(1, block=block)
    with pytest.raises(ValueError, match="forget to call the factory"):
        top_k(1, values=int8)


@pytest.mark.slow
@pytest.mark.parametrize(
    "codec",
    [top_k(40), top_k(1), top_k(1.0), top_k(3, block=32), threshold(1.5, 40)],
    ids=["top_k", "one", "all", "blocks", "threshold"],
)
def test_gpus_select_the_same_elements(codec):
    random = np.random.default_rng(0)
    any_bits = from_bits(random.integers(0, 2**32, 1024))
    rows = [
        gaussian(1024),
        gaussian(1024).round(),  # ties
        gaussian(1024) * (random.random(1024) < 0.01),  # fewer than k are not zero
        np.zeros(1024, np.float32),
        any_bits,
        from_bits(random.integers(0, 9, 1024)),  # subnormal: only the last bits differ
        from_bits(0x7FFFFFFF - random.integers(0, 60, 1024)),  # NaNs: the largest magnitudes
    ]

    def choose(rows):
        return codec.choose(rows, None)

    got, wanted = as_for_gpus(choose)(np.stack(rows)), jax.jit(choose)(np.stack(rows))
    jax.tree.map(np.testing.assert_array_equal, got, wanted)


def test_the_threshold_tells_neighboring_floats_apart():
    """The larger ones come last, where a tie would leave them out."""
    for bits in range(0x3F800000, 0x3F800008):
        x = from_bits([bits] * 62 + [bits + 1] * 2)
        check_largest(round_trip(top_k(2), x), x, 2)
