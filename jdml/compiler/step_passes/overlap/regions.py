"""Splits a ``shard_map`` into several, so that its parts can run at different times.

A ``shard_map`` takes all of its operands before it returns anything::

    before: y, s = shard_map(x @ w, psum(g))
    after:  y    = shard_map(x @ w)
            s    = shard_map(psum(g))

The parts (*segments*) run the same operations. An array that passes between two segments stays on
its device, and has an additional leading dim for the devices.
"""

import functools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
from jax.extend.core import JaxprEqn, Var
from jax.sharding import PartitionSpec

from jdml.sharding.operations.region import varying_axes
from jdml.tracing.dataflow import collect_inputs, collect_outputs
from jdml.tracing.inlining import InlinedJaxpr
from jdml.tracing.interpret import (
    Environment,
    read_values,
    rebuild_shard_map,
    run_equations,
    trace_replacement,
)
from jdml.tracing.walk import get_aval


class Segment(NamedTuple):
    """Some equations of a region's body, and the function that evaluates them."""

    equations: Sequence[JaxprEqn]
    run: Callable[[Sequence[JaxprEqn], Environment], Any] = run_equations


def split_region(
    region: JaxprEqn, body: InlinedJaxpr, segments: Sequence[Segment]
) -> list[JaxprEqn]:
    """Returns one ``shard_map`` per segment of ``body``; together they replace ``region``."""
    return trace_replacement(functools.partial(_run_segments, region, body, segments), region)


def _run_segments(
    region: JaxprEqn, body: InlinedJaxpr, segments: Sequence[Segment], *operands: Any
) -> list[Any]:
    outer_values = dict(zip(body.inputs, operands, strict=True))
    # A result of the region leaves the segment that computes it, or else the last one.
    owners = dict.fromkeys(body.outputs, len(segments) - 1)
    for number, segment in enumerate(segments):
        owners.update(dict.fromkeys(collect_outputs(segment.equations), number))
    results: dict[int, Any] = {}
    for number, segment in enumerate(segments):
        positions = [i for i, output in enumerate(body.outputs) if owners[output] == number]
        later_segments = segments[number + 1 :]
        read_later = {x for later in later_segments for x in collect_inputs(later.equations)}
        passed_on = [x for x in collect_outputs(segment.equations) if x in read_later]
        finals, intermediates = _run_segment(
            region, body, segment, outer_values, positions, passed_on
        )
        results.update(zip(positions, finals, strict=True))
        outer_values.update(zip(passed_on, intermediates, strict=True))
    return [results[position] for position in range(len(body.outputs))]


def _run_segment(
    region: JaxprEqn,
    body: InlinedJaxpr,
    segment: Segment,
    outer_values: Environment,
    positions: list[int],
    passed_on: list[Var],
) -> tuple[list[Any], list[Any]]:
    """Returns the region's results at ``positions``, and the arrays for later segments."""
    params = region.params
    in_specs = dict(zip(body.inputs, params["in_specs"], strict=True))
    finals = [body.outputs[position] for position in positions]
    inputs = [x for x in collect_inputs(segment.equations, finals) if x not in body.constants]

    def get_spec(x: Var) -> PartitionSpec:
        return in_specs[x] if x in in_specs else _get_intermediate_spec(region, x)

    def on_device(*arrays: Any) -> tuple[list[Any], list[Any]]:
        values: Environment = dict(body.constants)
        for variable, array in zip(inputs, arrays, strict=True):
            values[variable] = array if variable in in_specs else jax.lax.squeeze(array, (0,))
        segment.run(segment.equations, values)
        intermediates = [jax.lax.expand_dims(x, (0,)) for x in read_values(values, passed_on)]
        return read_values(values, finals), intermediates

    final_specs = [params["out_specs"][position] for position in positions]
    specs = tuple(map(get_spec, inputs)), (final_specs, list(map(get_spec, passed_on)))
    return rebuild_shard_map(region, on_device, *specs)(*read_values(outer_values, inputs))


def _get_intermediate_spec(region: JaxprEqn, variable: Var) -> PartitionSpec:
    """Shards the additional leading dim over the axes along which the array may differ."""
    axes = region.params["newly_manual_axes"]
    if region.params["check_vma"]:
        axes &= varying_axes(get_aval(variable))
    in_mesh_order = tuple(axis for axis in region.params["mesh"].axis_names if axis in axes)
    return PartitionSpec(in_mesh_order or None)
