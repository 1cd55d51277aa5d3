"""Decides which equations run once, and which in a loop over the micro-batches.

These decisions cost or save memory and time. They cannot change a value: a loop uses only proofs,
and all else is computed as it was traced.
"""

import dataclasses
import functools
from collections.abc import Collection, Sequence
from typing import NamedTuple

from jax.extend.core import JaxprEqn, Var

from jdml.partition.batches.flow import BatchFlow
from jdml.tracing.flow import inputs_of, made_by, needed_for, variables
from jdml.tracing.primitives import Kind, kind_of, name_of
from jdml.tracing.residuals import num_bytes, num_matmuls
from jdml.tracing.rows.bodies import first_mixing
from jdml.tracing.rows.forms import Partial, Rows
from jdml.tracing.rows.program import Held, PartProgram, operands_of, with_rows
from jdml.tracing.walk import line_of, shape_of

_MOST_IN_TAIL = 0.25
"""A tail with layers of the model may compute this share of the activations' bytes."""

MANY_BYTES = 2**28
"""Metrics that would keep this many bytes of the whole batch may cost a second pass instead."""


@dataclasses.dataclass(frozen=True)
class CutReport:
    """What micro-batches do with a loss.

    Attributes:
      is_exact: Whether the step has the whole batch's results. Otherwise it averages those of the
        micro-batches.
      passes: The number of forward passes, 1 or 2.
      reason: Why there is a second pass, or why the step is not exact, with ``file:line``; or "".
      fixed_bytes: Roughly, the arrays of all samples that exist outside the loops, apart from the
        batch itself, on all devices together. More micro-batches do not shrink them.
    """

    is_exact: bool
    passes: int = 1
    reason: str = ""
    fixed_bytes: int = 0


class Pass(NamedTuple):
    """Equations that run once, and the program that then runs for each micro-batch."""

    before: list[JaxprEqn]
    trunk: PartProgram


