"""The rules of gathers and scatters, including ``logits[arange(n), labels]``."""

from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import JaxprEqn

from jdml.tracing.batch_splitting.forms import (
    BatchChunk,
    DimLink,
    EquationSplit,
    PartialReduction,
    SplitDim,
    link_to_forms,
    make_split,
    other_dims,
)
from jdml.tracing.batch_splitting.index_evaluator import IndexEvaluator
from jdml.tracing.primitives import name_of
from jdml.tracing.walk import get_shape


class _IndexingDims(NamedTuple):
    """The fields of JAX's dimension numbers, which have one order for gathers and scatters."""

    window: Sequence[int]
    collapsed: Sequence[int]
    indexed: Sequence[int]
    batched_in_table: Sequence[int]
    batched_in_indices: Sequence[int]


def find_splits(
    equation: JaxprEqn,
    position: int,
    split_dim: SplitDim,
    num_chunks: int,
    index_evaluator: IndexEvaluator,
) -> Iterator[EquationSplit]:
    """The proofs in which the operand or result at this position has these rows."""
    name, dims = name_of(equation), _IndexingDims(*equation.params["dimension_numbers"])
    is_gather = name == "gather"
    table, indices = map(get_shape, equation.invars[:2])
    slices = get_shape(equation.outvars[0] if is_gather else equation.invars[2])

    def linking(*three: Any, **params: Any) -> Iterator[EquationSplit]:
        """Links dims of the table, the indices and the slices. A scatter returns the table."""
        link: DimLink = three if is_gather else (*three, three[0])
        if link[position] == split_dim.dim:
            yield make_split(equation, link_to_forms(link, split_dim.stride), **params)

    windowed = other_dims(len(table), dims.collapsed, dims.batched_in_table)
    for of_table, of_slices in zip(windowed, dims.window, strict=True):
        if table[of_table] == slices[of_slices]:
            sizes = SplitDim(of_table).chunk_shape(
                equation.params.get("slice_sizes", ()), num_chunks
            )
            params = {"slice_sizes": sizes} if is_gather else {}
            yield from linking(of_table, None, of_slices, **params)

    batched = dict(zip(dims.batched_in_indices, dims.batched_in_table, strict=True))
    for dim, of_slices in enumerate(other_dims(len(slices), dims.window)):
        if dim in batched:
            yield from linking(batched[dim], dim, of_slices)
            continue
        for component, of_table in enumerate(dims.indexed):
            # Only row numbers: other constants may stay in their parts by chance.
            if of_table not in dims.collapsed or table[of_table] != indices[dim]:
                continue
            for proof in linking(of_table, dim, of_slices):
                known = np.moveaxis(
                    index_evaluator.evaluate(equation.invars[1])[..., component], dim, -1
                )
                if (known == np.arange(indices[dim])).all():
                    yield _use_local_indices(proof, component, dim)
        if is_gather or name in ("scatter-add", "scatter-sub"):
            yield from linking(None if is_gather else PartialReduction.SUM, dim, of_slices)


def _use_local_indices(split: EquationSplit, component: int, dim: int) -> EquationSplit:
    """The proof, for indices in which this component numbers the rows of the whole table."""

    def run(part: BatchChunk, operands: list[Any]) -> Sequence[Any]:
        table, indices, *updates = operands
        own = jax.lax.broadcasted_iota(indices.dtype, indices.shape, dim)
        components = jax.lax.broadcasted_iota(jnp.int32, indices.shape, indices.ndim - 1)
        return split.run(part, [table, jnp.where(components == component, own, indices), *updates])

    return split._replace(run=run)
