"""Checks that a matmul, a softmax and a second matmul form attention that can be fused.

``fusion_pass`` calls :func:`match_attention` when a softmax output reaches a matmul. For
``softmax(q @ k.T / 8) @ v`` in any dim order, it identifies q, k and v, the role of each dim, the
scale, the mask and the dtype. The labels ``HEAD_DIM`` and ``VALUE_DIM`` identify the feature dims.

``DimLabels`` has a tuple of labels for each dim of an array: none for a dim of size 1, and several
for merged dims. *Weights* are the output of the softmax, not parameters of the model.
"""

import math
from collections.abc import Iterator, Mapping
from typing import Any

import jax.numpy as jnp
from jax.extend.core import JaxprEqn
from jax.lax import Precision

from jdml.compiler.loss_passes.attention.constants import ConstantEvaluator
from jdml.compiler.loss_passes.attention.dim_labels import (
    HEAD_DIM,
    VALUE_DIM,
    AttentionDims,
    DimLabels,
    flatten_labels,
)
from jdml.compiler.loss_passes.attention.logits import LogitsAnalysis
from jdml.compiler.loss_passes.attention.mask_expressions import MaskExpressionBuilder
from jdml.compiler.loss_passes.attention.mask_views import MaskViewFactory
from jdml.compiler.loss_passes.attention.masks import StructuredMask, classify_conditions
from jdml.compiler.loss_passes.attention.replacement import AttentionMatch, FusedAttentionSpec
from jdml.compiler.loss_passes.attention.report import CannotFuseError, FusionObstacle, require
from jdml.compiler.loss_passes.attention.scores import TrackedScores
from jdml.compiler.loss_passes.attention.unfused_fallback import UnfusedFallback
from jdml.compiler.loss_passes.attention.upcasts import ScalarFinder, find_upcast
from jdml.kernels.attention.whole import MIN_LENGTH, may_be_blind
from jdml.tracing.dim_links import get_links_by_dim
from jdml.tracing.walk import Atom, get_dtype, get_shape, get_size


def match_attention(
    matmul: JaxprEqn,
    side: int,
    weights: TrackedScores,
    constants: ConstantEvaluator,
    producers: Mapping[Atom, JaxprEqn],
    find_scalar: ScalarFinder,
) -> AttentionMatch:
    """Returns a description of the attention that ends with ``matmul``.

    Args:
      matmul: The ``dot_general`` of the attention weights and the values.
      side: The index of the attention weights among its operands, 0 or 1.
      weights: The record of how the attention weights were computed from the first matmul.
      constants: The evaluator for constant masks.
      producers: The equation that computes each variable in the matmul's jaxpr.
      find_scalar: Returns the value of a variable if it is a constant scalar.

    Raises:
      CannotFuseError: The computation cannot be proved equal to fused attention.
    """
    if weights.obstacle is not None:
        raise CannotFuseError(weights.obstacle)
    require(
        producers.get(weights.matmul.outvars[0]) is weights.matmul,
        FusionObstacle.SPLIT_ACROSS_CALLS,
    )
    # The second matmul must contract exactly the dim that the softmax normalized: the keys.
    summed, _ = matmul.params["dimension_numbers"]
    contracted = flatten_labels([weights.dims[i] for i in summed[side]])
    require(len(contracted) == 1 and weights.reduced == {*contracted}, FusionObstacle.SOFTMAX_DIM)
    (key_label,) = contracted
    qk_matmul = weights.matmul
    value = matmul.invars[1 - side]
    require(math.prod(weights.sizes) == get_size(matmul.invars[side]), FusionObstacle.OTHER)

    # The operand of the first matmul that has this dim is the key, and the other is the query.
    operand_dims = _label_operands(qk_matmul)
    key_side = 0 if key_label in flatten_labels(operand_dims[0]) else 1
    query, key = qk_matmul.invars[1 - key_side], qk_matmul.invars[key_side]
    query_dims, key_dims = operand_dims[1 - key_side], operand_dims[key_side]
    shared = sorted({*flatten_labels(query_dims)} & {*flatten_labels(key_dims)} - {HEAD_DIM})
    query_only = [label for label in flatten_labels(query_dims) if label not in (*shared, HEAD_DIM)]
    require(
        sorted(flatten_labels(key_dims)) == sorted([*shared, key_label, HEAD_DIM]),
        FusionObstacle.OTHER,
    )
    require(bool(query_only) and key_label not in shared, FusionObstacle.OTHER)

    value_dims, result_dims = _label_value_and_result(matmul, side, weights.dims)
    value_labels = sorted(flatten_labels(value_dims))
    require(value_labels == sorted([*shared, key_label, VALUE_DIM]), FusionObstacle.OTHER)
    key_width = get_shape(key)[key_dims.index((HEAD_DIM,))]
    value_width = get_shape(value)[value_dims.index((VALUE_DIM,))]

    # Derive the scale and the mask from the operations between the first matmul and the softmax.
    sizes = (*weights.sizes, value_width, key_width)
    logits = LogitsAnalysis(weights.ops, MaskViewFactory(sizes, constants))
    masked = {label for condition in logits.conditions for label in condition.view.varying_labels}
    layout = _choose_layout(sizes, shared, query_only, key_label, masked)
    expressions = MaskExpressionBuilder(layout)
    mask = classify_conditions(logits.conditions, expressions)
    fully_masked = _choose_fully_masked_output(
        logits, mask, expressions, get_dtype(qk_matmul.outvars[0])
    )

    query_upcast = find_upcast(query, producers, find_scalar)
    key_upcast = find_upcast(key, producers, find_scalar)
    value_dtypes = map(get_dtype, (*matmul.invars, *matmul.outvars))
    dtype = jnp.result_type(query_upcast.dtype, key_upcast.dtype, *value_dtypes)
    # In float32, the scaled query and key need no rounding, so their factors can stay in place.
    factors = (query_upcast.factor, key_upcast.factor) if dtype.itemsize == 2 else (1.0, 1.0)
    if isinstance(fully_masked, UnfusedFallback):
        fully_masked = fully_masked._replace(folded_factor=math.prod(factors))
    attention = FusedAttentionSpec(
        layout,
        (query_dims, key_dims, value_dims, result_dims),
        logits.scale * math.prod(factors),
        mask,
        fully_masked,
        dtype,
        _choose_precision(dtype, qk_matmul, matmul),
        softcap=logits.softcap,
        folded_factors=factors,
    )
    return AttentionMatch(attention, [query, key, value], expressions.sources)


