"""Creates, constrains and reduces arrays of per-device partial sums.

The leading dim of the partials is sharded over the mesh axes ``axes``, which have n devices in
total. Inside a ``shard_map`` over these axes, a device sees only its local partial sum, so the
leading dim has size 1.
"""

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn
from jax.sharding import Mesh
from jax.sharding import PartitionSpec as P

from jdml.compiler.gradient_passes.xla_workarounds.sharding_estimate import Axes
from jdml.sharding.constrain import constrain_to_spec, manual_axes
from jdml.sharding.operations.region import varying_axes
from jdml.sharding.trees.divisibility import count_shards
from jdml.tracing.primitives import get_primitive_name
from jdml.tracing.walk import get_name_stack

_SUM_SCOPE = "jdml.sum"


def are_axes_manual(axes: Axes) -> bool:
    """Checks whether an enclosing ``shard_map`` has made all of the axes manual."""
    return manual_axes().issuperset(axes)


def constrain_partials(
    partials: jax.Array, axes: Axes, mesh: Mesh, spec: P | None = None
) -> jax.Array:
    """Shards the leading dim over ``axes``, and the other dims by ``spec`` if it is given."""
    if spec is None and are_axes_manual(axes):
        return partials
    others = [P.UNCONSTRAINED] * (partials.ndim - 1) if spec is None else spec
    return constrain_to_spec(partials, P(None if are_axes_manual(axes) else axes, *others), mesh)


def cast_to_varying(x: jax.Array, axes: Axes) -> jax.Array:
    """Marks ``x`` as varying over manual axes, so that it can be combined with partials."""
    missing = tuple(axis for axis in axes if axis not in varying_axes(x))
    return jax.lax.pcast(x, missing, to="varying") if missing and are_axes_manual(axes) else x


def make_equal_partials(x: jax.Array, axes: Axes, mesh: Mesh) -> jax.Array:
    """Returns n partials that each equal ``x / n``, without communication."""
    count = count_shards(axes, mesh)
    partials = jax.lax.broadcast(jnp.asarray(x) / count, (1 if are_axes_manual(axes) else count,))
    return constrain_partials(cast_to_varying(partials, axes), axes, mesh)


def sum_partials(partials: jax.Array, axes: Axes) -> jax.Array:
    """Sums the partials exactly, in a way that a later pass can recognize and defer."""
    if are_axes_manual(axes):
        return jax.lax.psum(partials[0], axes)
    with jax.named_scope(_get_sum_scope_name(axes)):
        return jax.lax.reduce_sum(partials, (0,))


def is_sum_of_partials(equation: JaxprEqn, axes: Axes) -> bool:
    """Checks whether the equation is a ``reduce_sum`` from :func:`sum_partials` over ``axes``."""
    is_sum = get_primitive_name(equation) == "reduce_sum"
    return is_sum and _get_sum_scope_name(axes) in get_name_stack(equation)


def is_any_sum_of_partials(equation: JaxprEqn) -> bool:
    """Like :func:`is_sum_of_partials`, for any axes."""
    return get_primitive_name(equation) == "reduce_sum" and _SUM_SCOPE in get_name_stack(equation)


def reduce_to_axes(partials: jax.Array, axes: Axes, remaining_axes: Axes, mesh: Mesh) -> jax.Array:
    """Turns partials over ``axes`` into partials over ``remaining_axes`` by summing the others."""
    if axes == remaining_axes:
        return partials
    grid = partials.reshape(*(mesh.shape[axis] for axis in axes), *partials.shape[1:])
    order = [axes.index(axis) for axis in remaining_axes]
    grid = jnp.moveaxis(grid, order, range(len(remaining_axes)))
    sums = jax.lax.reduce_sum(grid, tuple(range(len(remaining_axes), len(axes))))
    return constrain_partials(sums.reshape(-1, *partials.shape[1:]), remaining_axes, mesh)


def sum_in_two_stages(
    partials: jax.Array, axes: Axes, deferred_axes: Axes, mesh: Mesh
) -> jax.Array:
    """Sums the partials exactly, with a last stage over ``deferred_axes`` that a pass can defer."""
    if deferred_axes and set(deferred_axes) <= set(axes):
        return sum_partials(reduce_to_axes(partials, axes, deferred_axes, mesh), deferred_axes)
    return jax.lax.reduce_sum(partials, (0,))


def _get_sum_scope_name(axes: Axes) -> str:
    return f"{_SUM_SCOPE}[{'+'.join(axes)}]"
