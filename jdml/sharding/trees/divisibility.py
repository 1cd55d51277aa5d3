"""Validates a ``PartitionSpec`` against an array shape and a mesh.

Each sharded dim must be divisible by its number of shards. If it is not, the ``on_indivisible``
policy decides whether to raise an error, leave the dim unsharded, or have the caller pad it.
"""

import logging
import math
from typing import Any, NamedTuple

import numpy as np
from jax.sharding import AbstractMesh, Mesh
from jax.sharding import PartitionSpec as P

from jdml.runtime.warn import log_once_per_job
from jdml.sharding.rules import OnIndivisible
from jdml.sharding.rules import entry_to_axes as entry_to_axes

AnyMesh = Mesh | AbstractMesh

_log = logging.getLogger("jdml.sharding")


class Note(NamedTuple):
    """A record that a dim was replicated or padded, because ``parts`` shards do not divide it."""

    path: str
    dim: int
    size: int
    axes: tuple[str, ...]
    parts: int
    action: OnIndivisible

    def __str__(self) -> str:
        over = f"{' × '.join(self.axes)} = {self.parts}"
        if self.action == "pad":
            padded = -(-self.size // self.parts) * self.parts
            return f"{self.path}: dim {self.dim} padded from {self.size} to {padded} ({over})"
        return (
            f"{self.path}: dim {self.dim} of size {self.size} is not sharded ({over} is not a "
            "divisor)"
        )


def count_shards(entry: Any, mesh: AnyMesh) -> int:
    """Returns the number of shards for one spec entry: the product of its axis sizes."""
    return math.prod(mesh.shape[axis] for axis in entry_to_axes(entry))


def fit_spec(
    path: str,
    shape: tuple[int, ...],
    spec: P,
    mesh: AnyMesh,
    on_indivisible: OnIndivisible = "error",
    notes: list[Note] | None = None,
    *,
    how_to_replicate: str = "by mapping its name to None or with on_indivisible='replicate'",
) -> P:
    """Returns the spec after checking that the mesh has its axes and that they divide the dims.

    Args:
      path: path of the array, for the message.
      shape: shape of the array.
      spec: the requested spec.
      mesh: the mesh.
      on_indivisible: as in ``Rules``; with ``"replicate"`` the entry becomes None.
      notes: a ``Note`` for each replicated or padded dim is appended here.
      how_to_replicate: ends the message's advice to leave an indivisible dim unsharded.
    """
    if len(spec) > len(shape):
        raise ValueError(
            f"{path}: {spec} has {len(spec)} entries, the array of shape {shape} only "
            f"{len(shape)} dims; give one entry per dim"
        )
    entries = list(spec)
    for dim, entry in enumerate(spec):
        axes = entry_to_axes(entry)
        for axis in axes:
            if axis not in mesh.shape:
                raise ValueError(
                    f"{path}: dim {dim} of shape {shape} is to be sharded over axis {axis!r}, "
                    f"which the mesh {dict(mesh.shape)} does not have; add {axis!r}: 1 to the "
                    "mesh, or map the name to an axis that it has, or to None"
                )
        shards = count_shards(entry, mesh)
        if shape[dim] % shards == 0:
            continue
        note = Note(path, dim, shape[dim], axes, shards, on_indivisible)
        if on_indivisible == "error":
            over = " × ".join(f"{axis!r} (size {mesh.shape[axis]})" for axis in axes)
            raise ValueError(
                f"{path}: dim {dim} of shape {shape} has size {shape[dim]}, which mesh axis {over} "
                f"does not divide; {_suggest_sizes(shape[dim], shards)}; or leave this dim "
                f"unsharded {how_to_replicate}"
            )
        if notes is not None:
            notes.append(note)
        if on_indivisible == "replicate":
            entries[dim] = None
    return P(*entries)


def _suggest_sizes(size: int, shards: int) -> str:
    """Suggests the nearest divisible sizes, and the next smaller shard count that would work."""
    below = size // shards * shards
    sizes = " or ".join(str(n) for n in (below, below + shards) if n > 0)
    fewer = max(n for n in range(1, shards) if size % n == 0)
    return f"make it {sizes}" + (f"; shard it over {fewer}" if fewer > 1 else "")


def log_notes(notes: list[Note]) -> None:
    """Logs a warning for every replicated or padded dim."""
    for note in notes:
        log_once_per_job(_log, "%s", note)


def padded_shape(shape: tuple[int, ...], spec: P, mesh: AnyMesh) -> tuple[int, ...]:
    """Returns the shape with each dim rounded up to a multiple of its number of shards."""
    shards = [count_shards(entry, mesh) for entry in spec] + [1] * (len(shape) - len(spec))
    return tuple(-(-size // n) * n for size, n in zip(shape, shards, strict=True))


def get_leaf_shape(leaf: Any) -> tuple[int, ...]:
    """Returns the shape of an array, an abstract array, or a Python number."""
    return tuple(leaf.shape) if hasattr(leaf, "shape") else np.shape(leaf)
