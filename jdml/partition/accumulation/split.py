"""Decides which equations run once, and which in a loop over the micro-batches.

These decisions cost or save memory and time. They cannot change a value: a loop uses only proofs,
and all else is computed as it was traced.
"""

import dataclasses
import functools
from collections.abc import Collection, Sequence
from typing import NamedTuple

from jax.extend.core import JaxprEqn, Var

from jdml.partition.accumulation.flow import BatchFlow
from jdml.tracing.batch_splitting.bodies import find_first_mixing
from jdml.tracing.batch_splitting.forms import PartialReduction, SplitDim
from jdml.tracing.batch_splitting.program import (
    AtomWithForm,
    ChunkProgram,
    filter_split_arrays,
    get_operand_forms,
)
from jdml.tracing.dataflow import (
    collect_inputs,
    collect_outputs,
    filter_variables,
    find_needed_equations,
)
from jdml.tracing.primitives import OpKind, get_op_kind, name_of
from jdml.tracing.residuals import num_bytes, num_matmuls
from jdml.tracing.walk import describe_location, get_shape

_MAX_FULL_BATCH_FRACTION = 0.25
"""A tail with layers of the model may compute this share of the activations' bytes."""

LARGE_FIXED_BYTES = 2**28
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


class MicroBatchPass(NamedTuple):
    """Equations that run once, and the program that then runs for each micro-batch."""

    prologue: list[JaxprEqn]
    body: ChunkProgram


