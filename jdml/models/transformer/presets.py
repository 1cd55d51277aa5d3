"""Configurations of published decoders, without their weights.

A preset returns a ``TransformerConfig``, and any field can be changed:
``gpt2("xl", dtype="bfloat16", max_seq_len=512)``. If the vocabulary is sharded over a mesh axis,
its size must be a multiple of the size of the axis. GPT-2's vocabulary of 50,257 is odd; use
``vocab_size=50_304``, for example.
"""

import dataclasses
from typing import Any

from jdml.models.transformer.config import TransformerConfig
from jdml.models.transformer.variants import BlockParts, DeltaLayers

# Layers, heads, width.
_GPT2 = {
    "small": (12, 12, 768),
    "medium": (24, 16, 1024),
    "large": (36, 20, 1280),
    "xl": (48, 25, 1600),
}
# Layers, heads, width, hidden units.
_LLAMA3 = {
    "8b": (32, 32, 4096, 14_336),
    "70b": (80, 64, 8192, 28_672),
}
# Layers, heads, width, hidden units of an expert, vocabulary size, context length.
_MIXTRAL = {
    "8x7b": (32, 32, 4096, 14_336, 32_000, 32_768),
    "8x22b": (56, 48, 6144, 16_384, 32_000, 65_536),
}
# Layers, heads, width, hidden units, value heads of the delta rule.
_QWEN3_5 = {
    "9b": (32, 16, 4096, 12_288, 32),
    "27b": (64, 24, 5120, 17_408, 48),
}


def gpt2(size: str = "small", **changes: Any) -> TransformerConfig:
    """GPT-2: LayerNorm before each sublayer, learned positions, GELU, biases, a tied head.

    ======  =============  ======  ==========  ============
    size    parameters     layers  heads × 64  hidden units
    ======  =============  ======  ==========  ============
    small     124,439,808      12          12         3,072
    medium    354,823,168      24          16         4,096
    large     774,030,080      36          20         5,120
    xl      1,557,611,200      48          25         6,400
    ======  =============  ======  ==========  ============

    Initial weights are like OpenAI's, with a standard deviation of 0.02, and 0.01 for positions.
    For kernels that write to the residual stream it is divided by ``sqrt(2 layers)``. Unlike
    OpenAI's, the normals are truncated at two standard deviations.

    Reference: Radford et al., "Language Models are Unsupervised Multitask Learners", 2019.

    Args:
      size: a size from the table above.
      **changes: fields of ``TransformerConfig`` to change.

    Raises:
      ValueError: the size is unknown, or the fields are inconsistent.
    """
    layers, heads, embed = _sizes("gpt2", _GPT2, size)
    config = TransformerConfig(
        vocab_size=50_257,
        num_layers=layers,
        embed_dim=embed,
        num_heads=heads,
        num_kv_heads=heads,
        head_dim=embed // heads,
        mlp_dim=4 * embed,
        max_seq_len=1024,
        norm="layer",
        positions="learned",
        mlp="gelu",
        bias=True,
        norm_epsilon=1e-5,
        tie_embeddings=True,
        init_std=0.02,
    )
    return dataclasses.replace(config, **changes)


def llama3(size: str = "8b", **changes: Any) -> TransformerConfig:
    """Llama 3: RMSNorm, rotary positions of base 500,000, eight key heads, SwiGLU; in bfloat16.

    ====  ==============  ======  ===========  ============
    size  parameters      layers  heads × 128  hidden units
    ====  ==============  ======  ===========  ============
    8b     8,030,261,248      32           32        14,336
    70b   70,553,706,496      80           64        28,672
    ====  ==============  ======  ===========  ============

    The eight key heads cannot be sharded over more than eight devices. In this case use
    ``rules.replace(kv_heads=None)``, which only replicates the key heads.

    Reference: Grattafiori et al., "The Llama 3 Herd of Models", 2024.

    Args:
      size: a size from the table above.
      **changes: fields of ``TransformerConfig`` to change.

    Raises:
      ValueError: the size is unknown, or the fields are inconsistent.
    """
    layers, heads, embed, hidden = _sizes("llama3", _LLAMA3, size)
    config = TransformerConfig(
        vocab_size=128_256,
        num_layers=layers,
        embed_dim=embed,
        num_heads=heads,
        num_kv_heads=8,
        head_dim=128,
        mlp_dim=hidden,
        max_seq_len=8192,
        rope_base=500_000.0,
        norm_epsilon=1e-5,
        dtype="bfloat16",
    )
    return dataclasses.replace(config, **changes)


def mixtral(size: str = "8x7b", **changes: Any) -> TransformerConfig:
    """Mixtral: Llama with eight experts and dropless top-2 routing; in bfloat16.

    =====  ===============  ==============  ======  ===========  ============
    size   parameters       active params   layers  heads × 128  hidden units
    =====  ===============  ==============  ======  ===========  ============
    8x7b    46,702,792,704  12,879,925,248      32           32        14,336
    8x22b  140,620,634,112  39,152,031,744      56           48        16,384
    =====  ===============  ==============  ======  ===========  ============

    Reference: Jiang et al., "Mixtral of Experts", 2024.

    Args:
      size: a size from the table above.
      **changes: fields of ``TransformerConfig`` to change.

    Raises:
      ValueError: the size is unknown, or the fields are inconsistent.
    """
    layers, heads, embed, hidden, vocab, seq = _sizes("mixtral", _MIXTRAL, size)
    config = llama3(
        vocab_size=vocab,
        num_layers=layers,
        embed_dim=embed,
        num_heads=heads,
        mlp_dim=hidden,
        max_seq_len=seq,
        num_experts=8,
        experts_per_token=2,
        rope_base=1_000_000.0,
    )
    return dataclasses.replace(config, **changes)


def qwen3_5(size: str = "9b", **changes: Any) -> TransformerConfig:
    """Qwen3.5's text part: three gated delta-rule layers before each gated attention; in bfloat16.

    ====  ==============  ======  ===========  ============
    size  parameters      layers  heads × 256  hidden units
    ====  ==============  ======  ===========  ============
    9b     8,953,803,264      32           16        12,288
    27b   26,895,998,464      64           24        17,408
    ====  ==============  ======  ===========  ============

    Args:
      size: a size from the table above.
      **changes: fields of ``TransformerConfig`` to change.

    Raises:
      ValueError: the size is unknown, or the fields are inconsistent.
    """
    layers, heads, embed, hidden, value_heads = _sizes("qwen3_5", _QWEN3_5, size)
    config = TransformerConfig(
        vocab_size=248_320,
        num_layers=layers,
        embed_dim=embed,
        num_heads=heads,
        num_kv_heads=4,
        head_dim=256,
        mlp_dim=hidden,
        max_seq_len=262_144,
        norm="rms_zero_centered",
        query_key_norm=True,
        rope_base=10_000_000.0,
        dtype="bfloat16",
        parts=BlockParts(rope_share=0.25, attention_gate=True),
        delta=DeltaLayers(value_heads=value_heads),
    )
    return dataclasses.replace(config, **changes)


def _sizes(model: str, table: dict[str, Any], size: str) -> Any:
    if size not in table:
        raise ValueError(f"{model}: no size {size!r}; expected one of {', '.join(table)}")
    return table[size]
