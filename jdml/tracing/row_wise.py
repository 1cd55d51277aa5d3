"""Decides whether an equation treats the rows of its arrays independently and alike.

The *rows* are the positions along dim 0. If ``f`` is row-wise, they can be reordered, padded or
sent to other devices before ``f``: ``f(x[order]) == f(x)[order]``. A *sum over the rows*, such as
``x.sum(0)``, does not depend on their order either.

The answers come from the rules of ``batch_splitting``, with one row per chunk.
"""

from typing import NamedTuple

from jax.extend.core import JaxprEqn

from jdml.tracing.batch_splitting.forms import PartialReduction, SplitDim, get_atoms
from jdml.tracing.batch_splitting.index_evaluator import IndexEvaluator
from jdml.tracing.batch_splitting.rules import find_splits
from jdml.tracing.primitives import OpKind, get_op_kind, get_primitive_name, has_effects
from jdml.tracing.walk import get_shape

_ROWS = SplitDim(0)


class RowUse(NamedTuple):
    """How an equation uses rows.

    Attributes:
      has_rows: For each operand, whether it has rows. All rows share the other operands.
      is_reduction: Whether the results are reduced over the rows. Otherwise they all have rows.
    """

    has_rows: tuple[bool, ...]
    is_reduction: bool = False


def find_row_use(equation: JaxprEqn, position: int) -> RowUse | None:
    """Returns how an equation uses the rows of one of its arrays; None if their order matters.

    ``position`` counts the operands first, and then the results.
    """
    atoms, kind, num_operands = get_atoms(equation), get_op_kind(equation), len(equation.invars)
    if not (shape := get_shape(atoms[position])) or has_effects(equation):
        return None
    if kind is OpKind.ANNOTATION:
        return RowUse((True,)) if len(atoms) == 2 else None
    if get_primitive_name(equation) == "iota":
        return RowUse(()) if equation.params["dimension"] else None
    # Random bits depend on a row's position, and other devices may order their rows differently.
    if kind in (OpKind.RANDOM, OpKind.COLLECTIVE):
        return None
    # This evaluator knows no index, which rules out splits such as that of x[arange(n), labels].
    for split in find_splits(equation, position, _ROWS, shape[0], IndexEvaluator((), {})):
        forms = (*split.operands, *split.results)
        sliced = [(x, form) for x, form in zip(atoms, forms, strict=True) if type(form) is SplitDim]
        if all(form == _ROWS and get_shape(x)[0] == shape[0] for x, form in sliced):
            is_reduction = isinstance(split.results[0], PartialReduction)
            return RowUse(tuple(form == _ROWS for form in forms[:num_operands]), is_reduction)
    return None
