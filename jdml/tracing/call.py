"""Traces a function whose arguments and results may contain non-array leaves.

``jax.make_jaxpr`` turns every leaf into a tracer. :func:`trace_call` keeps non-array arguments and
constant results static, so a pass can rewrite the jaxpr and still return the original pytree::

    traced = trace_call(function, *arguments)
    result = traced.rebuild(jaxpr_as_fun(traced.jaxpr)(*traced.inputs))
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.extend.core import Jaxpr

from jdml._internals.debugging import report_as
from jdml._typing import PyTree


class TracedCall(NamedTuple):
    """The jaxpr of a function call, with its flat inputs and a way to rebuild its result.

    Attributes:
      jaxpr: The jaxpr, with its constants.
      inputs: The leaves of the arguments that the jaxpr takes.
      is_input: For each leaf of the arguments, whether it is in ``inputs``.
      rebuild: Builds the function's result pytree from the jaxpr's outputs.
    """

    jaxpr: Jaxpr
    inputs: list[Any]
    is_input: list[bool]
    rebuild: Callable[[Sequence[Any]], PyTree]


def trace_call(
    function: Callable[..., PyTree],
    *arguments: PyTree,
    axis_names: Sequence[str] = (),
    trace_all_leaves: bool = False,
    reported_as: tuple[Callable[..., Any], Sequence[str]] | None = None,
) -> TracedCall:
    """Traces ``function(*arguments)``, treating non-array leaves as static.

    Args:
      function: A function of pytrees.
      *arguments: Its arguments. Arrays may be given as ``jax.ShapeDtypeStruct``.
      axis_names: Axes that the function may use in collectives, in addition to those of enclosing
        ``vmap`` or ``shard_map`` calls. They are bound with size 1.
      trace_all_leaves: Whether to trace every leaf, including Python scalars.
      reported_as: The user's function and a name for each traced leaf, for JAX's tracer errors.
    """
    leaves, structure = jax.tree.flatten(arguments)
    is_input = [trace_all_leaves or (hasattr(x, "shape") and hasattr(x, "dtype")) for x in leaves]
    inputs = [x for x, traced in zip(leaves, is_input, strict=True) if traced]
    result_info: list[Any] = []

    def flat(*tracers: Any) -> list[Any]:
        result = function(*jax.tree.unflatten(structure, replace_leaves(leaves, is_input, tracers)))
        outputs, result_structure = jax.tree.flatten(result)
        # A constant, such as a count that is known while tracing, must not become a tracer.
        is_output = [isinstance(x, jax.core.Tracer) for x in outputs]
        constants = [None if traced else x for x, traced in zip(outputs, is_output, strict=True)]
        result_info[:] = result_structure, constants, is_output
        return [x for x, traced in zip(outputs, is_output, strict=True) if traced]

    def rebuild(outputs: Sequence[Any]) -> PyTree:
        result_structure, constants, is_output = result_info
        return result_structure.unflatten(replace_leaves(constants, is_output, outputs))

    if reported_as is not None:
        report_as(flat, *reported_as)
    jaxpr = jax.make_jaxpr(flat, axis_env=[(name, 1) for name in axis_names])(*inputs)
    return TracedCall(jaxpr, inputs, is_input, rebuild)


def make_zeros(shapes: PyTree, *leading_dims: int) -> PyTree:
    """Returns zeros ``[*leading_dims, *shape]`` for each leaf of ``shapes``."""
    return jax.tree.map(lambda s: jnp.zeros((*leading_dims, *s.shape), s.dtype), shapes)


def replace_leaves(
    leaves: Sequence[Any], is_replaced: Sequence[bool], new: Sequence[Any]
) -> list[Any]:
    """Returns ``leaves``, with each flagged leaf replaced by the next item of ``new``."""
    remaining = iter(new)
    return [next(remaining) if flag else x for x, flag in zip(leaves, is_replaced, strict=True)]


def replace_at_indices(
    leaves: Sequence[Any], indices: list[int], values: Iterable[Any]
) -> list[Any]:
    """Returns a copy of ``leaves`` with ``values`` at ``indices``."""
    new = list(leaves)
    for i, value in zip(indices, values, strict=True):
        new[i] = value
    return new
