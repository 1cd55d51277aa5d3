"""One-hot masks that select an element with a sum, which needs no communication over the batch."""

import jax
import jax.numpy as jnp

from jdml.sharding.platforms import platform


def one_hot_mask(indices: jax.Array, num_classes: int) -> jax.Array:
    """Returns bool ``[*indices.shape, num_classes]``, which is True at each index."""
    classes = jnp.arange(num_classes)
    if platform() == "gpu":
        # XLA (JAX 0.12.2) would turn a sum over the mask into a gather without batch dims, and
        # then send the indices to all devices that shard the batch, also to other workers.
        classes = jax.lax.optimization_barrier(classes)
    return indices[..., None] == classes
