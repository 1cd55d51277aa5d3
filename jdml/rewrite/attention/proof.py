"""Checks that a softmax between two matmuls is attention."""

import math
from collections.abc import Mapping
from typing import Any

import jax.numpy as jnp
from jax.extend.core import JaxprEqn
from jax.lax import Precision

from jdml.models.attention.whole import MIN_LENGTH, may_be_blind
from jdml.rewrite.attention.constants import Constants
from jdml.rewrite.attention.expressions import Expressions
from jdml.rewrite.attention.labels import DEPTH, Dims, Layout, labels_in
from jdml.rewrite.attention.logits import Logits
from jdml.rewrite.attention.masks import Visible, sort_factors
from jdml.rewrite.attention.own_rows import OwnRows
from jdml.rewrite.attention.replacement import Attention, Proved
from jdml.rewrite.attention.report import NotProved, Obstacle, require
from jdml.rewrite.attention.scores import Scores
from jdml.rewrite.attention.views import Views
from jdml.tracing.primitives import Kind, kind_of, name_of
from jdml.tracing.walk import Atom, aval_of, dtype_of, shape_of, size_of


def prove(
    matmul: JaxprEqn,
    side: int,
    weights: Scores,
    constants: Constants,
    producers: Mapping[Atom, JaxprEqn],
) -> Proved:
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
        raise NotProved(weights.obstacle)
    require(producers.get(weights.matmul.outvars[0]) is weights.matmul, Obstacle.APART)
    summed, _ = matmul.params["dimension_numbers"]
    contracted = labels_in([weights.dims[i] for i in summed[side]])
    require(len(contracted) == 1 and weights.reduced == {*contracted}, Obstacle.OTHER_DIM)
    (keys,), first, value = contracted, weights.matmul, matmul.invars[1 - side]
    require(math.prod(weights.sizes) == size_of(matmul.invars[side]), Obstacle.OTHER)

    of_operands = _operand_dims(first)
    key_side = 0 if keys in labels_in(of_operands[0]) else 1
    query, key = first.invars[1 - key_side], first.invars[key_side]
    of_query, of_key = of_operands[1 - key_side], of_operands[key_side]
    shared = sorted({*labels_in(of_query)} & {*labels_in(of_key)} - {DEPTH})
    own = [label for label in labels_in(of_query) if label not in (*shared, DEPTH)]
    require(sorted(labels_in(of_key)) == sorted([*shared, keys, DEPTH]), Obstacle.OTHER)
    require(bool(own) and keys not in shared, Obstacle.OTHER)

    of_value, of_result = _value_and_result_dims(matmul, side, weights.dims)
    require(sorted(labels_in(of_value)) == sorted(labels_in(of_key)), Obstacle.OTHER)
    require(size_of(value) == size_of(key), Obstacle.VALUE_WIDTH)

    sizes = (*weights.sizes, shape_of(key)[of_key.index((DEPTH,))])
    logits = Logits(weights.terms, Views(sizes, constants))
    masked = {label for factor in logits.factors for label in factor.view.labels}
    layout = _layout(sizes, shared, own, keys, masked)
    expressions = Expressions(layout)
    visible = sort_factors(logits.factors, expressions)
    blind = _blind(logits, visible, expressions, dtype_of(first.outvars[0]))

    dtypes = [_exact_dtype(x, producers) for x in (query, key)]
    dtype = jnp.result_type(*dtypes, *(dtype_of(x) for x in (*matmul.invars, *matmul.outvars)))
    precision = _precision(dtype, first, matmul)
    dims = (of_query, of_key, of_value, of_result)
    attention = Attention(layout, dims, logits.scale, visible, blind, dtype, precision)
    return Proved(attention, [query, key, value], expressions.sources)


def _layout(
    sizes: tuple[int, ...], shared: list[int], own: list[int], keys: int, masked: set[int]
) -> Layout:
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
    return Layout(sizes, batch, heads, tuple(sorted({*own} - {queries})), queries, keys)


def _blind(
    logits: Logits, visible: Visible, expressions: Expressions, dtype: Any
) -> float | OwnRows:
    """What the model gives a query that sees no key, as in ``Attention``."""
    lengths = expressions.layout.shape(expressions.layout.of_scores[-2:])
    if logits.is_strong:
        if visible.queries is None and not may_be_blind(visible.band, visible.kinds, *lengths):
            return 1.0
        if (weight := logits.blind_weight()) is not None:
            return weight
    return logits.own_rows(dtype, expressions)


def _operand_dims(matmul: JaxprEqn) -> list[Dims]:
    """The labels of the first matmul's operands: its result has batch dims, then each one's own."""
    summed, batched = matmul.params["dimension_numbers"]
    free_labels = iter(range(len(batched[0]), aval_of(matmul.outvars[0]).ndim))
    found: list[Dims] = []
    for operand, (depth,), batch in zip(matmul.invars, summed, batched, strict=True):
        known = {depth: DEPTH} | {dim: label for label, dim in enumerate(batch)}
        labels = [
            known[i] if i in known else next(free_labels) for i in range(aval_of(operand).ndim)
        ]
        pairs = zip(labels, shape_of(operand), strict=True)
        found.append(tuple((label,) if size > 1 else () for label, size in pairs))
    return found


def _value_and_result_dims(matmul: JaxprEqn, side: int, of_weights: Dims) -> tuple[Dims, Dims]:
    """The labels of the second matmul's other operand, and of its result."""
    summed, batched = matmul.params["dimension_numbers"]
    paired, of_value_paired = ((*summed[i], *batched[i]) for i in (side, 1 - side))
    known = dict(zip(of_value_paired, (of_weights[i] for i in paired), strict=True))
    shape = shape_of(matmul.invars[1 - side])
    of_value = tuple(known.get(i, (DEPTH,) if size > 1 else ()) for i, size in enumerate(shape))
    own = [
        [dim for i, dim in enumerate(of_weights) if i not in paired],
        [dim for i, dim in enumerate(of_value) if i not in of_value_paired],
    ]
    return of_value, (*(of_weights[i] for i in batched[side]), *own[side], *own[1 - side])


def _exact_dtype(variable: Atom, producers: Mapping[Atom, JaxprEqn]) -> Any:
    """A dtype that holds the variable's values: its own, or one from which they were converted."""
    dtype, equation = dtype_of(variable), producers.get(variable)
    while equation is not None and len(equation.invars) == 1:
        name, (source,) = name_of(equation), equation.invars
        moves = kind_of(equation) is Kind.REARRANGE and dtype_of(source) == dtype
        if name == "convert_element_type" and dtype_of(source) in (jnp.bfloat16, jnp.float16):
            return dtype_of(source) if dtype.itemsize > 2 else dtype
        equation = producers.get(source) if moves and shape_of(source) else None
    return dtype


def _precision(dtype: Any, *matmuls: JaxprEqn) -> str | None:
    """A precision that is at least that of the matmuls; None for the default."""
    if dtype.itemsize == 2:  # every precision multiplies 16-bit floats exactly
        return None
    asked = {x.params["precision"] for x in matmuls} - {None, (Precision.DEFAULT,) * 2}
    are_levels = all(isinstance(x, tuple) and isinstance(x[0], Precision) for x in asked)
    require(dtype == jnp.float32 and are_levels, Obstacle.PRECISION)
    return "highest" if asked else None
