"""Classifies the conditions of an attention mask into the forms that fused kernels accept.

The fusion pass first splits a model's mask into conditions that must all hold. For example, ``tril
& is_real[None, :] & (ids[:, None] == ids[None, :])`` has three, which this module classifies as a
causal band, key padding and segment ids. A condition that fits no special form goes into a dense
[queries, keys] mask.
"""

from collections.abc import Iterable
from typing import NamedTuple

import jax.numpy as jnp

from jdml.compiler.loss_passes.attention.bands import find_band, intersect_bands
from jdml.compiler.loss_passes.attention.dim_labels import AttentionDims, flatten_labels
from jdml.compiler.loss_passes.attention.mask_expressions import (
    MaskExpression,
    MaskExpressionBuilder,
    MaskInputs,
    and_masks,
)
from jdml.compiler.loss_passes.attention.mask_views import MaskCondition, MaskView
from jdml.kernels.attention.visible import Band, Masks


class StructuredMask(NamedTuple):
    """An attention mask as a conjunction of components. None means that a component is absent.

    Attributes:
      band: The causal or sliding-window limits.
      pairs: A general mask that is True where a query may attend to a key.
      keys: A padding mask that is False for keys that no query attends to.
      segments: Segment ids. A query attends only to keys with the same id.
      queries: A mask that is False for queries that attend to no key.
    """

    band: Band = Band()
    pairs: MaskExpression | None = None
    keys: MaskExpression | None = None
    segments: MaskExpression | None = None
    queries: MaskExpression | None = None

    @property
    def placeholders(self) -> Masks:
        """``Masks`` with unevaluated entries, for callers that only test which masks exist."""
        return Masks._make((self.pairs, self.keys, self.segments))

    def evaluate(self, inputs: MaskInputs) -> Masks:
        """Computes the mask arrays to pass to a kernel."""
        return Masks(*(x and x(inputs) for x in (self.pairs, self.keys, self.segments)))


def classify_conditions(
    conditions: Iterable[MaskCondition], expressions: MaskExpressionBuilder
) -> StructuredMask:
    """Returns the mask that allows exactly the (query, key) pairs that meet all conditions."""
    layout, mask = expressions.layout, StructuredMask()
    for condition in dict.fromkeys(conditions):
        if condition.view.array.is_constant:
            band, is_exact = find_band(condition, layout)
            mask = mask._replace(band=intersect_bands(mask.band, band))
            if is_exact:
                continue
        # Classify the condition by the non-batch dims of the scores along which it varies. Each dim
        # has an integer label, such as layout.keys.
        labels = condition.view.varying_labels.difference(flatten_labels(layout.batch))
        if layout.keys not in labels:
            mask = mask._replace(
                queries=and_masks(mask.queries, expressions.from_condition(condition))
            )
        elif labels == {layout.keys}:
            mask = mask._replace(keys=and_masks(mask.keys, expressions.from_condition(condition)))
        elif mask.segments is None and (ids := _match_segment_ids(condition, layout)):
            segment_ids = MaskExpression(jnp.astype, (expressions.from_view(ids),), ("int32",))
            mask = mask._replace(segments=segment_ids)
        else:
            mask = mask._replace(pairs=and_masks(mask.pairs, expressions.from_condition(condition)))
    return mask


def _match_segment_ids(condition: MaskCondition, layout: AttentionDims) -> MaskView | None:
    """Matches ``ids[:, :, None] == ids[:, None, :]``, and returns the query-side ids or None."""
    view = condition.view
    # The condition must require that == is True, or that != is False.
    if view.name not in ("eq", "ne") or condition.values != {view.name == "eq"}:
        return None
    # The operand that varies along the keys sorts last.
    ids, key_ids = sorted(view.operands, key=lambda x: layout.keys in x.varying_labels)
    expected_key_dims = tuple(
        (layout.keys,) if dim == (layout.queries,) else dim for dim in ids.dims
    )
    is_same = ids.array is key_ids.array and expected_key_dims == key_ids.dims
    varies_by_query = ids.varying_labels.difference(flatten_labels(layout.batch)) == {
        layout.queries
    }
    # Distinct floats or 64-bit integers could become equal when cast to int32.
    fits_int32 = ids.dtype.kind in "biu" and ids.dtype.itemsize <= 4
    return ids if is_same and varies_by_query and fits_int32 else None
