"""Sorts the factors of a mask into what the kernels take: a band, padding, segments and a rest."""

from collections.abc import Iterable
from typing import NamedTuple

import jax.numpy as jnp

from jdml.models.attention.visible import Band, Masks
from jdml.rewrite.attention.bands import band_of, intersection
from jdml.rewrite.attention.expressions import Expression, Expressions, Inputs, both
from jdml.rewrite.attention.labels import Layout, labels_in
from jdml.rewrite.attention.views import Factor, View


class Visible(NamedTuple):
    """Which keys a query sees, as in ``Band`` and ``Masks``; none where ``queries`` is False."""

    band: Band = Band()
    pairs: Expression | None = None
    keys: Expression | None = None
    segments: Expression | None = None
    queries: Expression | None = None

    @property
    def kinds(self) -> Masks:
        """The expressions in place of their arrays, for code that asks only which masks exist."""
        return Masks._make((self.pairs, self.keys, self.segments))

    def masks(self, inputs: Inputs) -> Masks:
        """The arrays for the kernels."""
        return Masks(*(x and x(inputs) for x in (self.pairs, self.keys, self.segments)))


def sort_factors(factors: Iterable[Factor], expressions: Expressions) -> Visible:
    """The keys for which all factors hold."""
    layout, found = expressions.layout, Visible()
    for factor in dict.fromkeys(factors):
        if factor.view.formula.is_constant:
            band, is_exact = band_of(factor, layout)
            # Of other constants only a causal edge is kept. Any further one would cost a kernel.
            band = band if is_exact else Band(after=0 if band.after == 0 else None)
            found = found._replace(band=intersection(found.band, band))
            if is_exact:
                continue
        labels = factor.view.labels.difference(labels_in(layout.batch))
        if layout.keys not in labels:
            found = found._replace(queries=both(found.queries, expressions.of_factor(factor)))
        elif labels == {layout.keys}:
            found = found._replace(keys=both(found.keys, expressions.of_factor(factor)))
        elif found.segments is None and (ids := _segment_ids(factor, layout)):
            numbers = Expression(jnp.astype, (expressions.of_view(ids),), ("int32",))
            found = found._replace(segments=numbers)
        else:
            found = found._replace(pairs=both(found.pairs, expressions.of_factor(factor)))
    return found


def _segment_ids(factor: Factor, layout: Layout) -> View | None:
    """The queries' numbers, if the factor is ``ids[:, :, None] == ids[:, None, :]``."""
    view = factor.view
    if view.name not in ("eq", "ne") or factor.values != {view.name == "eq"}:
        return None
    ids, of_keys = sorted(view.operands, key=lambda x: layout.keys in x.labels)
    moved = tuple((layout.keys,) if dim == (layout.queries,) else dim for dim in ids.dims)
    is_same = ids.formula is of_keys.formula and moved == of_keys.dims
    is_of_queries = ids.labels.difference(labels_in(layout.batch)) == {layout.queries}
    # Floats and wider integers may become equal as int32.
    fits = ids.dtype.kind in "biu" and ids.dtype.itemsize <= 4
    return ids if is_same and is_of_queries and fits else None
