"""Reads a model's own call of cuDNN's attention, so that jdml's call can take its place.

Both run the same kernel. JAX's call hides its heads and positions from the analysis of the loss,
and cannot be partitioned where only some mesh axes are manual, as in a pipeline.
"""

import contextlib
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn

from jdml.models.attention.visible import Band
from jdml.rewrite.attention.bands import intersect_bands
from jdml.rewrite.attention.constants import ConstantEvaluator
from jdml.rewrite.attention.dim_labels import HEAD_DIM, AttentionLayout, DimLabels
from jdml.rewrite.attention.logits import LogitsAnalysis
from jdml.rewrite.attention.mask_expressions import (
    MaskExpression,
    MaskExpressionBuilder,
    and_masks,
    make_positions,
)
from jdml.rewrite.attention.mask_views import MaskViewFactory
from jdml.rewrite.attention.masks import StructuredMask, classify_conditions
from jdml.rewrite.attention.replacement import AttentionMatch, FusedAttentionSpec
from jdml.rewrite.attention.report import CannotFuseError, FusionObstacle, require
from jdml.rewrite.attention.scores import ScoreOp
from jdml.rewrite.attention.symbolic_arrays import SymbolicArray
from jdml.tracing.interpret import evaluate, trace_replacement
from jdml.tracing.primitives import name_of
from jdml.tracing.walk import get_bodies, get_dtype, get_shape, get_size

_BATCH, _KV_HEADS, _GROUP, _QUERIES, _KEYS = range(5)
_POSITIONS_FIRST = 0
"""JAX's number for the layout [batch, positions, heads, dim]; the other has the heads first."""


def is_cudnn_attention(equation: JaxprEqn) -> bool:
    """Whether the equation is the forward pass of cuDNN's attention."""
    return name_of(equation) == "dot_product_attention_fwd_wrapper"


def unwrap_cudnn_vjp(call: JaxprEqn) -> JaxprEqn | None:
    """JAX's ``custom_vjp`` around cuDNN as a ``jit`` of its body; None for any other equation."""
    if name_of(call) != "custom_vjp_call" or not any(
        map(is_cudnn_attention, get_bodies(call)[0].jaxpr.eqns)
    ):
        return None

    @jax.jit
    def cudnn_attention(*operands: jax.Array) -> list[jax.Array]:
        return evaluate(get_bodies(call)[0].jaxpr, operands)

    with jax.disable_jit(False):
        (plain,) = trace_replacement(cudnn_attention, call)
    return plain


def match_cudnn_call(
    equation: JaxprEqn, operands: Sequence[Any], constants: ConstantEvaluator
) -> AttentionMatch:
    """The attention of cuDNN's forward pass, given what is known of its operands.

    cuDNN leaves the result of a query that sees no key undefined. It gets that of JAX's other
    implementation: 0 beyond the sequence's length, and otherwise the mean of all values.

    Raises:
      NotProved: The call has an option that jdml's lacks.
    """
    params, (query, key, value) = equation.params, equation.invars[:3]
    kind, window = params["mask_type"].name, params["sliding_window_length"]
    require(not params["dropout_rate"], FusionObstacle.DROPOUT)
    require(get_shape(key) == get_shape(value), FusionObstacle.VALUE_WIDTH)
    has_more = (
        kind == "ALIBI"
        or (window is not None and "CAUSAL" not in kind)
        or params.get("score_mod") is not None
        or len(equation.outvars) > 1  # the log-sum-exp
        or any(get_size(x) for x in equation.invars[6:])  # offsets and pages
        or not all(isinstance(x, SymbolicArray) for x in operands[3:6])
    )
    require(not has_more, FusionObstacle.OTHER)

    order = (0, 1, 2, 3) if params["layout"] == _POSITIONS_FIRST else (0, 2, 1, 3)
    samples, num_queries, heads, depth = (get_shape(query)[i] for i in order)
    _, num_keys, kv_heads, _ = (get_shape(key)[i] for i in order)
    sizes = (samples, kv_heads, heads // kv_heads, num_queries, num_keys, depth)
    layout = AttentionLayout(sizes, ((_BATCH,),), (_KV_HEADS,), (_GROUP,), _QUERIES, _KEYS)
    of_query: DimLabels = ((_BATCH,), (_QUERIES,), (_KV_HEADS, _GROUP), (HEAD_DIM,))
    of_key: DimLabels = ((_BATCH,), (_KEYS,), (_KV_HEADS,), (HEAD_DIM,))
    of_query, of_key = (tuple(dims[i] for i in order) for dims in (of_query, of_key))

    views, expressions = MaskViewFactory(sizes, constants), MaskExpressionBuilder(layout)
    visible, bias = StructuredMask(), None
    if params["variadic_args"][0]:  # whether it has a bias
        visible, bias = _classify_bias(operands[3], views, expressions)
    band = Band(None if window is None else window - 1, 0 if "CAUSAL" in kind else None)
    visible = visible._replace(band=intersect_bands(visible.band, band))

    def within(lengths: SymbolicArray, of_queries: bool) -> MaskExpression:
        limit = expressions.from_view(views.get_view(lengths, layout.batch))
        return MaskExpression(jnp.less, (make_positions(of_queries, lengths.aval.dtype), limit))

    kept = None
    if "PADDING" in kind:
        kept = within(operands[4], of_queries=True)
        visible = visible._replace(
            keys=and_masks(visible.keys, within(operands[5], of_queries=False))
        )
    dims, scale = (of_query, of_key, of_key, of_query), float(params["scale"])
    attention = FusedAttentionSpec(
        layout, dims, scale, visible, 1.0, get_dtype(query), output_mask=kept, bias=bias
    )
    return AttentionMatch(attention, [query, key, value], expressions.sources)


def _classify_bias(
    bias: SymbolicArray, views: MaskViewFactory, expressions: MaskExpressionBuilder
) -> tuple[StructuredMask, MaskExpression | None]:
    """The mask that JAX has turned into this bias, or else the bias itself."""
    dims: DimLabels = ((_BATCH,), (_KV_HEADS, _GROUP), (_QUERIES,), (_KEYS,))
    dims = tuple(tuple(label for label in dim if views.sizes[label] > 1) for dim in dims)
    dtype = bias.aval.dtype
    with contextlib.suppress(CannotFuseError):
        logits = LogitsAnalysis(
            [ScoreOp("add", dtype, (bias,), dims), ScoreOp("softmax", dtype)], views
        )
        if logits.has_strong_fill:
            return classify_conditions(logits.conditions, expressions), None
    return StructuredMask(), expressions.from_view(views.get_view(bias, dims))
