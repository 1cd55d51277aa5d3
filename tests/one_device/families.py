"""What the published families change in the small decoder of ``draws.py``.

Families that differ in a few independent fields share an entry. Patterns have short periods, so
that a stage of two or three layers begins inside one.
"""

from jdml.models.transformer.rotary import RopeScaling
from jdml.models.transformer.variants import (
    BlockParts,
    DeltaLayers,
    GlobalHeads,
    Multipliers,
    SharedKeys,
)

# Norms of narrower heads would amplify the rounding of each layer in the next.
NORMS = {"post_norms": True, "query_key_norm": True, "head_dim": 8}
GEMMA = NORMS | {"mlp": "geglu", "scale_embeddings": True}


def gemma3(has_experts):
    """With the caps of Gemma 2, and the layers without positions of SmolLM3."""
    return GEMMA | {
        "num_layers": 5,
        "norm": "rms_zero_centered",
        "window": 5,
        "window_layers": (True, False),
        "window_rope_base": 50.0,
        "rope_layers": (True, True, True, False),
        "attention_softcap": 5.0,
        "logit_softcap": 5.0,
    }


def olmo3(has_experts):
    """With the growing queries of Ministral 3."""
    return NORMS | {
        "num_layers": 4,
        "parts": BlockParts(pre_norms=False, norm_across_heads=True),
        "window": 5,
        "window_layers": (True, True, False),
        "window_rope_base": 10_000.0,
        "rope_scaling": RopeScaling(4.0, "yarn", original_seq_len=4, query_growth=0.3),
    }


def phi(has_experts):
    """With the multipliers of Granite. Some documents are long, others short."""
    factors = {"short_factors": (1.2,), "long_factors": (3.0,)}
    return {
        "parts": BlockParts(rope_share=0.5),
        "rope_scaling": RopeScaling(2.0, "longrope", original_seq_len=6, **factors),
        "multipliers": Multipliers(2.0, 0.5, 0.7),
    }


def gemma4(has_experts, **parts):
    dense = 8 if has_experts else None
    return GEMMA | {
        "num_layers": 3,
        "window": 5,
        "window_layers": (True, True, False),
        "window_rope_base": 50.0,
        "rope_scaling": RopeScaling(1.0, "proportional", share=0.5),
        "global_heads": GlobalHeads(12, 2, keys_as_values=True),
        "parts": BlockParts(value_norm=True, output_scale=True, dense_mlp_dim=dense, **parts),
        "shared_experts": 0,
    }


def small_gemma4(has_experts):
    """Each layer has token vectors, and the second stage uses the keys of the first."""
    return gemma4(has_experts, layer_embed_dim=4) | {
        "num_layers": 5,
        "window_layers": (True, True, False, True, False),
        "shared_keys": SharedKeys(2, 2),
    }


def qwen3_5(has_experts):
    return {
        "num_layers": 3,
        "norm": "rms_zero_centered",
        "query_key_norm": True,
        "window": None,
        "parts": BlockParts(rope_share=0.5, attention_gate=True),
        "delta": DeltaLayers((True, False), key_heads=2, value_heads=4, key_dim=4, value_dim=4),
        "attention": "auto",  # the others are refused with the configuration
        "seq_order": "contiguous",
    } | ({"shared_experts": 1, "shared_gate": True} if has_experts else {})


FAMILIES = {one.__name__: one for one in (gemma3, olmo3, phi, gemma4, small_gemma4, qwen3_5)}

WITHOUT_STAGES = {
    "gemma4": {"num_layers": 2, "window_layers": (True, False)},
    "qwen3_5": {"num_layers": 2},
}
"""Without a pipeline, one layer of each kind is enough."""
