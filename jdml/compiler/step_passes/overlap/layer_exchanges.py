"""Moves a codec's exchange of stacked gradients into the scan that computes them.

``mean_gradients`` exchanges such gradients in a loop of its own. This module fuses the two loops,
together with the operations between them, so that ``scans.py`` can overlap the exchange::

    before: for i in layers: g[i] = backward(i)
            for i in layers: mean[i] = exchange(4 * g[i])
    after:  for i in layers: mean[i] = exchange(4 * backward(i))

The loops stay apart if a layer's exchange needs other layers, as after clipping by the global norm.
"""

import functools
from collections.abc import Iterable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn, Var

from jdml.compiler.step_passes.overlap.layer_slices import LayerSlice, is_layer_exchange
from jdml.compiler.step_passes.overlap.regions import Segment, split_region
from jdml.tracing.dataflow import (
    collect_outputs,
    filter_variables,
    find_dependents,
    find_needed_equations,
    remove_dead_code,
)
from jdml.tracing.inlining import InlinedJaxpr
from jdml.tracing.interpret import evaluate, is_plain_call, trace_replacement
from jdml.tracing.primitives import OpKind, get_op_kind, get_primitive_name
from jdml.tracing.walk import get_scan_counts, get_shape

Equations = list[JaxprEqn]


def fuse_layer_exchanges(program: InlinedJaxpr) -> Equations:
    """Returns the program's equations, with each layer exchange in the scan of its gradients."""
    equations, exchanges = split_off_exchanges(program)
    for results in exchanges:
        equations = remove_dead_code(_fuse(equations, results), program.outputs)
    return equations


def split_off_exchanges(program: InlinedJaxpr) -> tuple[Equations, list[dict[Var, int]]]:
    """Gives each layer exchange an equation; also returns their results with the layer dims."""
    equations: Equations = []
    exchanges: list[dict[Var, int]] = []
    for equation in program.equations:
        *regions, rest = _split_region(equation)
        equations += [*regions, rest]
        exchanges += map(_get_result_dims, regions)
    return equations, exchanges


def _split_region(equation: JaxprEqn) -> Equations:
    """Returns a ``shard_map`` for each layer exchange in the workers' one, and one for the rest."""
    if get_op_kind(equation) is not OpKind.SHARD_MAP:
        return [equation]
    body = InlinedJaxpr(equation.params["jaxpr"], is_plain_call)
    loops = list(filter(is_layer_exchange, body.equations))
    exchanged = collect_outputs(loops)
    dependents = find_dependents(body.equations, exchanged)
    # A chain with two exchanges of the same gradients stays as it is.
    operands = filter_variables(operand for loop in loops for operand in loop.invars)
    if not loops or not dependents.isdisjoint(operands):
        return [equation]
    # Each segment repeats the operations that it needs, so that only the means pass between them.
    segments = [Segment(find_needed_equations(body.equations, loop.outvars)) for loop in loops]
    rest = find_needed_equations(body.equations, body.outputs, known=exchanged)
    return split_region(equation, body, [*segments, Segment(rest)])


def _get_result_dims(region: JaxprEqn) -> dict[Var, int]:
    """Returns the layer dims; a result for a later segment has a dim of devices before that."""
    body = region.params["jaxpr"]
    stacks = collect_outputs(filter(is_layer_exchange, body.eqns))
    pairs = zip(region.outvars, body.outvars, strict=True)
    return {outer: 0 if inner in stacks else 1 for outer, inner in pairs}


def _fuse(equations: Equations, wanted: dict[Var, int]) -> Equations:
    """Computes the ``wanted`` arrays in the scan that they depend on, if that is possible."""
    if (scan := find_layer_scan(equations, wanted)) is None:
        return equations
    equations, sums = split_sums_over_layers(scan, equations)
    wanted = wanted | sums
    layer = LayerSlice(equations, wanted)
    sliced = [x for x in layer.sliced_inputs if x not in scan.outvars]
    operands = [*scan.invars, *sliced, *layer.whole_inputs]
    fused = scan.replace(invars=operands, outvars=[*scan.outvars, *wanted])
    run = functools.partial(_run_fused, scan, layer, sliced, wanted)
    before = find_needed_equations(equations, operands)
    done = {*before, scan}
    after = [x for x in equations if x not in done and wanted.keys().isdisjoint(x.outvars)]
    return [*before, *trace_replacement(run, fused), *after]


