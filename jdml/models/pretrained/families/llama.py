"""Converts the Hugging Face configurations of Llama 2 to 3.3, SmolLM2 and SmolLM3.

SmolLM3 has some layers without rotary positions.
"""

from typing import Any

from jdml.models.pretrained.families.common import (
    read_attention_bias,
    read_silu,
    read_windows,
    write_silu,
    write_windows,
)
from jdml.models.pretrained.families.family import Family
from jdml.models.pretrained.fields import Fields
from jdml.models.transformer.config import TransformerConfig


def read_llama(f: Fields) -> dict[str, Any]:
    """Converts Llama's ``config.json`` fields to arguments of ``TransformerConfig``."""
    return read_silu(f) | read_attention_bias(f) | {"bias": f.take("mlp_bias", False)}


def write_llama(c: TransformerConfig) -> dict[str, Any]:
    """The inverse of ``read_llama``."""
    return write_silu(c) | {"mlp_bias": c.bias}


def _read_smollm3(f: Fields) -> dict[str, Any]:
    found = read_llama(f)
    layers, every = found["num_layers"], f.take("no_rope_layer_interval", 4)
    has_rope = f.take("no_rope_layers", None) or [(n + 1) % every != 0 for n in range(layers)]
    has_rope = tuple(bool(x) for x in has_rope[:layers])
    size = f.take("sliding_window", None) if f.take("use_sliding_window", False) else None
    f.take("sliding_window", None)
    f.take("max_window_layers", None)  # a field of Qwen, which this family does not read
    found |= read_windows(f, size, layers, lambda n: not has_rope[n])
    return found | {"rope_layers": has_rope}


def _write_smollm3(c: TransformerConfig) -> dict[str, Any]:
    has_rope = [int(x) for x in c.of_layers("rope_layers")]
    extra = {"use_sliding_window": any(c.has_window), "no_rope_layers": has_rope}
    return write_llama(c) | write_windows(c) | extra


LLAMA = Family(
    "llama", "LlamaForCausalLM", read_llama, write_llama, defaults={"max_position_embeddings": 2048}
)
SMOLLM3 = Family(
    "smollm3",
    "SmolLM3ForCausalLM",
    _read_smollm3,
    _write_smollm3,
    defaults={"tie_word_embeddings": True, "num_key_value_heads": 4, "rope_theta": 2_000_000.0},
)
