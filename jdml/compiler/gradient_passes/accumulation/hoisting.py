"""Moves the work on batch statistics out of scans and checkpoints.

A scan or checkpoint can run per micro-batch only as a unit. A nonlinear function of a sum over the
batch prevents that, because it needs the sum of all micro-batches. The load-balancing loss of a
mixture of experts is an example. This pass runs before differentiation, and lets the body return
the sums instead::

    # Before
    for w in weights:                # a scan
        x, p = checkpoint(layer)(w, x)
        penalty += sum(((p * mask).sum(0) / mask.sum()) ** 2)

    # After
    count = mask.sum()               # head
    for i, w in enumerate(weights):  # trunk: a scan that can run per micro-batch
        x, p = checkpoint(layer)(w, x)
        sums[i] = (p * mask).sum(0)
    for total in sums:               # tail: a second scan
        penalty += sum((total / count) ** 2)

- The *head* computes the sums that depend neither on the weights nor on the iteration.
- The *tail* is everything that depends on a completed sum, including the carries that it updates.
- The *trunk* is the rest. It keeps the checkpoint and its policy.

Every operation keeps its operands, so values and gradients are preserved even if the analysis of
the batch dims is wrong. A scan or checkpoint stays unchanged if its tail touches single examples,
as in BatchNorm, or if it has side effects. The pass does not look into a ``cond``, a ``while``
loop, a ``shard_map`` or a custom derivative.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.extend.core import Jaxpr, JaxprEqn, Literal, Var

from jdml.compiler.analysis.batch_splitting.analysis import SplitAnalysis
from jdml.compiler.analysis.batch_splitting.bodies import BodyFn, infer_slot_forms
from jdml.compiler.analysis.batch_splitting.control_flow import (
    split_call,
    split_control_flow,
    split_scan,
)
from jdml.compiler.analysis.batch_splitting.forms import (
    ChunkForms,
    EquationSplit,
    PartialReduction,
    SplitDim,
)
from jdml.compiler.analysis.batch_splitting.index_evaluator import IndexEvaluator
from jdml.compiler.analysis.batch_splitting.program import get_operand_forms
from jdml.compiler.analysis.residuals import num_bytes
from jdml.compiler.gradient_passes.accumulation.flow import find_weights
from jdml.compiler.gradient_passes.accumulation.regions import (
    Carry,
    CheckpointRegion,
    ScanRegion,
    run_with_regions,
)
from jdml.compiler.gradient_passes.accumulation.split import LARGE_FIXED_BYTES
from jdml.tracing.dataflow import (
    collect_inputs,
    collect_outputs,
    filter_variables,
    find_needed_equations,
)
from jdml.tracing.inlining import InlinedJaxpr
from jdml.tracing.interpret import get_constants, is_plain_call, read_values
from jdml.tracing.primitives import OpKind, get_op_kind, is_checkpoint
from jdml.tracing.walk import Atom, get_aval, get_bodies, get_scan_counts, is_user_file


class _Code(NamedTuple):
    """Equations, and the results of the call or body that they compute."""

    equations: list[JaxprEqn]
    results: list[Atom]


class _Parts(NamedTuple):
    """The equations of a body in three groups. Head and trunk may share equations."""

    head: list[JaxprEqn]
    trunk: list[JaxprEqn]
    tail: list[JaxprEqn]


class HoistedProgram:
    """A loss whose scans and checkpoints no longer need completed sums over the batch.

    Args:
      jaxpr, num_weights, sample_dims, num_micro_batches: As for ``BatchFlow``.

    Attributes:
      has_changed: Whether anything was moved.
    """

    def __init__(
        self,
        jaxpr: Jaxpr,
        num_weights: int,
        sample_dims: Sequence[int | None],
        num_micro_batches: int,
    ) -> None:
        program = InlinedJaxpr(jaxpr, is_plain_call)
        self._inputs, self._constants = program.inputs, dict(program.constants)
        # The analysis of each body, by the enclosing analysis and the equation.
        self._analyses: dict[tuple[SplitAnalysis, JaxprEqn], SplitAnalysis] = {}
        leaves = zip(program.inputs[num_weights:], sample_dims, strict=False)
        forms = {x: SplitDim(dim) for x, dim in leaves if dim is not None}
        evaluator = IndexEvaluator(program.equations, program.constants)
        analysis = SplitAnalysis(
            program.equations, forms, num_micro_batches, evaluator, self._infer_forms
        )
        analysis.propagate({})
        analysis.propagate_partial_sums()

        # These sets describe the new equations, and grow as they are created.
        self._per_example = set(forms)
        self._sums: set[Var] = set()  # reductions over the batch, and linear functions of them
        self._late = set(find_weights(program, num_weights))  # from weights or loop variables
        self._completed: set[Var] = set()  # what needs all micro-batches of such a late sum
        self._tail: set[JaxprEqn] = set()
        self._hoisted: set[JaxprEqn] = set()
        var_map: dict[Var, Atom] = {x: x for x in (*program.inputs, *program.constants)}
        self._code = self._rewrite(analysis, var_map, program.outputs)
        self.has_changed = not self._hoisted.isdisjoint(self._code.equations)

    def evaluate(self, arguments: Sequence[Any]) -> list[Any]:
        """Returns the results of the original jaxpr."""
        values = self._constants | dict(zip(self._inputs, arguments, strict=True))
        results = read_values(run_with_regions(self._code.equations, values), self._code.results)
        return list(map(jnp.asarray, results))

    def _infer_forms(
        self, outer: SplitAnalysis, equation: JaxprEqn, hints: ChunkForms
    ) -> EquationSplit:
        """Splits an equation as if its body could be given every full array that it needs."""

        def solve(*arguments: Any) -> list[BodyFn]:
            (self._analyses[outer, equation],) = infer_slot_forms(*arguments)
            return [lambda *_: []]  # only the forms are used

        if get_op_kind(equation) is OpKind.SCAN:
            return split_scan(outer, equation, list(hints), solve)
        if is_plain_call(equation) or is_checkpoint(equation):
            return split_call(outer, equation, list(hints), solve)
        strict = SplitAnalysis((), {}, outer.num_chunks, outer.index_evaluator, split_control_flow)
        return split_control_flow(strict, equation, hints)

    def _rewrite(
        self, analysis: SplitAnalysis, var_map: dict[Var, Atom], results: Sequence[Atom]
    ) -> _Code:
        """Copies the analyzed equations with fresh variables, inlining calls and hoisting."""

        def substitute(atoms: Sequence[Atom]) -> list[Atom]:
            return [x if isinstance(x, Literal) else var_map[x] for x in atoms]

        equations = []
        for equation in analysis.equations:
            for x, form in get_operand_forms(equation, analysis.splits.get(equation)):
                is_sum = isinstance(analysis.get_form(x), PartialReduction)
                if is_sum and form is not analysis.get_form(x):
                    self._completed |= self._late.intersection(filter_variables(substitute([x])))
            copy = equation.replace(
                invars=substitute(equation.invars), outvars=[Var(x.aval) for x in equation.outvars]
            )
            inner = self._analyses.get((analysis, equation))
            code = self._rewrite_nested(copy, inner) if inner else None
            if code is None:
                code = _Code([copy], list(copy.outvars))
                self._classify(copy)
            equations += code.equations
            var_map.update(zip(equation.outvars, code.results, strict=True))
            self._copy_forms(analysis, equation.outvars, code.results)
        return _Code(equations, substitute(results))

    def _classify(self, equation: JaxprEqn) -> None:
        """Records whether a new equation is late, and whether it belongs to a tail."""
        operands = filter_variables(equation.invars)
        if not self._late.isdisjoint(operands):
            self._late.update(equation.outvars)
        if not self._completed.isdisjoint(operands):
            self._add_to_tail(equation)

    def _add_to_tail(self, equation: JaxprEqn) -> None:
        self._tail.add(equation)
        self._completed.update(equation.outvars)

    def _copy_forms(self, analysis: SplitAnalysis, old: Sequence[Var], new: Sequence[Atom]) -> None:
        for x, y in zip(old, new, strict=True):
            if (form := analysis.get_form(x)) is not None and isinstance(y, Var):
                (self._per_example if isinstance(form, SplitDim) else self._sums).add(y)

    def _rewrite_body(
        self, equation: JaxprEqn, analysis: SplitAnalysis, arguments: Sequence[Atom]
    ) -> _Code:
        """Rewrites the body of an equation, which then reads ``arguments`` directly."""
        body = get_bodies(equation)[0].jaxpr
        var_map = dict(zip(body.invars, arguments, strict=True))
        for x, value in get_constants(body).items():
            var_map[x] = constant = Var(x.aval)
            self._constants[constant] = value
        return self._rewrite(analysis, var_map, body.outvars)

    def _rewrite_nested(self, equation: JaxprEqn, analysis: SplitAnalysis) -> _Code | None:
        """Returns the replacement of a scan, checkpoint or call, or None to keep it."""
        if get_op_kind(equation) is OpKind.SCAN:
            return self._rewrite_scan(equation, analysis)
        body = self._rewrite_body(equation, analysis, equation.invars)
        if is_plain_call(equation):
            return body._replace(equations=self._move_out(equation, body.equations))
        if (parts := self._partition(equation, body)) is None:
            return None
        defined = set(collect_outputs(parts.trunk)).difference(collect_outputs(parts.head))
        outputs = [x for x in collect_inputs(parts.tail, body.results) if x in defined]
        trunk = CheckpointRegion(equation, parts.trunk, outputs)
        self._hoisted.add(trunk)
        # The trunk runs as a unit, so it can be part of an outer head only as a whole.
        if not self._late.isdisjoint(filter_variables(trunk.invars)):
            self._late.update(outputs)
        head, tail = (self._move_out(equation, x) for x in (parts.head, parts.tail))
        return body._replace(equations=[*head, trunk, *tail])

    def _rewrite_scan(self, scan: JaxprEqn, analysis: SplitAnalysis) -> _Code | None:
        start, num_carries = get_scan_counts(scan)
        originals = scan.params["jaxpr"].invars[start:]
        operands = scan.invars[start:]
        # The positions of the carries and scanned inputs that only the tail may read.
        in_tail = {i for i, x in enumerate(operands) if self._is_completed(x)}
        while True:  # A carry that the tail updates belongs to it, and so do its readers.
            variables = [Var(x.aval) for x in originals]
            self._copy_forms(analysis, originals, variables)
            self._late.update(variables)
            self._completed.update(variables[i] for i in in_tail)
            body = self._rewrite_body(scan, analysis, [*scan.invars[:start], *variables])
            updated = {i for i in range(num_carries) if self._is_completed(body.results[i])}
            if updated <= in_tail:
                break
            in_tail |= updated
        if (parts := self._partition(scan, body)) is None:
            return None

        carries = list(map(Carry, operands[:num_carries], variables, body.results, scan.outvars))
        trunk_carries = [x for i, x in enumerate(carries) if i not in in_tail]
        tail_carries = [x for i, x in enumerate(carries) if i in in_tail]
        inputs = dict(zip(variables[num_carries:], operands[num_carries:], strict=True))
        outputs = dict(zip(scan.outvars[num_carries:], body.results[num_carries:], strict=True))
        tail_outputs = {x: row for x, row in outputs.items() if self._is_completed(row)}
        trunk_outputs = {x: row for x, row in outputs.items() if x not in tail_outputs}
        # The trunk stacks the values that the tail reads from it.
        from_trunk = {*collect_outputs(parts.trunk), *(x.current for x in trunk_carries)}
        from_trunk.difference_update(collect_outputs(parts.head))
        read = collect_inputs(parts.tail, [*(x.next for x in tail_carries), *tail_outputs.values()])
        stacks = {x: _stack_variable(x, scan.params["length"]) for x in read if x in from_trunk}
        # The statistics of a long scan, such as a covariance per time step, may not fit.
        if sum(map(num_bytes, stacks.values())) > LARGE_FIXED_BYTES:
            return None
        trunk_outputs |= {stack: x for x, stack in stacks.items()}
        trunk = ScanRegion(scan, parts.trunk, trunk_carries, inputs, trunk_outputs)
        tail = ScanRegion(scan, parts.tail, tail_carries, {**inputs, **stacks}, tail_outputs)
        self._late.update(trunk.outvars, tail.outvars)
        self._hoisted.add(trunk)
        self._add_to_tail(tail)
        loops = [x for x in (trunk, tail) if x.outvars]
        return _Code([*self._move_out(scan, parts.head), *loops], list(scan.outvars))

    def _is_completed(self, atom: Atom) -> bool:
        return isinstance(atom, Var) and atom in self._completed

    def _partition(self, equation: JaxprEqn, body: _Code) -> _Parts | None:
        """Divides the body of a scan or checkpoint, or returns None if it should stay as it is."""
        tail = [x for x in body.equations if x in self._tail]
        others = [x for x in body.equations if x not in self._tail]
        read = collect_inputs(tail)
        if not self._per_example.isdisjoint([*read, *collect_outputs(tail)]):
            return None
        # What the tail reads moves to the head too, if it can. As a result of the trunk, it would
        # seem to depend on the weights.
        early = self._sums.union(read).intersection(collect_outputs(others)) - self._late
        # A completed sum that only passes through would still make the trunk wait for it.
        takes_completed = any(map(self._is_completed, equation.invars))
        if not (tail or early or takes_completed) and self._hoisted.isdisjoint(others):
            return None
        head = find_needed_equations(others, early)
        trunk = find_needed_equations(others, [*read, *body.results], known=early)
        return _Parts(head, trunk, tail)

    def _move_out(self, call: JaxprEqn, equations: Sequence[JaxprEqn]) -> list[JaxprEqn]:
        """Returns equations of a body for use beside ``call``, with its named scopes."""
        caller = call.source_info
        filename = get_bodies(call)[0].jaxpr.debug_info.func_filename
        # A function such as ``jnp.var`` is traced once, and has the lines of its first call.
        is_library = is_plain_call(call) and not is_user_file(filename or "")
        moved = []
        for equation in equations:
            source = equation.source_info
            source = source.replace(
                name_stack=caller.name_stack + source.name_stack,
                traceback=(caller if is_library else source).traceback,
            )
            moved.append(copy := equation.replace(source_info=source))
            for group in (self._tail, self._hoisted):
                if equation in group:
                    group.add(copy)
        return moved


def _stack_variable(row: Var, length: int) -> Var:
    """Returns a new variable for ``length`` stacked values of ``row``."""
    aval = get_aval(row)
    sharding = aval.sharding.update(spec=jax.P(None, *aval.sharding.spec))
    return Var(aval.update(shape=(length, *aval.shape), sharding=sharding))
