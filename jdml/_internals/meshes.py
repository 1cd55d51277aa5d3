"""Changes the mesh of the current trace, of an array, and of the types that equations store."""

import contextlib
import copy
import functools
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import jax
import numpy as np
from jax.sharding import AbstractMesh, Mesh, NamedSharding, use_abstract_mesh


class MeshContext(NamedTuple):
    """JAX's current mesh. Unlike ``jax.set_mesh``, it can be read and set inside a trace.

    Attributes:
      abstract: The mesh of types and of bare specs.
      concrete: The mesh of ``jax.set_mesh``, which ``device_put`` and ``jit`` read.
      omits_unit_axes: Whether types leave out the axes of size 1.
    """

    abstract: AbstractMesh
    concrete: Mesh
    omits_unit_axes: bool = False

    @classmethod
    def current(cls) -> MeshContext:
        """Returns the context of the caller."""
        from jax._src import config, mesh

        omits_unit_axes = config.remove_size_one_mesh_axis_from_type.value
        return cls(mesh.get_abstract_mesh(), mesh.get_concrete_mesh(), omits_unit_axes)

    @classmethod
    def empty(cls) -> MeshContext:
        """Returns the context without a mesh."""
        from jax._src import mesh

        return cls(mesh.empty_abstract_mesh, mesh.empty_concrete_mesh)

    @contextlib.contextmanager
    def enter(self) -> Iterator[None]:
        """Makes this the current context."""
        from jax._src import config, mesh

        previous = mesh.device_context.swap_local(self.concrete)
        try:
            with (
                # JAX can switch to a mesh of another size only by way of the empty mesh.
                use_abstract_mesh(mesh.empty_abstract_mesh),
                use_abstract_mesh(self.abstract),
                config.remove_size_one_mesh_axis_from_type(self.omits_unit_axes),
            ):
                yield
        finally:
            mesh.device_context.set_local(previous)


def relabel_array(array: Any, sharding: NamedSharding) -> Any:
    """Gives an array or its type a sharding under which each device keeps the shard that it has.

    ``jax.device_put`` takes several times as long, and refuses keys that span processes.
    """
    if isinstance(array, jax.ShapeDtypeStruct):
        return array.update(sharding=sharding)
    if hasattr(array, "_base_array"):  # a PRNG key
        return type(array)(array._impl, relabel_array(array._base_array, sharding))
    return array._rewrap_with_aval_and_sharding(_get_type(array.aval, sharding), sharding)


@functools.lru_cache(maxsize=4096)
def _get_type(aval: Any, sharding: NamedSharding) -> Any:
    return jax.typeof(
        jax.ShapeDtypeStruct(aval.shape, aval.dtype, sharding=sharding, weak_type=aval.weak_type)
    )


def convert_literal_type(value: Any, convert: Callable[[Any], Any]) -> Any:
    """Converts the type that JAX stores with a constant of a jaxpr, which includes a mesh."""
    from jax._src.literals import TypedNdArray

    if not isinstance(value, TypedNdArray) or value.aval.sharding.mesh.empty:
        return value
    return TypedNdArray(np.asarray(value), aval=convert(value.aval))


def convert_stored_types(params: dict[str, Any], convert: Callable[[Any], Any]) -> dict[str, Any]:
    """Converts the types in a high-level primitive, such as ``searchsorted``, if there is one."""
    if "_prim" not in params:
        return params
    primitive = copy.copy(params["_prim"])
    for name in ("in_avals", "out_aval", "in_avals_flat", "out_avals_flat"):
        setattr(primitive, name, jax.tree.map(convert, getattr(primitive, name)))
    return params | {"_prim": primitive}


def convert_jvp_rule(params: dict[str, Any], convert: Callable[[Callable[[], Any]], Any]) -> Any:
    """Returns the parameters of a ``custom_jvp_call``, with a conversion of its rule.

    ``convert`` runs when the rule is needed. It gets a function that traces the rule to a jaxpr,
    and returns the jaxpr to use instead.
    """
    from jax.extend import linear_util

    rule = params["jvp_jaxpr_fun"]

    @functools.cache
    def trace_converted(*in_zeros: bool) -> tuple[Any, Any, list[bool]]:
        out_zeros: list[bool] = []

        def trace() -> Any:
            jaxpr, constants, out_zeros[:] = rule.call_wrapped(*in_zeros)
            return jaxpr.with_consts(constants)

        converted = convert(trace)
        return converted, converted.consts, out_zeros

    wrapped = linear_util.wrap_init(trace_converted, debug_info=rule.debug_info)
    return params | {"jvp_jaxpr_fun": wrapped}


def convert_kernel(params: dict[str, Any], retrace: Callable[[Any], Any]) -> dict[str, Any]:
    """Returns the parameters of a ``pallas_call``, with its body and its index maps retraced."""
    grid = params["grid_mapping"]
    with grid.trace_env():
        body = retrace(params["jaxpr"])
        blocks = []
        for block in grid.block_mappings:
            blocks.append(block.replace(index_map_jaxpr=retrace(block.index_map_jaxpr)))
    return params | {"jaxpr": body, "grid_mapping": grid.replace(block_mappings=tuple(blocks))}
