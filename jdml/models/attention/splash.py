"""JAX's splash attention kernel for TPUs, with the current sharding rules.

It does not store scores and skips masked blocks. Like the blockwise algorithms, it stores the
output and one number per query for the backward pass.

Reference: Dao et al., "FlashAttention", 2022; ``jax.experimental.pallas.ops.tpu.splash_attention``.
"""

import math
from typing import Any

import jax
from jax.sharding import PartitionSpec as P

from jdml.models.attention.form import KEPT
from jdml.models.attention.layout import Selection, check_arrays, specs_of
from jdml.models.attention.region import region

_BLOCK = 512


def splash_attention(
    query: jax.Array,
    key: jax.Array,
    value: jax.Array,
    *,
    causal: bool = True,
    segment_ids: jax.Array | None = None,
    window: int | None = None,
    softcap: float | None = None,
    interpret: bool = False,
) -> jax.Array:
    """``softmax(q kᵀ / sqrt(head_dim)) v`` of whole sequences; only stores the scores of a block.

    Batch and heads are sharded according to the current rules. The only communication is for the
    gradients of key heads that several devices use.

    Args:
      query: [batch, heads, seq, head_dim]; ``seq`` is a multiple of 128.
      key, value: [batch, kv_heads, seq, head_dim]; ``kv_heads`` divides ``heads``.
      causal, segment_ids, window, softcap: as in ``divided_attention``.
      interpret: run the kernel slowly on any device, for tests.
    """
    from jax.experimental.pallas.ops.tpu.splash_attention import SegmentIds

    check_arrays(query, key, value)
    here = region("splash_attention")
    spec, key_spec = P(), P()
    if here is not None:
        spec, key_spec, _ = specs_of(here, query, key, "contiguous")
    selection = Selection.of(here, key.shape[1], spec, key_spec)
    segments = () if segment_ids is None else (segment_ids,)

    def on_device(
        query: jax.Array, key: jax.Array, value: jax.Array, *segments: jax.Array
    ) -> jax.Array:
        attend = _kernel(query.shape[1], query.shape[2], causal, window, softcap, interpret)
        query = query * query.shape[-1] ** -0.5
        arrays = (query, selection.take(key), selection.take(value))
        if not segments:
            return jax.vmap(attend)(*arrays)
        return jax.vmap(lambda q, k, v, ids: attend(q, k, v, SegmentIds(ids, ids)))(
            *arrays, *segments
        )

    if here is not None:
        specs = (spec, key_spec, key_spec, *(P(spec[0]) for _ in segments))
        on_device = here.run(on_device, specs, spec)
    return on_device(query, key, value, *segments)


def _kernel(
    heads: int, seq: int, causal: bool, window: int | None, softcap: float | None, interpret: bool
) -> Any:
    # Imported here, because the import takes a second and is only needed on TPUs.
    from jax.experimental.pallas.ops.tpu import splash_attention as splash

    shape = (seq, seq)
    mask: Any
    if window is not None:
        mask = splash.LocalMask(shape, (window - 1, 0), 0)
    else:
        mask = splash.CausalMask(shape) if causal else splash.FullMask(shape)
    block = math.gcd(seq, _BLOCK)
    sizes = splash.BlockSizes(
        block_q=block, block_kv=block, block_q_dkv=block, block_kv_dkv=block,
        block_q_dq=block, block_kv_dq=block,
    )  # fmt: skip
    return splash.make_splash_mha_single_device(
        splash.MultiHeadMask([mask] * heads),
        block_sizes=sizes,
        attn_logits_soft_cap=softcap,
        residual_checkpoint_name=KEPT,
        interpret=interpret,
    )
