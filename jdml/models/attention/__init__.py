"""Memory-efficient attention for any model, and context-parallel attention.

``dot_product_attention`` and ``flax_attention`` replace JAX's and Flax's functions and never store
the full score matrix. For sequences that are sharded over a mesh axis there are three algorithms:
ring attention, all-to-all attention (Ulysses), and gathered keys.
"""

# Reading order: blocks (scores in tiles), mask, order (the positions on each device), ring,
# gathered, ulysses, context_parallel (the public functions). The kernels are in splash for TPUs,
# and in cudnn and fused for GPUs. The replacements for JAX and Flax are in drop_in, which builds on
# the modules whole, derivatives, choice, implementations, masked_kernels, bias, strips and visible.

from jdml.models.attention.context_parallel import attention_on_shards, divided_attention
from jdml.models.attention.drop_in import dot_product_attention, flax_attention
from jdml.models.attention.order import unzigzag, zigzag

__all__ = [
    "dot_product_attention",
    "flax_attention",
    "divided_attention",
    "attention_on_shards",
    "zigzag",
    "unzigzag",
]
