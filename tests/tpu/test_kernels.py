"""Splash attention and the codecs' kernel lower for TPUs, in each of their variants."""

import jax
import jax.numpy as jnp
import pytest
from jax.sharding import PartitionSpec as P

from jdml.communicate import all_reduce_mean
from jdml.communicate.codecs import e3m0, fp8, int4, int8
from jdml.communicate.kernels import blocks
from jdml.kernels.attention.splash import splash_attention
from jdml.sharding import make_mesh, presets, use_rules
from tests.tpu.lowering import kernels

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("tpus")]


def two_devices():
    return make_mesh({"data": 2}, devices=jax.devices()[:2])


def lower_attention(seq, head_dim, packed=False, **options):
    def loss(query, key, value, segments):
        ids = segments if packed else None
        return splash_attention(query, key, value, segment_ids=ids, **options).sum()

    query = jax.ShapeDtypeStruct((2, 2, seq, head_dim), jnp.bfloat16)
    key = query.update(shape=(2, 1, seq, head_dim))
    segments = jax.ShapeDtypeStruct((2, seq), jnp.int32)
    with use_rules(two_devices(), presets.data_parallel()):
        return jax.jit(jax.grad(loss, (0, 1, 2))).lower(query, key, key, segments)


def test_packed_rows_with_a_window_and_a_softcap():
    lowered = lower_attention(1024, 64, packed=True, window=256, softcap=30.0)
    assert kernels(lowered) == {
        "splash_mha_fwd_segmented_residuals": 1,
        "splash_mha_dkv_segmented_no_residuals": 1,
        "splash_mha_dq_segmented_no_residuals": 1,
    }


def test_large_blocks_have_one_backward_kernel():
    assert kernels(lower_attention(2048, 128, block=1024)) == {
        "splash_mha_fwd_residuals": 1,
        "splash_mha_dkv_no_residuals": 1,
    }


def lower_all_reduce(codec):
    def mean(x, key):
        return all_reduce_mean(x, "data", codec, key=key)

    mapped = jax.shard_map(mean, mesh=two_devices(), in_specs=(P("data"), P()), out_specs=P())
    key = jax.eval_shape(jax.random.key, 0)
    return jax.jit(mapped).lower(jax.ShapeDtypeStruct((2048, 512), jnp.float32), key)


@pytest.mark.parametrize("codec", [int8, int4, fp8, e3m0])
def test_both_phases_of_an_all_reduce_encode_in_a_kernel(codec):
    assert kernels(lower_all_reduce(codec())) == {"encode_blocks": 2}


def test_an_operation_that_mosaic_lacks_is_refused(monkeypatch):
    """The kernels' bodies are lowered, and not only traced."""
    kernel = blocks._kernel

    def with_sort(*refs, to_codes, **options):
        kernel(*refs, to_codes=lambda x, top: to_codes(jnp.sort(x), top), **options)

    monkeypatch.setattr(blocks, "_kernel", with_sort)
    with pytest.raises(NotImplementedError, match=r"Pallas TPU lowering.*sort"):
        lower_all_reduce(int8(block=512))
