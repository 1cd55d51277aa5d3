"""Matches a model's direct call of cuDNN attention, so that jdml's wrapper can replace it.

Both calls run the same kernel. However, JAX's cuDNN primitive hides its head and sequence dims from
jdml's analysis of the loss, and it cannot be partitioned when only some mesh axes are manual, as in
a pipeline. This module translates the primitive's parameters to a ``FusedAttentionSpec`` for
``fusion_pass``. A call with unsupported options is left unchanged.
"""

import contextlib
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn

from jdml.compiler.analysis.symbolic_arrays import SymbolicArray
from jdml.compiler.loss_passes.attention.bands import intersect_bands
from jdml.compiler.loss_passes.attention.constants import ConstantEvaluator
from jdml.compiler.loss_passes.attention.dim_labels import (
    HEAD_DIM,
    VALUE_DIM,
    AttentionDims,
    DimLabels,
)
from jdml.compiler.loss_passes.attention.logits import LogitsAnalysis
from jdml.compiler.loss_passes.attention.mask_expressions import (
    MaskExpression,
    MaskExpressionBuilder,
    and_masks,
    make_positions,
)
from jdml.compiler.loss_passes.attention.mask_views import MaskViewFactory
from jdml.compiler.loss_passes.attention.masks import StructuredMask, classify_conditions
from jdml.compiler.loss_passes.attention.replacement import AttentionMatch, FusedAttentionSpec
from jdml.compiler.loss_passes.attention.report import CannotFuseError, FusionObstacle, require
from jdml.compiler.loss_passes.attention.scores import ScoreOp
from jdml.kernels.attention.visible import Band
from jdml.tracing.interpret import evaluate, trace_replacement
from jdml.tracing.primitives import get_primitive_name
from jdml.tracing.walk import get_bodies, get_dtype, get_shape, get_size

# Labels for the dims of the scores. _GROUP counts the query heads that share a key/value head.
_BATCH, _KV_HEADS, _GROUP, _QUERIES, _KEYS = range(5)
_POSITIONS_FIRST = 0
"""JAX's code for [batch, positions, heads, dim]. The other layout has heads before positions."""


def is_cudnn_attention(equation: JaxprEqn) -> bool:
    """Checks whether the equation is the forward pass of cuDNN attention."""
    return get_primitive_name(equation) == "dot_product_attention_fwd_wrapper"


def unwrap_cudnn_vjp(call: JaxprEqn) -> JaxprEqn | None:
    """Converts JAX's ``custom_vjp`` around cuDNN to a ``jit``. Returns None for other calls."""
    if get_primitive_name(call) != "custom_vjp_call" or not any(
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
    """Describes a cuDNN forward call as fused attention.

    cuDNN leaves the output of a fully masked query undefined. The replacement follows JAX's XLA
    implementation: 0 beyond the sequence length, and otherwise the mean of all values.

    Args:
      equation: The call. Its operands begin with query, key, value, bias, query lengths and key
        lengths.
      operands: The fusion pass's record for each operand, usually a ``SymbolicArray``.
      constants: The evaluator for constant masks.

    Raises:
      CannotFuseError: The call uses an option that jdml's attention does not support.
    """
    params = equation.params
    query, key, value = equation.invars[:3]
    mask_type, window = params["mask_type"].name, params["sliding_window_length"]
    require(not params["dropout_rate"], FusionObstacle.DROPOUT)
    require(get_shape(key) == get_shape(value), FusionObstacle.VALUE_WIDTH)
    has_unsupported_option = (
        mask_type == "ALIBI"
        or (window is not None and "CAUSAL" not in mask_type)
        or params.get("score_mod") is not None
        or len(equation.outvars) > 1  # The call also returns the log-sum-exp.
        or any(get_size(x) for x in equation.invars[6:])  # It has offsets or page tables.
        or not all(isinstance(x, SymbolicArray) for x in operands[3:6])
    )
    require(not has_unsupported_option, FusionObstacle.OTHER)

    # Label the operands' dims. `order` converts to and from [batch, positions, heads, dim].
    order = (0, 1, 2, 3) if params["layout"] == _POSITIONS_FIRST else (0, 2, 1, 3)
    batch_size, num_queries, heads, head_dim = (get_shape(query)[i] for i in order)
    _, num_keys, kv_heads, _ = (get_shape(key)[i] for i in order)
    sizes = (batch_size, kv_heads, heads // kv_heads, num_queries, num_keys, head_dim, head_dim)
    layout = AttentionDims(sizes, ((_BATCH,),), (_KV_HEADS,), (_GROUP,), _QUERIES, _KEYS)
    query_dims = tuple(((_BATCH,), (_QUERIES,), (_KV_HEADS, _GROUP))[i] for i in order[:3])
    key_dims = tuple(((_BATCH,), (_KEYS,), (_KV_HEADS,))[i] for i in order[:3])
    dims = (
        (*query_dims, (HEAD_DIM,)),
        (*key_dims, (HEAD_DIM,)),
        (*key_dims, (VALUE_DIM,)),
        (*query_dims, (VALUE_DIM,)),
    )

    # Build the mask from the bias, the causal or window band, and the sequence lengths.
    views, expressions = MaskViewFactory(sizes, constants), MaskExpressionBuilder(layout)
    mask, bias = StructuredMask(), None
    if params["variadic_args"][0]:  # The call has a bias.
        mask, bias = _classify_bias(operands[3], views, expressions)
    band = Band(None if window is None else window - 1, 0 if "CAUSAL" in mask_type else None)
    mask = mask._replace(band=intersect_bands(mask.band, band))

    def length_mask(lengths: SymbolicArray, for_queries: bool) -> MaskExpression:
        limit = expressions.from_view(views.get_view(lengths, layout.batch))
        return MaskExpression(jnp.less, (make_positions(for_queries, lengths.aval.dtype), limit))

    output_mask = None
    if "PADDING" in mask_type:
        output_mask = length_mask(operands[4], for_queries=True)
        mask = mask._replace(keys=and_masks(mask.keys, length_mask(operands[5], for_queries=False)))
    scale = float(params["scale"])
    attention = FusedAttentionSpec(
        layout, dims, scale, mask, 1.0, get_dtype(query), output_mask=output_mask, cudnn_bias=bias
    )
    return AttentionMatch(attention, [query, key, value], expressions.sources)


def _classify_bias(
    bias: SymbolicArray, views: MaskViewFactory, expressions: MaskExpressionBuilder
) -> tuple[StructuredMask, MaskExpression | None]:
    """Recovers the boolean mask that JAX converted to an additive bias, if possible.

    Returns:
      ``(mask, None)`` on success, and otherwise ``(a mask that allows everything, bias)``.
    """
    dims: DimLabels = ((_BATCH,), (_KV_HEADS, _GROUP), (_QUERIES,), (_KEYS,))
    dims = tuple(tuple(label for label in dim if views.sizes[label] > 1) for dim in dims)
    dtype = bias.aval.dtype
    with contextlib.suppress(CannotFuseError):
        logits = LogitsAnalysis(
            [ScoreOp("add", dtype, (bias,), dims), ScoreOp("softmax", dtype)], views
        )
        if logits.has_strong_fill and not logits.has_bias:
            return classify_conditions(logits.conditions, expressions), None
    return StructuredMask(), expressions.from_view(views.get_view(bias, dims))
