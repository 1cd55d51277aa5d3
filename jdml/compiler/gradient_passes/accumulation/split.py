"""Decides which equations of a loss run in a loop over the micro-batches, and which run once.

A *pass* consists of a prologue and a body. The epilogue runs once, after all passes. Most losses
need one pass. The gradient of ``sqrt(losses(w, x).sum())`` needs two, because it depends on the
completed sum::

    pass 1, body:       total += losses(w, x_k).sum()
    pass 2, prologue:   scale = 0.5 / sqrt(total)
    pass 2, body:       dw += gradient of scale * losses(w, x_k).sum()

An *activation* is a variable that depends on both the weights and the batch.

These decisions affect memory and time, but not values. A body only splits the equations for which
``jdml.compiler.analysis.batch_splitting`` found a valid split, and everything else runs as it was
traced. If too much of the model would run outside of the loops, the report rejects the split.
"""

import dataclasses
import functools
from collections.abc import Collection, Sequence
from typing import NamedTuple

from jax.extend.core import JaxprEqn, Var

from jdml.compiler.analysis.batch_splitting.bodies import find_first_mixing
from jdml.compiler.analysis.batch_splitting.forms import PartialReduction, SplitDim
from jdml.compiler.analysis.batch_splitting.program import (
    AtomWithForm,
    ChunkProgram,
    filter_split_arrays,
    get_operand_forms,
)
from jdml.compiler.analysis.residuals import num_bytes, num_matmuls
from jdml.compiler.gradient_passes.accumulation.flow import BatchFlow
from jdml.tracing.dataflow import (
    collect_inputs,
    collect_outputs,
    filter_variables,
    find_dependents,
    find_needed_equations,
)
from jdml.tracing.dim_links import dim_links
from jdml.tracing.primitives import CUSTOM_PARTITIONING, OpKind, get_op_kind, get_primitive_name
from jdml.tracing.walk import describe_location, get_shape

_MAX_FULL_BATCH_FRACTION = 0.25
"""The largest fraction of activation bytes outside the loops, if model layers run there."""

LARGE_FIXED_BYTES = 2**28
"""The size of full-batch arrays above which metrics may be computed in a second pass instead."""