def _choose_layout(
    sizes: tuple[int, ...], shared: list[int], query_only: list[int], keys: int, masked: set[int]
) -> AttentionDims:
    """Assigns a role to each label.

    Every assignment gives a correct result, but the one that the model intended has the simplest
    masks.

    Args:
      sizes: The size of each label.
      shared: The labels that query and key have in common: batch dims and key/value heads.
      query_only: The other labels of the query: positions, and heads that share their keys.
      keys: The label of the key positions.
      masked: The labels along which the mask varies.
    """

    def query_likelihood(label: int) -> tuple[int, ...]:
        size = sizes[label]
        return size == sizes[keys], size >= MIN_LENGTH, label in masked, size

    queries = max(query_only, key=query_likelihood)
    # Kernels use the same padding and segment ids for all heads, so a dim along which the mask
    # varies must be a batch dim.
    heads = tuple(label for label in shared if label not in masked)[-1:]
    batch = tuple((label,) for label in shared if label not in heads)
    return AttentionDims(
        sizes, batch, heads, tuple(sorted({*query_only} - {queries})), queries, keys
    )


def _choose_fully_masked_output(
    logits: LogitsAnalysis, mask: StructuredMask, expressions: MaskExpressionBuilder, dtype: Any
) -> float | UnfusedFallback:
    """Decides how to reproduce the model's output for a query whose keys are all masked.

    Returns:
      The multiple of the mean of the values that such a query gets (1 if no such query can occur),
      or a fallback that replays the model's operations.
    """
    lengths = expressions.layout.shape(expressions.layout.score_dims[-2:])
    if logits.has_strong_fill and not logits.has_bias:
        if mask.queries is None and not may_be_blind(mask.band, mask.placeholders, *lengths):
            return 1.0
        if (weight := logits.find_fully_masked_weight()) is not None:
            return weight
    return logits.make_fallback(dtype, expressions)


def _label_operands(matmul: JaxprEqn) -> list[DimLabels]:
    """Returns the dim labels of the first matmul's two operands."""
    operand_dims: list[DimLabels] = []
    for position, operand in enumerate(matmul.invars):
        result_dims = [link.dims[-1] for link in get_links_by_dim(matmul, position).values()]
        labels = [HEAD_DIM if dim is None else dim for dim in result_dims]
        pairs = zip(labels, get_shape(operand), strict=True)
        operand_dims.append(tuple((label,) if size > 1 else () for label, size in pairs))
    return operand_dims


def _label_value_and_result(
    matmul: JaxprEqn, side: int, weight_dims: DimLabels
) -> tuple[DimLabels, DimLabels]:
    """Returns the dim labels of the second matmul's value operand and of its result."""

    def label_array(position: int) -> Iterator[tuple[int, ...]]:
        shape = get_shape((*matmul.invars, *matmul.outvars)[position])
        for dim, link in get_links_by_dim(matmul, position).items():
            if (weight_dim := link.dims[side]) is not None:
                yield weight_dims[weight_dim]
            else:
                yield (VALUE_DIM,) if shape[dim] > 1 else ()

    return tuple(label_array(1 - side)), tuple(label_array(-1))


def _choose_precision(dtype: Any, *matmuls: JaxprEqn) -> str | None:
    """Returns a precision at least as high as the matmuls request, or None for the default."""
    if dtype.itemsize == 2:  # Every precision multiplies 16-bit floats exactly.
        return None
    requested = {x.params["precision"] for x in matmuls} - {None, (Precision.DEFAULT,) * 2}
    are_levels = all(isinstance(x, tuple) and isinstance(x[0], Precision) for x in requested)
    require(dtype == jnp.float32 and are_levels, FusionObstacle.PRECISION)
    return "highest" if requested else None
