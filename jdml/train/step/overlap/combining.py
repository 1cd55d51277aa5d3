"""Lets small collectives of one kind share a single one.

XLA's scheduler keeps one collective in flight, so each needs a matmul of its own to run beside.
XLA combines no all-to-alls, and would combine the others across rounds.
"""

import collections
import itertools
from collections.abc import Hashable, Sequence

import jax.numpy as jnp
from jax.extend.core import JaxprEqn

from jdml.sharding.region import varying_axes
from jdml.tracing.dataflow import collect_outputs
from jdml.tracing.interpret import Environment, bind, read_values, run_equations
from jdml.tracing.primitives import name_of
from jdml.tracing.walk import get_aval, get_dtype, get_shape, get_size

COMBINE_THRESHOLD_BYTES = 1 << 23
"""An operand of at least this size is sent alone, because joining it would only copy it."""

_DIM_PARAMS = {
    "all_to_all": ("split_axis", "concat_axis"),
    "all_gather_invariant": ("all_gather_dimension",),
}
"""The collectives that move rows, and their parameters that name the dim of the rows."""


def run_combined(equations: Sequence[JaxprEqn], values: Environment) -> None:
    """Evaluates equations that do not depend on each other, and adds their results to ``values``.

    No mesh axis may be automatic, or joining the operands could gather them.
    """
    groups: dict[Hashable, list[JaxprEqn]] = collections.defaultdict(list)
    for equation in equations:
        groups[_get_group_key(equation)].append(equation)
    for group in groups.values():
        if len(group) == 1:
            run_equations(group, values)
            continue
        num_rows = _num_rows(group[0])
        rows = [x.reshape(num_rows, -1) for one in group for x in read_values(values, one.invars)]
        (result,) = bind(group[0], [jnp.concatenate(rows, axis=1)])
        borders = list(itertools.accumulate(x.shape[1] for x in rows[:-1]))
        for variable, part in zip(
            collect_outputs(group), jnp.split(result, borders, axis=1), strict=True
        ):
            values[variable] = part.reshape(get_shape(variable))


def _get_group_key(equation: JaxprEqn) -> Hashable:
    """Equal for the equations that can be joined."""
    name, params = name_of(equation), equation.params
    moves_rows = (
        name in _DIM_PARAMS and params["tiled"] and not any(params[x] for x in _DIM_PARAMS[name])
    )
    if not (moves_rows or name == "psum_invariant") or len(equation.invars) > 1:
        return equation
    (x,) = equation.invars
    if not 0 < get_size(x) * get_dtype(x).itemsize < COMBINE_THRESHOLD_BYTES:
        return equation
    return name, str(params), get_dtype(x), _num_rows(equation), varying_axes(get_aval(x))


def _num_rows(equation: JaxprEqn) -> int:
    return get_shape(equation.invars[0])[0] if name_of(equation) in _DIM_PARAMS else 1
