"""Combines small, independent collectives of the same kind into one.

XLA's GPU scheduler keeps only one collective in flight, so each collective needs a separate matmul
to overlap with. XLA's combiner does not help: it ignores all-to-alls, and would merge other
collectives across rounds that should stay separate. ``exchanges.py`` therefore combines the
collectives of each round itself::

    before: a = psum(x);  b = psum(y)
    after:  a, b = split(psum(concatenate([x, y])))

The results are the same. Sums, and tiled all-gathers and all-to-alls along dim 0, can be combined.
Any other equation is evaluated unchanged.
"""

import itertools
from collections.abc import Hashable, Sequence

import jax.numpy as jnp
from jax.extend.core import JaxprEqn

from jdml.sharding.operations.region import varying_axes
from jdml.tracing.components import group_by
from jdml.tracing.dataflow import collect_outputs
from jdml.tracing.interpret import Environment, bind, read_values, run_equations
from jdml.tracing.primitives import get_primitive_name
from jdml.tracing.walk import get_aval, get_dtype, get_shape, get_size

COMBINE_THRESHOLD_BYTES = 1 << 23
"""Operands of at least this size are sent separately, because combining would only add a copy."""

_DIM_PARAMS = {
    "all_to_all": ("split_axis", "concat_axis"),
    "all_gather_invariant": ("all_gather_dimension",),
}
"""For each collective that moves data along a dim, the parameters that specify this dim."""


def run_combined(equations: Sequence[JaxprEqn], values: Environment) -> None:
    """Evaluates equations that do not depend on each other, and adds their results to ``values``.

    No mesh axis may be automatic, or concatenating the operands could gather them.
    """
    for group in group_by(equations, _get_group_key).values():
        if len(group) == 1:
            run_equations(group, values)
            continue
        num_rows = _num_rows(group[0])
        rows = [
            x.reshape(num_rows, -1) for member in group for x in read_values(values, member.invars)
        ]
        (result,) = bind(group[0], [jnp.concatenate(rows, axis=1)])
        offsets = list(itertools.accumulate(x.shape[1] for x in rows[:-1]))
        for variable, columns in zip(
            collect_outputs(group), jnp.split(result, offsets, axis=1), strict=True
        ):
            values[variable] = columns.reshape(get_shape(variable))


def _get_group_key(equation: JaxprEqn) -> Hashable:
    """Returns a key that is equal for equations that can be combined, and unique otherwise."""
    name, params = get_primitive_name(equation), equation.params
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
    return get_shape(equation.invars[0])[0] if get_primitive_name(equation) in _DIM_PARAMS else 1
