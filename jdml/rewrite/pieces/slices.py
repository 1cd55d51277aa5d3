"""Moves a slice such as ``logits[:, :-1]`` before the matmul, where it shifts only small arrays."""

from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn

from jdml.rewrite.pieces.proved import Arrays, Parts, Proved
from jdml.rewrite.pieces.regions import Region
from jdml.rewrite.pieces.scope import Scope
from jdml.tracing.flow import needed_for
from jdml.tracing.primitives import name_of
from jdml.tracing.rows.forms import PartForm, Rows
from jdml.tracing.rows.numbers import Numbers
from jdml.tracing.walk import aval_of, shape_of


def slice_earlier(
    scope: Scope, region: Region, dim: int, equation: JaxprEqn, rows: PartForm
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
    if not isinstance(rows, Rows):
        return False
    length = shape_of(operand)[rows.dim]
    if shape_of(region.array)[dim] % length or shape_of(equation.outvars[0])[rows.dim] == length:
        return False
    proved = Proved(region, dim, length, Numbers(scope.equations, scope.constants))
    has_single_rows = proved.labels.form_of(operand) == Rows(rows.dim)
    if not has_single_rows or proved.obstacle(needed_for(region.equations, [operand])) is not None:
        return False
    # A loss and an accuracy that each take this slice still share one matmul.
    slices = (x for x in region.equations if name_of(x) == "slice" and x.invars[0] is operand)
    outputs = [x.outvars[0] for x in slices if x.params == params]
    if scope.overtaken_effect(outputs) is not None:
        return False
    parts, strides = Parts(proved, [operand]), params["strides"] or [1] * aval_of(operand).ndim
    bounds = list(zip(params["start_indices"], params["limit_indices"], strides, strict=True))

    def sliced(*arrays: Any) -> Arrays:
        shared, stacked = parts.split(arrays)
        (kept,) = parts.several(
            shared, [jax.lax.slice_in_dim(x, *bounds[rows.dim]) for x in stacked]
        )
        others = [(0, len(kept), 1) if i == rows.dim else x for i, x in enumerate(bounds)]
        result = jax.lax.slice(Rows(rows.dim).join(kept), *zip(*others, strict=True))
        return [result, *(jnp.copy(result) for _ in outputs[1:])]

    scope.replace(outputs, sliced, parts.inputs, like=equation)
    return True
