"""Rules for computing gathers and scatters in chunks of the batch.

Here the *table* is the array that is indexed, and the *slices* are the result of a gather or the
updates of a scatter. Typical splits, for chunk k of n::

    table[ids]                  ->  table[ids[k::n]]
    zeros.at[ids].add(rows)     ->  zeros.at[ids[k::n]].add(rows[k::n])   # a partial sum
    logits[arange(b), labels]   ->  logits[k::n][arange(b // n), labels[k::n]]

If an index may refer to another chunk's rows, the table cannot be split along that dim.
"""

from collections.abc import Iterator, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import JaxprEqn

from jdml.compiler.analysis.batch_splitting.forms import (
    BatchChunk,
    EquationSplit,
    PartialReduction,
    SplitDim,
    dims_to_forms,
    make_split,
)
from jdml.compiler.analysis.batch_splitting.index_evaluator import IndexEvaluator
from jdml.tracing.constant_folding import undo_broadcast
from jdml.tracing.dim_links import dim_links, get_indexed_dims
from jdml.tracing.dim_rules import LinkKind
from jdml.tracing.primitives import get_primitive_name
from jdml.tracing.walk import get_shape


def find_splits(
    equation: JaxprEqn,
    position: int,
    split_dim: SplitDim,
    num_chunks: int,
    index_evaluator: IndexEvaluator,
) -> Iterator[EquationSplit]:
    """Yields the valid splits in which the array at ``position`` is split along ``split_dim``.

    ``position`` counts the operands first, and then the result.
    """
    name, links = get_primitive_name(equation), dim_links(equation)
    is_gather = name == "gather"
    table_shape, indices_shape = map(get_shape, equation.invars[:2])
    dims_in_slices = {link.dims[0] for link in links if link.dims[2] is not None}

    def try_split(*entries: Any, **params: Any) -> Iterator[EquationSplit]:
        """Yields the split along the given ``(table, indices, slices)`` dims, if it matches."""
        # The result of a scatter is split like its table.
        dims = entries if is_gather else (*entries, entries[0])
        if dims[position] == split_dim.dim:
            yield make_split(equation, dims_to_forms(dims, split_dim.stride), **params)

    def split_indices(dim: int, slices_dim: int | None) -> Iterator[EquationSplit]:
        """Yields the splits along a dim of the indices that has no link to the table."""
        for component, table_dim in enumerate(get_indexed_dims(equation)):
            # The table can be split too if this index component is an arange over its rows. Other
            # constant indices would stay within their chunk only by coincidence.
            if table_dim in dims_in_slices or table_shape[table_dim] != indices_shape[dim]:
                continue
            for split in try_split(table_dim, dim, slices_dim):
                index_values = index_evaluator.evaluate(equation.invars[1])
                known = undo_broadcast(np.moveaxis(index_values[..., component], dim, -1))
                size = known.shape[-1]
                if size == indices_shape[dim] and (known == np.arange(size)).all():
                    yield _use_local_indices(split, component, dim)
        # Without splitting the table, each chunk gathers from all of it, or scatters into a partial
        # sum of it.
        if is_gather or name in ("scatter-add", "scatter-sub"):
            yield from try_split(None if is_gather else PartialReduction.SUM, dim, slices_dim)

    for kind, (table_dim, indices_dim, slices_dim, *_) in links:
        if table_dim is None and indices_dim is not None:
            yield from split_indices(indices_dim, slices_dim)
        elif kind is LinkKind.ALIGNED and table_dim is not None:
            params = {}
            if is_gather and indices_dim is None:  # Every slice covers this dim of the table.
                sizes = equation.params["slice_sizes"]
                params["slice_sizes"] = SplitDim(table_dim).chunk_shape(sizes, num_chunks)
            yield from try_split(table_dim, indices_dim, slices_dim, **params)


def _use_local_indices(split: EquationSplit, component: int, dim: int) -> EquationSplit:
    """Wraps a split so that one index component, a global arange, becomes a chunk-local arange."""

    def run(chunk: BatchChunk, operands: list[Any]) -> Sequence[Any]:
        table, indices, *updates = operands
        local = jax.lax.broadcasted_iota(indices.dtype, indices.shape, dim)
        components = jax.lax.broadcasted_iota(jnp.int32, indices.shape, indices.ndim - 1)
        return split.run(
            chunk, [table, jnp.where(components == component, local, indices), *updates]
        )

    return split._replace(run=run)
