"""Moves a slice such as ``logits[:, :-1]`` before the matmul, where it shifts only small arrays."""

from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn

from jdml.rewrite.chunking.chunked_region import Arrays, ChunkedRegion, SliceEvaluator
from jdml.rewrite.chunking.editable_jaxpr import EditableJaxpr
from jdml.rewrite.chunking.regions import HugeArrayRegion
from jdml.tracing.batch_splitting.forms import ChunkForm, SplitDim
from jdml.tracing.batch_splitting.index_evaluator import IndexEvaluator
from jdml.tracing.dataflow import find_needed_equations
from jdml.tracing.primitives import name_of
from jdml.tracing.walk import get_aval, get_shape


def hoist_slice(
    scope: EditableJaxpr, region: HugeArrayRegion, dim: int, equation: JaxprEqn, rows: ChunkForm
) -> bool:
    """Computes only the rows that a slice keeps; returns whether that is proved and done.

    Args:
      scope: Is changed.
      region: A region of it.
      dim: The dim of the region's first array that has the rows.
      equation: The slice.
      rows: Where its operand has these rows.
    """
    (operand,), params = equation.invars, equation.params
    if not isinstance(rows, SplitDim):
        return False
    length = get_shape(operand)[rows.dim]
    if get_shape(region.array)[dim] % length or get_shape(equation.outvars[0])[rows.dim] == length:
        return False
    proved = ChunkedRegion(region, dim, length, IndexEvaluator(scope.equations, scope.constants))
    has_single_rows = proved.labels.get_form(operand) == SplitDim(rows.dim)
    if (
        not has_single_rows
        or proved.find_obstacle(find_needed_equations(region.equations, [operand])) is not None
    ):
        return False
    # A loss and an accuracy that each take this slice still share one matmul.
    slices = (x for x in region.equations if name_of(x) == "slice" and x.invars[0] is operand)
    outputs = [x.outvars[0] for x in slices if x.params == params]
    if scope.find_reordered_effect(outputs) is not None:
        return False
    parts, strides = (
        SliceEvaluator(proved, [operand]),
        params["strides"] or [1] * get_aval(operand).ndim,
    )
    bounds = list(zip(params["start_indices"], params["limit_indices"], strides, strict=True))

    def sliced(*arrays: Any) -> Arrays:
        shared, stacked = parts.split(arrays)
        (kept,) = parts.run_slices(
            shared, [jax.lax.slice_in_dim(x, *bounds[rows.dim]) for x in stacked]
        )
        others = [(0, len(kept), 1) if i == rows.dim else x for i, x in enumerate(bounds)]
        result = jax.lax.slice(SplitDim(rows.dim).join(kept), *zip(*others, strict=True))
        return [result, *(jnp.copy(result) for _ in outputs[1:])]

    scope.replace(outputs, sliced, parts.inputs, like=equation)
    return True
