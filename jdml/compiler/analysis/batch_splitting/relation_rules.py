"""Derives the relations of one operation's results from those of its operands; see ``relations``.

The forms come from the splits that ``rules`` lists, and the scales from ``jdml.tracing.linearity``.
Two things are taken as equal to the whole batch's, although they are not. Random numbers only have
the same distribution. And all counts are taken for the one that the loss reports (``with_count``).
"""

from collections.abc import Sequence

import numpy as np
from jax.extend.core import JaxprEqn

from jdml.compiler.analysis.batch_splitting.forms import (
    ChunkForm,
    ChunkForms,
    PartialReduction,
    SplitDim,
)
from jdml.compiler.analysis.batch_splitting.index_evaluator import IndexEvaluator
from jdml.compiler.analysis.batch_splitting.relations import (
    ANY_STRIDE,
    FROM_WEIGHTS,
    ONE,
    ONE_KTH,
    SUM,
    Cause,
    ObstacleError,
    Relation,
    Scale,
    blame_scale,
    find_common_scale,
    is_masked_mean,
)
from jdml.compiler.analysis.batch_splitting.rules import find_splits
from jdml.compiler.analysis.ragged import RAGGED_MATMULS
from jdml.tracing.dim_links import get_indexed_dims
from jdml.tracing.linearity import (
    BILINEAR_PRIMITIVES,
    ZERO_PRESERVING_PRIMITIVES,
    find_affine_operands,
)
from jdml.tracing.primitives import OpKind, get_op_kind, get_primitive_name
from jdml.tracing.walk import Atom, get_shape, is_float

_POWERS = {"sqrt": 0.5, "rsqrt": -0.5, "square": 2, "sign": 0}
_EXTREMES = ("abs", "clamp", "max", "min", "reduce_max", "reduce_min")
_COMPARISONS = ("eq", "ne", "lt", "le", "gt", "ge")
_GUARDS = {"add": 1e-4, **dict.fromkeys(("max", "select_n", *_COMPARISONS), 1.0)}
"""The primitives that keep a count from being zero, as in ``maximum(count, 1)``.

With a larger number than the one here, they would also change a count that is not zero.
"""

_CAUSES = {
    OpKind.REDUCTION: Cause.STATISTIC,
    OpKind.MATMUL: Cause.PAIRS,
    OpKind.GATHER: Cause.INDEX,
    OpKind.SCATTER: Cause.INDEX,
    OpKind.ELEMENTWISE: Cause.ORDER,
    OpKind.REARRANGE: Cause.ORDER,
    OpKind.ALONG_DIM: Cause.ORDER,
    OpKind.WINDOW: Cause.ORDER,
}
"""The kinds of operation that certainly mix examples if they have no split."""


def find_forms(
    whole: JaxprEqn,
    part: JaxprEqn,
    operands: Sequence[Relation],
    num_parts: int,
    evaluator: IndexEvaluator,
) -> tuple[ChunkForms, ChunkForms]:
    """Returns the forms of the operands and the results, given that an operand is a slice."""
    sliced = {i: x.form for i, x in enumerate(operands) if isinstance(x.form, SplitDim)}
    position = max(sliced, key=lambda i: sliced[i].stride != ANY_STRIDE)
    dim, stride = sliced[position]
    for tried in [stride] if stride else [get_shape(part.invars[position])[dim], 1]:
        for split in find_splits(whole, position, SplitDim(dim, tried), num_parts, evaluator):
            if not all(map(_has_form, part.invars, operands, split.operands)):
                continue
            results = []
            for form, large, small in zip(split.results, whole.outvars, part.outvars, strict=True):
                shape = get_shape(large)
                if isinstance(form, SplitDim):
                    shape = form.chunk_shape(shape, num_parts)
                    form = form if stride else SplitDim(form.dim, ANY_STRIDE)
                if shape == get_shape(small):
                    results.append(form)
            if len(results) == len(split.results):
                return split.operands, tuple(results)
    for atom, operand in zip(whole.invars, operands, strict=True):
        if isinstance(operand.form, PartialReduction) and is_float(atom.aval):
            raise ObstacleError(Cause.STATISTIC, operand.origin)
    raise ObstacleError(_explain_missing_split(whole, operands))


def _has_form(atom: Atom, operand: Relation, form: ChunkForm) -> bool:
    if 0 in get_shape(atom):
        return True
    if isinstance(form, SplitDim):
        return operand.form in (form, SplitDim(form.dim, ANY_STRIDE))
    return operand.form in (None, form)


