"""Shards the large arrays of an optimizer's state that ``optimizer_specs`` leaves replicated.

Such an array is no copy of a parameter by its path and shape. Examples are Shampoo's
preconditioners, and the moments of ``optax.flatten``. Its *owner* is the parameter whose path is
part of its own: ``up`` for ``statistics/up/0``.

- An array with its owner's shape gets the owner's spec. Without an owner, any parameter of that
  shape will do.
- Any other array keeps the owner's axes on the leading dims that both have, such as layers or
  experts. Each remaining axis shards the largest dim that it divides, as in ZeRO.

For a weight ``[layers, 256, 1024]`` with ``P("stage", "fsdp")``, a preconditioner
``[layers, 1024, 1024]`` gets ``P("stage", "fsdp", None)``.
"""

from collections.abc import Collection, Sequence
from typing import NamedTuple

from jax.sharding import PartitionSpec as P

from jdml._typing import PyTree
from jdml.sharding.paths import leaves_with_specs
from jdml.sharding.trees.divisibility import AnyMesh, Note, count_shards, log_notes
from jdml.sharding.trees.optimizer import add_axis


class _Parameter(NamedTuple):
    shape: tuple[int, ...]
    spec: P


def find_owner(path: str, param_paths: Collection[str]) -> str | None:
    """Returns the longest parameter path inside ``path``, and the last of equally long ones."""
    names = path.split("/")
    for length in range(len(names), 0, -1):
        for start in range(len(names) - length, -1, -1):
            inner = "/".join(names[start : start + length])
            if inner in param_paths:
                return inner
    return "<root>" if "<root>" in param_paths else None  # The parameters are a single array.


def choose_large_state_specs(
    shapes: dict[str, tuple[int, ...]],
    params: PyTree,
    param_specs: PyTree,
    mesh: AnyMesh,
    axes: Sequence[str],
) -> dict[str, P]:
    """Returns path → spec for those of the arrays that can be sharded.

    Args:
      shapes: The shape of each large, replicated array of the state, by its path.
      params, param_specs: The parameters or their shapes, and the specs of their moments.
      mesh: The mesh.
      axes: The axes that may shard any dim.
    """
    params_by_path = {}
    for path, param, spec in leaves_with_specs(params, param_specs):
        params_by_path[path] = _Parameter(param.shape, spec)
    params_by_shape = {param.shape: param for param in params_by_path.values()}

    specs = {}
    notes: list[Note] = []
    for path, shape in shapes.items():
        owner_path = find_owner(path, params_by_path)
        owner = params_by_shape.get(shape) if owner_path is None else params_by_path[owner_path]
        spec = P() if owner is None else _inherit_leading_axes(shape, owner)
        if owner is None or owner.shape != shape:
            for axis in axes:
                spec = add_axis(path, shape, spec, mesh, axis, "replicate", notes)
        if any(count_shards(entry, mesh) > 1 for entry in spec):
            specs[path] = spec
    log_notes(notes)
    return specs


def _inherit_leading_axes(shape: tuple[int, ...], owner: _Parameter) -> P:
    entries = []
    for size, owner_size, entry in zip(shape, owner.shape, owner.spec, strict=False):
        if size != owner_size:
            break
        entries.append(entry)
    return P(*entries)
