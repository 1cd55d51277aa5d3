"""The quantized all-gather and reduce-scatter that the quantized FSDP pass inserts.

Each function runs the codec's collective in a ``shard_map`` over all mesh axes. ``layout`` lists
the mesh axes that shard each dim of the stored weight, and ``codec.axis`` is the FSDP axis.
"""

import functools

import jax
from jax.sharding import Mesh

from jdml.compiler.gradient_passes.partial_gradients.arrays import sum_in_two_stages
from jdml.compiler.gradient_passes.quantized_fsdp.layouts import find_sharded_dim
from jdml.compiler.gradient_passes.xla_workarounds.manual_ops import layout_to_spec, map_over_shards
from jdml.compiler.gradient_passes.xla_workarounds.sharding_estimate import (
    Axes,
    AxesPerDim,
    without_axes,
)
from jdml.sharding.constrain import constrain_to_spec
from jdml.sharding.rules import FsdpCodec


# With jit, equal layers are traced and lowered once.
@functools.partial(jax.jit, static_argnums=(1, 2, 3))
def gather_weight(weight: jax.Array, layout: AxesPerDim, codec: FsdpCodec, mesh: Mesh) -> jax.Array:
    """All-gathers the encoded shards of a weight over the FSDP axis, and decodes them."""
    dim, gathered_layout = find_sharded_dim(layout, codec.axis), without_axes(layout, (codec.axis,))
    assert dim is not None
    weight = map_over_shards(
        lambda shard: codec.gather(shard, dim), mesh, [layout], gathered_layout
    )(weight)
    # The XLA workaround pass reads layouts from sharding constraints, not from shard_map specs.
    return constrain_to_spec(weight, layout_to_spec(gathered_layout), mesh)


@functools.partial(jax.jit, static_argnums=(1, 2, 3, 4, 5))
def reduce_gradient(
    partials: jax.Array,
    axes: Axes,
    deferred_axes: Axes,
    layout: AxesPerDim,
    codec: FsdpCodec,
    mesh: Mesh,
) -> jax.Array:
    """Sums per-device partial gradients into one gradient that is sharded like its weight.

    Only the reduce-scatter over the FSDP axis is quantized. The sum over the other axes follows it,
    is exact, and sends only the shards.

    Args:
      partials: The partial gradients, stacked along a leading dim.
      axes: The mesh axes that shard that leading dim, including the FSDP axis.
      deferred_axes: The axes to reduce over last, in a separate sum that a later pass can defer.
      layout, codec, mesh: As for :func:`gather_weight`.
    """
    dim = find_sharded_dim(layout, codec.axis)
    other_axes = tuple(x for x in axes if x != codec.axis)
    assert dim is not None
    in_layout = (axes, *without_axes(layout, axes))
    out_layout = (other_axes, *without_axes(layout, other_axes))
    scatter = map_over_shards(
        lambda local: codec.sum_scattered(local[0], dim)[None], mesh, [in_layout], out_layout
    )
    gradient = sum_in_two_stages(scatter(partials), other_axes, deferred_axes, mesh)
    return constrain_to_spec(gradient, layout_to_spec(layout), mesh)
