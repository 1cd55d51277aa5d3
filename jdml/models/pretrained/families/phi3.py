"""Converts the Hugging Face configurations and tensor names of Phi-3, 3.5 and 4.

These models have fused projections and LongRoPE, and may apply RoPE to only a part of each head.
"""

from typing import Any

from jdml.models.pretrained.families.common import read_silu, rope_field, write_silu
from jdml.models.pretrained.families.family import Family
from jdml.models.pretrained.families.modules import LAYER, block
from jdml.models.pretrained.fields import Fields
from jdml.models.transformer.config import TransformerConfig
from jdml.models.transformer.stacks import Stack
from jdml.models.transformer.variants import BlockParts
from jdml.weight_files.tensor_layout import Tensors, side_by_side


def _read(f: Fields) -> dict[str, Any]:
    found = read_silu(f, own=("partial_rotary_factor",))
    if (scaling := found["rope_scaling"]) and scaling.kind != "longrope":
        f.refuse("rope_scaling.rope_type", scaling.kind, "'default' or 'longrope'")
    # Fields of the publisher's own code, which ``transformers`` does not read.
    f.only("lm_head_bias", False)
    f.only("full_attn_mod", 1)
    f.only("interpolate_factor", 1)
    f.take("original_max_position_embeddings")  # it has no effect without LongRoPE
    return found | {
        "window": f.take("sliding_window", None),
        "parts": BlockParts(rope_share=rope_field(f, "partial_rotary_factor", 1.0)),
    }


def _write(c: TransformerConfig) -> dict[str, Any]:
    raw, scaling = write_silu(c), c.rope_scaling
    original = scaling.original_seq_len if scaling else c.max_seq_len
    if scaling and scaling.amplitude is None and scaling.factor == c.max_seq_len / original:
        # These values are the defaults, and ``transformers`` 4 rejects any further field.
        lists = {"short_factor": scaling.short_factors, "long_factor": scaling.long_factors}
        raw["rope_scaling"] = {"type": scaling.kind, **lists}
    return raw | {
        "original_max_position_embeddings": original,
        "partial_rotary_factor": c.parts.rope_share,
        "sliding_window": c.window if all(c.has_window) else None,
    }


def _block(stack: Stack) -> Tensors:
    qkv_paths = [("attention", name, "kernel") for name in ("query", "key", "value")]
    gate_up_paths = [("mlp", name, "kernel") for name in ("gate", "up")]
    found = side_by_side(block(stack), f"{LAYER}self_attn.qkv_proj.weight", *qkv_paths)
    return side_by_side(found, f"{LAYER}mlp.gate_up_proj.weight", *gate_up_paths)


PHI3 = Family(
    "phi3",
    "Phi3ForCausalLM",
    _read,
    _write,
    _block,
    defaults={
        "max_position_embeddings": 4096,
        "original_max_position_embeddings": 4096,
        "rms_norm_eps": 1e-5,
    },
)
