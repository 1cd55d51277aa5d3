import jax
import jax.numpy as jnp
import numpy as np
import pytest

from jdml.communicate.codecs import block_codes, int8, packing, qsgd
from jdml.communicate.codecs.packing import cut, join_planes, pack, split_planes, unpack


@pytest.mark.quick("uint8")
@pytest.mark.parametrize("dtype", ["float32", "bfloat16", "float16", "int32", "int8", "uint8"])
def test_packing_keeps_every_bit_and_makes_no_dim_of_bytes(dtype):
    word = f"uint{8 * jnp.dtype(dtype).itemsize}"
    # All patterns of the top bits, including NaNs with their payloads.
    bits = jnp.arange(256, dtype=word).reshape(2, 4, 32) << (jnp.iinfo(word).bits - 8) | 1
    payload = {"a": jax.lax.bitcast_convert_type(bits, dtype), "b": jnp.ones((2, 3), jnp.int8)}
    back = unpack(pack(payload), payload)
    assert back["a"].dtype == dtype
    np.testing.assert_array_equal(jax.lax.bitcast_convert_type(back["a"], word), bits)
    np.testing.assert_array_equal(back["b"], payload["b"])
    # On TPU a minor dim of 2 or 4 bytes would be processed element by element; see packing.py.
    shapes = jax.make_jaxpr(lambda p: unpack(pack(p), p))(payload).jaxpr.eqns
    assert not {e.outvars[0].aval.shape[-1] for e in shapes} & {2, 4}


@pytest.mark.parametrize("codec", [qsgd(127), int8(scaling="two_sided")], ids=["qsgd", "int8"])
def test_a_gpu_sends_the_same_bytes_but_cuts_none_from_a_float(codec, monkeypatch):
    """An H200 stored 255 for the lowest byte of a float that it had just computed."""
    x = jnp.asarray(np.random.default_rng(0).normal(size=(1, 512)), jnp.float32)

    def send(x):
        return pack(codec.encode_rows(x, jax.random.key(0)))

    on_cpu = jax.jit(send)(x)
    for module in (block_codes, packing):
        monkeypatch.setattr(module, "platform", lambda: "gpu")
    traced = jax.jit(lambda x: send(x)).trace(x)
    np.testing.assert_array_equal(traced.lower().compile()(x), on_cpu)
    bits_of_floats = []
    for equation in traced.jaxpr.eqns:
        (first, *_), name = equation.invars or [None], equation.primitive.name
        has_bits = any(first is bits for bits in bits_of_floats)
        takes_bits = name == "bitcast_convert_type" and first.aval.dtype == jnp.float32
        if takes_bits or (has_bits and name in ("and", "shift_left", "reshape")):
            bits_of_floats += equation.outvars
        assert not (has_bits and equation.params.get("new_dtype") == jnp.uint8)


@pytest.mark.slow
@pytest.mark.parametrize("width", [1, 2, 4, 8])
def test_planes_hold_the_low_bits_of_each_run(width):
    values = jnp.asarray(np.random.default_rng(0).integers(-128, 128, (3, 16, 5)), jnp.int32)
    runs = cut(values, 8 // width)
    joined = join_planes(runs, width)
    assert joined.dtype == jnp.uint8
    assert joined.size == values.size * width // 8
    for run, back in zip(runs, split_planes(joined, width), strict=True):
        np.testing.assert_array_equal(back, run & ((1 << width) - 1))


@pytest.mark.quick("shape2-7-516", "shape0-512-528")
@pytest.mark.parametrize(
    ("shape", "num_scales", "lines"),
    [
        ((512, 128), 512, 512 + 16),  # the scales fill whole lines
        ((520, 128), 130, 520 + 5),  # 4 * 130 bytes share five lines
        ((66_000,), 7, 516),  # 66,028 bytes, in which no array consists of whole lines
    ],
)
def test_long_rows_go_in_lines_filled_up_with_less_than_one(shape, num_scales, lines):
    rng = np.random.default_rng(0)
    payload = {
        "codes": jnp.asarray(rng.integers(0, 256, (2, *shape)), jnp.uint8),
        "scales": jnp.asarray(rng.standard_normal((2, num_scales)), jnp.float32),
    }
    buffer = np.asarray(jax.jit(pack)(payload))
    assert buffer.shape == (2, lines, 128)
    stated = sum(x[0].nbytes for x in payload.values())
    assert 0 <= buffer[0].nbytes - stated < 128
    jax.tree.map(np.testing.assert_array_equal, jax.jit(unpack)(buffer, payload), payload)
