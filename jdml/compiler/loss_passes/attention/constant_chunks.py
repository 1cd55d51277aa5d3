"""Computes a few columns of a constant array without computing the others.

A causal mask for a million positions would take a terabyte. To get a chunk of it, this module moves
the slice to the leaves of its expression graph::

    (rows[:, None] >= columns[None, :])[:, 8:16]   ->   rows[:, None] >= columns[None, 8:16]

The result of a primitive that mixes positions along that dim is computed whole, and then sliced.
All results are *compact*: a dim along which an array is only broadcast has size 1.
"""

import dataclasses
from collections.abc import Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp

from jdml.compiler.analysis.symbolic_arrays import SymbolicArray
from jdml.tracing.constant_folding import SHAPE_CHANGES, change_shape
from jdml.tracing.dim_links import get_links_by_dim
from jdml.tracing.dim_rules import LinkKind
from jdml.tracing.primitives import OpKind, get_op_kind, get_primitive_name

_SLICES = ("slice", "dynamic_slice")
_CHUNKED = (*SHAPE_CHANGES, *_SLICES, "concatenate", "tile")
"""The primitives that can be applied to a chunk, besides the elementwise ones."""


def find_operand_dims(array: SymbolicArray, dim: int) -> Sequence[int | None] | None:
    """Returns the dim of each operand whose index advances in step with ``dim`` of the array.

    An entry is None if the operand is broadcast along ``dim``. The result is None for a leaf or an
    iota, and for a primitive that may mix or reorder the positions.
    """
    if array.equation is None:
        return None
    name, kind = get_primitive_name(array.equation), get_op_kind(array.equation)
    if kind is OpKind.ANNOTATION:
        return [dim if i == array.index else None for i in range(len(array.operands))]
    link = get_links_by_dim(array.equation, -1).get(dim)
    if link is None or (kind is not OpKind.ELEMENTWISE and name not in _CHUNKED):
        return None
    is_slice = link.kind is LinkKind.SHIFTED and name in _SLICES
    return link.dims[: len(array.operands)] if link.kind is LinkKind.ALIGNED or is_slice else None


@dataclasses.dataclass(frozen=True)
class ChunkEvaluator:
    """An evaluator for the indices from ``start`` to ``start + size``, given the leaves' values."""

    leaves: Mapping[SymbolicArray, jax.Array]
    start: jax.Array
    size: int
    _results: dict[tuple[SymbolicArray, int | None], jax.Array] = dataclasses.field(
        default_factory=dict
    )

    def evaluate(self, array: SymbolicArray, dim: int | None) -> jax.Array:
        """Returns the chunk along ``dim``, or the whole array if that is None."""
        if (array, dim) not in self._results:
            if dim is None:
                result = self._apply(array, None, [None] * len(array.operands))
            elif (operand_dims := find_operand_dims(array, dim)) is not None:
                result = self._apply(array, dim, operand_dims)
            else:
                result = slice_compact(self.evaluate(array, None), self.start, self.size, dim)
            self._results[array, dim] = result
        return self._results[array, dim]

    def _apply(
        self, array: SymbolicArray, dim: int | None, operand_dims: Sequence[int | None]
    ) -> jax.Array:
        """Applies the array's primitive to the chunks of its operands."""
        if (equation := array.equation) is None:
            return self.leaves[array]
        name, shape = get_primitive_name(equation), array.aval.shape
        params: Any = {key: None if "sharding" in key else x for key, x in equation.params.items()}
        if name in _SLICES:
            return self._apply_slice(array, dim, params)
        operands = list(map(self.evaluate, array.operands, operand_dims))
        if name == "iota":
            others = [i for i in range(len(shape)) if i != params["dimension"]]
            positions = jax.lax.iota(params["dtype"], shape[params["dimension"]])
            # The barrier prevents constant folding, which takes seconds for a long vector.
            return jnp.expand_dims(jax.lax.optimization_barrier(positions), others)
        if name in SHAPE_CHANGES:
            return change_shape(equation, operands[0], jnp.broadcast_to)
        if get_op_kind(equation) is OpKind.ANNOTATION:
            return operands[array.index]
        if get_op_kind(equation) is OpKind.ELEMENTWISE:
            operands = list(jnp.broadcast_arrays(*operands))
        else:
            shapes = (
                [self.size if i == dim else size for i, size in enumerate(x.aval.shape)]
                for x in array.operands
            )
            operands = list(map(jnp.broadcast_to, operands, shapes))
        result = equation.primitive.bind(*operands, **params)
        return result[array.index] if equation.primitive.multiple_results else result

    def _apply_slice(self, array: SymbolicArray, dim: int | None, params: Any) -> jax.Array:
        (source, *indices), shape = array.operands, array.aval.shape
        # A dynamic slice clamps its start, so that it stays inside the operand.
        starts = params.get("start_indices") or [
            jax.lax.dynamic_index_in_dim(
                jnp.arange(whole - size + 1),
                self.evaluate(index, None),
                keepdims=False,
                allow_negative_indices=False,
            )
            for index, whole, size in zip(indices, source.aval.shape, shape, strict=True)
        ]
        if dim is None:
            x = self.evaluate(source, None)
        else:
            shifted = ChunkEvaluator(self.leaves, self.start + starts[dim], self.size)
            x = shifted.evaluate(source, dim)
        for i, stride in enumerate(params.get("strides") or [1] * len(shape)):
            if i != dim:
                x = slice_compact(x, starts[i], max(0, (shape[i] - 1) * stride + 1), i)
                x = jax.lax.slice_in_dim(x, 0, None, stride, i)
        return x


def slice_compact(x: jax.Array, start: jax.Array | int, size: int, dim: int) -> jax.Array:
    """Slices a compact array along ``dim``, unless it is broadcast or already has that size."""
    return x if x.shape[dim] <= size else jax.lax.dynamic_slice_in_dim(x, start, size, dim)
