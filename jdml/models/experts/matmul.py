"""A single grouped matmul and its weight gradient, for rows in any order.

Each row belongs to one of E groups (experts), and each group has a kernel. A group index of E or
more means no group. ``jdml.rewrite.ragged`` uses these functions to implement the grouped matmuls
of user models, and never differentiates through them.

The decoder sorts its rows once for all three matmuls of its experts. These functions instead sort
and pad the rows on each call: into the fixed blocks of ``batched.py`` on GPUs, and with
``products.py`` elsewhere. On GPUs each group has a ``first`` block, and its remaining rows overflow
into ``further`` blocks, whose groups are listed in ``owners``.
"""

from typing import Any

import jax
import jax.numpy as jnp

from jdml.models.experts import batched, products
from jdml.models.experts.rows import collect, spread


def times_kernels(
    x: jax.Array, kernels: jax.Array, groups: jax.Array, dtype: Any, *, on: str, is_sorted: bool
) -> jax.Array:
    """``x[i] @ kernels[groups[i]]`` for each row i, or zeros for a row without a group.

    Args:
      x: [rows, inputs].
      kernels: [E, inputs, outputs], in the dtype of ``x``.
      groups: int32 [rows].
      dtype: The dtype of the result.
      on: The platform.
      is_sorted: Whether the groups ascend.
    """
    if x.shape[1] == 1:
        return times_vectors(x, kernels, groups, dtype)
    if on != "gpu":
        block = products.block_size(len(x), len(kernels), on)
        places, sizes = products.grouped(groups[:, None], len(kernels), block, is_sorted)
        wide = jnp.promote_types(x.dtype, dtype)
        done = products.product(spread(x, places).astype(wide), kernels.astype(wide), sizes, block)
        return collect(done.astype(dtype), places)[:, 0]
    blocks = batched.blocks_of(len(x), 1, len(kernels))
    places, owners = batched.arranged(groups[:, None], len(kernels), blocks, is_sorted)
    first, further = blocks.split(spread(x, places))
    pairs = [(first, kernels)] if blocks.num_first else []
    if blocks.num_further:
        pairs.append((further, batched.copies(kernels, owners, further)))
    wide = jnp.promote_types(x.dtype, dtype)
    done = jnp.concatenate([jnp.matmul(*pair, preferred_element_type=wide) for pair in pairs])
    return collect(done.astype(dtype).reshape(blocks.num_places, -1), places)[:, 0]


def sums_of_groups(
    x: jax.Array, y: jax.Array, groups: jax.Array, num_groups: int, *, on: str, is_sorted: bool
) -> jax.Array:
    """``x[rows].T @ y[rows]`` for the rows of each group: [E, inputs, outputs], in float32 or more.

    Args:
      x, y: [rows, inputs] and [rows, outputs], in one dtype.
      groups, on, is_sorted: As for :func:`times_kernels`.
      num_groups: E.
    """
    if 1 in (x.shape[1], y.shape[1]):
        return sums_of_vectors(x, y, groups, num_groups)
    # Without the barrier XLA could keep the padded rows of the forward pass for the backward pass.
    x, _ = jax.lax.optimization_barrier((x, y))
    if on != "gpu":
        block = products.block_size(len(x), num_groups, on)
        places, sizes = products.grouped(groups[:, None], num_groups, block, is_sorted)
        return products.kernel_gradients(spread(x, places), spread(y, places), sizes, block)
    blocks = batched.blocks_of(len(x), 1, num_groups)
    places, owners = batched.arranged(groups[:, None], num_groups, blocks, is_sorted)
    first, further = zip(*(blocks.split(spread(rows, places)) for rows in (x, y)), strict=True)
    total = batched.sums_by_owner(further[0], further[1], owners, num_groups)
    return total + batched.sums_of_blocks(*first) if blocks.num_first else total


def times_vectors(x: jax.Array, kernels: jax.Array, groups: jax.Array, dtype: Any) -> jax.Array:
    """:func:`times_kernels` for one input feature, as for a bias. No matmul rounds the kernels."""
    looked_up = jnp.take(kernels[:, 0], groups, axis=0, mode="fill", fill_value=0)
    wide = jnp.promote_types(x.dtype, dtype)
    scaled = x.astype(wide) * looked_up.astype(wide)
    return jnp.where(groups[:, None] < len(kernels), scaled, 0).astype(dtype)


def sums_of_vectors(x: jax.Array, y: jax.Array, groups: jax.Array, num_groups: int) -> jax.Array:
    """:func:`sums_of_groups` if ``x`` or ``y`` has one feature."""
    wide = products.dtype_of_sums(x)
    return jax.ops.segment_sum(
        x.astype(wide)[:, :, None] * y.astype(wide)[:, None], groups, num_groups
    )
