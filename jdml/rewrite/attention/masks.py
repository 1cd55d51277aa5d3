"""Sorts the factors of a mask into what the kernels take: a band, padding, segments and a rest."""

from collections.abc import Iterable
from typing import NamedTuple

import jax.numpy as jnp

from jdml.models.attention.visible import Band, Masks
from jdml.rewrite.attention.bands import find_band, intersect_bands
from jdml.rewrite.attention.dim_labels import AttentionLayout, flatten_labels
from jdml.rewrite.attention.mask_expressions import (
    MaskExpression,
    MaskExpressionBuilder,
    MaskInputs,
    and_masks,
)
from jdml.rewrite.attention.mask_views import MaskCondition, MaskView


class StructuredMask(NamedTuple):
    """Which keys a query sees, as in ``Band`` and ``Masks``; none where ``queries`` is False."""

    band: Band = Band()
    pairs: MaskExpression | None = None
    keys: MaskExpression | None = None
    segments: MaskExpression | None = None
    queries: MaskExpression | None = None

    @property
    def placeholders(self) -> Masks:
        """The expressions in place of their arrays, for code that asks only which masks exist."""
        return Masks._make((self.pairs, self.keys, self.segments))

    def evaluate(self, inputs: MaskInputs) -> Masks:
        """The arrays for the kernels."""
        return Masks(*(x and x(inputs) for x in (self.pairs, self.keys, self.segments)))


def classify_conditions(
    conditions: Iterable[MaskCondition], expressions: MaskExpressionBuilder
) -> StructuredMask:
    """The keys for which all factors hold."""
    layout, found = expressions.layout, StructuredMask()
    for factor in dict.fromkeys(conditions):
        if factor.view.array.is_constant:
            band, is_exact = find_band(factor, layout)
            # Of other constants only a causal edge is kept. Any further one would cost a kernel.
            band = band if is_exact else Band(after=0 if band.after == 0 else None)
            found = found._replace(band=intersect_bands(found.band, band))
            if is_exact:
                continue
        labels = factor.view.varying_labels.difference(flatten_labels(layout.batch))
        if layout.keys not in labels:
            found = found._replace(
                queries=and_masks(found.queries, expressions.from_condition(factor))
            )
        elif labels == {layout.keys}:
            found = found._replace(keys=and_masks(found.keys, expressions.from_condition(factor)))
        elif found.segments is None and (ids := _match_segment_ids(factor, layout)):
            numbers = MaskExpression(jnp.astype, (expressions.from_view(ids),), ("int32",))
            found = found._replace(segments=numbers)
        else:
            found = found._replace(pairs=and_masks(found.pairs, expressions.from_condition(factor)))
    return found


def _match_segment_ids(factor: MaskCondition, layout: AttentionLayout) -> MaskView | None:
    """The queries' numbers, if the factor is ``ids[:, :, None] == ids[:, None, :]``."""
    view = factor.view
    if view.name not in ("eq", "ne") or factor.values != {view.name == "eq"}:
        return None
    ids, of_keys = sorted(view.operands, key=lambda x: layout.keys in x.varying_labels)
    moved = tuple((layout.keys,) if dim == (layout.queries,) else dim for dim in ids.dims)
    is_same = ids.array is of_keys.array and moved == of_keys.dims
    is_of_queries = ids.varying_labels.difference(flatten_labels(layout.batch)) == {layout.queries}
    # Floats and wider integers may become equal as int32.
    fits = ids.dtype.kind in "biu" and ids.dtype.itemsize <= 4
    return ids if is_same and is_of_queries and fits else None
