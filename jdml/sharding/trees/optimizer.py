"""Shards optimizer state like its parameters, for any Optax transformation.

Optax does not record which leaf of a state belongs to which parameter, but the key paths show it: a
state that maps over the parameters has their paths as suffixes of its own
(``1/mu/layers/0/kernel``). The longest suffix that is a parameter's path identifies the parameter.
The shape then determines the spec:

- A leaf with the parameter's shape, or a slice with one shorter dim, has the parameter's spec.
- A factored moment, which lacks one dim, has the spec without the entry of this dim.
- A history of several steps has additional unsharded dims in front.
- Any other leaf is not sharded.

ZeRO (Rajbhandari et al. 2020, arXiv:1910.02054) shards over the data axis what plain data
parallelism replicates: with ``zero=1`` the optimizer state, with ``zero=2`` also the gradients.
"""

import math
from itertools import combinations
from typing import Any, Literal

import jax
from jax.sharding import PartitionSpec as P

from jdml._typing import PyTree
from jdml.sharding.mesh import Sizes, as_any_mesh
from jdml.sharding.paths import as_pytree, leaves_with_paths, leaves_with_specs
from jdml.sharding.rules import OnIndivisible, axes_to_entry, list_spec_axes
from jdml.sharding.trees.divisibility import (
    AnyMesh,
    Note,
    count_shards,
    entry_to_axes,
    fit_spec,
    get_leaf_shape,
    log_notes,
)

OptimizerMemory = Literal["device", "pinned_host"]

ZeroStage = Literal[0, 1, 2, 3]

Zero = Literal[0, 1, 2]

_REPLICATED = P()


def optimizer_specs(
    opt_state: PyTree,
    params: PyTree,
    param_specs: PyTree,
    zero: Zero = 0,
    mesh: AnyMesh | Sizes | None = None,
    axis: str = "data",
    on_indivisible: OnIndivisible = "replicate",
) -> PyTree:
    """Returns a ``PartitionSpec`` for every leaf of an Optax state, in the same structure.

    Args:
      opt_state: the state, as arrays or ``jax.eval_shape(tx.init, params)``.
      params: the parameters (or their shapes) for which the state was created.
      param_specs: their specs.
      zero: 0 for the parameters' layout; 1 or 2 to shard the state over ``axis`` as well.
      mesh: required for ``zero``, and for slices of parameters, whose dims it must divide.
      axis: the axis over which the parameters are replicated.
      on_indivisible: for ``zero``, how to treat a parameter without a dim that ``axis`` divides:
        ``"replicate"`` (logged) or ``"error"``.
    """
    mesh = None if mesh is None else as_any_mesh("optimizer_specs", mesh)
    if zero:
        param_specs = zero_specs(params, param_specs, mesh, axis, on_indivisible)
    _check_zero(zero)
    return specs_like(opt_state, params, param_specs, mesh=mesh)


def gradient_specs(
    params: PyTree,
    param_specs: PyTree,
    zero: Zero = 0,
    mesh: AnyMesh | Sizes | None = None,
    axis: str = "data",
    on_indivisible: OnIndivisible = "replicate",
) -> PyTree:
    """Returns the gradients' specs: ``param_specs``, also sharded over ``axis`` if ``zero=2``."""
    mesh = None if mesh is None else as_any_mesh("gradient_specs", mesh)
    _check_zero(zero)
    if zero == 2:
        return zero_specs(params, param_specs, mesh, axis, on_indivisible)
    return param_specs


def zero_specs(
    params: PyTree,
    param_specs: PyTree,
    mesh: AnyMesh | None,
    axis: str = "data",
    on_indivisible: OnIndivisible = "replicate",
) -> PyTree:
    """Returns the parameters' specs, each additionally sharded over ``axis``.

    ``axis`` shards the largest unsharded dim that it divides, or otherwise the sharded dim with the
    largest shards that it divides. Specs that already contain the axis do not change, nor do those
    of arrays with a single element.
    """
    if mesh is None or axis not in mesh.shape:
        have = None if mesh is None else dict(mesh.shape)
        raise ValueError(f"ZeRO shards over axis {axis!r}: expected mesh= to have it, got {have}")
    params = as_pytree(params)
    notes: list[Note] = []
    leaf_specs = [
        add_axis(path, get_leaf_shape(leaf), spec, mesh, axis, on_indivisible, notes)
        for path, leaf, spec in leaves_with_specs(params, param_specs)
    ]
    log_notes(notes)
    return jax.tree.unflatten(jax.tree.structure(params), leaf_specs)


