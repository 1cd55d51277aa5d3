"""Checks that a softmax between two matmuls is attention."""

import math
from collections.abc import Mapping
from typing import Any

import jax.numpy as jnp
from jax.extend.core import JaxprEqn
from jax.lax import Precision

from jdml.models.attention.whole import MIN_LENGTH, may_be_blind
from jdml.rewrite.attention.constants import ConstantEvaluator
from jdml.rewrite.attention.dim_labels import HEAD_DIM, AttentionLayout, DimLabels, flatten_labels
from jdml.rewrite.attention.logits import LogitsAnalysis
from jdml.rewrite.attention.mask_expressions import MaskExpressionBuilder
from jdml.rewrite.attention.mask_views import MaskViewFactory
from jdml.rewrite.attention.masks import StructuredMask, classify_conditions
from jdml.rewrite.attention.replacement import AttentionMatch, FusedAttentionSpec
from jdml.rewrite.attention.report import CannotFuseError, FusionObstacle, require
from jdml.rewrite.attention.scores import TrackedScores
from jdml.rewrite.attention.unfused_fallback import UnfusedFallback
from jdml.tracing.primitives import OpKind, get_op_kind, name_of
from jdml.tracing.walk import Atom, get_aval, get_dtype, get_shape, get_size


def match_attention(
    matmul: JaxprEqn,
    side: int,
    weights: TrackedScores,
    constants: ConstantEvaluator,
    producers: Mapping[Atom, JaxprEqn],
) -> AttentionMatch:
    """The attention that ends with this matmul.

    Args:
      matmul: The ``dot_general`` of weights and values.
      side: The position of the weights among its operands.
      weights: What is known of them.
      constants: Those of the program.
      producers: The equation of each variable in the matmul's jaxpr.

    Raises:
      NotProved: It may differ from fused attention.
    """
    if weights.obstacle is not None:
        raise CannotFuseError(weights.obstacle)
    require(
        producers.get(weights.matmul.outvars[0]) is weights.matmul,
        FusionObstacle.SPLIT_ACROSS_CALLS,
    )
    summed, _ = matmul.params["dimension_numbers"]
    contracted = flatten_labels([weights.dims[i] for i in summed[side]])
    require(len(contracted) == 1 and weights.reduced == {*contracted}, FusionObstacle.SOFTMAX_DIM)
    (keys,), first, value = contracted, weights.matmul, matmul.invars[1 - side]
    require(math.prod(weights.sizes) == get_size(matmul.invars[side]), FusionObstacle.OTHER)

    of_operands = _label_operands(first)
    key_side = 0 if keys in flatten_labels(of_operands[0]) else 1
    query, key = first.invars[1 - key_side], first.invars[key_side]
    of_query, of_key = of_operands[1 - key_side], of_operands[key_side]
    shared = sorted({*flatten_labels(of_query)} & {*flatten_labels(of_key)} - {HEAD_DIM})
    own = [label for label in flatten_labels(of_query) if label not in (*shared, HEAD_DIM)]
    require(
        sorted(flatten_labels(of_key)) == sorted([*shared, keys, HEAD_DIM]), FusionObstacle.OTHER
    )
    require(bool(own) and keys not in shared, FusionObstacle.OTHER)

    of_value, of_result = _label_value_and_result(matmul, side, weights.dims)
    require(
        sorted(flatten_labels(of_value)) == sorted(flatten_labels(of_key)), FusionObstacle.OTHER
    )
    require(get_size(value) == get_size(key), FusionObstacle.VALUE_WIDTH)

    sizes = (*weights.sizes, get_shape(key)[of_key.index((HEAD_DIM,))])
    logits = LogitsAnalysis(weights.ops, MaskViewFactory(sizes, constants))
    masked = {label for factor in logits.conditions for label in factor.view.varying_labels}
    layout = _choose_layout(sizes, shared, own, keys, masked)
    expressions = MaskExpressionBuilder(layout)
    visible = classify_conditions(logits.conditions, expressions)
    blind = _choose_fully_masked_output(logits, visible, expressions, get_dtype(first.outvars[0]))

    dtypes = [_find_lossless_dtype(x, producers) for x in (query, key)]
    dtype = jnp.result_type(*dtypes, *(get_dtype(x) for x in (*matmul.invars, *matmul.outvars)))
    precision = _choose_precision(dtype, first, matmul)
    dims = (of_query, of_key, of_value, of_result)
    attention = FusedAttentionSpec(layout, dims, logits.scale, visible, blind, dtype, precision)
    return AttentionMatch(attention, [query, key, value], expressions.sources)


