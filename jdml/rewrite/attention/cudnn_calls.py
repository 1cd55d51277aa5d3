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
from jdml.rewrite.attention.bands import intersection
from jdml.rewrite.attention.constants import Constants
from jdml.rewrite.attention.expressions import Expression, Expressions, both, positions
from jdml.rewrite.attention.formulas import Formula
from jdml.rewrite.attention.labels import DEPTH, Dims, Layout
from jdml.rewrite.attention.logits import Logits
from jdml.rewrite.attention.masks import Visible, sort_factors
from jdml.rewrite.attention.replacement import Attention, Proved
from jdml.rewrite.attention.report import NotProved, Obstacle, require
from jdml.rewrite.attention.scores import Term
from jdml.rewrite.attention.views import Views
from jdml.tracing.interpret import equations_of, evaluate
from jdml.tracing.primitives import name_of
from jdml.tracing.walk import bodies, dtype_of, shape_of, size_of

_SAMPLES, _KV_HEADS, _GROUP, _QUERIES, _KEYS = range(5)
_POSITIONS_FIRST = 0
"""JAX's number for the layout [batch, positions, heads, dim]; the other has the heads first."""


def is_cudnn(equation: JaxprEqn) -> bool:
    """Whether the equation is the forward pass of cuDNN's attention."""
    return name_of(equation) == "dot_product_attention_fwd_wrapper"


def without_derivative(call: JaxprEqn) -> JaxprEqn | None:
    """JAX's ``custom_vjp`` around cuDNN as a ``jit`` of its body; None for any other equation."""
    if name_of(call) != "custom_vjp_call" or not any(map(is_cudnn, bodies(call)[0].jaxpr.eqns)):
        return None

    @jax.jit
    def cudnn_attention(*operands: jax.Array) -> list[jax.Array]:
        return evaluate(bodies(call)[0].jaxpr, operands)

    with jax.disable_jit(False):
        (plain,) = equations_of(cudnn_attention, call)
    return plain


def prove_cudnn(equation: JaxprEqn, operands: Sequence[Any], constants: Constants) -> Proved:
    """The attention of cuDNN's forward pass, given what is known of its operands.

    cuDNN leaves the result of a query that sees no key undefined. It gets that of JAX's other
    implementation: 0 beyond the sequence's length, and otherwise the mean of all values.

    Raises:
      NotProved: The call has an option that jdml's lacks.
    """
    params, (query, key, value) = equation.params, equation.invars[:3]
    kind, window = params["mask_type"].name, params["sliding_window_length"]
    require(not params["dropout_rate"], Obstacle.DROPOUT)
    require(shape_of(key) == shape_of(value), Obstacle.VALUE_WIDTH)
    has_more = (
        kind == "ALIBI"
        or (window is not None and "CAUSAL" not in kind)
        or params.get("score_mod") is not None
        or len(equation.outvars) > 1  # the log-sum-exp
        or any(size_of(x) for x in equation.invars[6:])  # offsets and pages
        or not all(isinstance(x, Formula) for x in operands[3:6])
    )
    require(not has_more, Obstacle.OTHER)

    order = (0, 1, 2, 3) if params["layout"] == _POSITIONS_FIRST else (0, 2, 1, 3)
    samples, num_queries, heads, depth = (shape_of(query)[i] for i in order)
    _, num_keys, kv_heads, _ = (shape_of(key)[i] for i in order)
    sizes = (samples, kv_heads, heads // kv_heads, num_queries, num_keys, depth)
    layout = Layout(sizes, ((_SAMPLES,),), (_KV_HEADS,), (_GROUP,), _QUERIES, _KEYS)
    of_query: Dims = ((_SAMPLES,), (_QUERIES,), (_KV_HEADS, _GROUP), (DEPTH,))
    of_key: Dims = ((_SAMPLES,), (_KEYS,), (_KV_HEADS,), (DEPTH,))
    of_query, of_key = (tuple(dims[i] for i in order) for dims in (of_query, of_key))

    views, expressions = Views(sizes, constants), Expressions(layout)
    visible, bias = Visible(), None
    if params["variadic_args"][0]:  # whether it has a bias
        visible, bias = _mask_or_bias(operands[3], views, expressions)
    band = Band(None if window is None else window - 1, 0 if "CAUSAL" in kind else None)
    visible = visible._replace(band=intersection(visible.band, band))

    def within(lengths: Formula, of_queries: bool) -> Expression:
        limit = expressions.of_view(views.of(lengths, layout.batch))
        return Expression(jnp.less, (positions(of_queries, lengths.aval.dtype), limit))

    kept = None
    if "PADDING" in kind:
        kept = within(operands[4], of_queries=True)
        visible = visible._replace(keys=both(visible.keys, within(operands[5], of_queries=False)))
    dims, scale = (of_query, of_key, of_key, of_query), float(params["scale"])
    attention = Attention(layout, dims, scale, visible, 1.0, dtype_of(query), kept=kept, bias=bias)
    return Proved(attention, [query, key, value], expressions.sources)


def _mask_or_bias(
    bias: Formula, views: Views, expressions: Expressions
) -> tuple[Visible, Expression | None]:
    """The mask that JAX has turned into this bias, or else the bias itself."""
    dims: Dims = ((_SAMPLES,), (_KV_HEADS, _GROUP), (_QUERIES,), (_KEYS,))
    dims = tuple(tuple(label for label in dim if views.sizes[label] > 1) for dim in dims)
    dtype = bias.aval.dtype
    with contextlib.suppress(NotProved):
        logits = Logits([Term("add", dtype, (bias,), dims), Term("softmax", dtype)], views)
        if logits.is_strong:
            return sort_factors(logits.factors, expressions), None
    return Visible(), expressions.of_view(views.of(bias, dims))
