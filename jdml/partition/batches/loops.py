"""Runs a cut: each trunk in a scan over the micro-batches, and the rest once."""

from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn

from jdml.partition.batches.cut import Cut
from jdml.sharding.quantized.marks import mark_p
from jdml.tracing.flow import inputs_of, made_by
from jdml.tracing.interpret import Values, read, run
from jdml.tracing.rows.forms import PartForm, Partial, RowPart, Rows
from jdml.tracing.rows.program import PartProgram, with_rows

Arrays = list[Any]

Call = Callable[[Callable[[Arrays, Arrays], Arrays], Arrays, Arrays, list[int]], Arrays]
"""``call(f, weights, samples, their dims)`` is ``f(weights, samples)``, laid out on a mesh."""


def _directly(function: Callable[..., Arrays], weights: Arrays, samples: Arrays, _: Any) -> Arrays:
    return function(weights, samples)


def run_cut(
    cut: Cut, arguments: Sequence[Any], in_loop: Call = _directly, once: Call = _directly
) -> Arrays:
    """The results of the function that was cut; its pieces run through ``in_loop`` and ``once``."""
    program = cut.flow.program
    values = program.constants | dict(zip(program.inputs, arguments, strict=True))
    for before, trunk in cut.passes:
        values |= _run_once(cut, before, values, once)
        values = _run_loop(cut, trunk, values, in_loop) | values
    values |= _run_once(cut, cut.tail, values, once)
    return read(values, program.outputs)


def _run_once(cut: Cut, equations: Sequence[JaxprEqn], values: Values, call: Call) -> Values:
    flow = cut.flow
    given = [x for x in inputs_of(equations) if x in flow.from_samples]
    rows = dict(with_rows([(x, flow.labels.form_of(x)) for x in given]))
    results = made_by(equations)

    def without_codec(equation: JaxprEqn, operands: Arrays) -> Arrays | None:
        """Weights and gradients that travel once in a step are not quantized."""
        return operands if equation.primitive is mark_p else None

    def function(weights: Arrays, samples: Arrays) -> Arrays:
        own = dict(zip((*flow.weights, *rows), (*weights, *samples), strict=True))
        return read(run(equations, values | own, without_codec), results)

    dims = [form.dim for form in rows.values()]
    found = (
        call(function, read(values, flow.weights), read(values, rows), dims) if equations else []
    )
    return dict(zip(results, found, strict=True))


def _run_loop(cut: Cut, trunk: PartProgram, values: Values, call: Call) -> Values:
    flow, count = cut.flow, cut.flow.count
    rows, stacked = with_rows(trunk.inputs), with_rows(trunk.outputs)
    carried = [(x, form) for x, form in trunk.outputs if not isinstance(form, Rows)]

    def micro_step(totals: Arrays, row: tuple[jax.Array, Arrays]) -> tuple[Arrays, Arrays]:
        number, samples = row

        def function(weights: Arrays, samples: Arrays) -> Arrays:
            whole = values | dict(zip(flow.weights, weights, strict=True))
            inputs: Values = {(x, None): whole[x] for x, form in trunk.inputs if form is None}
            return trunk.run(RowPart(number, count), inputs | dict(zip(rows, samples, strict=True)))

        results = call(function, read(values, flow.weights), samples, [x.dim for _, x in rows])
        found = dict(zip(trunk.outputs, results, strict=True))
        pairs = zip(totals, carried, strict=True)
        totals = [_combined(total, found[x], x[1], number) for total, x in pairs]
        return totals, [found[x] for x in stacked]

    parts = [form.split(jnp.asarray(values[x]), count) for x, form in rows]
    zeros = [jnp.zeros(x.aval.shape, _dtype_of_total(x.aval.dtype, form)) for x, form in carried]
    totals, parts = jax.lax.scan(micro_step, zeros, (jnp.arange(count, dtype=jnp.uint32), parts))
    found = {x: form.join(y) for (x, form), y in zip(stacked, parts, strict=True)}
    for (x, _), total in zip(carried, totals, strict=True):
        found[x] = total if total.dtype == x.aval.dtype else total.astype(x.aval.dtype)
    return found


def _dtype_of_total(dtype: Any, form: PartForm) -> Any:
    """Sums of floats are in float32 at least."""
    is_short = jnp.issubdtype(dtype, jnp.floating) and dtype.itemsize < 4
    return jnp.float32 if form is Partial.SUM and is_short else dtype


def _combined(total: jax.Array, x: Any, form: PartForm, number: jax.Array) -> jax.Array:
    if form is None:
        return x
    if form is Partial.SUM:
        return total + jnp.asarray(x, total.dtype)
    extreme = jnp.maximum if form is Partial.MAX else jnp.minimum
    return jnp.where(number == 0, x, extreme(total, x))
