"""Terms are stacked along a leading dim, which their mesh axes split.

Inside a ``shard_map`` over these axes, a device sees only its own term, so that dim has size 1.
"""

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from jdml.sharding.constrain import manual_axes
from jdml.sharding.divisibility import count_shards
from jdml.sharding.region import varying_axes
from jdml.sharding.xla_workarounds.sharding_estimate import Axes
from jdml.tracing.primitives import name_of
from jdml.tracing.walk import get_name_stack


def are_axes_manual(axes: Axes) -> bool:
    """Whether a surrounding ``shard_map`` has made these axes manual."""
    return manual_axes().issuperset(axes)


def constrain_to_spec(x: jax.Array, spec: P, mesh: Mesh) -> jax.Array:
    """A sharding constraint, inside a ``shard_map`` or outside."""
    return jax.lax.with_sharding_constraint(x, spec if manual_axes() else NamedSharding(mesh, spec))


def constrain_partials(
    partials: jax.Array, axes: Axes, mesh: Mesh, spec: P | None = None
) -> jax.Array:
    """Constrains each term to its device, and its own dims to ``spec`` if that is given."""
    if spec is None and are_axes_manual(axes):
        return partials
    others = [P.UNCONSTRAINED] * (partials.ndim - 1) if spec is None else spec
    return constrain_to_spec(partials, P(None if are_axes_manual(axes) else axes, *others), mesh)


def cast_to_varying(x: jax.Array, axes: Axes) -> jax.Array:
    """A whole array, with the type that an operation needs to combine it with terms."""
    missing = tuple(axis for axis in axes if axis not in varying_axes(x))
    return jax.lax.pcast(x, missing, to="varying") if missing and are_axes_manual(axes) else x


def make_equal_partials(x: jax.Array, axes: Axes, mesh: Mesh) -> jax.Array:
    """Terms whose sum is ``x``; nothing is sent."""
    count = count_shards(axes, mesh)
    terms = jax.lax.broadcast(jnp.asarray(x) / count, (1 if are_axes_manual(axes) else count,))
    return constrain_partials(cast_to_varying(terms, axes), axes, mesh)


def sum_partials(partials: jax.Array, axes: Axes) -> jax.Array:
    """The exact sum, which a later pass can recognize by :func:`is_total`, and put off."""
    if are_axes_manual(axes):
        return jax.lax.psum(partials[0], axes)
    with jax.named_scope(_get_sum_scope_name(axes)):
        return jax.lax.reduce_sum(partials, (0,))


def is_sum_of_partials(equation: JaxprEqn, axes: Axes) -> bool:
    """Whether :func:`total` has made the equation, for terms along these axes."""
    return name_of(equation) == "reduce_sum" and _get_sum_scope_name(axes) in get_name_stack(
        equation
    )


def reduce_to_axes(partials: jax.Array, axes: Axes, remaining_axes: Axes, mesh: Mesh) -> jax.Array:
    """Sums terms along ``axes`` over all but the ``kept`` ones."""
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
    """The exact sum, of which a later pass can put off the part along ``last``."""
    if deferred_axes and set(deferred_axes) <= set(axes):
        return sum_partials(reduce_to_axes(partials, axes, deferred_axes, mesh), deferred_axes)
    return jax.lax.reduce_sum(partials, (0,))


def _get_sum_scope_name(axes: Axes) -> str:
    return f"jdml.sum[{'+'.join(axes)}]"
