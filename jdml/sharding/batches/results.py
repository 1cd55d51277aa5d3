"""Gives the results of a program shardings that JAX can represent.

Inside a program, XLA pads a dim that its devices do not divide. A result cannot be padded, so XLA
would shard 6 rows over 2 of an axis's 4 devices, and JAX would fail to name that sharding.
"""

import math
from collections.abc import Sequence

import jax
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from jdml._typing import PyTree
from jdml.sharding.mesh import SEQ, get_batch_axes
from jdml.sharding.trees.divisibility import count_shards


def without_uneven_shards(results: PyTree, mesh: Mesh, batch_sizes: Sequence[int] = ()) -> PyTree:
    """Constrains the dims that could hold padded examples or positions, and leaves all others open.

    Args:
      results: The results of a jitted function whose shardings XLA chooses.
      mesh: The mesh of that function.
      batch_sizes: The numbers of examples in its arguments, unless they are known to be even.
    """
    batch_axes = get_batch_axes(mesh)
    num_shards = count_shards(batch_axes, mesh)
    seq_size = mesh.shape.get(SEQ, 1)
    counts = [seq_size]
    if any(size % num_shards for size in batch_sizes):
        counts.append(num_shards)
    if max(counts) == 1 or mesh.explicit_axes:  # Explicit shardings are never uneven.
        return results

    def choose_entry(dim: int, size: int) -> object:
        merged = [num_shards * seq_size] if dim == 0 else []  # [examples × positions]
        if all(math.gcd(size, count) in (1, count) for count in (*counts, *merged)):
            return P.UNCONSTRAINED
        has_examples = dim == 0 and size % num_shards == 0
        return batch_axes if has_examples and batch_axes else None

    def constrain(result: jax.Array) -> jax.Array:
        entries = [choose_entry(*pair) for pair in enumerate(getattr(result, "shape", ()))]
        if all(entry is P.UNCONSTRAINED for entry in entries):
            return result
        return jax.lax.with_sharding_constraint(result, NamedSharding(mesh, P(*entries)))

    return jax.tree.map(constrain, results)
