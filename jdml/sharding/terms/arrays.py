"""Terms are stacked along a leading dim, which their mesh axes split.

Inside a ``shard_map`` over these axes, a device sees only its own term, so that dim has size 1.
"""

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from jdml.sharding.constrain import manual_axes
from jdml.sharding.fit import num_parts
from jdml.sharding.guard.estimate import Axes
from jdml.sharding.region import varying_axes
from jdml.tracing.primitives import name_of
from jdml.tracing.walk import scope_of


def is_local(axes: Axes) -> bool:
    """Whether a surrounding ``shard_map`` has made these axes manual."""
    return manual_axes().issuperset(axes)


def constrained(x: jax.Array, spec: P, mesh: Mesh) -> jax.Array:
    """A sharding constraint, inside a ``shard_map`` or outside."""
    return jax.lax.with_sharding_constraint(x, spec if manual_axes() else NamedSharding(mesh, spec))


def on_their_devices(terms: jax.Array, axes: Axes, mesh: Mesh, spec: P | None = None) -> jax.Array:
    """Constrains each term to its device, and its own dims to ``spec`` if that is given."""
    if spec is None and is_local(axes):
        return terms
    others = [P.UNCONSTRAINED] * (terms.ndim - 1) if spec is None else spec
    return constrained(terms, P(None if is_local(axes) else axes, *others), mesh)


def varying(x: jax.Array, axes: Axes) -> jax.Array:
    """A whole array, with the type that an operation needs to combine it with terms."""
    missing = tuple(axis for axis in axes if axis not in varying_axes(x))
    return jax.lax.pcast(x, missing, to="varying") if missing and is_local(axes) else x


def equal_terms(x: jax.Array, axes: Axes, mesh: Mesh) -> jax.Array:
    """Terms whose sum is ``x``; nothing is sent."""
    count = num_parts(axes, mesh)
    terms = jax.lax.broadcast(jnp.asarray(x) / count, (1 if is_local(axes) else count,))
    return on_their_devices(varying(terms, axes), axes, mesh)


def total(terms: jax.Array, axes: Axes) -> jax.Array:
    """The exact sum, which a later pass can recognize by :func:`is_total`, and put off."""
    if is_local(axes):
        return jax.lax.psum(terms[0], axes)
    with jax.named_scope(_scope_of_total(axes)):
        return jax.lax.reduce_sum(terms, (0,))


def is_total(equation: JaxprEqn, axes: Axes) -> bool:
    """Whether :func:`total` has made the equation, for terms along these axes."""
    return name_of(equation) == "reduce_sum" and _scope_of_total(axes) in scope_of(equation)


def fewer_terms(terms: jax.Array, axes: Axes, kept: Axes, mesh: Mesh) -> jax.Array:
    """Sums terms along ``axes`` over all but the ``kept`` ones."""
    if axes == kept:
        return terms
    grid = terms.reshape(*(mesh.shape[axis] for axis in axes), *terms.shape[1:])
    order = [axes.index(axis) for axis in kept]
    grid = jnp.moveaxis(grid, order, range(len(kept)))
    sums = jax.lax.reduce_sum(grid, tuple(range(len(kept), len(axes))))
    return on_their_devices(sums.reshape(-1, *terms.shape[1:]), kept, mesh)


def total_in_turn(terms: jax.Array, axes: Axes, last: Axes, mesh: Mesh) -> jax.Array:
    """The exact sum, of which a later pass can put off the part along ``last``."""
    if last and set(last) <= set(axes):
        return total(fewer_terms(terms, axes, last, mesh), last)
    return jax.lax.reduce_sum(terms, (0,))


def _scope_of_total(axes: Axes) -> str:
    return f"jdml.sum[{'+'.join(axes)}]"
