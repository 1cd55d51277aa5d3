"""Runs a loss that was split for gradient accumulation.

A ``LossSplit`` has up to two passes over the micro-batches, and runs like this::

    for prologue, body in split.passes:
        run the prologue once
        scan the body over the micro-batches
    run the epilogue once

The form of a body's output says how the micro-batches are combined. Per-example outputs
(``SplitDim``) are reassembled in their original order, partial reductions such as gradients are
accumulated in the scan's carry, and the rest (None) are equal for all micro-batches.
"""

import contextlib
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn

from jdml.compiler.analysis.batch_splitting.forms import (
    BatchChunk,
    ChunkForm,
    PartialReduction,
    SplitDim,
)
from jdml.compiler.analysis.batch_splitting.program import ChunkProgram, filter_split_arrays
from jdml.compiler.gradient_passes.accumulation.split import LossSplit
from jdml.compiler.gradient_passes.quantized_fsdp.marks import mark_p
from jdml.tracing.dataflow import collect_inputs, collect_outputs
from jdml.tracing.interpret import Environment, read_values, run_equations
from jdml.tracing.scopes import EXTRA_FORWARD_SCOPE

Arrays = list[Any]

ShardedCall = Callable[[Callable[[Arrays, Arrays], Arrays], Arrays, Arrays, list[int]], Arrays]
"""A function ``(f, weights, batch, batch_dims)`` that runs ``f(weights, batch)`` on a mesh."""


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
    """Evaluates a split loss, and returns the flat results of the original jaxpr.

    Args:
      split: The passes and the epilogue.
      arguments: The flat arguments of the original jaxpr, with the full batch.
      in_loop: Wraps the body of each loop, for example to add sharding constraints.
      once: Wraps the prologues and the epilogue in the same way.
    """
    program = split.flow.program
    values = program.constants | dict(zip(program.inputs, arguments, strict=True))
    for index, (prologue, body) in enumerate(split.passes):
        values |= _run_once(split, prologue, values, once)
        is_extra = index < len(split.passes) - 1
        with jax.named_scope(EXTRA_FORWARD_SCOPE) if is_extra else contextlib.nullcontext():
            values = _run_loop(split, body, values, in_loop) | values
    values |= _run_once(split, split.epilogue, values, once)
    return read_values(values, program.outputs)


def _run_once(
    split: LossSplit, equations: Sequence[JaxprEqn], values: Environment, call: ShardedCall
) -> Environment:
    """Evaluates equations on the full batch, and returns the values of their results."""
    flow = split.flow
    from_batch = [x for x in collect_inputs(equations) if x in flow.from_batch]
    split_dims = dict(filter_split_arrays([(x, flow.analysis.get_form(x)) for x in from_batch]))
    results = collect_outputs(equations)

    def skip_quantization(equation: JaxprEqn, operands: Arrays) -> Arrays | None:
        """Drops FSDP quantization marks; arrays sent only once per step are not quantized."""
        return operands if equation.primitive is mark_p else None

    def function(weights: Arrays, batch: Arrays) -> Arrays:
        inputs = dict(zip((*flow.weights, *split_dims), (*weights, *batch), strict=True))
        return read_values(run_equations(equations, values | inputs, skip_quantization), results)

    dims = [form.dim for form in split_dims.values()]
    outputs = (
        call(function, read_values(values, flow.weights), read_values(values, split_dims), dims)
        if equations
        else []
    )
    return dict(zip(results, outputs, strict=True))


def _run_loop(
    split: LossSplit, body: ChunkProgram, values: Environment, call: ShardedCall
) -> Environment:
    """Scans ``body`` over the micro-batches, and returns its outputs for the full batch."""
    flow, count = split.flow, split.flow.num_micro_batches
    # The body's inputs and outputs are (variable, form) pairs. `sliced` are the scan's inputs,
    # `stacked` its per-example outputs, and `carried` the outputs in its carry.
    sliced, stacked = filter_split_arrays(body.inputs), filter_split_arrays(body.outputs)
    carried = [(x, form) for x, form in body.outputs if not isinstance(form, SplitDim)]

    def micro_step(totals: Arrays, scanned: tuple[jax.Array, Arrays]) -> tuple[Arrays, Arrays]:
        index, batch = scanned

        def function(weights: Arrays, batch: Arrays) -> Arrays:
            full = values | dict(zip(flow.weights, weights, strict=True))
            inputs: Environment = {(x, None): full[x] for x, form in body.inputs if form is None}
            return body.run(
                BatchChunk(index, count), inputs | dict(zip(sliced, batch, strict=True))
            )

        results = call(
            function, read_values(values, flow.weights), batch, [x.dim for _, x in sliced]
        )
        outputs = dict(zip(body.outputs, results, strict=True))
        pairs = zip(totals, carried, strict=True)
        totals = [_accumulate(total, outputs[x], x[1], index) for total, x in pairs]
        return totals, [outputs[x] for x in stacked]

    chunks = [form.split(jnp.asarray(values[x]), count) for x, form in sliced]
    zeros = [
        jnp.zeros(x.aval.shape, _get_accumulator_dtype(x.aval.dtype, form)) for x, form in carried
    ]
    totals, chunks = jax.lax.scan(micro_step, zeros, (jnp.arange(count, dtype=jnp.uint32), chunks))
    outputs = {x: form.join(y) for (x, form), y in zip(stacked, chunks, strict=True)}
    for (x, _), total in zip(carried, totals, strict=True):
        outputs[x] = total if total.dtype == x.aval.dtype else total.astype(x.aval.dtype)
    return outputs


def _get_accumulator_dtype(dtype: Any, form: ChunkForm) -> Any:
    """Returns the dtype of an accumulator. Floats are summed in at least float32."""
    is_narrow = jnp.issubdtype(dtype, jnp.floating) and dtype.itemsize < 4
    return jnp.float32 if form is PartialReduction.SUM and is_narrow else dtype


def _accumulate(total: jax.Array, x: Any, form: ChunkForm, index: jax.Array) -> jax.Array:
    """Combines the running ``total`` with the value ``x`` of micro-batch ``index``."""
    if form is None:
        return x
    if form is PartialReduction.SUM:
        return total + jnp.asarray(x, total.dtype)
    extreme = jnp.maximum if form is PartialReduction.MAX else jnp.minimum
    # The carry starts at zero, which is not neutral for a maximum or minimum.
    return jnp.where(index == 0, x, extreme(total, x))
