"""Converts the Hugging Face configurations and tensor names of Mistral's models.

These are Mistral, Ministral (sliding windows in some layers), Ministral 3 (YaRN) and Mixtral
(mixture of experts).
"""

import dataclasses
import math
from typing import Any

from jdml.models.pretrained.families.common import (
    read_silu,
    read_windows,
    rope_field,
    write_routing,
    write_silu,
    write_windows,
)
from jdml.models.pretrained.families.family import Family
from jdml.models.pretrained.families.modules import attention, experts, norms
from jdml.models.pretrained.fields import Fields
from jdml.models.transformer.config import TransformerConfig
from jdml.models.transformer.stacks import Stack
from jdml.weight_files.tensor_layout import Tensors


def _read_mistral(f: Fields) -> dict[str, Any]:
    settings = read_silu(f)
    return settings | read_windows(
        f, f.take("sliding_window", None), settings["num_layers"], lambda n: True
    )


def _write_mistral(c: TransformerConfig) -> dict[str, Any]:
    return write_silu(c) | {"sliding_window": c.window if all(c.has_window) else None}


def _write_ministral(c: TransformerConfig) -> dict[str, Any]:
    return write_silu(c) | write_windows(c)


def _read_ministral3(f: Fields) -> dict[str, Any]:
    settings = read_silu(f, own=(_GROWTH, "max_position_embeddings"))
    growth, scaling = rope_field(f, _GROWTH, 0.0), settings["rope_scaling"]
    if scaling is None or scaling.kind != "yarn":
        f.refuse("rope_parameters.rope_type", scaling.kind if scaling else "default", "'yarn'")
    return settings | {
        "rope_scaling": dataclasses.replace(scaling, query_growth=growth),
        "window": f.take("sliding_window", None),
    }


def _write_ministral3(c: TransformerConfig) -> dict[str, Any]:
    raw = _write_mistral(c)
    growth = {_GROWTH: c.rope_scaling.query_growth if c.rope_scaling else 0.0}
    rope = (raw.pop("rope_scaling") or {}) | growth | {"rope_theta": raw.pop("rope_theta")}
    # llama.cpp reads YaRN's amplitude only from these two fields; see ``common._scaling``.
    rope |= {"mscale": 1.0, "mscale_all_dim": 0.0}
    stretch = 0.1 * math.log(max(rope.get("factor", 1), 1))
    if stretch and (amplitude := rope.pop("attention_factor", None)):
        # Solves amplitude = (1 + stretch) / (1 + stretch * mscale_all_dim).
        rope["mscale_all_dim"] = ((1 + stretch) / amplitude - 1) / stretch
    return raw | {"rope_parameters": rope}


def _read_mixtral(f: Fields) -> dict[str, Any]:
    f.take("layer_types", None)  # ``transformers`` gives all layers of this family the same window
    return read_silu(f) | {
        "window": f.take("sliding_window", None),
        "num_experts": f.take("num_local_experts", 8),
        "experts_per_token": f.take("num_experts_per_tok", 2),
        "balance_weight": f.take("router_aux_loss_coef", 0.001),
    }


def _write_mixtral(c: TransformerConfig) -> dict[str, Any]:
    return _write_mistral(c) | write_routing(c) | {"num_local_experts": c.num_experts}


def _mixtral_block(stack: Stack) -> Tensors:
    c = stack.config
    return norms(c) | attention(stack) | experts(c, "block_sparse_moe", ("w1", "w3", "w2"))


_GROWTH = "llama_4_scaling_beta"
_DEFAULTS = {"num_key_value_heads": 8, "sliding_window": 4096}

MISTRAL = Family("mistral", "MistralForCausalLM", _read_mistral, _write_mistral, defaults=_DEFAULTS)
MINISTRAL = Family(
    "ministral", "MinistralForCausalLM", _read_mistral, _write_ministral, defaults=_DEFAULTS
)
MINISTRAL3 = Family(
    "ministral3",
    "Ministral3ForCausalLM",
    _read_ministral3,
    _write_ministral3,
    defaults={
        "num_key_value_heads": 8,
        "head_dim": 128,
        "rms_norm_eps": 1e-5,
        "max_position_embeddings": 262_144,
    },
    part_of="mistral3",
)
MIXTRAL = Family(
    "mixtral",
    "MixtralForCausalLM",
    _read_mixtral,
    _write_mixtral,
    _mixtral_block,
    defaults={"num_key_value_heads": 8, "rms_norm_eps": 1e-5, "rope_theta": 1_000_000.0},
)
