"""Traces a function whose arguments and results may hold other things than arrays."""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
from jax.extend.core import ClosedJaxpr

from jdml._typing import PyTree


class TracedCall(NamedTuple):
    """A traced call.

    Attributes:
      jaxpr: The closed jaxpr.
      inputs: The leaves of the arguments that the jaxpr takes.
      is_input: For each leaf of the arguments, whether it is one of them.
      rebuild: Makes the function's result from the jaxpr's outputs.
    """

    jaxpr: ClosedJaxpr
    inputs: list[Any]
    is_input: list[bool]
    rebuild: Callable[[Sequence[Any]], PyTree]


def trace_call(
    function: Callable[..., PyTree],
    *arguments: PyTree,
    axis_names: Sequence[str] = (),
    trace_all_leaves: bool = False,
) -> TracedCall:
    """Traces ``function(*arguments)``; leaves that are no arrays stay as they are.

    Args:
      function: Any function of pytrees.
      *arguments: Its arguments; shapes suffice.
      axis_names: Axes that the function may use in collectives, besides those of surrounding maps.
      traces_numbers: Whether all leaves are traced, Python's numbers too.
    """
    leaves, structure = jax.tree.flatten(arguments)
    is_input = [trace_all_leaves or (hasattr(x, "shape") and hasattr(x, "dtype")) for x in leaves]
    inputs = [x for x, traced in zip(leaves, is_input, strict=True) if traced]
    returned: list[Any] = []

    def flat(*tracers: Any) -> list[Any]:
        result = function(*jax.tree.unflatten(structure, replace_leaves(leaves, is_input, tracers)))
        outputs, result_structure = jax.tree.flatten(result)
        # A constant, such as a count that is known while tracing, must not become a tracer.
        is_output = [isinstance(x, jax.core.Tracer) for x in outputs]
        constants = [None if traced else x for x, traced in zip(outputs, is_output, strict=True)]
        returned[:] = result_structure, constants, is_output
        return [x for x, traced in zip(outputs, is_output, strict=True) if traced]

    def rebuild(outputs: Sequence[Any]) -> PyTree:
        result_structure, constants, is_output = returned
        return result_structure.unflatten(replace_leaves(constants, is_output, outputs))

    jaxpr = jax.make_jaxpr(flat, axis_env=[(name, 1) for name in axis_names])(*inputs)
    return TracedCall(jaxpr, inputs, is_input, rebuild)


def replace_leaves(
    leaves: Sequence[Any], is_replaced: Sequence[bool], new: Sequence[Any]
) -> list[Any]:
    """The leaves, with the ``new`` ones in turn in the place of those that are replaced."""
    remaining = iter(new)
    return [next(remaining) if flag else x for x, flag in zip(leaves, is_replaced, strict=True)]
