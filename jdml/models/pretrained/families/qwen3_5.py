"""Converts the Hugging Face configuration and tensor names of Qwen3.5's text decoder.

Qwen3.5 interleaves gated delta-rule (linear attention) layers with gated full attention. It has a
dense and a mixture-of-experts variant.
"""

from typing import Any

from jdml.models.pretrained.families.common import (
    FULL,
    layers_of_type,
    read_attention_bias,
    read_silu,
    rope_field,
    write_routing,
    write_scaling,
    write_sizes,
)
from jdml.models.pretrained.families.family import Family
from jdml.models.pretrained.families.modules import LAYER, block
from jdml.models.pretrained.fields import Fields
from jdml.models.transformer.config import TransformerConfig
from jdml.models.transformer.stacks import Stack
from jdml.models.transformer.variants import BlockParts, DeltaLayers
from jdml.weight_files.tensor_layout import Stored, Tensors, linear, side_by_side

_LINEAR = "linear_attention"
_NEEDS = "llama.cpp's converter needs --no-mtp for this model, which has no mtp tensors."
# Maps each field of DeltaLayers to its name in Hugging Face's configuration.
_DELTA = {
    "key_heads": "linear_num_key_heads",
    "value_heads": "linear_num_value_heads",
    "key_dim": "linear_key_head_dim",
    "value_dim": "linear_value_head_dim",
    "convolution": "linear_conv_kernel_dim",
}
_DEFAULTS = {name: getattr(DeltaLayers, own) for own, name in _DELTA.items()} | {
    "vocab_size": 248_320,
    "num_attention_heads": 16,
    "head_dim": 256,
}


def _read(f: Fields) -> dict[str, Any]:
    """Converts Hugging Face's configuration to arguments of ``TransformerConfig``."""
    # Multimodal RoPE splits its frequencies among time, height and width. These three positions are
    # equal for a text token, so the split has no effect.
    sections = ("mrope_section", "mrope_interleaved")
    for name in sections:
        f.take(name, None)
    common = read_silu(f, own=("partial_rotary_factor", *sections)) | read_attention_bias(f)
    # Fields for other programs, which ``transformers`` does not read.
    f.only("attn_output_gate", True)
    f.only("output_gate_type", "swish", "silu")
    f.only("mlp_only_layers", [])
    for name in ("mamba_ssm_dtype", "mtp_num_hidden_layers", "mtp_use_dedicated_embeddings"):
        f.take(name, None)
    sizes = {own: f.take(name) for own, name in _DELTA.items()}
    share = rope_field(f, "partial_rotary_factor", 0.25)
    return common | {
        "norm": "rms_zero_centered",
        "query_key_norm": True,
        "parts": BlockParts(rope_share=share, attention_gate=True),
        "delta": DeltaLayers(_delta_layers(f, common["num_layers"]), **sizes),
    }


def _delta_layers(f: Fields, num_layers: int) -> tuple[bool, ...]:
    """Returns the repeating pattern of layers, with True for each delta-rule layer."""
    every = f.take("full_attention_interval", 4)
    if listed := layers_of_type(f, _LINEAR, num_layers):
        return listed
    if not isinstance(every, int) or every < 1:
        f.refuse("full_attention_interval", every, "a positive integer")
    return (True,) * (every - 1) + (False,)


