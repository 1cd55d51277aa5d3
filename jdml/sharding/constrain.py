"""Constrains the sharding of activations by logical names, with rules that the caller sets.

    with use_rules(mesh, rules):          # in the step; costs a few microseconds
        loss = model(x)                   # the model calls constrain(h, "batch", "seq", "embed")

The rules are stored in one of JAX's user contexts and so are part of every jit cache key. A
function is therefore traced again under other rules.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any, NamedTuple

import jax
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from jdml._internals.axes import get_logical_axis_rules, logical_axis_rules
from jdml._internals.errors import Failure
from jdml.runtime.broken_flax import explaining_flax_errors
from jdml.sharding.mesh import Sizes, as_mesh
from jdml.sharding.rules import Axis, OnIndivisible, Rules, axes_to_entry
from jdml.sharding.trees.divisibility import entry_to_axes, fit_spec
from jdml.sharding.user_mesh.explicit import is_explicit_mesh_set, with_auto_axes


class RulesContext(NamedTuple):
    """The arguments of ``use_rules``.

    Attributes:
      mesh: the mesh; None in ``no_mesh``.
      rules: The rules for activations.
      hide: Axes that a surrounding ``vmap`` maps over.
      param_rules: The rules for parameters.
    """

    mesh: Mesh | None
    rules: Rules
    hide: frozenset[str]
    param_rules: Rules


_context = jax.make_user_context(None)
_NO_MESH = RulesContext(None, Rules(), frozenset(), Rules())


@contextmanager
def use_rules(mesh: Mesh | Sizes, rules: Rules, hide: Iterable[str] = ()) -> Iterator[None]:
    """Makes ``constrain`` use these rules inside the ``with`` block.

    Flax's own eager placement of annotated variables is switched off inside, because ``init``
    places them. Linen's ``with_logical_constraint`` follows the rules too, where a mesh is current:
    in the steps of this library, and inside ``jax.set_mesh``.

    Args:
      mesh: the mesh on which activations are sharded.
      rules: logical names → mesh axes; its entries ``for_activations`` have priority. A separate
        table for activations may be given instead.
      hide: mesh axes that are already mapped (``vmap(spmd_axis_name=...)``); specs leave them out.
    """
    auto_mesh = with_auto_axes(as_mesh("use_rules", mesh))
    context = RulesContext(auto_mesh, rules.activations, frozenset(hide), rules)
    unknown = context.hide - set(auto_mesh.axis_names)
    if unknown:
        raise ValueError(
            f"use_rules: cannot hide {sorted(unknown)}, the mesh has {auto_mesh.axis_names}"
        )
    with _entering(context):
        yield


@contextmanager
def _entering(context: RulesContext) -> Iterator[None]:
    """Makes a context current, for ``constrain`` and for Flax."""
    # Codecs and methods import this module, and must work where Flax cannot be imported.
    with explaining_flax_errors():
        from flax import nnx

        from jdml._internals.linen_boxes import allow_flattened_kernels

    linen_context: AbstractContextManager[Any] = nullcontext()
    if context.mesh is not None:
        linen_context = logical_axis_rules(_make_linen_rules(context, get_logical_axis_rules()))
    with _context(context), nnx.use_eager_sharding(False), linen_context, allow_flattened_kernels():
        yield


@contextmanager
def renaming_rules(mesh: Mesh, names: Mapping[str, str]) -> Iterator[None]:
    """Moves the active rules, if any, to a mesh with other axis names, given old → new name."""
    context = _context.value
    if context is None or context.mesh is None:
        yield
        return
    hidden = [names.get(axis, axis) for axis in context.hide]
    rules = context.param_rules.rename_axes(names)
    with no_mesh() if mesh.empty else use_rules(mesh, rules, hidden):
        yield


def _make_linen_rules(
    context: RulesContext, existing_rules: Iterable[tuple[str, Any]]
) -> tuple[tuple[str, Axis], ...]:
    """Returns logical axis rules for Flax Linen, without hidden or unknown mesh axes.

    The activation rules come first, followed by Linen's existing rules for other names.
    """
    assert context.mesh is not None
    usable_axes = set(context.mesh.axis_names) - context.hide
    # Reversing makes the first rule win if a name has several.
    first_rules = dict(reversed(context.rules.table))
    pairs = [(name, axis) for name, axis in context.rules.table if axis == first_rules[name]]
    pairs += [(name, axis) for name, axis in existing_rules if name not in first_rules]
    return tuple(
        (name, axes_to_entry(a for a in entry_to_axes(axis) if a in usable_axes))
        for name, axis in pairs
    )


def call_in_mesh(function: Callable[..., Any], mesh: Mesh, *args: Any) -> Any:
    """Traces ``function(*args)`` with ``mesh`` as JAX's current mesh, if there is none.

    Constraints with a bare spec need a current mesh, and Linen ignores its logical constraints
    without one.
    """
    if jax.sharding.get_abstract_mesh().empty:
        try:
            with jax.sharding.use_abstract_mesh(mesh.abstract_mesh):
                return function(*args)
        except ValueError as error:
            # With a current mesh, Linen treats the names in a Partitioned box as mesh axes, even if
            # they are logical names. In that case, trace again without the mesh.
            if not Failure.AXIS_NOT_FREE.matches(error):
                raise
    return function(*args)


@contextmanager
def no_mesh() -> Iterator[None]:
    """Makes ``constrain`` the identity, for a single device or a test of the model alone."""
    with _entering(_NO_MESH):
        yield


def constrain(x: jax.Array, *names: Any) -> jax.Array:
    """Constrains the sharding of ``x`` by the names of its dims, with the current rules.

    Inside ``shard_map`` the manual axes are left out, and inside ``use_rules(..., hide=...)`` the
    hidden ones. If the axes do not divide a dim, the dim is not sharded with
    ``on_indivisible="replicate"``, and is an error otherwise: activations are never padded.

    Args:
      x: array; under ``vmap`` the mapped dim is not counted.
      *names: one per dim: a logical name, a tuple of names, or None (not sharded).

    Raises:
      ValueError: the call is outside ``use_rules`` and ``no_mesh``, the number of names is wrong, a
        name is unknown, an axis is used twice, or the axes do not divide a dim.
    """
    where = f"constrain{names}"
    mesh, rules, hide, _ = current_context(where)
    if len(names) != x.ndim:
        raise ValueError(
            f"{where}: {len(names)} names for an array of shape {x.shape}; give one per dim, None "
            "for an unsharded dim"
        )
    if mesh is None:
        return x
    try:
        spec = rules.spec(names, mesh.axis_names)
    except ValueError as error:
        raise ValueError(f"{where}: {error}") from None
    manual = manual_axes()
    policy: OnIndivisible = "replicate" if rules.on_indivisible == "replicate" else "error"
    spec = fit_spec(where, x.shape, remove_spec_axes(spec, hide | manual), mesh, policy)
    if P.UNCONSTRAINED in spec and manual.issuperset(mesh.axis_names):
        return x  # no automatic axis is left, and JAX rejects unconstrained dims in this case
    try:
        if is_explicit_mesh_set():
            return jax.sharding.reshard(x, spec)
        # Inside shard_map the constraint must use the surrounding mesh, which needs a bare spec.
        return jax.lax.with_sharding_constraint(x, spec if manual else NamedSharding(mesh, spec))
    except ValueError as error:
        if not Failure.CONSTRAINS_VMAPPED_AXIS.matches(error):
            raise
        raise ValueError(
            f"{where}: {spec} names an axis over which a surrounding vmap maps already; "
            f"enter use_rules(mesh, rules, hide=(<axis>,)) inside that vmap ({error})"
        ) from None


def current_context(where: str) -> RulesContext:
    """Returns the active rules, or raises a ``ValueError`` prefixed with ``where``."""
    context = _context.value
    if context is None:
        raise ValueError(
            f"{where}: no rules are active; wrap the call in use_rules(mesh, rules), or in "
            "no_mesh() if no mesh is intended"
        )
    return context


def current_param_rules() -> Rules | None:
    """Returns the current rules for parameters; None if there are none."""
    return None if _context.value is None else _context.value.param_rules


def manual_axes() -> frozenset[str]:
    """Returns the mesh axes over which a surrounding ``shard_map`` is manual."""
    return frozenset(jax.sharding.get_abstract_mesh().manual_axes)


def constrain_to_spec(x: jax.Array, spec: P | None, mesh: Mesh) -> jax.Array:
    """Applies a sharding constraint, also where some axes are manual, unless ``spec`` is None."""
    if spec is None:
        return x
    sharding = spec if manual_axes() else NamedSharding(mesh, spec)
    return jax.lax.with_sharding_constraint(x, sharding)


def automatic_axes() -> tuple[str, ...]:
    """Returns the axes of size > 1 that a surrounding ``shard_map`` leaves automatic, if any."""
    if not manual_axes():
        return ()
    mesh = jax.sharding.get_abstract_mesh()
    return tuple(axis for axis in mesh.auto_axes if mesh.shape[axis] > 1)


def remove_spec_axes(spec: P, hidden: frozenset[str]) -> P:
    """Returns the spec without these axes."""
    if not hidden:
        return spec
    return P(
        *(
            entry
            if entry is None or entry is P.UNCONSTRAINED
            else axes_to_entry(axis for axis in entry_to_axes(entry) if axis not in hidden)
            for entry in spec
        )
    )


def is_axis_bound(axis: str) -> bool:
    """Checks whether a surrounding ``vmap`` or ``shard_map`` maps over ``axis``."""
    try:
        jax.lax.axis_size(axis)
    except NameError:
        return False
    return True
