"""Finds the role of each array in a jaxpr, by comparing it with a trace of twice the batch size."""

from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np
from jax.extend.core import Jaxpr, JaxprEqn, Literal, Var

from jdml.compiler.analysis.batch_splitting.control_flow import only_adds_to_carries
from jdml.compiler.analysis.batch_splitting.forms import get_atoms
from jdml.compiler.analysis.totals import roles
from jdml.compiler.analysis.totals.roles import (
    CONSTANT,
    EXAMPLES,
    UNKNOWN,
    ZERO,
    Role,
    RoleKind,
)
from jdml.tracing.inlining import InlinedJaxpr
from jdml.tracing.interpret import get_constants
from jdml.tracing.primitives import CONTROL_FLOW, OpKind, get_op_kind
from jdml.tracing.walk import Atom, get_bodies, get_scan_counts, get_shape, get_size


class DifferentProgramsError(Exception):
    """The two traces have different equations, so their arrays cannot be compared."""


class FlatScope(NamedTuple):
    """The parts of a jaxpr, whether it is open, closed or inlined."""

    inputs: Sequence[Var]
    constants: dict[Var, Any]
    equations: Sequence[JaxprEqn]
    outputs: Sequence[Atom]

    @classmethod
    def of(cls, jaxpr: Jaxpr | InlinedJaxpr) -> FlatScope:
        if isinstance(jaxpr, InlinedJaxpr):
            return cls(jaxpr.inputs, jaxpr.constants, jaxpr.equations, jaxpr.outputs)
        equations = list(map(_with_own_literals, jaxpr.eqns))
        return cls(jaxpr.invars, get_constants(jaxpr), equations, jaxpr.outvars)


def analyze_totals(jaxpr: Jaxpr, doubled: Jaxpr) -> tuple[InlinedJaxpr, RoleAnalysis]:
    """Inlines the calls that compute or use totals, and returns the program with its roles.

    Other calls stay as they are, since later passes recognize some of them.

    Raises:
      DifferentProgramsError: the two jaxprs do not correspond.
    """
    decisions = RoleAnalysis(FlatScope.of(jaxpr), FlatScope.of(doubled)).inlining_decisions

    def inline(source: Jaxpr) -> InlinedJaxpr:
        remaining = iter(decisions)
        program = InlinedJaxpr(source, lambda equation: _is_call(equation) and next(remaining))
        program.equations = list(map(_with_own_literals, program.equations))
        return program

    program = inline(jaxpr)
    return program, RoleAnalysis(FlatScope.of(program), FlatScope.of(inline(doubled)))