def specs_like(
    tree: PyTree,
    params: PyTree,
    param_specs: PyTree,
    unmatched: Any = _REPLICATED,
    mesh: AnyMesh | None = None,
) -> PyTree:
    """Returns specs for a tree whose leaves mirror parameters, matched by path suffix and shape.

    ``unmatched`` is the spec of leaves whose path does not end in that of a parameter. Without
    ``mesh``, slices of parameters are not sharded.
    """
    params, tree = as_pytree(params), as_pytree(tree)
    params_by_path = {
        tuple(path.split("/")): (get_leaf_shape(leaf), spec)
        for path, leaf, spec in leaves_with_specs(params, param_specs)
    }
    # If `params` is a single array, every leaf belongs to it.
    root = params_by_path.get(("<root>",))
    leaf_specs = []
    for path, leaf in leaves_with_paths(tree):
        parts = tuple(path.split("/"))
        suffixes = (parts[start:] for start in range(len(parts)))
        match = next(
            (params_by_path[suffix] for suffix in suffixes if suffix in params_by_path), root
        )
        leaf_specs.append(
            unmatched if match is None else _derive_spec(get_leaf_shape(leaf), *match, mesh)
        )
    return jax.tree.unflatten(jax.tree.structure(tree), leaf_specs)


def _derive_spec(
    shape: tuple[int, ...], param_shape: tuple[int, ...], spec: P, mesh: AnyMesh | None
) -> P:
    """Derives a state leaf's spec from its parameter's, by the rules in the module docstring."""
    if shape == param_shape or (mesh is not None and _is_slice(shape, param_shape, spec, mesh)):
        return spec
    entries = tuple(spec) + (None,) * (len(param_shape) - len(spec))
    extra = len(shape) - len(param_shape)
    if extra > 0 and param_shape and shape[extra:] == param_shape:
        return P(*(None,) * extra, *entries)
    # A factored moment lacks one dim. If two dims have the same size, either may be the missing
    # one, and the leaf is sharded only if both give the same spec.
    candidates = {
        entries[:dim] + entries[dim + 1 :]
        for dim in range(len(param_shape))
        if param_shape[:dim] + param_shape[dim + 1 :] == shape
    }
    return P(*candidates.pop()) if len(candidates) == 1 else P()


def _is_slice(shape: tuple[int, ...], param_shape: tuple[int, ...], spec: P, mesh: AnyMesh) -> bool:
    """Checks whether one dim is shorter by a factor that is a product of unused mesh axis sizes.

    A low-rank factor also has one shorter dim, but the ratio is not a number of devices.
    """
    if len(shape) != len(param_shape) or 0 in shape:
        return False
    ratios = [n / size for n, size in zip(param_shape, shape, strict=True) if size != n]
    used = set(list_spec_axes(spec))
    free = [mesh.shape[axis] for axis in mesh.axis_names if axis not in used]
    device_counts = {
        math.prod(some) for k in range(len(free)) for some in combinations(free, k + 1)
    }
    return (
        len(ratios) == 1
        and ratios[0] in device_counts
        and all(size % count_shards(e, mesh) == 0 for size, e in zip(shape, spec, strict=False))
    )


def add_axis(
    path: str,
    shape: tuple[int, ...],
    spec: P,
    mesh: AnyMesh,
    axis: str,
    on_indivisible: OnIndivisible,
    notes: list[Note],
) -> P:
    """Adds ``axis`` to one dim of ``spec``; see :func:`zero_specs`."""
    entries = list(spec) + [None] * (len(shape) - len(spec))
    if math.prod(shape) <= 1 or any(axis in entry_to_axes(entry) for entry in entries):
        return spec
    shard_shape = [
        size // count_shards(entry, mesh) for size, entry in zip(shape, entries, strict=True)
    ]
    candidates = [dim for dim, size in enumerate(shard_shape) if size % mesh.shape[axis] == 0]
    best = max(
        candidates or range(len(shape)),
        key=lambda dim: (entries[dim] is None, shard_shape[dim], -dim),
    )
    entries[best] = axes_to_entry((*entry_to_axes(entries[best]), axis))
    sharded = P(*entries)
    # If no dim is divisible, ``fit_spec`` records a note or raises, and the spec stays unchanged.
    fit_spec(path, shape, sharded, mesh, on_indivisible, notes)
    return sharded if candidates else spec


def _check_zero(zero: int) -> None:
    if zero not in (0, 1, 2):
        raise ValueError(
            f"zero must be 0, 1 or 2, got {zero!r}; stage 3 shards the parameters themselves: "
            "that is the FSDP preset"
        )
