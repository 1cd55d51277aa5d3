"""Finds the dims along which a region treats its matrices independently.

The proof is that of micro-batches (``jdml.compiler.analysis.batch_splitting``), with one chunk per
matrix::

    f(x: [layers, experts, m, n])       # the region
    g(x: [1, 1, m, n], layer, expert)   # the program for one matrix
"""

import math
from typing import Any, NamedTuple

import jax
from jax.extend.core import Jaxpr

from jdml.compiler.analysis.batch_splitting.analysis import CannotSplitError, SplitAnalysis
from jdml.compiler.analysis.batch_splitting.bodies import BodySlots, solve_slot_forms
from jdml.compiler.analysis.batch_splitting.control_flow import split_control_flow
from jdml.compiler.analysis.batch_splitting.forms import BatchChunk, ChunkForm, SplitDim, get_atoms
from jdml.compiler.analysis.batch_splitting.index_evaluator import IndexEvaluator
from jdml.compiler.step_passes.whole_matrices.operations import get_matrix_sizes
from jdml.tracing.walk import get_aval, get_shape, get_size, walk_equations

StackDims = tuple[int | None, ...]
"""The position of each stack dim in one array, or None if the array is broadcast along it."""


class SingleMatrixProgram(NamedTuple):
    """A region's computation for one index of its stack dims.

    Attributes:
      jaxpr: Takes the region's inputs, with stack dims of size 1, and then the index along each.
      stack_shape: The sizes of the stack dims.
      input_dims, output_dims: The stack dims of each of the region's inputs and outputs.
    """

    jaxpr: Jaxpr
    stack_shape: tuple[int, ...]
    input_dims: list[StackDims]
    output_dims: list[StackDims]

    @property
    def num_matrices(self) -> int:
        """The number of independent computations in the region."""
        return math.prod(self.stack_shape)


def reduce_to_single_matrix(region: Jaxpr) -> SingleMatrixProgram:
    """Splits a region along all of its stack dims, of which there may be none."""
    inputs, outputs = region.jaxpr.invars, region.jaxpr.outvars
    program = SingleMatrixProgram(region, (), [()] * len(inputs), [()] * len(outputs))
    if inputs:
        largest = max(inputs, key=get_size)
        for dim, size in enumerate(get_shape(largest)):
            if size > 1:
                program = _split_dim(program, inputs.index(largest), dim) or program
    return program


def _split_dim(program: SingleMatrixProgram, position: int, dim: int) -> SingleMatrixProgram | None:
    """Adds a dim of the input at ``position`` to the stack dims; returns None if it is not one."""
    atoms, num_inputs = get_atoms(program.jaxpr), len(program.jaxpr.in_avals)
    size, slots = get_shape(atoms[position])[dim], range(len(atoms))
    forms: list[ChunkForm] = [SplitDim(dim) if i == position else None for i in slots]
    analysis = SplitAnalysis([], {}, size, IndexEvaluator([], {}), split_control_flow)
    body = BodySlots(program.jaxpr, slots[:num_inputs], slots[num_inputs:])
    try:
        (function,) = solve_slot_forms(analysis, [body], forms, {})
    except CannotSplitError:
        return None
    dims: list[int | None] = []
    types = list(map(get_aval, atoms))
    for i, form in enumerate(forms):
        if isinstance(form, SplitDim) and types[i].shape[form.dim] == size:
            types[i] = types[i].update(shape=form.chunk_shape(types[i].shape, size))
            dims.append(form.dim)
        elif form is None and i < num_inputs:
            dims.append(None)
        else:
            return None

    def run_chunk(inputs: list[Any], index: jax.Array) -> list[Any]:
        return function(BatchChunk(index, size), *inputs)

    jaxpr = jax.make_jaxpr(run_chunk)(types[:num_inputs], jax.ShapeDtypeStruct((), "int32"))
    # The rows of `x @ w` are independent too, but splitting them shrinks the matrices.
    if _collect_matrix_sizes(jaxpr) != _collect_matrix_sizes(program.jaxpr):
        return None
    return SingleMatrixProgram(
        jaxpr,
        (*program.stack_shape, size),
        [(*old, new) for old, new in zip(program.input_dims, dims, strict=False)],
        [(*old, new) for old, new in zip(program.output_dims, dims[num_inputs:], strict=True)],
    )


def _collect_matrix_sizes(jaxpr: Jaxpr) -> set[tuple[int, ...]]:
    return set(filter(None, map(get_matrix_sizes, walk_equations(jaxpr))))
