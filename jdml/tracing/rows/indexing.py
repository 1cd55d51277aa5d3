"""The rules of gathers and scatters, including ``logits[arange(n), labels]``."""

from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import JaxprEqn

from jdml.tracing.primitives import name_of
from jdml.tracing.rows.forms import (
    Link,
    Partial,
    Proof,
    RowPart,
    Rows,
    forms_of,
    other_dims,
    proof_of,
)
from jdml.tracing.rows.numbers import Numbers
from jdml.tracing.walk import shape_of


class _Dims(NamedTuple):
    """The fields of JAX's dimension numbers, which have one order for gathers and scatters."""

    window: Sequence[int]
    collapsed: Sequence[int]
    indexed: Sequence[int]
    batched_in_table: Sequence[int]
    batched_in_indices: Sequence[int]


def proofs_for(
    equation: JaxprEqn, position: int, rows: Rows, count: int, numbers: Numbers
) -> Iterator[Proof]:
    """The proofs in which the operand or result at this position has these rows."""
    name, dims = name_of(equation), _Dims(*equation.params["dimension_numbers"])
    is_gather = name == "gather"
    table, indices = map(shape_of, equation.invars[:2])
    slices = shape_of(equation.outvars[0] if is_gather else equation.invars[2])

    def linking(*three: Any, **params: Any) -> Iterator[Proof]:
        """Links dims of the table, the indices and the slices. A scatter returns the table."""
        link: Link = three if is_gather else (*three, three[0])
        if link[position] == rows.dim:
            yield proof_of(equation, forms_of(link, rows.stride), **params)

    windowed = other_dims(len(table), dims.collapsed, dims.batched_in_table)
    for of_table, of_slices in zip(windowed, dims.window, strict=True):
        if table[of_table] == slices[of_slices]:
            sizes = Rows(of_table).shape(equation.params.get("slice_sizes", ()), count)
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
                known = np.moveaxis(numbers.of(equation.invars[1])[..., component], dim, -1)
                if (known == np.arange(indices[dim])).all():
                    yield _renumbered(proof, component, dim)
        if is_gather or name in ("scatter-add", "scatter-sub"):
            yield from linking(None if is_gather else Partial.SUM, dim, of_slices)


def _renumbered(proof: Proof, component: int, dim: int) -> Proof:
    """The proof, for indices in which this component numbers the rows of the whole table."""

    def run(part: RowPart, operands: list[Any]) -> Sequence[Any]:
        table, indices, *updates = operands
        own = jax.lax.broadcasted_iota(indices.dtype, indices.shape, dim)
        components = jax.lax.broadcasted_iota(jnp.int32, indices.shape, indices.ndim - 1)
        return proof.run(part, [table, jnp.where(components == component, own, indices), *updates])

    return proof._replace(run=run)
