"""Recognizes products of matrices and decompositions, and estimates what they cost."""

import math
from typing import NamedTuple

from jax.extend.core import Jaxpr, JaxprEqn

from jdml.compiler.analysis.batch_splitting.forms import get_atoms
from jdml.tracing.dim_links import dim_links, get_mixed_dims
from jdml.tracing.primitives import OpKind, get_op_kind, get_primitive_name
from jdml.tracing.walk import (
    get_bodies,
    get_scan_counts,
    get_shape,
    get_size,
    walk_equation_paths,
    walk_equations,
)

_MATMULS_PER_DECOMPOSITION = 50
"""A rough guess: a decomposition has several times a matmul's FLOPs, at a fraction of its rate."""


class MatrixCosts(NamedTuple):
    """The totals over the matrix operations of a program.

    Attributes:
      flops: The work, in matmul FLOPs.
      sharded_elements: About the fewest elements that a device sends if the matrices stay sharded.
    """

    flops: int
    sharded_elements: int


def get_matrix_sizes(equation: JaxprEqn) -> tuple[int, ...]:
    """Returns ``(m, n, k)`` of a matrix product, ``(m, n)`` of a decomposition, or else ``()``."""
    sizes: tuple[int, ...] = ()
    if get_primitive_name(equation) == "dot_general":
        left, right = map(get_shape, equation.invars)
        links = [link.dims for link in dim_links(equation)]
        sizes = (
            math.prod(left[i] for i, j, _ in links if i is not None and j is None),
            math.prod(right[j] for i, j, _ in links if j is not None and i is None),
            math.prod(left[i] for i in get_mixed_dims(equation)),
        )
    elif get_op_kind(equation) is OpKind.LINEAR_ALGEBRA and not get_bodies(equation):
        # Only the dims before the vectors or matrices have links.
        sizes = get_shape(equation.invars[0])[len(dim_links(equation)) :]
    return sizes if len(sizes) > 1 and min(sizes) > 1 else ()


def has_batched_operations(jaxpr: Jaxpr) -> bool:
    """Checks whether any matrix operation works on several matrices, or loops over some."""
    for equation in walk_equations(jaxpr):
        if sizes := get_matrix_sizes(equation):
            if get_size(equation.invars[0]) > sizes[0] * sizes[-1]:
                return True
        elif get_op_kind(equation) is OpKind.SCAN:
            stacked = equation.invars[sum(get_scan_counts(equation)) :]
            if equation.params["length"] > 1 and any(len(get_shape(x)) > 2 for x in stacked):
                return True
    return False


def estimate_costs(jaxpr: Jaxpr) -> MatrixCosts:
    """Sums the costs of the matrix operations. The body of a ``while`` loop counts once."""
    flops = elements = 0
    for *enclosing, equation in walk_equation_paths(jaxpr):
        if not (sizes := get_matrix_sizes(equation)):
            continue
        repeats = math.prod(x.params["length"] for x in enclosing if get_op_kind(x) is OpKind.SCAN)
        if get_op_kind(equation) is OpKind.MATMUL:
            flops += repeats * 2 * get_size(equation.outvars[0]) * sizes[-1]
            elements += repeats * min(map(get_size, get_atoms(equation)))
        else:
            size = get_size(equation.invars[0])
            flops += repeats * 2 * size * min(sizes) * _MATMULS_PER_DECOMPOSITION
            elements += repeats * size
    return MatrixCosts(flops, elements)
