"""Memory-efficient attention for any model, and context-parallel attention.

``dot_product_attention`` and ``flax_attention`` replace JAX's and Flax's functions and never store
the full score matrix. For sequences that are sharded over a mesh axis there are three algorithms:
ring attention, all-to-all attention (Ulysses), and gathered keys.
"""

from jdml.kernels.attention.context_parallel import attention_on_shards, divided_attention
from jdml.kernels.attention.drop_in import dot_product_attention, flax_attention
from jdml.kernels.attention.order import unzigzag, zigzag

__all__ = [
    "dot_product_attention",
    "flax_attention",
    "divided_attention",
    "attention_on_shards",
    "zigzag",
    "unzigzag",
]
