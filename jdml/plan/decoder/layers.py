"""Per-layer sizes of the decoder, for the planner's cost formulas.

A model's layers may differ. ``config.stacks`` groups identical layers, each group with its own
configuration, and the formulas use means over all layers. Some layers may replace attention with
the gated delta rule, a form of linear attention. ``model`` is the tensor-parallel mesh axis.
"""

from collections.abc import Callable

from jdml.models import TransformerConfig
from jdml.models.delta_rule import CHUNK


def mean_over_layers(config: TransformerConfig, fn: Callable[[TransformerConfig], float]) -> float:
    """Returns the mean of ``fn(layer's configuration)`` over all layers."""
    return sum(len(stack.layers) * fn(stack.config) for stack in config.stacks) / config.num_layers


def mean_head_dim(config: TransformerConfig, times_kv_heads: bool = False) -> float:
    """Returns the mean ``head_dim`` over all layers; layers without attention count as 0."""
    sizes = (
        len(stack.layers)
        * stack.config.head_dim
        * (stack.config.num_kv_heads if times_kv_heads else 1)
        for stack in config.stacks
        if stack.mixer == "attention"
    )
    return sum(sizes) / config.num_layers


def dense_units(config: TransformerConfig) -> int:
    """Returns the number of MLP hidden units that every token uses, excluding routed experts.

    All layers of ``config`` must be identical.
    """
    if config.num_experts is None:
        return config.mlp_dim
    return config.parts.dense_mlp_dim or config.shared_experts * config.mlp_dim


def delta_layer_fraction(config: TransformerConfig) -> float:
    """Returns the fraction of layers that use the gated delta rule instead of attention."""
    return sum(config.has_delta) / config.num_layers


def delta_flops(config: TransformerConfig, seq: int) -> int:
    """Returns the forward matmul FLOPs per token of the delta rule in one layer."""
    if (delta := config.delta) is None:
        return 0
    chunk, keys, values = min(CHUNK, seq), delta.key_dim, delta.value_dim
    # Count the chunk × chunk matmuls: one for the decays between positions, and two for each
    # doubling step of the matrix inverse after the first.
    square_matmuls = 1 + 2 * max((chunk - 1).bit_length() - 1, 0)
    per_head = 3 * keys * values + 2 * chunk * (keys + values) + square_matmuls * chunk**2
    return 2 * delta.value_heads * per_head


def delta_bytes(config: TransformerConfig) -> int:
    """Returns the bytes per token of one delta-rule layer's f32 arrays and their gradients."""
    if (delta := config.delta) is None:
        return 0
    keys, values = delta.key_dim, delta.value_dim
    return 4 * delta.value_heads * (12 * (keys + values) + 2 * keys * values // CHUNK + 8 * CHUNK)


def tensor_parallel_sizes(config: TransformerConfig) -> dict[str, int]:
    """Returns the layer sizes that must be divisible by the ``model`` axis, by field name.

    Key and value heads are not among them, because they can be replicated.
    """
    sizes = {"num_heads": config.num_heads, "mlp_dim": config.mlp_dim}
    if config.parts.dense_mlp_dim is not None:
        sizes["parts.dense_mlp_dim"] = config.parts.dense_mlp_dim
    if config.delta is not None:
        sizes["delta.key_heads"] = config.delta.key_heads
    return sizes


def count_kv_shards(config: TransformerConfig, model: int) -> int:
    """Returns the number of key/value head shards on a ``model`` axis of this size.

    The heads are replicated (one shard) unless their number is divisible in every layer.
    """
    global_heads = config.global_heads or config
    return 1 if config.num_kv_heads % model or global_heads.num_kv_heads % model else model


def get_kv_rule_overrides(config: TransformerConfig, model: int) -> dict[str, None]:
    """Returns sharding rule overrides that replicate key/value heads if they are not divisible."""
    return {"kv_heads": None} if count_kv_shards(config, model) < model else {}