class Cut:
    """The passes over the micro-batches, and the tail that follows them.

    Args:
      flow: The traced function.
      for_second_pass: The equations that may run in a second pass, if they need the first one.
    """

    def __init__(self, flow: BatchFlow, for_second_pass: Collection[JaxprEqn]) -> None:
        self.flow, self._equations = flow, flow.program.equations
        self._proofs = dict(flow.labels.proofs)
        self._repeated, self._late = self._find_late()
        self._keep_two_passes(for_second_pass)

        looped = set(made_by(self._proofs)) & flow.from_weights
        effects = flow.program.effects
        results = [*flow.program.outputs, *inputs_of(effects)]
        last = self._trunk(results, looped)
        first = self._trunk([x for x, _ in last.inputs], (looped & flow.activations) - self._late)
        self.passes: list[Pass] = []
        self._known: set[Var] = set()
        self._add_pass(first)
        self._add_pass(last)
        self.tail = needed_for(self._equations, results, self._known) + effects

    def _find_late(self) -> tuple[set[Var], set[Var]]:
        """The whole arrays that a loop computes itself, and all that need a finished loop."""
        flow = self.flow
        repeated: set[Var] = set()
        late: set[Var] = set()
        for equation in self._equations:
            operands, proof = variables(equation.invars), self._proofs.get(equation)
            whole = self._joined(equation) if proof else operands
            # A loop casts and gathers weights itself, so that no copy of them lasts.
            if all(x in repeated or x not in flow.from_samples for x in operands):
                repeated.update(equation.outvars)
            elif not (late.isdisjoint(operands) and flow.activations.isdisjoint(whole)):
                late.update(equation.outvars)
            elif proof is not None:
                repeated.update(x for x in equation.outvars if flow.labels.form_of(x) is None)
        return repeated, late

    def _joined(self, equation: JaxprEqn) -> list[Var]:
        """The operands that are computed in parts, but not in those that the equation takes."""
        operands = operands_of(equation, self._proofs.get(equation))
        return [x for x, form in operands if self.flow.labels.form_of(x) not in (None, form)]

    def _keep_two_passes(self, allowed: Collection[JaxprEqn]) -> None:
        """Drops the proofs of all between the first place that mixes samples and the last one."""
        between: set[Var] = set()
        for equation in reversed(self._equations):
            if self._late.isdisjoint(equation.outvars):
                continue
            operands = variables(equation.invars)
            if not between.isdisjoint(equation.outvars):
                self._proofs.pop(equation, None)
                between.update(operands)
            elif equation not in allowed:
                self._proofs.pop(equation, None)
            elif equation in self._proofs:
                between.update(self._joined(equation), set(operands) - self._proved)

    @functools.cached_property
    def _proved(self) -> set[Var]:
        return set(made_by(self.flow.labels.proofs))

    def _trunk(self, results: Sequence[Var], looped: set[Var]) -> PartProgram:
        """The program for those ``looped`` variables from which the results follow."""

        def is_input(held: Held) -> bool:
            x, form = held
            return isinstance(form, Rows) or (form is None and x not in self._repeated)

        read = inputs_of(needed_for(self._equations, results, looped), results)
        outputs = [(x, self.flow.labels.form_of(x)) for x in read if x in looped]
        return PartProgram(self._equations, self._proofs, outputs, is_input)

    def _add_pass(self, trunk: PartProgram) -> None:
        if trunk.outputs:
            before = needed_for(self._equations, [x for x, _ in trunk.inputs], self._known)
            self.passes.append(Pass(before, trunk))
            self._known.update(made_by(before), (x for x, _ in trunk.outputs))

    @functools.cached_property
    def report(self) -> CutReport:
        """Whether the cut is worth using, and what it costs."""
        flow = self.flow
        # The tail runs effects last, which is too late for one whose results are read.
        if effect := next((x for x in flow.program.effects if x.outvars), None):
            return CutReport(False, reason=f"{_named([effect])} has a side effect")
        early = [x for one in self.passes for x in one.before]
        once = [x for x in (*early, *self.tail) if not flow.activations.isdisjoint(x.outvars)]
        layers = list(filter(self._is_layer, once))
        # The operands of a loop or a region, such as a head in chunks, do not show its size.
        is_hidden = any(kind_of(x) in (Kind.SCAN, Kind.WHILE, Kind.REGION) for x in layers)
        is_large = self._bytes(once) > _MOST_IN_TAIL * self._bytes(self._equations)
        if layers and (is_hidden or is_large):
            causes = set(needed_for(self._equations, made_by(layers))).intersection(once)
            return CutReport(False, reason=f"{self.reason(causes)}, inside the model")

        ends = [x for one in self.passes for x in (*one.trunk.inputs, *one.trunk.outputs)]
        stored = {x for x, _ in with_rows(ends)} - flow.samples.keys()
        stored.update(made_by(filter(num_matmuls, once)))
        # XLA fuses most other operations, and reuses their memory.
        fixed = sum(map(num_bytes, stored)) + max(map(num_bytes, made_by(once)), default=0)
        if len(self.passes) < 2:
            return CutReport(True, fixed_bytes=fixed)
        return CutReport(True, 2, self.reason(set(early).intersection(once)), fixed)

    def _is_layer(self, equation: JaxprEqn) -> bool:
        """Whether it multiplies by a matrix of weights, or may do so."""
        flow = self.flow
        operands = (x for x in variables(equation.invars) if len(shape_of(x)) > 1)
        has_weight = any(x in flow.from_weights and x not in flow.from_samples for x in operands)
        return has_weight and (num_matmuls(equation) > 0 or kind_of(equation) is Kind.UNKNOWN)

    def _bytes(self, equations: Sequence[JaxprEqn]) -> int:
        """The bytes of the activations that these equations take or give, without gradients."""
        used = self.flow.activations.intersection((*inputs_of(equations), *made_by(equations)))
        return sum(num_bytes(x) for x in used if self.flow.labels.form_of(x) is not Partial.SUM)

    def reason(self, among: Collection[JaxprEqn]) -> str:
        """Names the first equation, if possible one of these, that needs all micro-batches."""
        flow = self.flow
        ordered = list(filter(set(among).__contains__, self._equations))
        ordered += [x for x in self._equations if not self._late.isdisjoint(x.outvars)]
        path = first_mixing(flow.labels, ordered, flow.from_samples) or ordered[:1]
        return f"{_named(path) if path else 'the loss'} needs the whole batch"


def cheapest_cut(flow: BatchFlow) -> Cut:
    """The cut with one pass if the gradients allow it, unless metrics then take much memory."""
    cut = Cut(flow, flow.for_gradients)
    if cut.report.fixed_bytes > MANY_BYTES or not cut.report.is_exact:
        other = Cut(flow, set(flow.program.equations))
        is_smaller = 2 * other.report.fixed_bytes < cut.report.fixed_bytes
        if other.report.is_exact and (is_smaller or not cut.report.is_exact):
            return other
    return cut


def _named(path: Sequence[JaxprEqn]) -> str:
    """Names the last of some equations, each of which lies in a body of the one before."""
    return f"the {name_of(path[-1])} at {line_of(*path)}"