class RoleAnalysis:
    """The roles of the arrays of one scope.

    Args:
      scope: The scope, as traced for the batch.
      doubled: The same scope for twice as many examples.
      arguments: The roles of the inputs of a nested scope.

    Attributes:
      results: The roles of the outputs.
      inlining_decisions: Whether each call computes or uses totals, in the order in which
        ``InlinedJaxpr`` asks: the calls inside such a call follow it.
    """

    def __init__(
        self, scope: FlatScope, doubled: FlatScope, arguments: Sequence[Role] | None = None
    ) -> None:
        self._is_nested = arguments is not None
        self._constants = scope.constants | doubled.constants
        self.inlining_decisions: list[bool] = []
        pairs = dict(_pair_equations(scope.equations, doubled.equations))
        # The counterpart of each variable, and of each literal by its identity.
        self._doubled: dict[int, Atom] = {}
        self._pair_atoms(scope.inputs, doubled.inputs)
        for equation, other in pairs.items():
            self._pair_atoms(get_atoms(equation), get_atoms(other))
        self._pair_atoms(scope.outputs, doubled.outputs)

        if arguments is None:
            arguments = [EXAMPLES if self._grows(x) else CONSTANT for x in scope.inputs]
        self._roles = dict(zip(scope.inputs, arguments, strict=True))
        for equation in scope.equations:
            results = self._apply(equation, pairs.get(equation))
            self._roles.update(zip(equation.outvars, results, strict=True))
        self.results = list(map(self.get_role, scope.outputs))

    def get_role(self, atom: Atom) -> Role:
        """Returns the role of a variable or a literal."""
        if not isinstance(atom, Literal) and atom in self._roles:
            return self._roles[atom]
        if self._grows(atom):
            return EXAMPLES
        value = self._get_value(atom)
        return _compare_constants(value, self._get_value(self._doubled.get(id(atom), atom)))

    def _get_value(self, atom: Atom) -> Any:
        return atom.val if isinstance(atom, Literal) else self._constants.get(atom)

    def _pair_atoms(self, atoms: Sequence[Atom], doubled: Sequence[Atom]) -> None:
        self._doubled.update(zip(map(id, atoms), doubled, strict=True))

    def _grows(self, atom: Atom) -> bool:
        return get_size(self._doubled.get(id(atom), atom)) != get_size(atom)

    def _apply(self, equation: JaxprEqn, doubled: JaxprEqn | None) -> list[Role]:
        """Returns the roles of an equation's results."""
        operands = list(map(self.get_role, equation.invars))
        if get_op_kind(equation) is OpKind.ANNOTATION and len(operands) == len(equation.outvars):
            return operands
        if doubled is not None and get_op_kind(equation) in CONTROL_FLOW:
            return self._apply_bodies(equation, doubled, operands)
        return [self._get_result_role(equation, operands, x) for x in equation.outvars]

    def _get_result_role(self, equation: JaxprEqn, operands: list[Role], result: Var) -> Role:
        has_examples = any(x.kind is RoleKind.EXAMPLES for x in operands)
        is_unpaired = id(result) not in self._doubled
        if self._grows(result) or (is_unpaired and has_examples):
            return roles.apply_to_examples(equation, operands)
        if not has_examples:
            return roles.combine_totals(equation, operands, self._is_nested)
        # A sum over pairs of examples has no meaning for examples of different batches.
        if any(get_size(self._doubled.get(id(x), x)) > 2 * get_size(x) for x in equation.invars):
            return UNKNOWN
        return roles.reduce_examples(equation, operands, self._count_examples(equation))

    def _count_examples(self, equation: JaxprEqn) -> int:
        """Returns the size of the operands' dim that grows with the batch."""
        for atom in equation.invars:
            sizes = zip(get_shape(atom), get_shape(self._doubled.get(id(atom), atom)), strict=False)
            for size, doubled_size in sizes:
                if size != doubled_size:
                    return size
        return 1

    # Equations with nested jaxprs

    def _apply_bodies(
        self, equation: JaxprEqn, doubled: JaxprEqn, operands: list[Role]
    ) -> list[Role]:
        if _is_call(equation):
            return self._apply_call(equation, doubled, operands)
        try:
            results = self._apply_control_flow(equation, doubled, operands)
        except DifferentProgramsError:
            return self._apply_opaque(equation, operands)
        has_examples = not all(x.is_total or x.kind in roles.CONSTANT_KINDS for x in operands)
        can_be_in_formula = get_op_kind(equation) is OpKind.COND and not has_examples
        feedback = roles.merge_feedback(operands)
        return [_leave_body(role, feedback, can_be_in_formula) for role in results]

    def _apply_call(
        self, equation: JaxprEqn, doubled: JaxprEqn, operands: list[Role]
    ) -> list[Role]:
        try:
            (body,) = _analyze_bodies(equation, doubled, operands)
        except DifferentProgramsError:
            self.inlining_decisions.append(False)
            return self._apply_opaque(equation, operands)
        is_inlined = any(x.is_total or x.feedback for x in body.results)
        self.inlining_decisions.append(is_inlined)
        if is_inlined:
            self.inlining_decisions += body.inlining_decisions
        return body.results

    def _apply_opaque(self, equation: JaxprEqn, operands: list[Role]) -> list[Role]:
        """Returns the roles of the results without reading the equation's bodies."""
        is_constant = all(x.kind in roles.CONSTANT_KINDS for x in operands)
        others = CONSTANT if is_constant else UNKNOWN
        examples = roles.apply_to_examples(equation, operands)
        return [examples if self._grows(x) else others for x in equation.outvars]

    def _apply_control_flow(
        self, equation: JaxprEqn, doubled: JaxprEqn, operands: list[Role]
    ) -> list[Role]:
        kind = get_op_kind(equation)
        if kind is OpKind.SHARD_MAP:
            return _analyze_bodies(equation, doubled, operands)[0].results
        if kind is OpKind.COND:
            return _join_branches(equation, doubled, operands)
        if kind is OpKind.SCAN and equation.params["length"] != doubled.params["length"]:
            return self._scan_examples(equation, doubled, operands)
        if kind is OpKind.SCAN:
            return _scan_layers(equation, doubled, operands)
        return self._apply_opaque(equation, operands)

    def _scan_examples(
        self, equation: JaxprEqn, doubled: JaxprEqn, operands: list[Role]
    ) -> list[Role]:
        """Returns the roles for a scan over the examples, whose carries may add them up."""
        results = self._apply_opaque(equation, operands)
        num_constants, num_carries = get_scan_counts(equation)
        is_plain = set(operands) <= {ZERO, CONSTANT, EXAMPLES}
        if not is_plain or not only_adds_to_carries(equation):
            return results
        # The body must not use the batch size.
        (body,) = _analyze_bodies(equation, doubled, [CONSTANT] * len(operands))
        for index in range(num_carries):
            if operands[num_constants + index] == ZERO and body.results[index] == CONSTANT:
                results[index] = Role(RoleKind.SUM, 1, num_examples=equation.params["length"])
        return results