class LossSplit:
    """The passes over the micro-batches, and the tail that follows them.

    Args:
      flow: The traced function.
      for_second_pass: The equations that may run in a second pass, if they need the first one.
    """

    def __init__(self, flow: BatchFlow, for_second_pass: Collection[JaxprEqn]) -> None:
        self.flow, self._equations = flow, flow.program.equations
        self._splits = dict(flow.analysis.splits)
        self._recomputed_in_loop, self._after_first_pass = self._classify_variables()
        self._limit_to_two_passes(for_second_pass)

        looped = set(collect_outputs(self._splits)) & flow.from_weights
        effects = flow.program.effects
        results = [*flow.program.outputs, *collect_inputs(effects)]
        last = self._make_body(results, looped)
        first = self._make_body(
            [x for x, _ in last.inputs], (looped & flow.activations) - self._after_first_pass
        )
        self.passes: list[MicroBatchPass] = []
        self._computed: set[Var] = set()
        self._add_pass(first)
        self._add_pass(last)
        self.epilogue = find_needed_equations(self._equations, results, self._computed) + effects

    def _classify_variables(self) -> tuple[set[Var], set[Var]]:
        """The whole arrays that a loop computes itself, and all that need a finished loop."""
        flow = self.flow
        repeated: set[Var] = set()
        late: set[Var] = set()
        for equation in self._equations:
            operands, proof = filter_variables(equation.invars), self._splits.get(equation)
            whole = self._find_assembled_operands(equation) if proof else operands
            # A loop casts and gathers weights itself, so that no copy of them lasts.
            if all(x in repeated or x not in flow.from_batch for x in operands):
                repeated.update(equation.outvars)
            elif not (late.isdisjoint(operands) and flow.activations.isdisjoint(whole)):
                late.update(equation.outvars)
            elif proof is not None:
                repeated.update(x for x in equation.outvars if flow.analysis.get_form(x) is None)
        return repeated, late

    def _find_assembled_operands(self, equation: JaxprEqn) -> list[Var]:
        """The operands that are computed in parts, but not in those that the equation takes."""
        operands = get_operand_forms(equation, self._splits.get(equation))
        return [x for x, form in operands if self.flow.analysis.get_form(x) not in (None, form)]

    def _limit_to_two_passes(self, allowed: Collection[JaxprEqn]) -> None:
        """Drops the proofs of all between the first place that mixes samples and the last one."""
        between: set[Var] = set()
        for equation in reversed(self._equations):
            if self._after_first_pass.isdisjoint(equation.outvars):
                continue
            operands = filter_variables(equation.invars)
            if not between.isdisjoint(equation.outvars):
                self._splits.pop(equation, None)
                between.update(operands)
            elif equation not in allowed:
                self._splits.pop(equation, None)
            elif equation in self._splits:
                between.update(
                    self._find_assembled_operands(equation),
                    set(operands) - self._splittable_variables,
                )

    @functools.cached_property
    def _splittable_variables(self) -> set[Var]:
        return set(collect_outputs(self.flow.analysis.splits))

    def _make_body(self, results: Sequence[Var], looped: set[Var]) -> ChunkProgram:
        """The program for those ``looped`` variables from which the results follow."""

        def is_input(held: AtomWithForm) -> bool:
            x, form = held
            return isinstance(form, SplitDim) or (
                form is None and x not in self._recomputed_in_loop
            )

        read = collect_inputs(find_needed_equations(self._equations, results, looped), results)
        outputs = [(x, self.flow.analysis.get_form(x)) for x in read if x in looped]
        return ChunkProgram(self._equations, self._splits, outputs, is_input)

    def _add_pass(self, body: ChunkProgram) -> None:
        if body.outputs:
            before = find_needed_equations(
                self._equations, [x for x, _ in body.inputs], self._computed
            )
            self.passes.append(MicroBatchPass(before, body))
            self._computed.update(collect_outputs(before), (x for x, _ in body.outputs))

    @functools.cached_property
    def report(self) -> CutReport:
        """Whether the cut is worth using, and what it costs."""
        flow = self.flow
        # The tail runs effects last, which is too late for one whose results are read.
        if effect := next((x for x in flow.program.effects if x.outvars), None):
            return CutReport(False, reason=f"{_describe_equation([effect])} has a side effect")
        early = [x for one in self.passes for x in one.prologue]
        once = [x for x in (*early, *self.epilogue) if not flow.activations.isdisjoint(x.outvars)]
        layers = list(filter(self._is_layer, once))
        # The operands of a loop or a region, such as a head in chunks, do not show its size.
        is_hidden = any(
            get_op_kind(x) in (OpKind.SCAN, OpKind.WHILE, OpKind.SHARD_MAP) for x in layers
        )
        is_large = self._count_activation_bytes(
            once
        ) > _MAX_FULL_BATCH_FRACTION * self._count_activation_bytes(self._equations)
        if layers and (is_hidden or is_large):
            causes = set(
                find_needed_equations(self._equations, collect_outputs(layers))
            ).intersection(once)
            return CutReport(False, reason=f"{self.describe_mixing(causes)}, inside the model")

        ends = [x for one in self.passes for x in (*one.body.inputs, *one.body.outputs)]
        stored = {x for x, _ in filter_split_arrays(ends)} - flow.batch_inputs.keys()
        stored.update(collect_outputs(filter(num_matmuls, once)))
        # XLA fuses most other operations, and reuses their memory.
        fixed = sum(map(num_bytes, stored)) + max(map(num_bytes, collect_outputs(once)), default=0)
        if len(self.passes) < 2:
            return CutReport(True, fixed_bytes=fixed)
        return CutReport(True, 2, self.describe_mixing(set(early).intersection(once)), fixed)

    def _is_layer(self, equation: JaxprEqn) -> bool:
        """Whether it multiplies by a matrix of weights, or may do so."""
        flow = self.flow
        operands = (x for x in filter_variables(equation.invars) if len(get_shape(x)) > 1)
        has_weight = any(x in flow.from_weights and x not in flow.from_batch for x in operands)
        return has_weight and (num_matmuls(equation) > 0 or get_op_kind(equation) is OpKind.UNKNOWN)

    def _count_activation_bytes(self, equations: Sequence[JaxprEqn]) -> int:
        """The bytes of the activations that these equations take or give, without gradients."""
        used = self.flow.activations.intersection(
            (*collect_inputs(equations), *collect_outputs(equations))
        )
        return sum(
            num_bytes(x) for x in used if self.flow.analysis.get_form(x) is not PartialReduction.SUM
        )

    def describe_mixing(self, preferred: Collection[JaxprEqn]) -> str:
        """Names the first equation, if possible one of these, that needs all micro-batches."""
        flow = self.flow
        ordered = list(filter(set(preferred).__contains__, self._equations))
        ordered += [x for x in self._equations if not self._after_first_pass.isdisjoint(x.outvars)]
        path = find_first_mixing(flow.analysis, ordered, flow.from_batch) or ordered[:1]
        return f"{_describe_equation(path) if path else 'the loss'} needs the whole batch"


def find_cheapest_split(flow: BatchFlow) -> LossSplit:
    """The cut with one pass if the gradients allow it, unless metrics then take much memory."""
    cut = LossSplit(flow, flow.gradient_equations)
    if cut.report.fixed_bytes > LARGE_FIXED_BYTES or not cut.report.is_exact:
        other = LossSplit(flow, set(flow.program.equations))
        is_smaller = 2 * other.report.fixed_bytes < cut.report.fixed_bytes
        if other.report.is_exact and (is_smaller or not cut.report.is_exact):
            return other
    return cut


def _describe_equation(path: Sequence[JaxprEqn]) -> str:
    """Names the last of some equations, each of which lies in a body of the one before."""
    return f"the {name_of(path[-1])} at {describe_location(*path)}"
