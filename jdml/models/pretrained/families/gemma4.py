"""Converts the Hugging Face configuration and tensor names of Gemma 4's text decoder.

The variant Gemma 4 Unified has neither experts nor per-layer embeddings.

The ``_read`` functions turn the fields of ``config.json`` into arguments of ``TransformerConfig``,
and the ``_write`` functions do the reverse.
"""

import dataclasses
from typing import Any

from jdml.models.pretrained.families.common import (
    FULL,
    SLIDING,
    read_windows,
    write_sizes,
    write_tables,
    write_windows,
)
from jdml.models.pretrained.families.family import Family
from jdml.models.pretrained.families.gemma import read_gemma
from jdml.models.pretrained.families.modules import (
    LAYER,
    attention,
    ends,
    fused_experts,
    mlp,
    norms,
)
from jdml.models.pretrained.fields import Fields
from jdml.models.transformer.config import TransformerConfig
from jdml.models.transformer.stacks import Stack
from jdml.models.transformer.variants import BlockParts, GlobalHeads, SharedKeys
from jdml.weight_files.tensor_layout import Stored, Tensors, linear, norm

_DEFAULTS = {
    "vocab_size": 262_144,
    "hidden_size": 2304,
    "intermediate_size": 9216,
    "num_hidden_layers": 30,
    "num_attention_heads": 8,
    "num_key_value_heads": 4,
    "head_dim": 256,
    "tie_word_embeddings": True,
    "rope_parameters": {
        SLIDING: {"rope_theta": 10_000.0},
        FULL: {"rope_type": "proportional", "partial_rotary_factor": 0.25, "rope_theta": 1e6},
    },
}


def _read_unified(f: Fields) -> dict[str, Any]:
    f.only("use_bidirectional_attention", "vision", False)  # text is causal with these
    config = read_gemma(f)
    f.take("vocab_size_per_layer_input", None)  # it has no effect without embeddings per layer
    layers = config["num_layers"]
    # By default, every sixth layer has full attention, and the others a sliding window.
    config |= read_windows(f, f.take("sliding_window"), layers, lambda n: n % 6 != 5)
    # ``transformers`` always uses full attention in the last layer, regardless of the file.
    config["window_layers"] = (*config.get("window_layers", (False,) * layers)[:-1], False)
    num_shared_layers = f.take("num_kv_shared_layers", 0)
    mlp_factor = 1 + f.take("use_double_wide_mlp", False)  # 2 if set, else 1
    return config | {
        "query_key_norm": True,
        "attention_scale": 1.0,
        "parts": BlockParts(value_norm=True, output_scale=True),
        "global_heads": _global_heads(f, config),
        "shared_keys": SharedKeys(num_shared_layers, mlp_factor) if num_shared_layers else None,
    }


def _global_heads(f: Fields, found: dict[str, Any]) -> GlobalHeads:
    """Reads the head size and the number of key/value heads of the full-attention layers.

    Published files have two fields for them; later releases write ``per_layer_config`` instead.
    """
    as_values = bool(f.take("attention_k_eq_v", False))
    sliding = {"head_dim": found["head_dim"], "num_key_value_heads": found["num_kv_heads"]}
    full = sliding | {"head_dim": f.take("global_head_dim", 512)}
    # ``transformers`` only uses this number if keys serve as values.
    if (number := f.take("num_global_key_value_heads", None)) and as_values:
        full["num_key_value_heads"] = number
    if (table := f.take("per_layer_config", None)) is not None:
        given = {int(layer): sliding | fields for layer, fields in table.items()}
        # The last layer always has full attention, so it represents all such layers. ``len(full) >
        # 2`` means that ``per_layer_config`` overrides an unsupported field.
        full = given.get(found["num_layers"] - 1, sliding)
        for layer, has_window in enumerate(found["window_layers"]):
            if given.get(layer, sliding) != (sliding if has_window else full) or len(full) > 2:
                expected = f"the same {' and '.join(sliding)} for all layers without a window"
                f.refuse("per_layer_config", table, expected)
    return GlobalHeads(full["head_dim"], full["num_key_value_heads"], as_values)


def _read(f: Fields) -> dict[str, Any]:
    config = _read_unified(f)
    width, rows = f.take("hidden_size_per_layer_input"), f.take("vocab_size_per_layer_input")
    if width and rows != config["vocab_size"]:
        f.refuse("vocab_size_per_layer_input", rows, f"vocab_size={config['vocab_size']}")
    parts = dataclasses.replace(config["parts"], layer_embed_dim=width or None)
    expert_fields = {
        "num_experts": "num_experts",
        "experts_per_token": "top_k_experts",
        "mlp_dim": "moe_intermediate_size",
    }
    if not f.take("enable_moe_block", False):
        for name in expert_fields.values():
            f.take(name, None)
        return config | {"parts": parts}
    parts = dataclasses.replace(parts, dense_mlp_dim=config["mlp_dim"])
    # ``transformers`` trains this family without losses for the routers.
    config |= {"parts": parts, "balance_weight": 0.0, "z_weight": 0.0}
    return config | {field: f.take(name) for field, name in expert_fields.items()}


