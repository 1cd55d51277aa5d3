"""Converts the Hugging Face configurations of Qwen2, 2.5 and 3, both dense and with experts.

The ``_read_*`` functions turn the fields of ``config.json`` into arguments of
``TransformerConfig``, and ``_write_*`` do the reverse. ``f.take(name, default)`` also marks a field
as handled, so it is called for ignored fields too. ``f.only`` rejects unsupported values.
"""

from typing import Any

from jdml.models.pretrained.families.common import (
    read_attention_bias,
    read_silu,
    read_windows,
    write_routing,
    write_silu,
    write_windows,
)
from jdml.models.pretrained.families.family import Family
from jdml.models.pretrained.fields import Fields
from jdml.models.transformer.config import TransformerConfig


def _window(f: Fields) -> int | None:
    size = f.take("sliding_window", 4096)
    return size if f.take("use_sliding_window", False) else None


def _read_dense(f: Fields) -> dict[str, Any]:
    config = read_silu(f)
    first_windowed = f.take("max_window_layers", 28)
    return config | read_windows(f, _window(f), config["num_layers"], lambda n: n >= first_windowed)


def _write_dense(c: TransformerConfig) -> dict[str, Any]:
    return write_silu(c) | write_windows(c) | {"use_sliding_window": any(c.has_window)}


def _read_qwen2(f: Fields) -> dict[str, Any]:
    return _read_dense(f) | {"attention_bias": "qkv"}


def _read_qwen3(f: Fields) -> dict[str, Any]:
    f.take("use_qk_norm", None)  # this family always has these norms
    return _read_dense(f) | read_attention_bias(f) | {"query_key_norm": True}


def _read_mixture(f: Fields, experts: int) -> dict[str, Any]:
    """Reads the mixture-of-experts fields; every layer must have experts."""
    f.only("decoder_sparse_step", 1, default=1)
    f.only("mlp_only_layers", [], default=None)
    number = f.take("num_local_experts", None) or f.take("num_experts", experts)
    f.take("num_experts", None)
    return {
        "num_experts": number,
        "experts_per_token": f.take("num_experts_per_tok", 8),
        "mlp_dim": f.take("moe_intermediate_size", 768),
        "balance_weight": f.take("router_aux_loss_coef", 0.001),
        "router": "top_k_then_softmax" if f.take("norm_topk_prob", False) else "softmax_then_top_k",
    }


def _write_mixture(c: TransformerConfig) -> dict[str, Any]:
    return (
        _write_dense(c)
        | write_routing(c)
        | {
            "num_experts": c.num_experts,
            "moe_intermediate_size": c.mlp_dim,
            "norm_topk_prob": c.router == "top_k_then_softmax",
            "decoder_sparse_step": 1,
            "mlp_only_layers": [],
        }
    )


def _read_qwen2_moe(f: Fields) -> dict[str, Any]:
    config = read_silu(f) | _read_mixture(f, experts=60)
    end = f.take("max_window_layers", 28)
    config |= read_windows(f, _window(f), config["num_layers"], lambda n: n % 2 == 0 and n < end)
    shared, width = f.take("shared_expert_intermediate_size", 5632), config["mlp_dim"]
    if shared % width:
        f.refuse("shared_expert_intermediate_size", shared, f"a multiple of {width}")
    return config | {
        "attention_bias": "qkv" if f.take("qkv_bias", True) else "none",
        "shared_experts": shared // width,
        "shared_gate": shared > 0,
    }


def _write_qwen2_moe(c: TransformerConfig) -> dict[str, Any]:
    return _write_mixture(c) | {
        "qkv_bias": c.biases == "qkv",
        "shared_expert_intermediate_size": c.shared_experts * c.mlp_dim,
    }


def _read_qwen3_moe(f: Fields) -> dict[str, Any]:
    f.take("max_window_layers", None)
    f.take("use_qk_norm", None)  # this family always has these norms
    config = read_silu(f) | _read_mixture(f, experts=128) | read_attention_bias(f)
    config |= read_windows(f, _window(f), config["num_layers"], lambda n: True)
    return config | {"query_key_norm": True}


def _write_qwen3_moe(c: TransformerConfig) -> dict[str, Any]:
    return {name: x for name, x in _write_mixture(c).items() if name != "layer_types"}


QWEN2 = Family(
    "qwen2", "Qwen2ForCausalLM", _read_qwen2, _write_dense, defaults={"num_key_value_heads": 32}
)
QWEN3 = Family(
    "qwen3",
    "Qwen3ForCausalLM",
    _read_qwen3,
    _write_dense,
    defaults={"num_key_value_heads": 32, "head_dim": 128},
)
QWEN2_MOE = Family(
    "qwen2_moe",
    "Qwen2MoeForCausalLM",
    _read_qwen2_moe,
    _write_qwen2_moe,
    defaults={"num_key_value_heads": 16, "num_experts_per_tok": 4},
)
QWEN3_MOE = Family(
    "qwen3_moe",
    "Qwen3MoeForCausalLM",
    _read_qwen3_moe,
    _write_qwen3_moe,
    defaults={"num_key_value_heads": 4},
)
