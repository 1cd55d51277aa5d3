"""The sizes of a model's layers, which may differ between its stacks."""

from collections.abc import Callable

from jdml.models import TransformerConfig
from jdml.models.delta_rule import CHUNK


def mean_over_layers(config: TransformerConfig, fn: Callable[[TransformerConfig], float]) -> float:
    """The mean over all layers of a function of a configuration with equal layers."""
    return sum(len(stack.layers) * fn(stack.config) for stack in config.stacks) / config.num_layers


def mean_head_dim(config: TransformerConfig, times_kv_heads: bool = False) -> float:
    """The mean of ``head_dim``, or of ``num_kv_heads · head_dim``; 0 in a layer without scores."""
    sizes = (
        len(stack.layers)
        * stack.config.head_dim
        * (stack.config.num_kv_heads if times_kv_heads else 1)
        for stack in config.stacks
        if stack.mixer == "attention"
    )
    return sum(sizes) / config.num_layers


def dense_units(config: TransformerConfig) -> int:
    """The hidden units that every token passes, in a configuration with equal layers."""
    if config.num_experts is None:
        return config.mlp_dim
    return config.parts.dense_mlp_dim or config.shared_experts * config.mlp_dim


def delta_layer_fraction(config: TransformerConfig) -> float:
    """The share of the layers that have the gated delta rule in place of attention."""
    return sum(config.has_delta) / config.num_layers


def delta_flops(config: TransformerConfig, seq: int) -> int:
    """FLOPs per token of the rule's products in the forward pass of such a layer."""
    if (delta := config.delta) is None:
        return 0
    chunk, keys, values = min(CHUNK, seq), delta.key_dim, delta.value_dim
    # The spans of the decays, and two products for each doubling of the inverse after the first.
    squares = 1 + 2 * max((chunk - 1).bit_length() - 1, 0)
    head = 3 * keys * values + 2 * chunk * (keys + values) + squares * chunk**2
    return 2 * delta.value_heads * head


def delta_bytes(config: TransformerConfig) -> int:
    """Bytes per token of the rule's float32 arrays and their gradients, in such a layer."""
    if (delta := config.delta) is None:
        return 0
    keys, values = delta.key_dim, delta.value_dim
    return 4 * delta.value_heads * (12 * (keys + values) + 2 * keys * values // CHUNK + 8 * CHUNK)


def tensor_parallel_sizes(config: TransformerConfig) -> dict[str, int]:
    """The sizes in the blocks that the axis ``model`` must divide, by the names of their fields.

    Key and value heads are not among them, because they can be replicated.
    """
    sizes = {"num_heads": config.num_heads, "mlp_dim": config.mlp_dim}
    if config.parts.dense_mlp_dim is not None:
        sizes["parts.dense_mlp_dim"] = config.parts.dense_mlp_dim
    if config.delta is not None:
        sizes["delta.key_heads"] = config.delta.key_heads
    return sizes


def count_kv_shards(config: TransformerConfig, model: int) -> int:
    """The shards of key and value heads on an axis ``model``; 1 unless it divides all of them."""
    of_global = config.global_heads or config
    return 1 if config.num_kv_heads % model or of_global.num_kv_heads % model else model


def get_kv_rule_overrides(config: TransformerConfig, model: int) -> dict[str, None]:
    """The changes to the rules of tensor parallelism for an axis ``model`` of this size."""
    return {"kv_heads": None} if count_kv_shards(config, model) < model else {}