def _explain_missing_split(equation: JaxprEqn, operands: Sequence[Relation]) -> Cause:
    """Tells an operation that mixes examples from one that may only regroup them, as a router."""
    name = get_primitive_name(equation)
    is_strided = name == "slice" and max(equation.params["strides"] or [1]) > 1  # x[::2] - x[1::2]
    if is_strided or name in ("reshape", "dynamic_slice", "dynamic_update_slice", *RAGGED_MATMULS):
        return Cause.UNKNOWN
    computes_indices = name == "sort" and len(operands) > 1
    if computes_indices or not any(is_float(x.aval) for x in equation.invars):
        return Cause.UNKNOWN
    for atom, operand in zip(equation.invars, operands, strict=True):
        if operand.obstacle and not is_float(atom.aval):
            return Cause.UNKNOWN
    return _CAUSES.get(get_op_kind(equation), Cause.UNKNOWN)


def indexes_own_rows(
    equation: JaxprEqn, forms: Sequence[ChunkForm], evaluator: IndexEvaluator
) -> bool:
    """Checks for ``logits[arange(n), labels]``, in which a part may count its rows from zero."""
    if get_op_kind(equation) not in (OpKind.GATHER, OpKind.SCATTER) or not forms:
        return False
    indexed = list(get_indexed_dims(equation))
    if not isinstance(forms[0], SplitDim) or forms[0].dim not in indexed:
        return False
    # The split has proved the arange. No other component may be one, as it is for a diagonal.
    others = np.delete(evaluator.evaluate(equation.invars[1]), indexed.index(forms[0].dim), -1)
    rows = others.reshape(others.size // max(len(indexed) - 1, 1), len(indexed) - 1)
    return not (rows > rows[:1]).any()


def find_scale(
    equation: JaxprEqn, operands: Sequence[Relation], is_backward: bool = False
) -> Scale | None:
    """Returns the scale of the results, or raises ``ObstacleError``.

    Args:
      equation, operands: The operation.
      is_backward: Whether it belongs to a backward pass, whose kernels are linear in the cotangent.
    """
    name = get_primitive_name(equation)
    scales = [operand.scale for operand in operands]
    scaled = [position for position, operand in enumerate(operands) if operand.is_scaled]
    if name in BILINEAR_PRIMITIVES:
        return scales[0] and scales[1] and scales[0].times(scales[1])
    if name == "div" and is_float(equation.outvars[0].aval):
        return scales[0] and scales[0].times(scales[1] or ONE, -1)
    if name == "select_n" and not (scaled or any(scales[1:])):
        return None
    if not scaled:
        keeps_zeros = name in ZERO_PRESERVING_PRIMITIVES or find_affine_operands(equation, [0])
        return None if keeps_zeros and not any(scales) else ONE
    if name in _POWERS or name == "integer_pow":
        return ONE.times(scales[0] or ONE, _POWERS.get(name, equation.params.get("y", 1)))
    if name in (*_EXTREMES, *_COMPARISONS):
        common = find_common_scale(operands)
        return ONE if name in _COMPARISONS else common
    if linear := find_affine_operands(equation, scaled):
        return find_common_scale([operands[position] for position in linear])
    if is_backward and get_op_kind(equation) is not OpKind.ELEMENTWISE:
        return find_common_scale([operands[position] for position in scaled])
    raise blame_scale(operands)


def with_counts(name: str, operands: Sequence[Relation]) -> list[Relation]:
    """Marks the operands by which an operation turns a sum into a masked mean, or back."""
    marked = list(operands)
    if name == "div":
        marked[1] = _as_count(operands[1])
        if _is_count(marked[1]) and not (marked[0].scale or marked[0].form):  # a kernel's sum
            marked[0] = marked[0].replace(form=SUM, scale=ONE_KTH)
    elif name == "mul" and any(map(is_masked_mean, operands)):
        marked = list(map(_as_count, operands))
    elif name == "select_n" and _is_count(operands[0]) and any(x.form is SUM for x in operands):
        marked[0] = operands[0].replace(scale=ONE)  # where(count > 0, total / count, 0)
    return marked


def find_guarded_count(name: str, operands: Sequence[Relation]) -> Scale | None:
    """Returns the scale of a count that the operation keeps from being zero, or else None."""
    marked = list(map(_as_count, operands))
    if name not in _GUARDS or any(x.form or x.labels >= FROM_WEIGHTS for x in marked):
        return None
    values = marked[1:] if name == "select_n" else marked
    if any(not x.is_scaled and x.magnitude > _GUARDS[name] for x in values):
        return None
    if count := next((x.scale for x in reversed(marked) if _is_count(x)), None):
        return count
    # Without a mask, the count is a size.
    is_size = name in ("max", "select_n") and any(x.scale == ONE_KTH for x in marked)
    return ONE_KTH if is_size else None


def _as_count(operand: Relation) -> Relation:
    """Rewrites a sum over the data as the whole batch's sum, times this part's share of it."""
    scale = operand.scale
    if operand.form is not SUM or operand.labels >= FROM_WEIGHTS or not scale or scale.counts:
        return operand
    return operand.replace(form=None, scale=scale._replace(counts=1))


def _is_count(operand: Relation) -> bool:
    return operand.form is None and operand.scale is not None and operand.scale.counts == 1
