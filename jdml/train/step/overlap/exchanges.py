"""Cuts the ``shard_map`` of the Optax chain into parts that can run at different times.

A ``shard_map`` takes all gradients before it returns anything, so none of its collectives can be
ordered before a matmul of the backward pass. Its parts run the same operations. An array that one
part hands to another stays on its device.
"""

import collections
import functools
from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
from jax.extend.core import JaxprEqn, Var
from jax.sharding import PartitionSpec

from jdml.sharding.region import varying_axes
from jdml.tracing.dataflow import (
    PendingEquations,
    collect_inputs,
    collect_outputs,
    filter_variables,
)
from jdml.tracing.inlining import InlinedJaxpr
from jdml.tracing.interpret import (
    Environment,
    is_plain_call,
    read_values,
    run_equations,
    trace_replacement,
)
from jdml.tracing.primitives import OpKind, get_op_kind
from jdml.tracing.walk import get_aval
from jdml.train.step.overlap.combining import run_combined


class _RoundSegment(NamedTuple):
    """What a region does for one round; no exchange of a round needs another."""

    preparation: list[JaxprEqn]
    exchanges: list[JaxprEqn]

    @property
    def equations(self) -> list[JaxprEqn]:
        return self.preparation + self.exchanges


class ExchangeRounds:
    """Equations whose regions are cut so that each collective ends a round after its operands.

    Args:
      equations: Those of the chain, or of a region's body.
      ready: The round at whose end a variable is known, unless it is known from the start.
      last: The last round. The collectives that reach it stay with all the rest.

    Attributes:
      equations: They compute the same variables.
      exchanges: For each earlier round, the collectives and the parts of regions that end in it.
    """

    def __init__(self, equations: Sequence[JaxprEqn], ready: dict[Var, int], last: int) -> None:
        self._ready, self._last = dict(ready), last
        self.equations: list[JaxprEqn] = []
        self.exchanges: dict[int, list[JaxprEqn]] = collections.defaultdict(list)
        for equation in equations:
            # Without check_vma, the types do not say which arrays differ between devices.
            if get_op_kind(equation) is OpKind.SHARD_MAP and equation.params["check_vma"]:
                self._add_region(equation)
            else:
                self._add_unsplit(equation)

    def _add_unsplit(self, equation: JaxprEqn) -> None:
        rounds = [self._ready[x] for x in filter_variables(equation.invars) if x in self._ready]
        if not rounds:  # it reads no gradient
            self.equations.append(equation)
        elif get_op_kind(equation) is OpKind.COLLECTIVE:
            self._add(equation, max(rounds) + 1, is_exchange=True)
        else:
            self._add(equation, max(rounds), is_exchange=False)

    def _add_region(self, equation: JaxprEqn) -> None:
        body = InlinedJaxpr(equation.params["jaxpr"], is_plain_call)
        ready = {
            x: self._ready[outer]
            for x, outer in zip(body.inputs, equation.invars, strict=True)
            if isinstance(outer, Var) and outer in self._ready
        }
        inner = ExchangeRounds(body.equations, ready, self._last)
        if not inner.exchanges:
            self._add_unsplit(equation)
            return
        parts = inner.split_into_segments()
        function = functools.partial(_run_in_segments, equation, body, list(parts.values()))
        for number, part in zip(parts, trace_replacement(function, equation), strict=True):
            self._add(part, number, is_exchange=True)

    def _add(self, equation: JaxprEqn, number: int, is_exchange: bool) -> None:
        self.equations.append(equation)
        self._ready.update(dict.fromkeys(equation.outvars, number))
        if is_exchange and number < self._last:
            self.exchanges[number].append(equation)

    def split_into_segments(self) -> dict[int, _RoundSegment]:
        """The equations by the first round whose exchanges need them; the last has the rest."""
        parts, pending = {}, PendingEquations(self.equations)
        for number, exchanges in sorted(self.exchanges.items()):
            needed = pending.take(collect_outputs(exchanges))
            parts[number] = _RoundSegment([x for x in needed if x not in exchanges], exchanges)
        return parts | {self._last: _RoundSegment(pending.remaining(), [])}


def _run_in_segments(
    region: JaxprEqn, body: InlinedJaxpr, segments: list[_RoundSegment], *operands: Any
) -> list[Any]:
    """The region's results, from one ``shard_map`` for each part of its body."""
    params, axes = region.params, region.params["newly_manual_axes"]
    in_specs = dict(zip(body.inputs, params["in_specs"], strict=True))
    outside = dict(zip(body.inputs, operands, strict=True))
    handed_on = {x for part in segments for x in collect_inputs(part.equations)} | set(body.outputs)

    def spec_of(x: Var) -> PartitionSpec:
        """An array between two parts has a leading dim for the devices on which it differs."""
        if x in in_specs:
            return in_specs[x]
        return PartitionSpec(tuple(sorted(varying_axes(get_aval(x)) & axes)) or None)

    def run_part(part: _RoundSegment, results: list[Var], is_last: bool) -> list[Any]:
        taken = [x for x in collect_inputs(part.equations, results) if x not in body.constants]

        def on_device(*arrays: Any) -> list[Any]:
            values: Environment = dict(body.constants)
            for x, array in zip(taken, arrays, strict=True):
                values[x] = array if x in in_specs else jax.lax.squeeze(array, (0,))
            run_equations(part.preparation, values)
            if jax.sharding.get_abstract_mesh().are_all_axes_manual:
                run_combined(part.exchanges, values)
            else:
                run_equations(part.exchanges, values)
            found = read_values(values, results)
            return found if is_last else [jax.lax.expand_dims(x, (0,)) for x in found]

        return jax.shard_map(
            on_device,
            mesh=params["mesh"],
            in_specs=tuple(map(spec_of, taken)),
            out_specs=list(params["out_specs"] if is_last else map(spec_of, results)),
            axis_names=axes,
        )(*read_values(outside, taken))

    for part in segments[:-1]:
        results = [x for x in collect_outputs(part.equations) if x in handed_on]
        outside.update(zip(results, run_part(part, results, is_last=False), strict=True))
    return run_part(segments[-1], body.outputs, is_last=True)
