"""Converts the Hugging Face configurations of Gemma 2 and of Gemma 3's text decoder."""

from typing import Any

from jdml.models.pretrained.families.common import (
    read_attention_bias,
    read_decoder,
    read_windows,
    write_silu,
    write_windows,
)
from jdml.models.pretrained.families.family import Family
from jdml.models.pretrained.fields import Fields
from jdml.models.transformer.config import TransformerConfig

_DEFAULTS = {
    "vocab_size": 256_000,
    "hidden_size": 2304,
    "intermediate_size": 9216,
    "num_hidden_layers": 26,
    "num_attention_heads": 8,
    "num_key_value_heads": 4,
    "head_dim": 256,
    "max_position_embeddings": 8192,
    "sliding_window": 4096,
    "query_pre_attn_scalar": 256,
    "tie_word_embeddings": True,
}


def read_gemma(f: Fields) -> dict[str, Any]:
    """The fields that Gemma 2, 3 and 4 share."""
    f.only("hidden_activation", "gelu_pytorch_tanh", "gelu_new", default="gelu_pytorch_tanh")
    f.take("hidden_act", None)  # ignored; the model uses ``hidden_activation``
    return (
        read_decoder(f)
        | read_attention_bias(f)
        | {
            "post_norms": True,
            "mlp": "geglu",
            "scale_embeddings": True,
            "logit_softcap": f.take("final_logit_softcapping", None),
        }
    )


def _read_gemma2_and_3(f: Fields) -> dict[str, Any]:
    """Reads the fields that Gemma 2 and 3 share."""
    f.only("use_bidirectional_attention", False)
    return read_gemma(f) | {
        "norm": "rms_zero_centered",
        "attention_scale": f.take("query_pre_attn_scalar") ** -0.5,
        "attention_softcap": f.take("attn_logit_softcapping", None),
    }


def _read_gemma2(f: Fields) -> dict[str, Any]:
    config = _read_gemma2_and_3(f)
    size = f.take("sliding_window")
    f.take("sliding_window_size", None)  # an earlier name, which ``transformers`` does not read
    return config | read_windows(f, size, config["num_layers"], lambda n: n % 2 == 0)


def _read_gemma3(f: Fields) -> dict[str, Any]:
    config = _read_gemma2_and_3(f)
    every = f.take("sliding_window_pattern", None) or f.take("_sliding_window_pattern", None) or 6
    windows = read_windows(
        f, f.take("sliding_window"), config["num_layers"], lambda n: (n + 1) % every != 0
    )
    return config | windows | {"query_key_norm": True}


def _write_gemma2(c: TransformerConfig) -> dict[str, Any]:
    scalar = c.head_dim if c.attention_scale is None else c.attention_scale**-2
    rounded = round(scalar)
    return (
        write_silu(c)
        | write_windows(c)
        | {
            "sliding_window": c.window or c.max_seq_len,
            "hidden_act": "gelu_pytorch_tanh",
            "hidden_activation": "gelu_pytorch_tanh",
            "query_pre_attn_scalar": rounded if abs(rounded - scalar) < 1e-6 * scalar else scalar,
            "attn_logit_softcapping": c.attention_softcap,
            "final_logit_softcapping": c.logit_softcap,
        }
    )


def _write_gemma3(c: TransformerConfig) -> dict[str, Any]:
    return _write_gemma2(c) | {"rope_local_base_freq": c.window_rope_base or c.rope_base}


GEMMA2 = Family(
    "gemma2",
    "Gemma2ForCausalLM",
    _read_gemma2,
    _write_gemma2,
    defaults=_DEFAULTS | {"attn_logit_softcapping": 50.0, "final_logit_softcapping": 30.0},
)
GEMMA3 = Family(
    "gemma3_text",
    "Gemma3ForCausalLM",
    _read_gemma3,
    _write_gemma3,
    defaults=_DEFAULTS
    | {
        "vocab_size": 262_208,
        "max_position_embeddings": 131_072,
        "rope_theta": 1_000_000.0,
        "rope_local_base_freq": 10_000.0,
    },
    part_of="gemma3",
)
