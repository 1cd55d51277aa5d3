"""Runs a cut: each trunk in a scan over the micro-batches, and the rest once."""

from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn

from jdml.partition.accumulation.split import LossSplit
from jdml.sharding.quantized.marks import mark_p
from jdml.tracing.batch_splitting.forms import BatchChunk, ChunkForm, PartialReduction, SplitDim
from jdml.tracing.batch_splitting.program import ChunkProgram, filter_split_arrays
from jdml.tracing.dataflow import collect_inputs, collect_outputs
from jdml.tracing.interpret import Environment, read_values, run_equations

Arrays = list[Any]

ShardedCall = Callable[[Callable[[Arrays, Arrays], Arrays], Arrays, Arrays, list[int]], Arrays]
"""``call(f, weights, samples, their dims)`` is ``f(weights, samples)``, laid out on a mesh."""


def _call_directly(
    function: Callable[..., Arrays], weights: Arrays, batch: Arrays, _: Any
) -> Arrays:
    return function(weights, batch)


def run_split_loss(
    split: LossSplit,
    arguments: Sequence[Any],
    in_loop: ShardedCall = _call_directly,
    once: ShardedCall = _call_directly,
) -> Arrays:
    """The results of the function that was cut; its pieces run through ``in_loop`` and ``once``."""
    program = split.flow.program
    values = program.constants | dict(zip(program.inputs, arguments, strict=True))
    for before, trunk in split.passes:
        values |= _run_once(split, before, values, once)
        values = _run_loop(split, trunk, values, in_loop) | values
    values |= _run_once(split, split.epilogue, values, once)
    return read_values(values, program.outputs)


def _run_once(
    split: LossSplit, equations: Sequence[JaxprEqn], values: Environment, call: ShardedCall
) -> Environment:
    flow = split.flow
    given = [x for x in collect_inputs(equations) if x in flow.from_batch]
    rows = dict(filter_split_arrays([(x, flow.analysis.get_form(x)) for x in given]))
    results = collect_outputs(equations)

    def without_codec(equation: JaxprEqn, operands: Arrays) -> Arrays | None:
        """Weights and gradients that travel once in a step are not quantized."""
        return operands if equation.primitive is mark_p else None

    def function(weights: Arrays, samples: Arrays) -> Arrays:
        own = dict(zip((*flow.weights, *rows), (*weights, *samples), strict=True))
        return read_values(run_equations(equations, values | own, without_codec), results)

    dims = [form.dim for form in rows.values()]
    found = (
        call(function, read_values(values, flow.weights), read_values(values, rows), dims)
        if equations
        else []
    )
    return dict(zip(results, found, strict=True))


def _run_loop(
    split: LossSplit, body: ChunkProgram, values: Environment, call: ShardedCall
) -> Environment:
    flow, count = split.flow, split.flow.num_micro_batches
    rows, stacked = filter_split_arrays(body.inputs), filter_split_arrays(body.outputs)
    carried = [(x, form) for x, form in body.outputs if not isinstance(form, SplitDim)]

    def micro_step(totals: Arrays, row: tuple[jax.Array, Arrays]) -> tuple[Arrays, Arrays]:
        number, samples = row

        def function(weights: Arrays, samples: Arrays) -> Arrays:
            whole = values | dict(zip(flow.weights, weights, strict=True))
            inputs: Environment = {(x, None): whole[x] for x, form in body.inputs if form is None}
            return body.run(
                BatchChunk(number, count), inputs | dict(zip(rows, samples, strict=True))
            )

        results = call(
            function, read_values(values, flow.weights), samples, [x.dim for _, x in rows]
        )
        found = dict(zip(body.outputs, results, strict=True))
        pairs = zip(totals, carried, strict=True)
        totals = [_accumulate(total, found[x], x[1], number) for total, x in pairs]
        return totals, [found[x] for x in stacked]

    parts = [form.split(jnp.asarray(values[x]), count) for x, form in rows]
    zeros = [
        jnp.zeros(x.aval.shape, _get_accumulator_dtype(x.aval.dtype, form)) for x, form in carried
    ]
    totals, parts = jax.lax.scan(micro_step, zeros, (jnp.arange(count, dtype=jnp.uint32), parts))
    found = {x: form.join(y) for (x, form), y in zip(stacked, parts, strict=True)}
    for (x, _), total in zip(carried, totals, strict=True):
        found[x] = total if total.dtype == x.aval.dtype else total.astype(x.aval.dtype)
    return found


def _get_accumulator_dtype(dtype: Any, form: ChunkForm) -> Any:
    """Sums of floats are in float32 at least."""
    is_short = jnp.issubdtype(dtype, jnp.floating) and dtype.itemsize < 4
    return jnp.float32 if form is PartialReduction.SUM and is_short else dtype


def _accumulate(total: jax.Array, x: Any, form: ChunkForm, index: jax.Array) -> jax.Array:
    if form is None:
        return x
    if form is PartialReduction.SUM:
        return total + jnp.asarray(x, total.dtype)
    extreme = jnp.maximum if form is PartialReduction.MAX else jnp.minimum
    return jnp.where(index == 0, x, extreme(total, x))