def _choose_layout(
    sizes: tuple[int, ...], shared: list[int], own: list[int], keys: int, masked: set[int]
) -> AttentionLayout:
    """Gives each label its role. Any choice is right, and the likely one has the simplest masks.

    Args:
      sizes, keys: As in ``Layout``.
      shared: The labels of both queries and keys, which are samples and heads.
      own: Those of the queries alone, which are positions and heads that share their keys.
      masked: Those along which the mask differs.
    """

    def likelihood(label: int) -> tuple[int, ...]:
        size = sizes[label]
        return size == sizes[keys], size >= MIN_LENGTH, label in masked, size

    queries = max(own, key=likelihood)
    # The kernels' padding and segments are equal for all heads.
    heads = tuple(label for label in shared if label not in masked)[-1:]
    batch = tuple((label,) for label in shared if label not in heads)
    return AttentionLayout(sizes, batch, heads, tuple(sorted({*own} - {queries})), queries, keys)


def _choose_fully_masked_output(
    logits: LogitsAnalysis, visible: StructuredMask, expressions: MaskExpressionBuilder, dtype: Any
) -> float | UnfusedFallback:
    """What the model gives a query that sees no key, as in ``Attention``."""
    lengths = expressions.layout.shape(expressions.layout.score_dims[-2:])
    if logits.has_strong_fill:
        if visible.queries is None and not may_be_blind(
            visible.band, visible.placeholders, *lengths
        ):
            return 1.0
        if (weight := logits.find_fully_masked_weight()) is not None:
            return weight
    return logits.make_fallback(dtype, expressions)


def _label_operands(matmul: JaxprEqn) -> list[DimLabels]:
    """The labels of the first matmul's operands: its result has batch dims, then each one's own."""
    summed, batched = matmul.params["dimension_numbers"]
    free_labels = iter(range(len(batched[0]), get_aval(matmul.outvars[0]).ndim))
    found: list[DimLabels] = []
    for operand, (depth,), batch in zip(matmul.invars, summed, batched, strict=True):
        known = {depth: HEAD_DIM} | {dim: label for label, dim in enumerate(batch)}
        labels = [
            known[i] if i in known else next(free_labels) for i in range(get_aval(operand).ndim)
        ]
        pairs = zip(labels, get_shape(operand), strict=True)
        found.append(tuple((label,) if size > 1 else () for label, size in pairs))
    return found


def _label_value_and_result(
    matmul: JaxprEqn, side: int, of_weights: DimLabels
) -> tuple[DimLabels, DimLabels]:
    """The labels of the second matmul's other operand, and of its result."""
    summed, batched = matmul.params["dimension_numbers"]
    paired, of_value_paired = ((*summed[i], *batched[i]) for i in (side, 1 - side))
    known = dict(zip(of_value_paired, (of_weights[i] for i in paired), strict=True))
    shape = get_shape(matmul.invars[1 - side])
    of_value = tuple(known.get(i, (HEAD_DIM,) if size > 1 else ()) for i, size in enumerate(shape))
    own = [
        [dim for i, dim in enumerate(of_weights) if i not in paired],
        [dim for i, dim in enumerate(of_value) if i not in of_value_paired],
    ]
    return of_value, (*(of_weights[i] for i in batched[side]), *own[side], *own[1 - side])


def _find_lossless_dtype(variable: Atom, producers: Mapping[Atom, JaxprEqn]) -> Any:
    """A dtype that holds the variable's values: its own, or one from which they were converted."""
    dtype, equation = get_dtype(variable), producers.get(variable)
    while equation is not None and len(equation.invars) == 1:
        name, (source,) = name_of(equation), equation.invars
        moves = get_op_kind(equation) is OpKind.REARRANGE and get_dtype(source) == dtype
        if name == "convert_element_type" and get_dtype(source) in (jnp.bfloat16, jnp.float16):
            return get_dtype(source) if dtype.itemsize > 2 else dtype
        equation = producers.get(source) if moves and get_shape(source) else None
    return dtype


def _choose_precision(dtype: Any, *matmuls: JaxprEqn) -> str | None:
    """A precision that is at least that of the matmuls; None for the default."""
    if dtype.itemsize == 2:  # every precision multiplies 16-bit floats exactly
        return None
    asked = {x.params["precision"] for x in matmuls} - {None, (Precision.DEFAULT,) * 2}
    are_levels = all(isinstance(x, tuple) and isinstance(x[0], Precision) for x in asked)
    require(dtype == jnp.float32 and are_levels, FusionObstacle.PRECISION)
    return "highest" if asked else None