def _write_unified(c: TransformerConfig) -> dict[str, Any]:
    heads, shared = c.global_heads or GlobalHeads(c.head_dim, c.num_kv_heads), c.shared_keys
    raw = (
        write_sizes(c)
        | write_windows(c)
        | write_tables(c)
        | {
            "attention_k_eq_v": heads.keys_as_values,
            "final_logit_softcapping": c.logit_softcap,
            "global_head_dim": heads.head_dim,
            "hidden_activation": "gelu_pytorch_tanh",
            "num_global_key_value_heads": heads.num_kv_heads,
            "num_kv_shared_layers": shared.num_layers if shared else 0,
            "sliding_window": c.window or c.max_seq_len,
            "use_double_wide_mlp": bool(shared and shared.mlp_factor > 1),
        }
    )
    # Only ``per_layer_config`` can express this combination.
    if heads.num_kv_heads != c.num_kv_heads and not heads.keys_as_values:
        full = {"head_dim": heads.head_dim, "num_key_value_heads": heads.num_kv_heads}
        raw["per_layer_config"] = {str(n): full for n, has in enumerate(c.has_window) if not has}
    return raw


def _write(c: TransformerConfig) -> dict[str, Any]:
    raw = _write_unified(c) | {
        "enable_moe_block": c.num_experts is not None,
        "hidden_size_per_layer_input": c.parts.layer_embed_dim or 0,
        "vocab_size_per_layer_input": c.vocab_size,
    }
    if c.num_experts is None:  # some releases of llama.cpp's converter need the field even so
        return raw | {"moe_intermediate_size": None}
    return raw | {
        "intermediate_size": c.parts.dense_mlp_dim or c.mlp_dim,
        "moe_intermediate_size": c.mlp_dim,
        "num_experts": c.num_experts,
        "top_k_experts": c.experts_per_token,
    }


def _block(stack: Stack) -> Tensors:
    """Maps parameter paths to stored tensors, for a stack of identically shaped layers."""
    c, embed = stack.config, stack.config.embed_dim
    tensors = (
        norms(c) | attention(stack) | {("output", "scale"): Stored(f"{LAYER}layer_scalar", (1,))}
    )
    if width := c.parts.layer_embed_dim:
        tensors |= linear(("embedded", "into"), f"{LAYER}per_layer_input_gate", embed, width)
        tensors |= linear(("embedded", "back"), f"{LAYER}per_layer_projection", width, embed)
        tensors |= norm(("embedded", "norm"), f"{LAYER}post_per_layer_input_norm", embed)
    if c.num_experts is None:
        return tensors | mlp(c)
    # In a layer with experts, the usual pre-MLP norm applies only to the dense MLP.
    tensors["mlp", "shared_norm", "scale"] = tensors.pop(("mlp_norm", "scale"))
    return tensors | {
        **mlp(c, ("mlp", "shared"), width=c.parts.dense_mlp_dim or 0),
        **fused_experts(c, "experts"),
        **norm(("mlp", "shared_post_norm"), f"{LAYER}post_feedforward_layernorm_1", embed),
        **norm(("mlp", "routed_norm"), f"{LAYER}pre_feedforward_layernorm_2", embed),
        **norm(("mlp", "routed_post_norm"), f"{LAYER}post_feedforward_layernorm_2", embed),
        ("mlp", "router"): Stored(f"{LAYER}router.proj.weight", (c.num_experts, embed), (1, 0)),
        ("mlp", "router_norm", "scale"): Stored(f"{LAYER}router.scale", (embed,)),
        ("mlp", "factors", "scale"): Stored(f"{LAYER}router.per_expert_scale", (c.num_experts,)),
    }


def _ends(c: TransformerConfig) -> Tensors:
    """Maps the paths of the parameters outside the layers to stored tensors."""
    if not (width := c.parts.layer_embed_dim):
        return ends(c)
    size, root = c.num_layers * width, "layer_embed"
    table = Stored("model.embed_tokens_per_layer.weight", (c.vocab_size, size))
    return ends(c) | {
        (root, "table", "embedding"): table,
        **linear((root, "projection"), "model.per_layer_model_projection", c.embed_dim, size),
        **norm((root, "norm"), "model.per_layer_projection_norm", width),
    }


def _unused(c: TransformerConfig) -> str | None:
    """Returns a regex for the key and value tensors of layers that reuse another layer's KV."""
    layers = [str(n) for stack in c.stacks if stack.lender for n in stack.layers]
    return rf"layers\.({'|'.join(layers)})\.self_attn\.[kv]_(proj|norm)\." if layers else None


GEMMA4 = Family(
    "gemma4_text",
    "Gemma4ForCausalLM",
    _read,
    _write,
    _block,
    _ends,
    defaults=_DEFAULTS
    | {
        "max_position_embeddings": 131_072,
        "sliding_window": 512,
        "hidden_size_per_layer_input": 256,
        "vocab_size_per_layer_input": 262_144,
    },
    part_of="gemma4",
    unused=_unused,
)
GEMMA4_UNIFIED = Family(
    "gemma4_unified_text",
    "Gemma4UnifiedForCausalLM",
    _read_unified,
    _write_unified,
    _block,
    defaults=_DEFAULTS | {"max_position_embeddings": 262_144, "sliding_window": 1024},
    part_of="gemma4_unified",
    unused=_unused,
    needs="llama.cpp's converter supports this family only as the full multimodal model.",
)
