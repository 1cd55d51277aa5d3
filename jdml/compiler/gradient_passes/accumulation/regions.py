"""Scans and checkpoints whose bodies are plain lists of equations, so that a pass can edit them.

A *region* stands in a list of equations like any other equation, but its body may read the
variables around it, as a Python closure does. :func:`run_with_regions` turns each region back into
a ``jax.lax.scan`` or a ``jax.checkpoint``.
"""

import dataclasses
from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
from jax.extend.core import JaxprEqn, Var

from jdml.tracing.dataflow import collect_inputs
from jdml.tracing.interpret import (
    Environment,
    bind_with_bodies,
    read_values,
    run_equations,
    use_source_info,
)
from jdml.tracing.walk import Atom


class Carry(NamedTuple):
    """A scan's carry: before the loop, at the start and the end of the body, and after the loop."""

    initial: Atom
    current: Var
    next: Atom
    final: Var


@dataclasses.dataclass(eq=False)
class Region(JaxprEqn):
    """A scan or checkpoint with a new body.

    Attributes:
      equation: The original equation, which provides the parameters and the source info.
      body: The equations of the new body.
      invars, outvars: The variables that the region reads and defines.
    """

    equation: JaxprEqn
    body: Sequence[JaxprEqn]
    invars: list[Atom]
    outvars: list[Var]

    def __getattr__(self, name: str) -> Any:
        return getattr(self.equation, name)

    def replace(self, **changes: Any) -> Region:  # type: ignore[override]
        """Returns the region with changes to the original equation, such as its source info."""
        region = object.__new__(type(self))
        vars(region).update(vars(self), equation=self.equation.replace(**changes))
        region.invars, region.outvars = self.invars, self.outvars  # slots of JaxprEqn
        return region

    def run(self, operands: list[Any]) -> list[Any]:
        """Returns the values of ``outvars``, given those of ``invars``."""
        raise NotImplementedError


class CheckpointRegion(Region):
    """A checkpoint that makes the variables ``results`` of its body visible outside."""

    def __init__(self, equation: JaxprEqn, body: Sequence[JaxprEqn], results: list[Var]) -> None:
        super().__init__(equation, body, [*collect_inputs(body)], results)

    def run(self, operands: list[Any]) -> list[Any]:
        def call(*xs: Any) -> list[Any]:
            values = run_with_regions(self.body, dict(zip(self.invars, xs, strict=True)))
            return read_values(values, self.outvars)

        return bind_with_bodies(self.equation, [call], operands)


class ScanRegion(Region):
    """A scan with the length and direction of ``equation``.

    Args:
      equation, body: As for ``Region``.
      carries: The carries.
      inputs: Maps variables of the body to the arrays of which they are the rows.
      outputs: Maps stacked results to the values of the body that are their rows.
    """

    def __init__(
        self,
        equation: JaxprEqn,
        body: Sequence[JaxprEqn],
        carries: Sequence[Carry],
        inputs: dict[Var, Atom],
        outputs: dict[Var, Atom],
    ) -> None:
        self._carries = [x.current for x in carries]
        self._results = [x.next for x in carries], list(outputs.values())
        used = collect_inputs(body, [*self._results[0], *self._results[1]])
        self._rows = [x for x in used if x in inputs]
        self._constants = [x for x in used if x not in inputs and x not in self._carries]
        stacked = [inputs[x] for x in self._rows]
        operands = [*self._constants, *(x.initial for x in carries), *stacked]
        super().__init__(equation, body, operands, [*(x.final for x in carries), *outputs])

    def run(self, operands: list[Any]) -> list[Any]:
        start, end = len(self._constants), len(self._constants) + len(self._carries)
        arguments = *self._constants, *self._carries, *self._rows

        def iteration(carries: list[Any], rows: list[Any]) -> tuple[list[Any], list[Any]]:
            values = dict(zip(arguments, (*operands[:start], *carries, *rows), strict=True))
            values = run_with_regions(self.body, values)
            return read_values(values, self._results[0]), read_values(values, self._results[1])

        options = {name: self.params[name] for name in ("length", "reverse", "unroll")}
        carries, stacked = jax.lax.scan(iteration, operands[start:end], operands[end:], **options)
        return [*carries, *stacked]


def run_with_regions(equations: Sequence[JaxprEqn], values: Environment) -> Environment:
    """Evaluates equations and regions in order, and returns ``values`` with their results."""

    def run_region(equation: JaxprEqn, operands: list[Any]) -> list[Any] | None:
        if not isinstance(equation, Region):
            return None
        with use_source_info(equation), equation.ctx.manager:
            return equation.run(operands)

    return run_equations(equations, values, run_region)
