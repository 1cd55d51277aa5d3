"""Runs cuDNN's attention on the CPU, with plain formulas in place of its two kernels.

They replace the lowering of JAX's primitives, so that JAX's checks, masks, differentiation and
partitioning are the real ones. The stand-in refuses what some versions of cuDNN refuse, and returns
NaN for a query whose keys are all masked. The TPUs' kernel runs in Pallas's interpreter.
"""

import contextlib
import types

import jax
import jax.numpy as jnp
import pytest
from jax._src.cudnn import fused_attention_stablehlo as of_jax
from jax.interpreters import mlir

from jdml.kernels.attention import choice, cudnn, splash
from jdml.sharding.operations import kernel


def _wide(*arrays, heads):
    """Float32 [batch, seq, heads, head_dim], with a key head for each query head."""
    return (x.astype(jnp.float32).repeat(heads // x.shape[2], axis=2) for x in arrays)


def _scores(q, k, bias, *, scale, variadic_args, mask_type, layout, sliding_window_length, **_):
    has_bias, window = variadic_args[0], sliding_window_length
    assert layout == of_jax.AttentionLayout.BTNH.value
    assert q.shape[1] > 1
    assert window is None or (mask_type == of_jax.MaskType.CAUSAL and not has_bias)
    scores = scale * jnp.einsum("btnh,bsnh->bnts", q, k)
    if has_bias:
        scores += bias.astype(jnp.float32)
    distance = jnp.arange(q.shape[1])[:, None] - jnp.arange(k.shape[1])
    if mask_type == of_jax.MaskType.CAUSAL:
        scores = jnp.where(distance >= 0, scores, -jnp.inf)
    return scores if window is None else jnp.where(distance < window, scores, -jnp.inf)


def _forward(query, key, value, bias, *_, is_training, **options):
    q, k, v = _wide(query, key, value, heads=query.shape[2])
    scores = _scores(q, k, bias, **options)
    log_sum = jax.nn.logsumexp(scores, axis=-1)
    log_sum = jnp.where(log_sum < -3e4, jnp.nan, log_sum)
    output = jnp.einsum("bnts,bsnh->btnh", jnp.exp(scores - log_sum[..., None]), v)
    return [output.astype(query.dtype), log_sum][: 1 + is_training]


def _backward(query, key, value, bias, *rest, **options):
    log_sum, output, gradient = rest[-3:]
    q, k, v, o, g = _wide(query, key, value, output, gradient, heads=query.shape[2])
    weights = jnp.exp(_scores(q, k, bias, **options) - log_sum[..., None])
    slope = jnp.einsum("btnh,btnh->bnt", o, g)[..., None]
    of_logits = weights * (jnp.einsum("btnh,bsnh->bnts", g, v) - slope)
    of_scores = options["scale"] * of_logits

    def of_key_heads(x, y):
        product = jnp.einsum("bnts,btnh->bsnh", x, y)
        return product.reshape(*key.shape[:3], -1, key.shape[3]).sum(3)

    of_query = jnp.einsum("bnts,bsnh->btnh", of_scores, k)
    gradients = [of_query, of_key_heads(of_scores, q), of_key_heads(weights, g)]
    if options["variadic_args"][1]:
        assert bias.dtype == query.dtype
        shared_dims = [dim for dim in (0, 1) if bias.shape[dim] == 1]
        gradients.append(of_logits.sum(shared_dims, keepdims=True))
    return [x.astype(query.dtype) for x in gradients]


@contextlib.contextmanager
def cudnn_on_cpu():
    """Makes jdml use the stand-in; yields a list that gets the shape of each lowered call."""
    lowered = []

    def register(primitive, formulas):
        def lower(query, *args, **options):
            lowered.append(query.shape)
            return formulas(query, *args, **options)

        mlir.register_lowering(primitive, mlir.lower_fun(lower), platform="cpu")

    register(of_jax._dot_product_attention_fwd_p, _forward)
    register(of_jax._dot_product_attention_bwd_p, _backward)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(of_jax, "check_cudnn_version", lambda: 92600)
        patch.setattr(cudnn, "runs_on", lambda device: True)
        patch.setattr(cudnn, "supports_bias", lambda *_: True)
        patch.setattr(cudnn, "runs_in_region", lambda: True)
        yield lowered


@contextlib.contextmanager
def splash_on_cpu():
    """Takes the devices for TPUs, and interprets their kernel; yields a list of its calls."""
    calls, make = [], splash._kernel

    def interpreted(*args, **options):
        calls.append(args[1].shape)
        return make(*args, interpret=True, **options)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(kernel, "_device", lambda *_: types.SimpleNamespace(platform="tpu"))
        patch.setattr(splash, "_kernel", interpreted)
        patch.setattr(choice, "MIN_SPLASH_LENGTH", 0)  # long sequences are slow to interpret
        yield calls
