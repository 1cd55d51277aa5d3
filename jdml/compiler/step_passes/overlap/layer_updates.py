"""Exchanges each scanned layer's gradients, and updates that layer, during the backward pass::

    before: for i in layers: g[i] = backward(i)
            w = update(w, exchange(g))
    after:  g = backward(first)
            for i in others: w[i - 1] = update(w[i - 1], exchange(g)), g = backward(i)
            w[last] = update(w[last], exchange(g))

The values do not change, and the gradients of all layers are never stored at once. SGD, Adam and
clipping by value treat each layer separately. An update that needs other layers, as with clipping
by norm, LAMB or Muon, stays after the loop. A step with side effects stays as it is.
"""

from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn, Var

from jdml._typing import PyTree
from jdml.compiler.step_passes.overlap.delayed_loop import Index, run_delayed_loop, set_layer
from jdml.compiler.step_passes.overlap.layer_exchanges import (
    Equations,
    find_layer_dim,
    find_layer_scan,
    split_off_exchanges,
    split_sums_over_layers,
)
from jdml.compiler.step_passes.overlap.layer_slices import LayerSlice, without_results
from jdml.runtime.warn import warn_once_per_job
from jdml.runtime.warning_categories import PerformanceWarning
from jdml.tracing.call import make_zeros, trace_call
from jdml.tracing.dataflow import collect_inputs, find_needed_equations, remove_dead_code
from jdml.tracing.inlining import InlinedJaxpr
from jdml.tracing.interpret import (
    Environment,
    evaluate,
    is_plain_call,
    read_values,
    run_equations,
    trace_replacement,
)
from jdml.tracing.walk import get_scan_counts, get_shape

_AFTER_THE_PASS = (
    "make_step(in_backward=...): the gradients are exchanged after the backward pass, because the "
    "step prints, or its scan over layers is split by partial remat or is inside a loop or "
    "shard_map. Change that, and leave out mapping=."
)


def with_layer_updates(step: Callable[..., Any]) -> Callable[..., Any]:
    """Rewrites a function ``(state, *others) -> (new state, metrics)``."""

    def rewritten(state: PyTree, *others: PyTree) -> Any:
        traced = trace_call(step, state, *others)
        program = InlinedJaxpr(traced.jaxpr, is_plain_call)
        new_state, _ = traced.rebuild(program.outputs)
        pairs = zip(jax.tree.leaves(new_state), program.inputs, strict=False)
        old_values = {new: old for new, old in pairs if isinstance(new, Var)}
        equations, exchanges = split_off_exchanges(program)
        if program.effects or not any(find_layer_scan(equations, x) for x in exchanges):
            lengths = {get_shape(x)[dim] for stacks in exchanges for x, dim in stacks.items()}
            if lengths != {1}:  # A single layer has no other to overlap with.
                warn_once_per_job(_AFTER_THE_PASS, PerformanceWarning)
            return traced.rebuild(evaluate(traced.jaxpr, traced.inputs))
        for exchanged in exchanges:
            equations = _fuse(equations, exchanged, old_values, program.outputs)
        values = program.constants | dict(zip(program.inputs, traced.inputs, strict=True))
        run_equations(equations, values)
        return traced.rebuild(read_values(values, program.outputs))

    return rewritten


def _fuse(
    equations: Equations, exchanged: dict[Var, int], old_values: dict[Var, Var], outputs: list[Var]
) -> Equations:
    """Moves an exchange, and the new state that follows from it, into the scan of its gradients."""
    scan = find_layer_scan(equations, exchanged)
    if scan is None or scan.params["length"] < 2:
        return equations
    equations, sums = split_sums_over_layers(scan, equations)
    wanted = exchanged | sums
    for new in old_values:
        if (dim := find_layer_dim(scan, equations, new, range(len(get_shape(new))))) is not None:
            wanted[new] = dim
    layer = LayerSlice(equations, wanted)
    outer = [x for x in (*layer.sliced_inputs, *layer.whole_inputs) if x not in scan.outvars]
    inputs = collect_inputs([scan], outer)
    before = find_needed_equations(equations, inputs)
    done = {*before, scan}
    after = [without_results(x, wanted) for x in equations if x not in done]
    after = remove_dead_code(after, outputs)
    # Only the arrays that are read later get a buffer for all layers.
    read_later = set(collect_inputs(after, outputs))
    loop = _UpdatingLoop(scan, layer, wanted, old_values, inputs, read_later)
    fused = scan.replace(invars=[*inputs], outvars=loop.results)
    return [*before, *trace_replacement(loop.run, fused), *after]


