"""What each device computes and sends for a weight and its gradient, with all axes manual."""

import functools

import jax
from jax.sharding import Mesh

from jdml.sharding.partial_gradients.arrays import constrain_to_spec, sum_in_two_stages
from jdml.sharding.quantized.layouts import find_sharded_dim
from jdml.sharding.rules import FsdpCodec
from jdml.sharding.xla_workarounds.manual_ops import layout_to_spec, map_over_shards
from jdml.sharding.xla_workarounds.sharding_estimate import Axes, AxesPerDim, without_axes


# With jit, equal layers are traced and lowered once.
@functools.partial(jax.jit, static_argnums=(1, 2, 3))
def gather_weight(weight: jax.Array, layout: AxesPerDim, codec: FsdpCodec, mesh: Mesh) -> jax.Array:
    """A weight of this layout, decoded on all devices along the codec's axis."""
    dim, whole = find_sharded_dim(layout, codec.axis), without_axes(layout, (codec.axis,))
    assert dim is not None
    weight = map_over_shards(lambda shard: codec.gather(shard, dim), mesh, [layout], whole)(weight)
    # The guard reads layouts from constraints, and not from regions.
    return constrain_to_spec(weight, layout_to_spec(whole), mesh)


@functools.partial(jax.jit, static_argnums=(1, 2, 3, 4, 5))
def reduce_gradient(
    terms: jax.Array, axes: Axes, last: Axes, layout: AxesPerDim, codec: FsdpCodec, mesh: Mesh
) -> jax.Array:
    """The sum of the terms of the devices along ``axes``, as a gradient of this layout.

    The sum over the other axes than the codec's is exact, and sends only the shards. A later pass
    can put off its part along ``last``.
    """
    dim, others = find_sharded_dim(layout, codec.axis), tuple(x for x in axes if x != codec.axis)
    assert dim is not None
    before, after = (axes, *without_axes(layout, axes)), (others, *without_axes(layout, others))
    scatter = map_over_shards(
        lambda own: codec.sum_scattered(own[0], dim)[None], mesh, [before], after
    )
    gradient = sum_in_two_stages(scatter(terms), others, last, mesh)
    return constrain_to_spec(gradient, layout_to_spec(layout), mesh)
