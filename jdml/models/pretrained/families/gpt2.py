"""Converts the Hugging Face configuration and tensor names of GPT-2.

GPT-2's linear layers store ``[in, out]``, and one of them fuses queries, keys and values.
"""

from typing import Any

from jdml.models.pretrained.families.family import Family
from jdml.models.pretrained.fields import Fields
from jdml.models.transformer.config import TransformerConfig
from jdml.models.transformer.stacks import Stack
from jdml.weight_files.tensor_layout import Dim, Path, Stored, Tensors, linear


def _read(f: Fields) -> dict[str, Any]:
    heads, embed = f.take("n_head"), f.take("n_embd")
    f.only("activation_function", "gelu_new", "gelu_pytorch_tanh", default="gelu_new")
    f.only("scale_attn_weights", True, default=True)
    f.only("scale_attn_by_inverse_layer_idx", False)
    f.only("add_cross_attention", False)
    return {
        "vocab_size": f.take("vocab_size"),
        "num_layers": f.take("n_layer"),
        "embed_dim": embed,
        "num_heads": heads,
        "num_kv_heads": heads,
        "head_dim": embed // heads,
        "mlp_dim": f.take("n_inner", None) or 4 * embed,
        "max_seq_len": f.take("n_positions", 1024),
        "norm_epsilon": f.take("layer_norm_epsilon", 1e-5),
        "tie_embeddings": f.take("tie_word_embeddings", True),
        "norm": "layer",
        "positions": "learned",
        "mlp": "gelu",
        "bias": True,
    }


def _write(c: TransformerConfig) -> dict[str, Any]:
    return {
        "activation_function": "gelu_new",
        "layer_norm_epsilon": c.norm_epsilon,
        "n_ctx": c.max_seq_len,  # for llama.cpp's converter
        "n_embd": c.embed_dim,
        "n_head": c.num_heads,
        "n_inner": c.mlp_dim,
        "n_layer": c.num_layers,
        "n_positions": c.max_seq_len,
    }


def _norm(own: str, name: str, size: int) -> Tensors:
    return {
        (own, "scale"): Stored(f"{name}.weight", (size,)),
        (own, "bias"): Stored(f"{name}.bias", (size,)),
    }


def _conv1d(path: Path, name: str, inputs: Dim, outputs: Dim) -> Tensors:
    """Returns the tensors of a linear layer, which GPT-2 calls ``Conv1D``."""
    return {
        (*path, "kernel"): Stored(f"{name}.weight", (inputs, outputs)),
        (*path, "bias"): Stored(f"{name}.bias", (outputs,)),
    }


def _block(stack: Stack) -> Tensors:
    """Maps the paths of a layer's parameters to the checkpoint tensors that store them."""
    c, layer = stack.config, "transformer.h.{layer}."
    embed, heads = c.embed_dim, (c.num_heads, c.head_dim)
    tensors = _norm("attention_norm", f"{layer}ln_1", embed) | _norm(
        "mlp_norm", f"{layer}ln_2", embed
    )
    # `c_attn` fuses the three projections; `part=(dim, n)` selects one along the dim of size 3.
    for n, projection in enumerate(("query", "key", "value")):
        name = f"{layer}attn.c_attn"
        tensors["attention", projection, "kernel"] = Stored(
            f"{name}.weight", (embed, (3, *heads)), part=(1, n)
        )
        tensors["attention", projection, "bias"] = Stored(
            f"{name}.bias", ((3, *heads),), part=(0, n)
        )
    return {
        **tensors,
        **_conv1d(("attention", "out"), f"{layer}attn.c_proj", heads, embed),
        **_conv1d(("mlp", "up"), f"{layer}mlp.c_fc", embed, c.mlp_dim),
        **_conv1d(("mlp", "down"), f"{layer}mlp.c_proj", c.mlp_dim, embed),
    }


def _ends(c: TransformerConfig) -> Tensors:
    """Maps the parameters outside the layers to their checkpoint tensors."""
    return {
        ("embed", "embedding"): Stored("transformer.wte.weight", (c.vocab_size, c.embed_dim)),
        ("positions", "table"): Stored("transformer.wpe.weight", (c.max_seq_len, c.embed_dim)),
        **linear(("head",), "lm_head", c.embed_dim, c.vocab_size),
        **_norm("norm", "transformer.ln_f", c.embed_dim),
    }


GPT2 = Family("gpt2", "GPT2LMHeadModel", _read, _write, _block, _ends)