@dataclasses.dataclass(frozen=True)
class CutReport:
    """A summary of how a loss is split into micro-batches.

    Attributes:
      is_exact: Whether micro-batches can reproduce the results of the full batch, and save memory.
      passes: The number of forward passes, 1 or 2.
      reason: Why there is a second pass, or why the step is not exact, with ``file:line``; or "".
      fixed_bytes: The approximate size of the full-batch arrays outside the loops, summed over all
        devices and excluding the batch itself. More micro-batches do not reduce it.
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
    """A loss split into at most two passes over the micro-batches, followed by an epilogue.

    Args:
      flow: The analysis of the traced loss.
      for_second_pass: The equations that may run in a second loop if they depend on the completed
        first loop. Other equations that depend on it run on the full batch.

    Attributes:
      passes: The passes, in execution order.
      epilogue: The equations that run once after the last pass, ending with the side effects.
    """

    def __init__(self, flow: BatchFlow, for_second_pass: Collection[JaxprEqn]) -> None:
        self.flow, self._equations = flow, flow.program.equations
        self._splits = dict(flow.analysis.splits)
        self._recomputed_in_loop, self._after_first_pass = self._classify_variables()
        self._limit_to_two_passes(for_second_pass)

        # The variables to compute in a loop: results of split equations that depend on weights.
        looped = set(collect_outputs(self._splits)) & flow.from_weights
        effects = flow.program.effects
        results = [*flow.program.outputs, *collect_inputs(effects)]
        # Work backward: the last pass computes what the results need, and the first pass computes
        # the activations that the last pass needs. Usually the first pass is empty.
        last = self._make_body(results, looped)
        first = self._make_body(
            [x for x, _ in last.inputs], (looped & flow.activations) - self._after_first_pass
        )
        self.passes: list[MicroBatchPass] = []
        self._computed: set[Var] = set()  # the results of the passes added so far
        self._add_pass(first)
        self._add_pass(last)
        self.epilogue = find_needed_equations(self._equations, results, self._computed) + effects

    def _classify_variables(self) -> tuple[set[Var], set[Var]]:
        """Classifies the variables by when they can be computed.

        Returns:
          ``(recomputed, after_first_pass)``: the unsplit variables that each iteration computes for
          itself, and the variables that need an activation from all micro-batches.
        """
        flow = self.flow
        recomputed: set[Var] = set()
        after_first_pass: set[Var] = set()
        # Other activations, such as a weight times a statistic of the inputs, need no loop.
        from_loop = find_dependents(self._equations, self._splittable_variables & flow.activations)
        for equation in self._equations:
            operands, split = filter_variables(equation.invars), self._splits.get(equation)
            needed_in_full = self._find_assembled_operands(equation) if split else operands
            # Weights are cast and all-gathered inside the loop, so that no copy stays in memory.
            if all(x in recomputed or x not in flow.from_batch for x in operands):
                recomputed.update(equation.outvars)
            elif not (
                after_first_pass.isdisjoint(operands) and from_loop.isdisjoint(needed_in_full)
            ):
                # An operand is only known after the first pass, or is a full-batch activation.
                after_first_pass.update(equation.outvars)
            elif split is not None:
                recomputed.update(x for x in equation.outvars if flow.analysis.get_form(x) is None)
        return recomputed, after_first_pass

    def _find_assembled_operands(self, equation: JaxprEqn) -> list[Var]:
        """Returns the operands that must first be assembled from all micro-batches.

        They are computed per micro-batch, but the equation needs them in full or split differently.
        """
        operands = get_operand_forms(equation, self._splits.get(equation))
        return [x for x, form in operands if self.flow.analysis.get_form(x) not in (None, form)]

    def _limit_to_two_passes(self, allowed: Collection[JaxprEqn]) -> None:
        """Discards the splits that would require more than two passes.

        All equations between the first and the last operation that mixes examples then run on the
        full batch. So do later equations that are not ``allowed`` in the second pass.
        """
        # The variables that the second pass needs complete before it starts, and their ancestors.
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
        """Returns a loop body that computes the ``looped`` variables that ``results`` need."""

        def is_input(value: AtomWithForm) -> bool:
            x, form = value
            return isinstance(form, SplitDim) or (
                form is None and x not in self._recomputed_in_loop
            )

        needed = collect_inputs(find_needed_equations(self._equations, results, looped), results)
        outputs = [(x, self.flow.analysis.get_form(x)) for x in needed if x in looped]
        return ChunkProgram(self._equations, self._splits, outputs, is_input)

    def _add_pass(self, body: ChunkProgram) -> None:
        """Appends a pass for a non-empty body, with a prologue that computes its missing inputs."""
        if body.outputs:
            prologue = find_needed_equations(
                self._equations, [x for x, _ in body.inputs], self._computed
            )
            self.passes.append(MicroBatchPass(prologue, body))
            self._computed.update(collect_outputs(prologue), (x for x, _ in body.outputs))

    @functools.cached_property
    def report(self) -> CutReport:
        """A summary of whether the split is worth using, and of its cost.

        The split is rejected (``is_exact=False``) if a side effect has results, or if model layers
        run on the full batch and the memory outside the loops is large or unknown.
        """
        flow = self.flow
        # The epilogue runs side effects last, which is too late if their results are used.
        if effect := next((x for x in flow.program.effects if x.outvars), None):
            return CutReport(False, reason=f"{_describe_equation([effect])} has a side effect")
        prologues = [x for loop in self.passes for x in loop.prologue]
        full_batch = [
            x for x in (*prologues, *self.epilogue) if not flow.activations.isdisjoint(x.outvars)
        ]
        layers = list(filter(self._is_layer, full_batch))
        # The operands of a loop or shard_map, such as a chunked output head, do not reveal how much
        # memory it uses. A loop over sums, such as each layer's statistics, sees no examples.
        has_unknown_size = any(
            get_op_kind(x) in (OpKind.SCAN, OpKind.WHILE, OpKind.SHARD_MAP)
            and not self._per_example.isdisjoint(filter_variables(x.invars))
            for x in layers
        )
        full_batch_bytes = self._count_activation_bytes(full_batch)
        total_bytes = self._count_activation_bytes(self._equations)
        is_large = full_batch_bytes > _MAX_FULL_BATCH_FRACTION * total_bytes
        if layers and (has_unknown_size or is_large):
            upstream = find_needed_equations(self._equations, collect_outputs(layers))
            causes = set(upstream).intersection(full_batch)
            return CutReport(False, reason=f"{self.describe_mixing(causes)}, inside the model")

        inputs_and_outputs = [
            x for loop in self.passes for x in (*loop.body.inputs, *loop.body.outputs)
        ]
        stored = {x for x, _ in filter_split_arrays(inputs_and_outputs)} - flow.batch_inputs.keys()
        stored.update(collect_outputs(filter(num_matmuls, full_batch)))
        # XLA fuses most other operations, and reuses their memory.
        fixed = sum(map(num_bytes, stored)) + max(
            map(num_bytes, collect_outputs(full_batch)), default=0
        )
        if len(self.passes) < 2:
            return CutReport(True, fixed_bytes=fixed)
        return CutReport(
            True, 2, self.describe_mixing(set(prologues).intersection(full_batch)), fixed
        )

    @functools.cached_property
    def _per_example(self) -> set[Var]:
        """The variables that depend on a split array other than through reductions over it."""
        analysis = self.flow.analysis
        reached = set(analysis.split_dims)
        for equation in self._equations:
            if not reached.isdisjoint(filter_variables(equation.invars)):
                forms = {x: analysis.get_form(x) for x in equation.outvars}
                reached.update(x for x in forms if not isinstance(forms[x], PartialReduction))
        return reached

    def _is_layer(self, equation: JaxprEqn) -> bool:
        """Checks whether the equation multiplies by a weight matrix, as an unknown one might."""
        flow = self.flow
        operands = (x for x in filter_variables(equation.invars) if len(get_shape(x)) > 1)
        has_weight = any(x in flow.from_weights and x not in flow.from_batch for x in operands)
        return has_weight and (num_matmuls(equation) > 0 or get_op_kind(equation) is OpKind.UNKNOWN)

    def _count_activation_bytes(self, equations: Sequence[JaxprEqn]) -> int:
        """Returns the activation bytes that the equations use, excluding weight gradients."""
        used = self.flow.activations.intersection(
            (*collect_inputs(equations), *collect_outputs(equations))
        )
        return sum(
            num_bytes(x) for x in used if self.flow.analysis.get_form(x) is not PartialReduction.SUM
        )

    def describe_mixing(self, preferred: Collection[JaxprEqn]) -> str:
        """Names the first equation that needs the full batch, searching ``preferred`` first."""
        flow = self.flow
        ordered = list(filter(set(preferred).__contains__, self._equations))
        ordered += [x for x in self._equations if not self._after_first_pass.isdisjoint(x.outvars)]
        path = find_first_mixing(flow.analysis, ordered, flow.from_batch) or ordered[:1]
        if path and get_op_kind(path[-1]) is OpKind.UNKNOWN:
            return f"{_describe_equation(path)}, which jdml does not know, may need the whole batch"
        if path and get_primitive_name(path[-1]) == CUSTOM_PARTITIONING:
            if not dim_links(path[-1]):
                return f"{_describe_equation(path)} has no sharding_rule that names the batch dim"
            return f"the sharding_rule or partition of {_describe_equation(path)} rules out a split"
        return f"{_describe_equation(path) if path else 'the loss'} needs the whole batch"


def find_cheapest_split(flow: BatchFlow) -> LossSplit:
    """Returns a split with one pass if the gradients allow it, unless that costs too much memory.

    Metrics get a second pass only if that makes the split exact, or if it more than halves
    full-batch arrays that exceed ``LARGE_FIXED_BYTES``.
    """
    split = LossSplit(flow, flow.gradient_equations)
    if split.report.fixed_bytes > LARGE_FIXED_BYTES or not split.report.is_exact:
        alternative = LossSplit(flow, set(flow.program.equations))
        is_smaller = 2 * alternative.report.fixed_bytes < split.report.fixed_bytes
        if alternative.report.is_exact and (is_smaller or not split.report.is_exact):
            return alternative
    return split


def _describe_equation(path: Sequence[JaxprEqn]) -> str:
    """Returns "the <primitive> at <file:line>" for the innermost of a path of nested equations."""
    return f"the {get_primitive_name(path[-1])} at {describe_location(*path)}"