def find_layer_scan(equations: Equations, wanted: dict[Var, int]) -> JaxprEqn | None:
    """Returns the scan in which each iteration could compute one layer of the ``wanted`` arrays."""
    inputs = LayerSlice(equations, wanted).sliced_inputs
    scans = [x for x in equations if get_op_kind(x) is OpKind.SCAN]
    scan = next((x for x in reversed(scans) if not inputs.keys().isdisjoint(x.outvars)), None)
    return scan if scan and _can_run_in(scan, equations, wanted) else None


def find_layer_dim(
    scan: JaxprEqn, equations: Equations, variable: Var, dims: Iterable[int]
) -> int | None:
    """Returns the first of ``dims`` along which the scan could compute an array, or None."""
    for dim in dims:
        has_all_layers = get_shape(variable)[dim] == scan.params["length"]
        if has_all_layers and _can_run_in(scan, equations, {variable: dim}):
            return dim
    return None


def _can_run_in(scan: JaxprEqn, equations: Equations, wanted: dict[Var, int]) -> bool:
    """Checks that a layer of ``wanted`` needs that layer's results of the scan, and no others."""
    layer = LayerSlice(equations, wanted)
    _, num_carries = get_scan_counts(scan)
    stacks = scan.outvars[num_carries:]
    own = {x for x, dim in layer.sliced_inputs.items() if x in stacks and dim == 0}
    others = [*layer.whole_inputs, *(x for x in layer.sliced_inputs if x not in own)]
    return bool(own) and find_dependents(equations, scan.outvars).isdisjoint(others)


def split_sums_over_layers(
    scan: JaxprEqn, equations: Equations
) -> tuple[Equations, dict[Var, int]]:
    """Splits sums over a scan's results, as for their norm, into a sum per layer and the total.

    With the sums per layer in the scan, the gradients before the exchange need not be stored.

    Returns:
      The new equations, and the sums per layer with their layer dims.
    """
    new: Equations = []
    sums: dict[Var, int] = {}
    for equation in equations:
        dim = _find_summed_layer_dim(scan, equations, equation)
        if dim is None:
            new.append(equation)
            continue
        axes = tuple(axis for axis in equation.params["axes"] if axis != dim)
        dim -= sum(axis < dim for axis in axes)
        per_layer, total = trace_replacement(functools.partial(_sum_twice, axes, dim), equation)
        new += [per_layer, total]
        sums[per_layer.outvars[0]] = dim
    return new, sums


def _find_summed_layer_dim(scan: JaxprEqn, equations: Equations, equation: JaxprEqn) -> int | None:
    if get_primitive_name(equation) != "reduce_sum" or len(equation.params["axes"]) < 2:
        return None
    (operand,) = filter_variables(equation.invars)
    return find_layer_dim(scan, equations, operand, equation.params["axes"])


def _sum_twice(axes: Sequence[int], layer_dim: int, x: jax.Array) -> jax.Array:
    return jax.lax.reduce_sum(jax.lax.reduce_sum(x, axes), (layer_dim,))


def _run_fused(
    scan: JaxprEqn, layer: LayerSlice, sliced: list[Var], wanted: dict[Var, int], *operands: Any
) -> list[Any]:
    """Returns the results of ``scan``, followed by the ``wanted`` arrays."""
    num_constants, num_carries = get_scan_counts(scan)
    constants = operands[:num_constants]
    carries = list(operands[num_constants : num_constants + num_carries])
    stacked = operands[num_constants + num_carries : len(scan.invars)]
    outer = dict(zip([*sliced, *layer.whole_inputs], operands[len(scan.invars) :], strict=True))

    def iteration(state: Any, rows: Sequence[Any]) -> tuple[Any, Any]:
        carries, index = state
        results = evaluate(scan.params["jaxpr"], [*constants, *carries, *rows])
        slices = {}
        for variable, dim in layer.sliced_inputs.items():
            if variable in outer:
                slices[variable] = jax.lax.dynamic_slice_in_dim(outer[variable], index, 1, dim)
            else:
                slices[variable] = jnp.expand_dims(results[scan.outvars.index(variable)], 0)
        layer.run(slices, outer, index)
        new_rows = [jax.lax.squeeze(slices[x], (dim,)) for x, dim in wanted.items()]
        next_index = index - 1 if scan.params["reverse"] else index + 1
        return (results[:num_carries], next_index), (results[num_carries:], new_rows)

    options = {name: scan.params[name] for name in ("length", "reverse", "unroll")}
    first = jnp.int32(scan.params["length"] - 1 if scan.params["reverse"] else 0)
    (carries, _), (stacks, new) = jax.lax.scan(iteration, (carries, first), stacked, **options)
    new = [jnp.moveaxis(x, 0, dim) for x, dim in zip(new, wanted.values(), strict=True)]
    return [*carries, *stacks, *new]
