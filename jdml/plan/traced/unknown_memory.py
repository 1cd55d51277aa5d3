"""Finds an operation whose memory the estimate does not know, by a list of those that it does.

The estimate counts the operands and results of operations. A library call or a kernel may need any
amount besides, and XLA expands some operations into much larger arrays.
"""

from collections.abc import Iterable, Sequence

import jax
from jax.extend.core import ClosedJaxpr, JaxprEqn, jaxpr_as_fun

from jdml._internals.equations import files_of_derivative
from jdml.models.experts import products
from jdml.tracing.primitives import CONTROL_FLOW, CUSTOM_DERIVATIVES, OpKind, get_op_kind, name_of
from jdml.tracing.ragged import RAGGED_MATMULS
from jdml.tracing.walk import describe_location, is_user_file, walk_equation_paths, walk_equations

_KNOWN_KINDS = CONTROL_FLOW | {
    OpKind.ELEMENTWISE,
    OpKind.ANNOTATION,
    OpKind.SOURCE,
    OpKind.RANDOM,
    OpKind.REARRANGE,
    OpKind.GATHER,
    OpKind.SCATTER,
    OpKind.CONVOLUTION,
    OpKind.REDUCTION,
    OpKind.WINDOW,
    OpKind.COLLECTIVE,
    OpKind.KERNEL,
}
_KNOWN_NAMES = {
    "dot_general",
    *("cumlogsumexp", "cummax", "cummin", "cumprod", "cumsum"),
    *("sort", "top_k", "Nonzero", "SearchSorted"),
    *("after_all", "check", "dce_sink", "debug_callback", "debug_print", "inspect_sharding"),
}
"""Of the other kinds. No ragged matmul is known, because the rows that a device gets are not."""


def find_unknown_operation(
    loss: ClosedJaxpr, is_trained: Sequence[bool], axis_names: Sequence[str]
) -> str:
    """Such as ``"fft at model.py:12"``, the first of a loss and its gradient; or ``""``.

    Args:
      loss: The traced loss, whose first result is its value.
      is_trained: For each of its first arguments, whether it gets a gradient.
      axis_names: The axes that it may use in collectives.
    """
    if (found := _find_first_unknown(loss)) or not any(
        map(is_user_file, _get_derivative_files(walk_equations(loss)))
    ):
        return found

    # The trace of a loss does not show what such a rule computes.
    trained = [number for number, flag in enumerate(is_trained) if flag]
    gradient = jax.grad(lambda *arguments: jaxpr_as_fun(loss)(*arguments)[0], trained)
    trace = jax.make_jaxpr(gradient, axis_env=[(name, 1) for name in axis_names])
    return _find_first_unknown(trace(*loss.in_avals))


def _find_first_unknown(jaxpr: ClosedJaxpr) -> str:
    for nested in walk_equation_paths(jaxpr):
        name = name_of(nested[-1])
        is_known = get_op_kind(nested[-1]) in _KNOWN_KINDS or name in _KNOWN_NAMES
        # jdml's decoder calls ragged_dot only on TPUs, and with each device's own rows.
        if not is_known and products.__file__ not in _get_derivative_files(nested):
            return f"{'ragged_dot' if name in RAGGED_MATMULS else name} at {describe_location(*nested)}"
    return ""


def _get_derivative_files(eqns: Iterable[JaxprEqn]) -> set[str]:
    """The files that define the custom derivatives among these equations."""
    calls = (x for x in eqns if name_of(x) in CUSTOM_DERIVATIVES)
    return {file for call in calls for file in files_of_derivative(call)}