def _write(c: TransformerConfig) -> dict[str, Any]:
    """Converts a ``TransformerConfig`` to Hugging Face's configuration."""
    rope = write_scaling(c.rope_scaling) or {"rope_type": "default"}
    rope |= {"rope_theta": c.rope_base, "partial_rotary_factor": c.parts.rope_share}
    # Other programs need the number of frequencies for time, height and width, which alternate.
    sections = [len(range(n, c.rope_dim // 2, 3)) for n in range(3)]
    rope |= {"mrope_section": sections, "mrope_interleaved": True}
    return write_sizes(c) | {
        "hidden_act": "silu",
        "layer_types": [_LINEAR if has else FULL for has in c.has_delta],
        "rope_parameters": rope,
        **{name: getattr(c.delta or DeltaLayers, own) for own, name in _DELTA.items()},
    }


def _read_mixture(f: Fields) -> dict[str, Any]:
    f.only("norm_topk_prob", True)
    shared, width = (
        f.take("shared_expert_intermediate_size", 512),
        f.take("moe_intermediate_size", 512),
    )
    if shared % width or not shared:
        f.refuse("shared_expert_intermediate_size", shared, f"a multiple of {width}")
    return _read(f) | {
        "mlp_dim": width,
        "num_experts": f.take("num_experts", 256),
        "experts_per_token": f.take("num_experts_per_tok", 8),
        "balance_weight": f.take("router_aux_loss_coef", 0.001),
        "shared_experts": shared // width,
        "shared_gate": True,
    }


def _write_mixture(c: TransformerConfig) -> dict[str, Any]:
    raw = _write(c) | write_routing(c)
    return {
        "moe_intermediate_size": raw.pop("intermediate_size"),
        "num_experts": c.num_experts,
        "shared_expert_intermediate_size": c.shared_experts * c.mlp_dim,
        **raw,
    }


def _block(stack: Stack) -> Tensors:
    if stack.mixer == "attention":
        return block(stack)
    others = {path: x for path, x in block(stack).items() if path[0] != "attention"}
    return others | _delta(stack.config)


def _delta(c: TransformerConfig) -> Tensors:
    """Returns the tensor layout of a delta-rule layer, which fuses query, key and value."""
    assert c.delta is not None
    sizes, embed, module = c.delta, c.embed_dim, f"{LAYER}linear_attn."
    heads, qkv_sizes = (
        sizes.value_heads,
        {"query": sizes.keys, "key": sizes.keys, "value": sizes.values},
    )
    tensors: Tensors = {
        **linear(("delta", "strength"), f"{module}in_proj_b", embed, heads),
        **linear(("delta", "decay"), f"{module}in_proj_a", embed, heads),
        ("delta", "decay_log_scale"): Stored(f"{module}A_log", (heads,), is_wide=True),
        ("delta", "decay_bias"): Stored(f"{module}dt_bias", (heads,)),
        ("delta", "norm", "scale"): Stored(
            f"{module}norm.weight", (sizes.value_dim,), is_wide=True
        ),
        **linear(("delta", "output_gate"), f"{module}in_proj_z", embed, sizes.values),
        **linear(("delta", "out"), f"{module}out_proj", sizes.values, embed),
    }
    # The tensor names stay empty here; side_by_side fills in the names of the fused tensors.
    for name, outputs in qkv_sizes.items():
        tensors |= linear(("delta", name), "", embed, outputs)
        # A depthwise convolution is stored as [channels, 1, width].
        tensors["delta", f"{name}_filter"] = Stored(
            "", (outputs, 1, sizes.convolution), (3, 0, 1), (2, 0)
        )
    kernels = [("delta", name, "kernel") for name in qkv_sizes]
    filters = [("delta", f"{name}_filter") for name in qkv_sizes]
    tensors = side_by_side(tensors, f"{module}in_proj_qkv.weight", *kernels)
    return side_by_side(tensors, f"{module}conv1d.weight", *filters)


QWEN3_5 = Family(
    "qwen3_5_text",
    "Qwen3_5ForCausalLM",
    _read,
    _write,
    _block,
    defaults=_DEFAULTS
    | {"hidden_size": 4096, "intermediate_size": 12_288}
    | {"num_hidden_layers": 32, "num_key_value_heads": 4},
    part_of="qwen3_5",
    needs=_NEEDS,
)
QWEN3_5_MOE = Family(
    "qwen3_5_moe_text",
    "Qwen3_5MoeForCausalLM",
    _read_mixture,
    _write_mixture,
    _block,
    defaults=_DEFAULTS
    | {"hidden_size": 2048, "intermediate_size": None}
    | {"num_hidden_layers": 40, "num_key_value_heads": 2},
    part_of="qwen3_5_moe",
    needs=_NEEDS,
)
