"""Says which leaves of a batch hold samples, and in which dim.

The keyword ``sample_dims`` works like ``in_axes`` of ``jax.vmap``. It has the structure of the
batch, or is a prefix of it. An integer is the dim that numbers the samples, and None marks a leaf
that all samples share::

    sample_dims={"frames": 1, "labels": 0, "class_priors": None}  # the frames are time-major

The default, 0, means the first dim of every leaf. A scalar has no dim, and is always shared.
"""

import math
from typing import Any

import jax
from jax.sharding import PartitionSpec as P

from jdml._checks import abridged, is_int
from jdml._typing import PyTree
from jdml.sharding.paths import leaves_with_paths
from jdml.sharding.rules import Axis


def resolve_sample_dims(caller: str, batch: PyTree, sample_dims: PyTree = 0) -> list[int | None]:
    """The dim of the samples in each leaf of the batch, counted from 0; None for a shared leaf.

    Args:
      caller: The function that messages name.
      batch: Arrays or their shapes.
      sample_dims: Integers and None, as a prefix of the batch.

    Raises:
      ValueError: ``sample_dims`` is no prefix of the batch, or names a dim that a leaf lacks.
    """
    if type(sample_dims) is int and sample_dims == 0:  # the default, in every step: nothing to name
        return [0 if getattr(x, "shape", ()) else None for x in jax.tree.leaves(batch)]
    given: list[Any] = []

    def spread(dim: Any, subtree: PyTree) -> None:
        given.extend([dim] * len(jax.tree.leaves(subtree)))

    leaves = leaves_with_paths(batch)
    try:
        jax.tree.map(spread, sample_dims, batch, is_leaf=lambda x: x is None)
    except ValueError:
        raise ValueError(
            f"{caller}: sample_dims={sample_dims!r} does not have the structure of the batch, a "
            f"{type(batch).__name__} with the leaves {abridged([path for path, _ in leaves], 6)}. "
            "Give a dim or None for each of its entries, or one dim for all."
        ) from None
    return [
        _validate_dim(caller, path, x, dim) for (path, x), dim in zip(leaves, given, strict=True)
    ]


def num_elements(batch: PyTree) -> int:
    """The elements of all leaves together."""
    return sum(x.size for x in jax.tree.leaves(batch))


def batch_size_gcd(batch: PyTree, sample_dims: PyTree) -> int:
    """The largest number of equal parts into which the samples of every leaf divide."""
    leaves = zip(
        jax.tree.leaves(batch), resolve_sample_dims("step", batch, sample_dims), strict=True
    )
    return math.gcd(*(x.shape[dim] for x, dim in leaves if dim is not None))


def split_batch_shapes(batch: PyTree, sample_dims: PyTree, count: int) -> PyTree:
    """The shapes of one of ``count`` equal parts of a batch."""

    def part(x: Any, dim: int | None) -> jax.ShapeDtypeStruct:
        shape = [size // count if i == dim else size for i, size in enumerate(x.shape)]
        return jax.ShapeDtypeStruct(shape, x.dtype)

    leaves, structure = jax.tree.flatten(batch)
    dims = resolve_sample_dims("step", batch, sample_dims)
    return jax.tree.unflatten(structure, map(part, leaves, dims))


def sample_spec(dim: int | None, axes: Axis) -> P:
    """The spec that splits the samples in this dim over the axes, and a shared leaf over none."""
    return P() if dim is None else P(*[None] * dim, axes)


def _validate_dim(caller: str, path: str, leaf: Any, dim: Any) -> int | None:
    shape = tuple(getattr(leaf, "shape", ()))
    if dim is None or (is_int(dim) and not shape):
        return None
    if not is_int(dim) or not -len(shape) <= dim < len(shape):
        raise ValueError(
            f"{caller}: sample_dims has {dim!r} for the leaf {path} of shape {shape}. Give the dim "
            "that numbers its samples, or None if all samples share it."
        )
    return int(dim) % len(shape)