class _UpdatingLoop:
    """Evaluates a scan, and computes one layer of the ``wanted`` arrays in the next iteration.

    A new array of the state is written over its old value, so that XLA needs no second buffer.
    """

    def __init__(
        self,
        scan: JaxprEqn,
        layer: LayerSlice,
        wanted: dict[Var, int],
        old_values: dict[Var, Var],
        inputs: list[Var],
        read_later: set[Var],
    ) -> None:
        self._scan = scan
        self._layer = layer
        self._inputs = inputs
        self._values: Environment = {}
        _, num_carries = get_scan_counts(scan)
        self._stacks = [x for x in scan.outvars[num_carries:] if x in read_later]
        self._gradients = [x for x in scan.outvars if x in layer.sliced_inputs]
        self._written = {x: dim for x, dim in wanted.items() if x in read_later}
        self._overwritten: dict[tuple[Var, int], int] = {}  # (old value, layer dim) → position
        for position, (new, dim) in enumerate(self._written.items()):
            if old_values.get(new) in inputs:
                self._overwritten[old_values[new], dim] = position
        self.results = [*scan.outvars[:num_carries], *self._stacks, *self._written]

    def run(self, *operands: Any) -> list[Any]:
        """Returns the values of ``results``."""
        self._values = dict(zip(self._inputs, operands, strict=True))
        arrays = [jnp.moveaxis(make_zeros(x.aval), dim, 0) for x, dim in self._written.items()]
        for (old, dim), position in self._overwritten.items():
            arrays[position] = jnp.moveaxis(self._values[old], dim, 0)
        num_constants, num_carries = get_scan_counts(self._scan)
        carries = read_values(self._values, self._scan.invars[num_constants:][:num_carries])
        params = self._scan.params
        arrays, (carries, stacks) = run_delayed_loop(
            self._differentiate,
            self._update,
            arrays,
            (carries, make_zeros([x.aval for x in self._stacks])),
            num_layers=params["length"],
            reverse=params["reverse"],
            unroll=params["unroll"],
            reads_stacks=True,
        )
        dims = self._written.values()
        written = [jnp.moveaxis(x, 0, dim) for x, dim in zip(arrays, dims, strict=True)]
        return [*carries, *stacks, *written]

    def _differentiate(self, index: Index, arrays: list[Any], carry: Any) -> tuple[Any, Any]:
        """Runs one iteration of the scan, and returns its gradients and the new carry."""
        carries, stacks = carry
        num_constants, num_carries = get_scan_counts(self._scan)
        constants = read_values(self._values, self._scan.invars[:num_constants])
        rows = []
        for variable in self._scan.invars[num_constants + num_carries :]:
            row = self._read_layer(variable, 0, arrays, index, is_for_matmul=True)
            rows.append(jax.lax.squeeze(row, (0,)))
        results = evaluate(self._scan.params["jaxpr"], [*constants, *carries, *rows])
        by_variable = dict(zip(self._scan.outvars, results, strict=True))
        stacks = set_layer(stacks, read_values(by_variable, self._stacks), index)
        return read_values(by_variable, self._gradients), (results[:num_carries], stacks)

    def _update(self, index: jax.Array, arrays: list[Any], gradients: Sequence[Any]) -> list[Any]:
        """Returns one layer of each written array."""
        slices = {x: row[None] for x, row in zip(self._gradients, gradients, strict=True)}
        for variable, dim in self._layer.sliced_inputs.items():
            if variable not in slices:
                slices[variable] = self._read_layer(variable, dim, arrays, index)
        self._layer.run(slices, self._values, index)
        return [jax.lax.squeeze(slices[x], (dim,)) for x, dim in self._written.items()]

    def _read_layer(
        self, variable: Any, dim: int, arrays: list[Any], index: Index, is_for_matmul: bool = False
    ) -> jax.Array:
        """Returns one layer of an input. If it is overwritten, XLA would copy the old array."""
        if (position := self._overwritten.get((variable, dim))) is None:
            return jax.lax.dynamic_slice_in_dim(self._values[variable], index, 1, dim)
        # XLA's GPU compiler fuses kernels that read the same array. If the matmuls' read were fused
        # with the previous layer's update, they would wait for that layer's exchange.
        array = (
            jax.lax.optimization_barrier(arrays[position]) if is_for_matmul else arrays[position]
        )
        return jnp.moveaxis(jax.lax.dynamic_slice_in_dim(array, index, 1), 0, dim)
