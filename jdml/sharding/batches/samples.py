"""Resolves the ``sample_dims`` option, which gives the batch dimension of each leaf of a batch.

The keyword ``sample_dims`` works like ``in_axes`` of ``jax.vmap``. It has the structure of the
batch, or is a prefix of it. An integer is the index of the batch dimension, and None marks a leaf
that all samples share::

    sample_dims={"frames": 1, "labels": 0, "class_priors": None}  # the frames are time-major

The default, 0, means the first dim of every leaf. A scalar has no dim, and is always shared.
"""

import collections
import math
from collections.abc import Callable, Sequence
from typing import Any

import jax
from jax.sharding import Mesh
from jax.sharding import PartitionSpec as P

from jdml._checks import abridged, is_int
from jdml._typing import PyTree
from jdml.sharding.mesh import SEQ
from jdml.sharding.paths import leaves_with_paths
from jdml.sharding.rules import Axis, axes_to_entry
from jdml.sharding.trees.divisibility import count_shards


def resolve_sample_dims(caller: str, batch: PyTree, sample_dims: PyTree = 0) -> list[int | None]:
    """Returns the non-negative batch dim of each leaf, or None for a leaf shared by all samples.

    Args:
      caller: The function name that prefixes error messages.
      batch: Arrays or their shapes.
      sample_dims: Integers and None, as a prefix of the batch.

    Raises:
      ValueError: ``sample_dims`` is not a prefix of the batch, or names a dim that a leaf lacks.
    """
    if type(sample_dims) is int and sample_dims == 0:  # fast path for the default
        return [0 if getattr(x, "shape", ()) else None for x in jax.tree.leaves(batch)]
    given: list[Any] = []

    def broadcast(dim: Any, subtree: PyTree) -> None:
        given.extend([dim] * len(jax.tree.leaves(subtree)))

    leaves = leaves_with_paths(batch)
    try:
        jax.tree.map(broadcast, sample_dims, batch, is_leaf=lambda x: x is None)
    except ValueError:
        raise ValueError(
            f"{caller}: sample_dims={sample_dims!r} does not have the structure of the batch, a "
            f"{type(batch).__name__} with the leaves {abridged([path for path, _ in leaves], 6)}. "
            "Give a dim or None for each of its entries, or one dim for all."
        ) from None
    return [
        _validate_dim(caller, path, x, dim) for (path, x), dim in zip(leaves, given, strict=True)
    ]


def num_elements(tree: PyTree) -> int:
    """Returns the total number of elements in all leaves."""
    return sum(x.size for x in jax.tree.leaves(tree))


def tree_nbytes(tree: PyTree) -> int:
    """Returns the total unsharded size of a pytree's arrays, which is equal in all processes."""
    return sum(x.size * x.dtype.itemsize for x in jax.tree.leaves(tree) if hasattr(x, "dtype"))


def map_with_dims(function: Callable[..., Any], batch: PyTree, sample_dims: PyTree) -> PyTree:
    """Applies ``function(leaf, its batch dim)`` to each leaf."""
    leaves, structure = jax.tree.flatten(batch)
    dims = resolve_sample_dims("step", batch, sample_dims)
    return jax.tree.unflatten(structure, map(function, leaves, dims))


def list_batch_sizes(batch: PyTree, sample_dims: PyTree) -> list[int]:
    """Returns the number of examples in each leaf that has some."""
    dims = resolve_sample_dims("step", batch, sample_dims)
    leaves = zip(jax.tree.leaves(batch), dims, strict=True)
    return [leaf.shape[dim] for leaf, dim in leaves if dim is not None]


def batch_size_gcd(batch: PyTree, sample_dims: PyTree) -> int:
    """Returns the greatest common divisor of the batch sizes of all leaves."""
    return math.gcd(*list_batch_sizes(batch, sample_dims))


def split_batch_shapes(batch: PyTree, sample_dims: PyTree, count: int) -> PyTree:
    """Returns the shapes of one micro-batch or shard, if the batch is split into ``count``."""

    def split_leaf(x: Any, dim: int | None) -> jax.ShapeDtypeStruct:
        shape = [size // count if i == dim else size for i, size in enumerate(x.shape)]
        return jax.ShapeDtypeStruct(shape, x.dtype)

    return map_with_dims(split_leaf, batch, sample_dims)


def describe_examples(batch: PyTree, sample_dims: PyTree) -> str:
    """Returns a clause that names the arrays and dims with examples, and how to change them."""
    names_by_dim = collections.defaultdict(list)
    dims = resolve_sample_dims("step", batch, sample_dims)
    for (path, leaf), dim in zip(leaves_with_paths(batch), dims, strict=True):
        if dim is not None:
            names_by_dim[dim, leaf.shape[dim]].append(
                "the batch" if path == "<root>" else repr(path)
            )
    places = []
    for (dim, size), names in names_by_dim.items():
        places.append(f"dim {dim} (size {size:,}) of {abridged(names, 3)}")
    where = abridged(places, 4, " and ") or "no argument"
    return f"the examples are taken to be in {where}; if that is wrong, pass sample_dims="


def sample_spec(dim: int | None, axes: Axis) -> P:
    """Returns the spec that shards ``dim`` over ``axes``, or ``P()`` if ``dim`` is None."""
    return P() if dim is None else P(*[None] * dim, axes)


def make_batch_spec(
    shape: Sequence[int], mesh: Mesh, dim: int | None, axes: Sequence[str], position_dim: int | None
) -> P:
    """Returns the spec with which an array of a batch arrives on the devices.

    ``axes`` shard ``dim``, and ``seq`` shards ``position_dim``. JAX has no uneven arrays, so a dim
    that its axes do not divide arrives whole, and only the step shards it.
    """
    axes_by_dim: dict[int, Axis] = {}
    for index, names in ((dim, axes), (position_dim, [SEQ])):
        if index is not None and names and shape[index] % count_shards(tuple(names), mesh) == 0:
            axes_by_dim.setdefault(index, axes_to_entry(names))
    return P(*map(axes_by_dim.get, range(max(axes_by_dim, default=-1) + 1)))


def describe_idle_devices(sizes: Sequence[int], num_shards: int) -> str:
    """Returns a message if batches of these sizes leave half of the shards empty, or ``""``."""
    if not sizes or 2 * max(sizes) > num_shards:
        return ""
    return (
        f"{num_shards} devices cannot share a batch of {max(sizes)}. The result is right, but some "
        f"idle or repeat each other's work; a multiple of {num_shards} examples avoids that"
    )


def _validate_dim(caller: str, path: str, leaf: Any, dim: Any) -> int | None:
    shape = tuple(getattr(leaf, "shape", ()))
    if dim is None or (is_int(dim) and not shape):
        return None
    if not is_int(dim) or not -len(shape) <= dim < len(shape):
        raise ValueError(
            f"{caller}: sample_dims has {dim!r} for the leaf {path} of shape {shape}. Give the dim "
            "that indexes its samples, or None if all samples share it."
        )
    return int(dim) % len(shape)
