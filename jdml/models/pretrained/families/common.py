"""Fields of ``config.json`` that most families share."""

from collections.abc import Callable, Collection
from typing import Any

from jdml.models.pretrained.families.rope import FULL, SLIDING, read_rope, write_scaling
from jdml.models.pretrained.fields import Fields
from jdml.models.transformer.config import TransformerConfig


def read_decoder(f: Fields, own: Collection[str] = ()) -> dict[str, Any]:
    """The fields that all families except GPT-2 have in common; ``own``: see ``read_rope``."""
    heads, embed = f.take("num_attention_heads"), f.take("hidden_size")
    found = {
        "vocab_size": f.take("vocab_size"),
        "num_layers": f.take("num_hidden_layers"),
        "embed_dim": embed,
        "num_heads": heads,
        "num_kv_heads": f.take("num_key_value_heads", None) or heads,
        "head_dim": f.take("head_dim", None) or embed // heads,
        "mlp_dim": f.take("intermediate_size"),
        "max_seq_len": f.take("max_position_embeddings", 32_768),
        "norm_epsilon": f.take("rms_norm_eps", 1e-6),
        "tie_embeddings": f.take("tie_word_embeddings", False),
    }
    return found | read_rope(f, found["max_seq_len"], own)


def read_silu(f: Fields, own: Collection[str] = ()) -> dict[str, Any]:
    """``read_decoder`` of a family with SwiGLU."""
    f.only("hidden_act", "silu", "swish", default="silu")
    return read_decoder(f, own)


def layers_of_type(f: Fields, kind: str, num_layers: int) -> tuple[bool, ...] | None:
    """Which entries of ``layer_types`` are this and not full attention; None without the field."""
    kinds = f.take("layer_types", None)
    if kinds is None:
        return None
    if set(kinds) - {FULL, kind}:
        f.refuse("layer_types", sorted(set(kinds)), f"{FULL!r} and {kind!r}")
    if len(kinds) != num_layers:
        f.refuse("layer_types", f"{len(kinds)} entries", f"num_hidden_layers={num_layers}")
    return tuple(own == kind for own in kinds)


def read_windows(
    f: Fields, size: int | None, num_layers: int, default: Callable[[int], bool]
) -> dict[str, Any]:
    """The layers with a sliding window, from ``layer_types`` or the default of the family."""
    has = layers_of_type(f, SLIDING, num_layers) or tuple(map(default, range(num_layers)))
    if not size or not any(has):
        return {"window": None}
    return {"window": size, "window_layers": has}


def read_attention_bias(f: Fields) -> dict[str, Any]:
    """The field ``attention_bias``, which stands for all four projections."""
    return {"attention_bias": "all" if f.take("attention_bias", False) else "none"}


def write_sizes(c: TransformerConfig) -> dict[str, Any]:
    """The inverse of ``read_decoder``, without rotary positions."""
    return {
        "attention_bias": c.biases == "all",
        "head_dim": c.head_dim,
        "hidden_size": c.embed_dim,
        "intermediate_size": c.mlp_dim,
        "max_position_embeddings": c.max_seq_len,
        "num_attention_heads": c.num_heads,
        "num_hidden_layers": c.num_layers,
        "num_key_value_heads": c.num_kv_heads,
        "rms_norm_eps": c.norm_epsilon,
    }


def write_silu(c: TransformerConfig) -> dict[str, Any]:
    """The inverse of ``read_silu``, in the form that old and new releases read."""
    rope = {"rope_theta": c.rope_base, "rope_scaling": write_scaling(c.rope_scaling)}
    return write_sizes(c) | rope | {"hidden_act": "silu"}


def write_windows(c: TransformerConfig) -> dict[str, Any]:
    """The inverse of ``read_windows``."""
    kinds = [SLIDING if has else FULL for has in c.has_window]
    return {"layer_types": kinds, "sliding_window": c.window}


def write_routing(c: TransformerConfig) -> dict[str, Any]:
    """The fields that the mixtures of Mistral and Qwen share."""
    return {"num_experts_per_tok": c.experts_per_token, "router_aux_loss_coef": c.balance_weight}
