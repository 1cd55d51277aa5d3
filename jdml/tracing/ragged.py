"""Describes a ragged matmul by the indices of its dims, as an einsum does.

Two of its three arrays have rows, which lie in consecutive groups. The third, the kernels, has a
matrix for each group. It is an operand in ``jax.lax.ragged_dot``, and the result in its gradient.
"""

import math
from collections.abc import Sequence
from typing import NamedTuple

from jax.extend.core import JaxprEqn

from jdml.tracing.primitives import name_of
from jdml.tracing.walk import get_shape

RAGGED_DOT, GROUPED_DOT = "ragged_dot_general", "jdml_grouped_dot"
"""JAX's primitive, and the one of ``jdml.rewrite.group_ragged_dots``."""

RAGGED_MATMULS = (RAGGED_DOT, GROUPED_DOT)

ROW, GROUP = "row", "group"

IndexNames = tuple[str, ...]


class RaggedIndices(NamedTuple):
    """The index of each dim of the two operands, of the result, and of the groups' sizes.

    The sizes have ``GROUP`` last. Along their other dims, the rows are grouped in different ways.
    """

    left: IndexNames
    right: IndexNames
    result: IndexNames
    sizes: IndexNames

    def get_lengths(self, left: Sequence[int], right: Sequence[int], groups: int) -> dict[str, int]:
        """The length of each index, for operands of these shapes."""
        return dict(zip((*self.left, *self.right, GROUP), (*left, *right, groups), strict=True))

    def split_by_role(self) -> tuple[IndexNames, IndexNames, IndexNames, IndexNames]:
        """The indices that count independent products, rows, inputs and outputs of a kernel."""
        (kernels,) = (x for x in self[:3] if GROUP in x)
        inputs, outputs = (x for x in self[:3] if GROUP not in x)
        return (
            tuple(x for x in inputs if x in outputs and x in kernels),
            tuple(x for x in inputs if x not in kernels),
            tuple(x for x in inputs if x not in outputs),
            tuple(x for x in outputs if x not in inputs),
        )


class RaggedMatmul(NamedTuple):
    """What the cost of a ragged matmul depends on, besides its arrays.

    Attributes:
      indices: Those of its arrays.
      num_rows, num_groups: Those of each independent product.
      platform: The one whose grouped matmuls compute it; None for JAX's own operation.
    """

    indices: RaggedIndices
    num_rows: int
    num_groups: int
    platform: str | None


def describe_ragged_matmul(equation: JaxprEqn) -> RaggedMatmul | None:
    """None unless the equation has kernels for groups of rows; a ragged batch dim has none."""
    if name_of(equation) not in RAGGED_MATMULS:
        return None
    indices = equation.params.get("indices") or _parse_dimension_numbers(equation)
    if indices is None:
        return None
    left, right, sizes = map(get_shape, equation.invars)
    lengths = indices.get_lengths(left, right, sizes[-1])
    num_rows = math.prod(lengths[x] for x in indices.split_by_role()[1])
    return RaggedMatmul(indices, num_rows, sizes[-1], equation.params.get("platform"))


def _parse_dimension_numbers(equation: JaxprEqn) -> RaggedIndices | None:
    numbers = equation.params["ragged_dot_dimension_numbers"]
    (summed, batched), (ragged,) = numbers.dot_dimension_numbers, numbers.lhs_ragged_dimensions
    if ragged in batched[0]:
        return None
    of_left, of_right, of_sizes = (range(len(get_shape(x))) for x in equation.invars)
    left = tuple(ROW if dim == ragged else f"left {dim}" for dim in of_left)
    pairs = zip((*summed[0], *batched[0]), (*summed[1], *batched[1]), strict=True)
    shared = {other: left[dim] for dim, other in pairs}
    shared |= dict.fromkeys(numbers.rhs_group_dimensions, GROUP)
    right = tuple(shared.get(dim, f"right {dim}") for dim in of_right)
    batch, free = [left[dim] for dim in batched[0]], [x for x in left if x not in right]
    result = (*batch, *free, *(right[dim] for dim in of_right if dim not in shared))
    along = free
    if ragged in summed[0]:
        result, along = (GROUP, *result), [left[dim] for dim in summed[0]]
    # The sizes have one dim, or also those of the batch and those that come before the rows.
    leading = (*batch, *along[: along.index(ROW)]) if len(of_sizes) > 1 else ()
    return RaggedIndices(left, right, result, (*leading, GROUP))
