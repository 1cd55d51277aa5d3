"""Counts a decoder's parameters from its ``TransformerConfig``, without creating the model.

Each private function counts one submodule of a layer. A ``Stack`` is a group of identically shaped
layers; if it has a ``lender``, it reuses earlier keys and values and has no projections for them.
"""

from jdml.models.transformer.stacks import Config, Stack


def of_model(c: Config, experts: int | None) -> int:
    """Counts the model's parameters, including ``experts`` routed experts per layer.

    Pass the number of experts for the total count, or the experts per token for the active count.
    """
    tables = (1 if c.tie_embeddings else 2) * c.vocab_size
    tables += c.max_seq_len if c.positions == "learned" else 0
    total = of_blocks(c, experts) + tables * c.embed_dim + _norm(c)
    if width := c.parts.layer_embed_dim:
        total += (c.vocab_size + c.embed_dim) * c.num_layers * width + width
    return total


def of_blocks(c: Config, experts: int | None) -> int:
    """Counts the parameters of all layers, without embeddings, final norm and head."""
    return sum(len(stack.layers) * _block(stack, experts) for stack in c.stacks)


def _block(stack: Stack, experts: int | None) -> int:
    c, parts = stack.config, stack.config.parts
    # With a dense MLP beside the experts, ``_mlp`` counts the input norms instead.
    norms = 2 * (parts.pre_norms + c.post_norms) - (parts.pre_norms and bool(parts.dense_mlp_dim))
    mixer = _attention(stack) if stack.mixer == "attention" else _delta(c)
    total = mixer + _mlp(c, experts) + norms * _norm(c) + parts.output_scale
    if parts.layer_embed_dim:
        total += 2 * c.embed_dim * parts.layer_embed_dim + _norm(c)
    return total


def _norm(c: Config) -> int:
    return c.embed_dim * (2 if c.norm == "layer" and c.bias else 1)


def _attention(stack: Stack) -> int:
    c = stack.config
    kv_heads = 0 if stack.lender else c.num_kv_heads
    queries = c.num_heads * (1 + c.parts.attention_gate)
    into = c.head_dim * (queries + (1 if stack.keys_as_values else 2) * kv_heads)
    total = c.embed_dim * (into + c.num_heads * c.head_dim)
    total += (c.biases != "none") * into + (c.biases == "all") * c.embed_dim
    if c.query_key_norm:
        normed = c.num_heads + kv_heads if c.parts.norm_across_heads else 1 + bool(kv_heads)
        total += normed * c.head_dim
    return total


def _delta(c: Config) -> int:
    assert c.delta is not None
    heads, width = c.delta.value_heads, c.delta.value_dim
    convolved = 2 * c.delta.key_heads * c.delta.key_dim + heads * width
    kernels = c.embed_dim * (convolved + 2 * heads * width + 2 * heads)
    return kernels + c.delta.convolution * convolved + 2 * heads + width


def _mlp(c: Config, experts: int | None) -> int:
    embed, hidden = c.embed_dim, 1 if c.mlp == "gelu" else 2

    def one(width: int) -> int:
        return (hidden + 1) * embed * width + c.bias * (hidden * width + embed)

    if experts is None or c.num_experts is None:
        return one(c.mlp_dim)
    total = one(c.mlp_dim) * (experts + c.shared_experts) + embed * (c.num_experts + c.shared_gate)
    if c.parts.dense_mlp_dim:
        total += one(c.parts.dense_mlp_dim) + 4 * _norm(c) + embed + c.num_experts
    return total
