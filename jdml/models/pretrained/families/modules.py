"""The tensors of Llama's modules, whose names most families share."""

from jdml.models.transformer.config import TransformerConfig
from jdml.models.transformer.stacks import Stack
from jdml.weight_files.tensor_layout import Path, Stored, Tensors, linear, norm

LAYER = "model.layers.{layer}."


def ends(c: TransformerConfig) -> Tensors:
    """Embedding, last norm and head."""
    table = Stored("model.embed_tokens.weight", (c.vocab_size, c.embed_dim))
    return {
        ("embed", "embedding"): table,
        **norm(("norm",), "model.norm", c.embed_dim),
        **linear(("head",), "lm_head", c.embed_dim, c.vocab_size),
    }


def block(stack: Stack) -> Tensors:
    """Norms, attention, and the MLP or Qwen's experts."""
    c = stack.config
    return norms(c) | attention(stack) | (mlp(c) if c.num_experts is None else experts(c))


def norms(c: TransformerConfig) -> Tensors:
    """The norms of a layer; the name of the one before the MLP depends on the others."""
    names = {"attention_norm": "input_layernorm", "mlp_norm": "post_attention_layernorm"}
    if c.post_norms:
        names["mlp_norm"] = "pre_feedforward_layernorm"
        names = (names if c.parts.pre_norms else {}) | {
            "attention_post_norm": "post_attention_layernorm",
            "mlp_post_norm": "post_feedforward_layernorm",
        }
    found: Tensors = {}
    for own, name in names.items():
        found |= norm((own,), LAYER + name, c.embed_dim)
    return found


def attention(stack: Stack) -> Tensors:
    """``self_attn``, with the projections and norms that the stack has."""
    c, module = stack.config, f"{LAYER}self_attn."
    into = {"query": c.num_heads}
    if stack.lender is None:
        into |= dict.fromkeys(["key"] if stack.keys_as_values else ["key", "value"], c.num_kv_heads)
    found: Tensors = {}
    for own, number in into.items():
        heads, name = (number, c.head_dim), module + own[0]
        is_gated, bias = own == "query" and c.parts.attention_gate, c.biases != "none"
        outputs = (number, 2 * c.head_dim) if is_gated else heads
        found |= linear(("attention", own), f"{name}_proj", c.embed_dim, outputs, bias)
        if c.query_key_norm and own != "value":
            size = heads if c.parts.norm_across_heads else c.head_dim
            found |= norm(("attention", f"{own}_norm"), f"{name}_norm", size)
    heads, bias = (c.num_heads, c.head_dim), c.biases == "all"
    return found | linear(("attention", "out"), f"{module}o_proj", heads, c.embed_dim, bias)


def mlp(c: TransformerConfig, path: Path = ("mlp",), name: str = "mlp", width: int = 0) -> Tensors:
    """A gated MLP, which is ``width`` or ``mlp_dim`` wide."""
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
    """A mixture with tensors for each expert; ``kernels``: the names of gate, up and down."""
    embed, hidden, module = c.embed_dim, c.mlp_dim, f"{LAYER}{name}."
    router = Stored(f"{module}gate.weight", (c.num_experts or 0, embed), (1, 0))
    found: Tensors = {("mlp", "router"): router}
    for own, kernel in zip(("gate", "up", "down"), kernels, strict=True):
        shape = (embed, hidden) if own == "down" else (hidden, embed)
        found["mlp", own] = Stored(f"{module}experts.{{expert}}.{kernel}.weight", shape, (1, 0))
    if c.shared_experts:
        found |= mlp(c, ("mlp", "shared"), f"{name}.shared_expert", c.shared_experts * hidden)
    if c.shared_gate:
        gate = Stored(f"{module}shared_expert_gate.weight", (1, embed), (1, 0))
        found["mlp", "shared_gate"] = gate
    return found


def fused_experts(c: TransformerConfig, name: str) -> Tensors:
    """The kernels of all experts, as ``gate_up_proj`` and ``down_proj`` of the module ``name``."""
    number, embed, hidden = c.num_experts or 0, c.embed_dim, c.mlp_dim
    both, dims = f"{LAYER}{name}.gate_up_proj", (number, (2, hidden), embed)
    return {
        ("mlp", "gate"): Stored(both, dims, (0, 3, 2), part=(1, 0)),
        ("mlp", "up"): Stored(both, dims, (0, 3, 2), part=(1, 1)),
        ("mlp", "down"): Stored(f"{LAYER}{name}.down_proj", (number, embed, hidden), (0, 2, 1)),
    }
