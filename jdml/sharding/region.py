"""Runs a part of a model on each device's shards, with every mesh axis manual.

    y = manual(on_device, [("batch", "seq", "embed"), ("experts", "embed", "mlp")],
               ("batch", "seq", "embed"))(x, kernels)

``constrain`` requests a layout and lets the partitioner choose the communication. Some algorithms
define their own communication, such as sending tokens to their experts, or keys around a ring. They
call collectives in ``on_device``, over ``axes_of_name("experts")``, and the current rules determine
the shards that it receives. A parameter named ``Stored(("embed", "vocab"))`` has its stored
sharding, so that ``on_device`` can gather it.
"""

from collections.abc import Callable, Iterable
from typing import Any

import jax
from jax.sharding import Mesh
from jax.sharding import PartitionSpec as P

from jdml.sharding.constrain import current_context, manual_axes, remove_spec_axes
from jdml.sharding.divisibility import count_shards, entry_to_axes, fit_spec
from jdml.sharding.rules import Names as Names


class ParamDimNames(tuple[Any, ...]):
    """Names of the dims of a parameter, which is sharded as parameters are, not as activations."""


class MeshAxes(tuple[Any, ...]):
    """The mesh axes of each dim, in place of names."""


def logical_shard_map(
    function: Callable[..., Any], inputs: Iterable[Names], outputs: Names | list[Names]
) -> Callable[..., Any]:
    """Applies ``function`` to each device's shards of its arguments, with every mesh axis manual.

    Axes that are already manual stay manual and are removed from the specs, because the arguments
    are local along them. Axes hidden by ``use_rules(..., hide=...)``, over which a surrounding
    ``vmap`` maps, are manual and shard only the mapped dim. Inside ``no_mesh`` the result is
    ``function`` itself. JAX's checks of varying axes are on, so that gradients are also correct for
    replicated arrays.

    Args:
      function: takes and returns arrays; may use any axis of the mesh in collectives.
      inputs: logical names of each argument's dims, as for ``constrain``; or ``Stored``, or
        ``MeshAxes``.
      outputs: logical names of the result, or a list of them for several results.

    Raises:
      ValueError: the call is outside ``use_rules`` and ``no_mesh``; or, when the result is called,
        the number of arguments or dims is wrong, or a dim is not divisible by its axes.
    """
    inputs = tuple(inputs)
    mesh, rules, hide, stored = current_context("manual")

    def call(*args: jax.Array) -> Any:
        if len(args) != len(inputs):
            raise ValueError(f"manual: {len(args)} arguments, but names for {len(inputs)}")
        if mesh is None:
            return function(*args)
        held = manual_axes()
        free = set(mesh.axis_names) - held
        # Values do not vary along an axis of size 1, but with this axis in a spec their types
        # would.
        dropped = hide | held | {axis for axis, size in mesh.shape.items() if size == 1}

        def spec_of(names: Names) -> P:
            if isinstance(names, MeshAxes):
                return remove_spec_axes(P(*names), dropped)
            table = stored if isinstance(names, ParamDimNames) else rules
            return remove_spec_axes(table.spec(names, mesh.axis_names), dropped)

        for number, (names, x) in enumerate(zip(inputs, args, strict=True)):
            where = f"manual: argument {number}, dims {names}"
            if len(names) != x.ndim:
                raise ValueError(f"{where}: expected {len(names)} dims, got shape {x.shape}")
            fit_spec(where, x.shape, spec_of(names), mesh)
        if not free:
            return function(*args)
        return jax.shard_map(
            function,
            mesh=None if held else mesh,  # a nested region uses the surrounding mesh
            in_specs=tuple(spec_of(names) for names in inputs),
            out_specs=(
                tuple(map(spec_of, outputs)) if isinstance(outputs, list) else spec_of(outputs)
            ),
            axis_names=free,
        )(*args)

    return call


def get_activation_axes(name: Any) -> tuple[str, ...]:
    """Mesh axes of size above 1 that shard activation dims of this name under the current rules.

    Axes hidden by ``use_rules(..., hide=...)`` are left out; the result is ``()`` in ``no_mesh``.
    """
    return _get_axes(name, for_params=False)


def get_param_axes(name: Any) -> tuple[str, ...]:
    """Like :func:`axes_of_name`, for dims of parameters."""
    return _get_axes(name, for_params=True)


def _get_axes(name: Any, for_params: bool) -> tuple[str, ...]:
    mesh, rules, hide, of_parameters = current_context("axes_of_name")
    if mesh is None:
        return ()
    spec = (of_parameters if for_params else rules).spec((name,), mesh.axis_names)
    return tuple(a for a in entry_to_axes(spec[0]) if a not in hide and mesh.shape[a] > 1)


def count_activation_shards(name: Any) -> int:
    """Number of parts into which :func:`axes_of_name` divides a dim."""
    mesh: Mesh | None = current_context("num_parts_of_name")[0]
    return 1 if mesh is None else count_shards(get_activation_axes(name), mesh)


def unify_varying_axes(*arrays: jax.Array) -> tuple[jax.Array, ...]:
    """Gives all arrays a type that varies over every axis over which one of them varies.

    JAX does this itself for the operands of its own functions, but not for a ``custom_vjp`` or the
    carry of a loop. The transpose sums over the added axes.
    """
    axes = frozenset().union(*(varying_axes(x) for x in arrays))

    def widen(x: jax.Array) -> jax.Array:
        missing = tuple(sorted(axes - varying_axes(x)))
        return jax.lax.pcast(x, missing, to="varying") if missing else x

    return tuple(widen(x) for x in arrays)


def varying_axes(x: jax.Array | jax.ShapeDtypeStruct | jax.core.ShapedArray) -> frozenset[str]:
    """Manual axes along which ``x`` may differ, according to its JAX type.

    Only this function reads the attribute, which is new in JAX. ``x`` may be a result of
    ``jax.eval_shape``.
    """
    if isinstance(x, jax.ShapeDtypeStruct):
        kind = x.manual_axis_type  # None in a shard_map with check_vma=False
        return frozenset(() if kind is None else kind.varying)
    return frozenset((x if isinstance(x, jax.core.ShapedArray) else jax.typeof(x)).mat.varying)
