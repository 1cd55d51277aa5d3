"""The checkpoint layout of Llama's modules, whose tensor names most model families share.

Each function returns a dict from a parameter's path in jdml's decoder to the name and layout of the
Hugging Face tensor that stores it. A ``Stack`` is a group of layers with the same structure.

In ``Stored(name, dims, order)``, ``dims`` is the shape in the checkpoint, and ``order`` gives the
stored dim for each dim of the parameter, so ``(1, 0)`` is a transpose.
"""

from jdml.models.transformer.config import TransformerConfig
from jdml.models.transformer.stacks import Stack
from jdml.weight_files.tensor_layout import Path, Stored, Tensors, linear, norm

LAYER = "model.layers.{layer}."


def ends(c: TransformerConfig) -> Tensors:
    """Maps the parameters outside the layers: the embedding, the final norm and the head."""
    table = Stored("model.embed_tokens.weight", (c.vocab_size, c.embed_dim))
    return {
        ("embed", "embedding"): table,
        **norm(("norm",), "model.norm", c.embed_dim),
        **linear(("head",), "lm_head", c.embed_dim, c.vocab_size),
    }


def block(stack: Stack) -> Tensors:
    """Maps one layer: its norms, its attention, and its MLP or Qwen-style experts."""
    c = stack.config
    return norms(c) | attention(stack) | (mlp(c) if c.num_experts is None else experts(c))


def norms(c: TransformerConfig) -> Tensors:
    """Maps a layer's norms; the pre-MLP norm has another name if the layer has post-norms."""
    names = {"attention_norm": "input_layernorm", "mlp_norm": "post_attention_layernorm"}
    if c.post_norms:
        names["mlp_norm"] = "pre_feedforward_layernorm"
        names = (names if c.parts.pre_norms else {}) | {
            "attention_post_norm": "post_attention_layernorm",
            "mlp_post_norm": "post_feedforward_layernorm",
        }
    tensors: Tensors = {}
    for role, name in names.items():
        tensors |= norm((role,), LAYER + name, c.embed_dim)
    return tensors


def attention(stack: Stack) -> Tensors:
    """Maps the projections and the query and key norms of ``self_attn``."""
    c, module = stack.config, f"{LAYER}self_attn."
    head_counts = {"query": c.num_heads}
    if stack.lender is None:  # otherwise the layers reuse another layer's keys and values
        head_counts |= dict.fromkeys(
            ["key"] if stack.keys_as_values else ["key", "value"], c.num_kv_heads
        )
    tensors: Tensors = {}
    for role, number in head_counts.items():
        heads = (number, c.head_dim)
        name = module + role[0]  # q, k or v
        is_gated = role == "query" and c.parts.attention_gate
        bias = c.biases != "none"
        outputs = (number, 2 * c.head_dim) if is_gated else heads
        tensors |= linear(("attention", role), f"{name}_proj", c.embed_dim, outputs, bias)
        if c.query_key_norm and role != "value":
            size = heads if c.parts.norm_across_heads else c.head_dim
            tensors |= norm(("attention", f"{role}_norm"), f"{name}_norm", size)
    heads, bias = (c.num_heads, c.head_dim), c.biases == "all"
    return tensors | linear(("attention", "out"), f"{module}o_proj", heads, c.embed_dim, bias)


def mlp(c: TransformerConfig, path: Path = ("mlp",), name: str = "mlp", width: int = 0) -> Tensors:
    """Maps a gated MLP whose hidden size is ``width``, or by default ``mlp_dim``."""
    embed, hidden, module = c.embed_dim, width or c.mlp_dim, f"{LAYER}{name}."
    return {
        **linear((*path, "gate"), f"{module}gate_proj", embed, hidden, c.bias),
        **linear((*path, "up"), f"{module}up_proj", embed, hidden, c.bias),
        **linear((*path, "down"), f"{module}down_proj", hidden, embed, c.bias),
    }


def experts(
    c: TransformerConfig,
    name: str = "mlp",
    kernels: tuple[str, str, str] = ("gate_proj", "up_proj", "down_proj"),
) -> Tensors:
    """Maps a mixture with separate tensors per expert; ``kernels`` names gate, up and down."""
    embed, hidden, module = c.embed_dim, c.mlp_dim, f"{LAYER}{name}."
    router = Stored(f"{module}gate.weight", (c.num_experts or 0, embed), (1, 0))
    tensors: Tensors = {("mlp", "router"): router}
    for role, kernel in zip(("gate", "up", "down"), kernels, strict=True):
        shape = (embed, hidden) if role == "down" else (hidden, embed)
        tensors["mlp", role] = Stored(f"{module}experts.{{expert}}.{kernel}.weight", shape, (1, 0))
    if c.shared_experts:
        tensors |= mlp(c, ("mlp", "shared"), f"{name}.shared_expert", c.shared_experts * hidden)
    if c.shared_gate:
        gate = Stored(f"{module}shared_expert_gate.weight", (1, embed), (1, 0))
        tensors["mlp", "shared_gate"] = gate
    return tensors


def fused_experts(c: TransformerConfig, name: str) -> Tensors:
    """Maps the kernels of all experts to ``gate_up_proj`` and ``down_proj`` in module ``name``."""
    number, embed, hidden = c.num_experts or 0, c.embed_dim, c.mlp_dim
    # The tensor is viewed as [experts, 2, hidden, embed]; part=(1, i) selects index i of dim 1.
    both, dims = f"{LAYER}{name}.gate_up_proj", (number, (2, hidden), embed)
    return {
        ("mlp", "gate"): Stored(both, dims, (0, 3, 2), part=(1, 0)),
        ("mlp", "up"): Stored(both, dims, (0, 3, 2), part=(1, 1)),
        ("mlp", "down"): Stored(f"{LAYER}{name}.down_proj", (number, embed, hidden), (0, 2, 1)),
    }
