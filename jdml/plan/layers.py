"""The sizes of a model's layers, which may differ between its stacks."""

from collections.abc import Callable

from jdml.models import TransformerConfig


def mean_of_layers(config: TransformerConfig, of: Callable[[TransformerConfig], float]) -> float:
    """The mean over all layers of a function of a configuration with equal layers."""
    return sum(len(stack.layers) * of(stack.config) for stack in config.stacks) / config.num_layers


def mean_head_dim(config: TransformerConfig, of_keys: bool = False) -> float:
    """The mean of ``head_dim``, or of ``num_kv_heads · head_dim``; 0 in a layer without scores."""
    sizes = (
        len(stack.layers) * stack.config.head_dim * (stack.config.num_kv_heads if of_keys else 1)
        for stack in config.stacks
        if stack.mixer == "attention"
    )
    return sum(sizes) / config.num_layers


def dense_units(config: TransformerConfig) -> int:
    """The hidden units that every token passes, in a configuration with equal layers."""
    if config.num_experts is None:
        return config.mlp_dim
    return config.parts.dense_mlp_dim or config.shared_experts * config.mlp_dim


def tensor_parallel_sizes(config: TransformerConfig) -> dict[str, int]:
    """The sizes in the blocks that the axis ``model`` must divide, by the names of their fields."""
    sizes = {name: getattr(config, name) for name in ("num_heads", "num_kv_heads", "mlp_dim")}
    if config.global_heads is not None:
        sizes["global_heads.num_kv_heads"] = config.global_heads.num_kv_heads
    if config.parts.dense_mlp_dim is not None:
        sizes["parts.dense_mlp_dim"] = config.parts.dense_mlp_dim
    return sizes
