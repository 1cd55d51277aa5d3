"""Lets programs with Explicit axes, the default of ``jax.make_mesh``, use this library.

With Explicit axes JAX's types determine the layout, and an operation whose layout is ambiguous must
specify it. This library uses rules and the partitioner instead, so its programs have Auto axes.
Both kinds of mesh describe the same devices, but JAX does not mix their arrays. Arguments therefore
get Auto axes, results get the caller's axes back, and a function that needs Explicit axes is traced
with them (:func:`call_with_explicit_fallback`). No data moves when an array's axes change their
type.
"""

import contextlib
import functools
from collections.abc import Callable, Iterator
from typing import Any

import jax
from jax.sharding import AxisType, Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from jdml._internals.errors import Failure
from jdml._internals.meshes import relabel_array
from jdml._typing import PyTree

AxisTypes = tuple[AxisType, ...]


@functools.cache
def with_auto_axes(mesh: Any) -> Any:
    """Returns the mesh with Auto axes in place of Explicit ones."""
    kinds = dict(zip(mesh.axis_names, mesh.axis_types, strict=True))
    if AxisType.Manual in kinds.values():
        raise ValueError(
            "expected a mesh whose axes are Auto or Explicit, got "
            f"{ {axis: str(kind) for axis, kind in kinds.items()} }; inside shard_map, pass the "
            "surrounding mesh"
        )
    if AxisType.Explicit not in kinds.values():
        return mesh
    return with_axis_types(mesh, (AxisType.Auto,) * len(kinds))


@functools.cache
def with_axis_types(mesh: Any, types: AxisTypes) -> Any:
    """Returns a mesh with the same devices and axis names, but the given axis types."""
    if isinstance(mesh, Mesh):
        return Mesh(mesh.devices, mesh.axis_names, axis_types=types)
    return mesh.update_axis_types(dict(zip(mesh.axis_names, types, strict=True)))


def with_explicit_axes(mesh: Mesh) -> Mesh:
    """Returns ``mesh`` if it has an Explicit axis, or else a copy with all axes Explicit."""
    if AxisType.Explicit in mesh.axis_types:
        return mesh
    return with_axis_types(mesh, (AxisType.Explicit,) * len(mesh.axis_names))


def is_explicit_mesh_set() -> bool:
    """Checks whether ``jax.set_mesh`` has set a mesh with Explicit axes for this call."""
    return AxisType.Explicit in jax.sharding.get_abstract_mesh().axis_types


def has_explicit_axes(x: Any) -> bool:
    """Checks whether an array or ``ShapeDtypeStruct`` is on a mesh with an Explicit axis."""
    sharding = getattr(x, "sharding", None)
    return isinstance(sharding, NamedSharding) and AxisType.Explicit in sharding.mesh.axis_types


def convert_axis_types(tree: PyTree, mesh: Mesh | None = None) -> PyTree:
    """Converts the arrays in ``tree`` to the axis types of ``mesh``, or to Auto if it is None.

    If ``mesh`` is given, arrays on meshes with different axis names are left unchanged.
    """
    leaves, treedef = jax.tree.flatten(tree)
    for i, x in enumerate(leaves):
        old = getattr(x, "sharding", None)
        if not isinstance(old, NamedSharding) or (mesh and mesh.axis_names != old.mesh.axis_names):
            continue
        types = mesh.axis_types if mesh else (AxisType.Auto,) * len(old.mesh.axis_names)
        if types == old.mesh.axis_types:
            continue
        new = old.update(mesh=with_axis_types(old.mesh, types))
        leaves[i] = relabel_array(x, new)
    return jax.tree.unflatten(treedef, leaves)


def restore_axis_types(tree: PyTree, mesh: Mesh, explicit: bool = False) -> PyTree:
    """Converts results on ``mesh`` back to the axis types that the caller uses.

    These are the types of the ``jax.set_mesh`` mesh. If no mesh is set, the results get Explicit
    axes if ``explicit`` is True, and are otherwise unchanged.
    """
    current = jax.sharding.get_abstract_mesh()
    if current.axis_names == mesh.axis_names and AxisType.Explicit in current.axis_types:
        return convert_axis_types(tree, with_axis_types(mesh, current.axis_types))
    return (
        convert_axis_types(tree, with_explicit_axes(mesh)) if explicit and current.empty else tree
    )


@contextlib.contextmanager
def on_auto_axes(mesh: Mesh, args: PyTree, explicit: bool = False) -> Iterator[PyTree]:
    """Runs a block with Auto axes whatever the current mesh is; yields the converted ``args``.

    Pass ``explicit=True`` if the arguments may have Explicit axes even though no such mesh is set.
    """
    if not is_explicit_mesh_set():
        yield convert_axis_types(args) if explicit else args
        return
    args = convert_axis_types(args)
    with jax.set_mesh(mesh):
        yield args


def call_on_auto_axes(function: Any, mesh: Mesh, *args: PyTree, explicit: bool = False) -> Any:
    """Calls ``function(*args)`` inside :func:`on_auto_axes`."""
    with on_auto_axes(mesh, args, explicit) as args:
        return function(*args)


def call_with_explicit_fallback(
    on_auto_axes: Callable[[], Any], on_explicit_axes: Callable[[], Any]
) -> Any:
    """Traces a user's function with Auto axes, or with Explicit ones if it needs them.

    Only tracing shows which axes a function needs. Auto axes come first, because a function that
    specifies no layouts can be ambiguous with Explicit ones.
    """
    try:
        return on_auto_axes()
    except (ValueError, NotImplementedError) as error:
        if not Failure.NEEDS_EXPLICIT_AXES.matches(error):
            raise
    return on_explicit_axes()


def call_on_explicit_axes(function: Any, mesh: Mesh, args: PyTree, specs: PyTree) -> Any:
    """Calls ``function(*args)`` on Explicit axes with these specs, inside a traced function."""
    axes = with_explicit_axes(mesh).explicit_axes
    with jax.sharding.use_abstract_mesh(with_auto_axes(mesh).abstract_mesh):
        return jax.sharding.explicit_axes(function, axes=axes, in_sharding=specs)(*args)


def get_array_spec(x: Any) -> P:
    """Returns the spec of an array or ``ShapeDtypeStruct``, or ``P()`` if it is not on a mesh."""
    sharding = getattr(x, "sharding", None)
    return sharding.spec if isinstance(sharding, NamedSharding) else P()