def _join_branches(equation: JaxprEqn, doubled: JaxprEqn, operands: list[Role]) -> list[Role]:
    *others, last = _analyze_bodies(equation, doubled, operands[1:])
    results = last.results
    if equation.params.get("branches_platforms"):  # All branches compute the same.
        return results
    for branch in others:
        results = list(map(roles.join_roles, results, branch.results))
    if operands[0].kind in roles.CONSTANT_KINDS:
        return results
    return [UNKNOWN if role == CONSTANT else role for role in results]


def _scan_layers(equation: JaxprEqn, doubled: JaxprEqn, operands: list[Role]) -> list[Role]:
    """Returns the roles for a scan over anything but the examples, such as layers or time."""
    num_constants, num_carries = get_scan_counts(equation)
    carry_slice = slice(num_constants, num_constants + num_carries)
    operands = list(operands)
    while True:
        (body,) = _analyze_bodies(equation, doubled, operands)
        results = [roles.within_batch(x) if _is_fed_back(x) else x for x in body.results]
        carries = list(map(roles.join_roles, operands[carry_slice], results))
        if carries == operands[carry_slice]:
            return carries + results[num_carries:]
        operands[carry_slice] = carries


def _leave_body(role: Role, outer_feedback: frozenset[JaxprEqn], can_be_in_formula: bool) -> Role:
    """Returns the role of a result of a body that is not inlined, and so gets no feedback."""
    if _is_fed_back(role):
        return roles.within_batch(role)
    is_derived_in_body = role.kind is RoleKind.DERIVED and not can_be_in_formula
    if is_derived_in_body or not role.feedback <= outer_feedback:
        return UNKNOWN
    return role


def _is_fed_back(role: Role) -> bool:
    return role.kind is RoleKind.EXAMPLES and bool(role.feedback)


def _analyze_bodies(
    equation: JaxprEqn, doubled: JaxprEqn, arguments: Sequence[Role]
) -> list[RoleAnalysis]:
    pairs = zip(get_bodies(equation), get_bodies(doubled), strict=True)
    return [RoleAnalysis(FlatScope.of(a.jaxpr), FlatScope.of(b.jaxpr), arguments) for a, b in pairs]


def _with_own_literals(equation: JaxprEqn) -> JaxprEqn:
    """Copies the literals. Equations may share a 10 that is the batch size in only one of them."""
    if not any(isinstance(x, Literal) for x in equation.invars):
        return equation
    operands = [Literal(x.val, x.aval) if isinstance(x, Literal) else x for x in equation.invars]
    return equation.replace(invars=operands)


def _is_call(equation: JaxprEqn) -> bool:
    return get_op_kind(equation) is OpKind.CALL


def _pair_equations(
    equations: Sequence[JaxprEqn], doubled: Sequence[JaxprEqn]
) -> Iterator[tuple[JaxprEqn, JaxprEqn]]:
    """Pairs the equations of two traces.

    JAX omits a reshape or a broadcast that changes nothing, as many do for a single example. If the
    traces differ, all such equations therefore stay without a partner.
    """
    if _outline(equations) != _outline(doubled):
        equations = [x for x in equations if get_op_kind(x) is not OpKind.REARRANGE]
        doubled = [x for x in doubled if get_op_kind(x) is not OpKind.REARRANGE]
    if _outline(equations) != _outline(doubled):
        raise DifferentProgramsError
    return zip(equations, doubled, strict=True)


def _outline(equations: Sequence[JaxprEqn]) -> list[tuple[str, int, int]]:
    return [(x.primitive.name, len(x.invars), len(x.outvars)) for x in equations]


def _compare_constants(value: Any, doubled: Any) -> Role:
    """Returns the role of a constant, given its values in the two traces."""
    if value is None or doubled is None or isinstance(value, jax.Array) or np.size(value) != 1:
        return CONSTANT
    if np.iscomplexobj(value) or np.array_equal(value, doubled, equal_nan=True):
        return CONSTANT if np.any(value) else ZERO
    return roles.get_size_role(float(np.ravel(value)[0]), float(np.ravel(doubled)[0]))
