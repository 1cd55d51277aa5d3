"""What each device computes and sends for a weight and its gradient, with all axes manual."""

import functools

import jax
from jax.sharding import Mesh

from jdml.sharding.guard.estimate import Axes, Layout, without_axes
from jdml.sharding.guard.manual import on_devices, spec_of_layout
from jdml.sharding.quantized.layouts import sharded_dim
from jdml.sharding.rules import FsdpCodec
from jdml.sharding.terms.arrays import constrained, total_in_turn


# With jit, equal layers are traced and lowered once.
@functools.partial(jax.jit, static_argnums=(1, 2, 3))
def gathered(weight: jax.Array, layout: Layout, codec: FsdpCodec, mesh: Mesh) -> jax.Array:
    """A weight of this layout, decoded on all devices along the codec's axis."""
    dim, whole = sharded_dim(layout, codec.axis), without_axes(layout, (codec.axis,))
    assert dim is not None
    weight = on_devices(lambda shard: codec.gather(shard, dim), mesh, [layout], whole)(weight)
    # The guard reads layouts from constraints, and not from regions.
    return constrained(weight, spec_of_layout(whole), mesh)


@functools.partial(jax.jit, static_argnums=(1, 2, 3, 4, 5))
def summed(
    terms: jax.Array, axes: Axes, last: Axes, layout: Layout, codec: FsdpCodec, mesh: Mesh
) -> jax.Array:
    """The sum of the terms of the devices along ``axes``, as a gradient of this layout.

    The sum over the other axes than the codec's is exact, and sends only the shards. A later pass
    can put off its part along ``last``.
    """
    dim, others = sharded_dim(layout, codec.axis), tuple(x for x in axes if x != codec.axis)
    assert dim is not None
    before, after = (axes, *without_axes(layout, axes)), (others, *without_axes(layout, others))
    scatter = on_devices(lambda own: codec.sum_scattered(own[0], dim)[None], mesh, [before], after)
    gradient = total_in_turn(scatter(terms), others, last, mesh)
    return constrained(gradient, spec_of_layout(layout), mesh)
