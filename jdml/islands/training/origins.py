"""Finds which outputs of a function are copies of an input, and which inputs each depends on.

``DeviceWeights`` applies this to the function that initializes the training state. It finds the
copies of the parameters in the optimizer state, which must move with the parameters when an island
adopts a new global model. The analysis propagates input indices through the jaxpr.
"""

import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn

from jdml.tracing.dataflow import NO_LABELS, Labels, propagate_labels
from jdml.tracing.primitives import OpKind, get_op_kind, get_primitive_name

_COPIES = {
    "broadcast_in_dim",
    "convert_element_type",
    "copy",
    "optimization_barrier",
    "pvary",
    "sharding_constraint",
}
_CHANGED = frozenset(["changed"])  # marks a value that is not a copy; other labels are indices


class Origin(NamedTuple):
    """The arguments on which an array may depend, and whether it is a copy of the only one.

    A copy may have another float dtype and further leading dims.
    """

    arguments: frozenset[int]
    is_copy: bool


def origins(function: Callable[[Any], list[jax.Array]], arguments: Sequence[Any]) -> list[Origin]:
    """The origin of each result of ``function(arguments)``; shapes and dtypes suffice."""
    given: list[Labels] = [frozenset([number]) for number in range(len(arguments))]
    found = []
    for labels in propagate_labels(jax.make_jaxpr(function)(arguments), given, _rule):
        numbers = frozenset(label for label in labels if isinstance(label, int))
        found.append(Origin(numbers, is_copy=len(numbers) == 1 and numbers == labels))
    return found


def _rule(equation: JaxprEqn, operands: list[Labels]) -> Sequence[Labels] | None:
    """Returns the labels of an equation's results, or None to propagate through its body."""
    kind, results = get_op_kind(equation), equation.outvars
    # Inside a shard_map that shards its arguments, a copy has only some of the elements.
    if kind is OpKind.CALL or (
        kind is OpKind.SHARD_MAP and not any(map(any, equation.params["in_specs"]))
    ):
        return None
    if get_primitive_name(equation) in _COPIES and len(operands) == len(results):
        return [
            labels | (NO_LABELS if _keeps_elements(x.aval, y.aval) else _CHANGED)
            for labels, x, y in zip(operands, equation.invars, results, strict=True)
        ]
    return [_CHANGED.union(*operands)] * len(results)


def _keeps_elements(before: Any, after: Any) -> bool:
    is_float = jnp.issubdtype(after.dtype, jnp.floating)
    leading = after.shape[: after.ndim - before.ndim]
    return bool(is_float) and math.prod(leading) == 1 and after.shape == leading + before.shape
