"""Proposes consistent shapes for a batch that has both local and global arrays.

A *local* array has one process's examples, and a *global* one those of all processes. A step's
per-example results are global, such as a teacher's targets or an RNN's carry. A step that gets both
kinds fails to trace, yet only a trace shows which arrays are the batch. ``passed_batch`` therefore
tries these proposals, and accepts one if its trace confirms that every resized dim is a batch dim.

With 2 processes, a local ``x[8, d]`` and a global ``y[16]`` give two proposals: first ``x[16, d]``
with ``y[16]``, then ``x[8, d]`` with ``y[8]``.
"""

from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import jax

from jdml.custom_step.arguments import FlatUserStep
from jdml.sharding.multihost.arrays import is_abstract, is_global


class ResizedBatch(NamedTuple):
    """The type of each leaf, and leaf index → the dim whose size was changed."""

    types: list[jax.ShapeDtypeStruct]
    dims: dict[int, int]


def propose_batch_sizes(
    step: FlatUserStep, types: Sequence[jax.ShapeDtypeStruct], leaves: Sequence[Any]
) -> Iterator[ResizedBatch]:
    """Yields types in which the local arrays have the global batch size, or the reverse.

    A weight may have a dim of the batch's size too. Both directions are tried, because enlarging
    local arrays leaves global weights alone, and shrinking global arrays leaves host weights alone.
    """
    local_shapes: dict[int, tuple[int, ...]] = {}
    global_shapes: dict[int, tuple[int, ...]] = {}
    for index, leaf in enumerate(leaves):
        is_declared_unbatched = index in step.given_dims and step.given_dims[index] is None
        if step.infos[index].is_nnx_param or is_declared_unbatched:
            continue
        shapes = global_shapes if is_global(leaf) or is_abstract(leaf) else local_shapes
        shapes[index] = types[index].shape
    # The batch is usually the last argument.
    local_sizes = [size for shape in reversed(local_shapes.values()) for size in shape]
    for local_size in dict.fromkeys(local_sizes):
        global_size = local_size * jax.process_count()
        if global_dims := _find_dims_of_size(global_shapes, global_size):
            yield _resize(types, _find_dims_of_size(local_shapes, local_size), global_size)
            yield _resize(types, global_dims, local_size)


def _find_dims_of_size(shapes: dict[int, tuple[int, ...]], size: int) -> dict[int, int]:
    return {index: shape.index(size) for index, shape in shapes.items() if size in shape}


def _resize(types: Sequence[jax.ShapeDtypeStruct], dims: dict[int, int], size: int) -> ResizedBatch:
    resized = list(types)
    for index, dim in dims.items():
        shape = list(types[index].shape)
        shape[dim] = size
        resized[index] = types[index].update(shape=tuple(shape))
    return ResizedBatch(resized, dims)
