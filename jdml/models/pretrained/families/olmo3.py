"""Converts the Hugging Face configuration of OLMo 3.

OLMo 3 normalizes after attention and the MLP instead of before them, and its query and key norms
span all heads.
"""

from typing import Any

from jdml.models.pretrained.families.common import (
    read_attention_bias,
    read_silu,
    read_windows,
    write_silu,
    write_tables,
    write_windows,
)
from jdml.models.pretrained.families.family import Family
from jdml.models.pretrained.fields import Fields
from jdml.models.transformer.config import TransformerConfig
from jdml.models.transformer.variants import BlockParts


def _read(f: Fields) -> dict[str, Any]:
    found = read_silu(f) | read_attention_bias(f)
    found |= read_windows(f, f.take("sliding_window"), found["num_layers"], lambda n: n % 4 != 3)
    return found | {
        # Sliding-window layers never use RoPE scaling.
        "window_rope_base": found["window_rope_base"] or found["rope_base"],
        "post_norms": True,
        "query_key_norm": True,
        "parts": BlockParts(pre_norms=False, norm_across_heads=True),
    }


def _write(c: TransformerConfig) -> dict[str, Any]:
    # ``transformers`` 4 and Ollama only read the top-level RoPE fields. Release 5 needs
    # ``rope_parameters``, because it ignores a top-level ``rope_theta`` in sliding-window layers.
    return write_silu(c) | write_windows(c) | write_tables(c)


OLMO3 = Family(
    "olmo3",
    "Olmo3ForCausalLM",
    _read,
    _write,
    defaults={
        "max_position_embeddings": 2048,
        "rms_norm_eps": 1e-5,
        "rope_theta": 500_000.0,
        "sliding_window": 4096,
    },
)
