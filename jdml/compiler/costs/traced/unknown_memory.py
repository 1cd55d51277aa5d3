"""Detects operations whose memory use the planner cannot estimate.

The estimate counts only the operands and results of operations. A library call or a custom kernel
may need any amount of workspace, and XLA expands some operations into much larger arrays. If a loss
has such an operation, only compiling it shows whether it fits.

Every primitive that is not on the allowlists below counts as unknown. For example, ``tanh(x @ w)``
gives ``""``, and ``jnp.fft.fft(x @ w)`` gives ``"fft at model.py:12"``.
"""

from collections.abc import Iterable, Sequence

import jax
from jax.extend.core import Jaxpr, JaxprEqn, jaxpr_as_fun

from jdml._internals.equations import files_of_derivative
from jdml.compiler.analysis.ragged import GROUPED_DOT, RAGGED_DOT
from jdml.kernels.experts import products
from jdml.tracing.primitives import (
    CONTROL_FLOW,
    CUSTOM_DERIVATIVES,
    OpKind,
    get_op_kind,
    get_primitive_name,
)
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
    OpKind.KERNEL,  # only jdml's own attention, whose workspace is known
}
_KNOWN_NAMES = {
    *("dot_general", GROUPED_DOT),
    *("cumlogsumexp", "cummax", "cummin", "cumprod", "cumsum"),
    *("sort", "top_k", "Nonzero", "SearchSorted"),
    *("after_all", "check", "dce_sink", "debug_callback", "debug_print", "inspect_sharding"),
}
"""Further known primitives. ``ragged_dot`` is unknown, because XLA cannot shard its rows."""


def find_unknown_operation(
    loss: Jaxpr, is_trained: Sequence[bool], axis_names: Sequence[str]
) -> str:
    """Describes the first unknown operation in a loss or its gradient; returns ``""`` if none.

    Args:
      loss: The traced loss, whose first result is its value.
      is_trained: For each of its first arguments, whether it gets a gradient.
      axis_names: The axes that it may use in collectives.
    """
    unknown = _find_first_unknown(loss)
    if unknown or not any(map(is_user_file, _get_derivative_files(walk_equations(loss)))):
        return unknown

    # The loss has a user-defined derivative rule, whose operations appear only in the gradient.
    argnums = [index for index, flag in enumerate(is_trained) if flag]
    gradient = jax.grad(lambda *arguments: jaxpr_as_fun(loss)(*arguments)[0], argnums)
    trace = jax.make_jaxpr(gradient, axis_env=[(name, 1) for name in axis_names])
    return _find_first_unknown(trace(*loss.in_avals))


def _find_first_unknown(jaxpr: Jaxpr) -> str:
    for path in walk_equation_paths(jaxpr):
        name = get_primitive_name(path[-1])
        is_known = get_op_kind(path[-1]) in _KNOWN_KINDS or name in _KNOWN_NAMES
        # jdml's own ragged_dot, in `products`, is known: it runs only on TPUs, and on local rows.
        if not is_known and products.__file__ not in _get_derivative_files(path):
            label = "ragged_dot" if name == RAGGED_DOT else name
            return f"{label} at {describe_location(*path)}"
    return ""


def _get_derivative_files(eqns: Iterable[JaxprEqn]) -> set[str]:
    """Returns the files that define the custom derivatives among these equations."""
    calls = (x for x in eqns if get_primitive_name(x) in CUSTOM_DERIVATIVES)
    return {file for call in calls for file in files_of_derivative(call)}
