"""Finds the role of each array in a jaxpr, by comparing it with a trace of twice the batch size."""

import contextlib
import math
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np
from jax.extend.core import Jaxpr, JaxprEqn, Literal, Var

from jdml.compiler.analysis.batch_splitting.control_flow import only_adds_to_carries
from jdml.compiler.analysis.batch_splitting.forms import get_atoms
from jdml.compiler.analysis.totals import roles
from jdml.compiler.analysis.totals.roles import CONSTANT, EXAMPLES, LOCAL, MIXED, Role, RoleKind
from jdml.tracing import dataflow
from jdml.tracing.dim_links import get_mixed_dims
from jdml.tracing.inlining import InlinedJaxpr
from jdml.tracing.interpret import get_constants
from jdml.tracing.primitives import CONTROL_FLOW, OpKind, get_op_kind
from jdml.tracing.walk import Atom, get_bodies, get_scan_counts, get_shape, get_size, walk_bodies

_LAYER_KINDS = {OpKind.MATMUL, OpKind.CONVOLUTION, OpKind.KERNEL, OpKind.OPAQUE}
_LOOPS = (OpKind.SCAN, OpKind.WHILE)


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


def analyze_totals(
    jaxpr: Jaxpr, doubled: Jaxpr, arguments: Sequence[Role]
) -> tuple[InlinedJaxpr, RoleAnalysis, RoleAnalysis]:
    """Returns the program, and its roles for one pass over the batches and for two.

    Calls that reduce over the examples, or that apply a total to them, are inlined. Other calls
    stay as they are, since later passes recognize some of them.

    Raises:
      DifferentProgramsError: the two jaxprs do not correspond.
    """
    nested = RoleAnalysis(FlatScope.of(jaxpr), FlatScope.of(doubled), arguments)

    def inline(source: Jaxpr) -> InlinedJaxpr:
        remaining = iter(nested.inlining_decisions)
        program = InlinedJaxpr(source, lambda equation: _is_call(equation) and next(remaining))
        program.equations = list(map(_with_own_literals, program.equations))
        return program

    program = inline(jaxpr)
    scopes = FlatScope.of(program), FlatScope.of(inline(doubled))
    first = RoleAnalysis(*scopes, arguments)
    second = RoleAnalysis(*scopes, arguments, feeds_back=True) if first.feedback else first
    return program, first, second


class RoleAnalysis:
    """The roles of the arrays of one scope.

    Args:
      scope: The scope, as traced for the batch.
      doubled: The same scope for twice as many examples.
      arguments: The roles of the inputs.
      num_carries: For the body of another equation, how many results go to its next iteration.
      feeds_back: Whether the totals in ``feedback`` are known from an earlier pass over the data.

    Attributes:
      results: The roles of the outputs.
      feedback: The totals that each equation applies to the examples, as ``x - x.mean()`` does.
      inlining_decisions: Whether each call is inlined, in the order in which ``InlinedJaxpr`` asks:
        the calls inside such a call follow it.
    """

    def __init__(
        self,
        scope: FlatScope,
        doubled: FlatScope,
        arguments: Sequence[Role],
        num_carries: int | None = None,
        feeds_back: bool = False,
    ) -> None:
        self._feeds_back = feeds_back
        self.feedback: dict[JaxprEqn, list[Var]] = {}
        self._is_nested = num_carries is not None
        self._constants = scope.constants | doubled.constants
        self.inlining_decisions: list[bool] = []
        pairs = dict(_pair_equations(scope.equations, doubled.equations))
        # The counterpart of each variable, and of each literal by its identity.
        self._doubled: dict[int, Atom] = {}
        self._pair_atoms(scope.inputs, doubled.inputs)
        for equation, other in pairs.items():
            self._pair_atoms(get_atoms(equation), get_atoms(other))
        self._pair_atoms(scope.outputs, doubled.outputs)

        self._roles = dict(zip(scope.inputs, arguments, strict=True))
        self._layers = self._find_layers(scope)
        model = self._find_model(scope, num_carries or 0)
        for equation in scope.equations:
            results = self._apply_with_feedback(equation, pairs.get(equation))
            for result, role in zip(equation.outvars, results, strict=True):
                if result in model:
                    has_examples = self.grows(result) or id(result) not in self._doubled
                    role = roles.within_batch(role, result, has_examples)
                self._roles[result] = role
        self.results = list(map(self.get_role, scope.outputs))

    def get_role(self, atom: Atom) -> Role:
        """Returns the role of a variable or a literal."""
        if not isinstance(atom, Literal) and atom in self._roles:
            return self._roles[atom]
        if self.grows(atom):
            return roles.POSITIONS
        value = self._get_value(atom)
        return _compare_constants(value, self._get_value(self._doubled.get(id(atom), atom)))

    def get_growing_dims(self, atom: Atom) -> list[int]:
        """Returns the dims that grow; none if JAX has dropped the dim of a single example."""
        shape, doubled = get_shape(atom), get_shape(self._doubled.get(id(atom), atom))
        dims = range(len(shape)) if len(shape) == len(doubled) else ()
        return [dim for dim in dims if shape[dim] != doubled[dim]]

    def grows(self, atom: Atom) -> bool:
        """Checks whether an array has another size for twice as many examples."""
        return get_size(self._doubled.get(id(atom), atom)) != get_size(atom)

    def _get_value(self, atom: Atom) -> Any:
        return atom.val if isinstance(atom, Literal) else self._constants.get(atom)

    def _pair_atoms(self, atoms: Sequence[Atom], doubled: Sequence[Atom]) -> None:
        for atom, other in zip(atoms, doubled, strict=True):
            self._doubled.setdefault(id(atom), other)

    def _find_layers(self, scope: FlatScope) -> set[JaxprEqn]:
        """Returns the equations that apply weights to the examples, or that contain such layers."""
        fixed = {x for x in scope.inputs if self._roles[x].kind in roles.CONSTANT_KINDS}
        weights = dataflow.find_dependents(scope.equations, fixed)
        weights -= dataflow.find_dependents(scope.equations, set(scope.inputs) - fixed)
        layers = set()
        for equation in scope.equations:
            operands = dataflow.filter_variables(equation.invars)
            has_weights = any(x in weights and not self.grows(x) for x in operands)
            # A loop over the examples or their positions may add up its outputs.
            arrays = operands if get_op_kind(equation) in _LOOPS else equation.outvars
            if has_weights and any(map(self.grows, arrays)) and _has_layer(equation):
                layers.add(equation)
        return layers

    def _find_model(self, scope: FlatScope, num_carries: int) -> set[Var]:
        """Returns the variables that lead to a layer, in this iteration or in the next."""
        carries = filter(self.grows, scope.outputs[:num_carries]) if self._layers else ()
        read = [*carries, *(x for layer in self._layers for x in _find_layer_inputs(layer))]
        for equation in dataflow.find_needed_equations(scope.equations, read):
            read += equation.invars
        return set(dataflow.filter_variables(read))

    def _apply_with_feedback(self, equation: JaxprEqn, doubled: JaxprEqn | None) -> list[Role]:
        """Returns the roles of an equation's results, and records the totals that it applies."""
        operands = list(map(self.get_role, equation.invars))
        results = self._apply(equation, doubled, operands)
        if MIXED in results and any(map(self.grows, get_atoms(equation))):
            for index, atom in enumerate(equation.invars):
                if isinstance(atom, Var) and roles.can_feed_back(operands[index], atom):
                    self.feedback.setdefault(equation, []).append(atom)
                    operands[index] = CONSTANT
        if self._feeds_back and equation in self.feedback:
            return self._apply(equation, doubled, operands)
        # A variance divides by the number of values, so its mean must weigh them in the same way.
        is_mean = equation.primitive.name == "div" and results[0].kind is RoleKind.MEAN
        if self._feeds_back and is_mean:
            return [results[0]._replace(kind=RoleKind.DERIVED)]
        return results

    def _apply(
        self, equation: JaxprEqn, doubled: JaxprEqn | None, operands: list[Role]
    ) -> list[Role]:
        kind = get_op_kind(equation)
        if kind is OpKind.ANNOTATION and len(operands) == len(equation.outvars):
            return operands
        if doubled is None or kind not in CONTROL_FLOW:
            results = [self._get_result_role(equation, operands, x) for x in equation.outvars]
        elif kind is OpKind.CALL:
            return self._apply_call(equation, doubled, operands)
        else:
            results = self._apply_control_flow(equation, doubled, operands)
        # A loop over layers is too large to run on all examples, only for its auxiliary losses.
        if roles.needs_mesh(equation) or (kind in _LOOPS and equation in self._layers):
            pairs = zip(equation.outvars, results, strict=True)
            return [LOCAL if role == MIXED and not self.grows(x) else role for x, role in pairs]
        return results

    def _get_result_role(
        self, equation: JaxprEqn, operands: list[Role], result: Var, mixes: bool = False
    ) -> Role:
        if self.grows(result):
            if len(dims := self.get_growing_dims(result)) > 1:  # It has pairs of examples.
                return MIXED
            is_range = equation.primitive.name == "iota" and equation.params["dimension"] in dims
            if is_range or (equation.primitive.name == "slice" and operands == [CONSTANT]):
                return roles.POSITIONS
            mixes |= self._mixes(equation, result)
            return roles.apply_to_examples(equation, operands, result, mixes)
        sizes = self._get_growing_sizes(equation)
        if not sizes and EXAMPLES not in operands:
            return roles.combine_totals(equation, operands, self._is_nested)
        if id(result) not in self._doubled:
            return roles.apply_to_examples(equation, operands, result, mixes)
        if len(sizes) > sum(map(self.grows, equation.invars)):
            return roles.without_rule(operands)
        return roles.reduce_examples(equation, operands, sizes[0] if sizes else 1)

    def _get_growing_sizes(self, equation: JaxprEqn) -> list[int]:
        return [get_shape(x)[dim] for x in equation.invars for dim in self.get_growing_dims(x)]

    def _mixes(self, equation: JaxprEqn, result: Var) -> bool:
        """Checks whether a growing result sorts, accumulates, drops or contracts examples."""
        if get_size(self._doubled[id(result)]) != 2 * get_size(result):
            return True
        dims = self.get_growing_dims(equation.invars[0]) if equation.invars else []
        return bool(dims) and not set(dims).isdisjoint(get_mixed_dims(equation))

    # Equations with nested jaxprs

    def _apply_call(
        self, equation: JaxprEqn, doubled: JaxprEqn, operands: list[Role]
    ) -> list[Role]:
        try:
            (body,) = _analyze_bodies(equation, doubled, operands)
        except DifferentProgramsError:
            self.inlining_decisions.append(False)
            # Many functions of JAX have a special case for a single row.
            return self._apply_opaque(
                equation, operands, 1 not in self._get_growing_sizes(equation)
            )
        pairs = zip(equation.outvars, body.results, strict=True)
        reduced = {role.kind for x, role in pairs if not self.grows(x)}
        is_inlined = not reduced.isdisjoint({RoleKind.MIXED, *roles.TOTAL_KINDS})
        is_inlined |= MIXED in body.results and any([body.feedback, *body.inlining_decisions])
        self.inlining_decisions.append(is_inlined)
        if is_inlined:
            self.inlining_decisions += body.inlining_decisions
        return body.results

    def _apply_opaque(self, equation: JaxprEqn, operands: list[Role], mixes: bool) -> list[Role]:
        """Returns the roles of the results without reading the equation's bodies."""
        results = [self._get_result_role(equation, operands, x, mixes) for x in equation.outvars]
        return list(map(roles.leave_body, results))

    def _apply_control_flow(
        self, equation: JaxprEqn, doubled: JaxprEqn, operands: list[Role]
    ) -> list[Role]:
        kind = get_op_kind(equation)
        with contextlib.suppress(DifferentProgramsError):
            if kind is OpKind.SCAN and equation.params["length"] != doubled.params["length"]:
                return self._scan_examples(equation, doubled, operands)
            if kind is OpKind.SCAN:
                return _scan_layers(equation, doubled, operands)
            if kind is OpKind.SHARD_MAP:
                return _join_bodies(equation, doubled, operands)
            if kind is OpKind.COND and operands[0].kind in roles.CONSTANT_KINDS:
                return _join_bodies(equation, doubled, operands[1:])
        return self._apply_opaque(equation, operands, mixes=False)

    def _scan_examples(
        self, equation: JaxprEqn, doubled: JaxprEqn, operands: list[Role]
    ) -> list[Role]:
        """Returns the roles for a scan over the examples, whose carries may add them up."""
        num_constants, num_carries = get_scan_counts(equation)
        sees_others = any(map(self.grows, equation.invars[: num_constants + num_carries]))
        mixes = sees_others or not only_adds_to_carries(equation)
        results = self._apply_opaque(equation, operands, mixes and equation not in self._layers)
        if mixes or not set(operands) <= {roles.ZERO, CONSTANT, EXAMPLES}:
            return results
        # The body must not use the batch size.
        (body,) = _analyze_bodies(equation, doubled, [CONSTANT] * len(operands))
        total = Role(RoleKind.SUM, is_sum=True, num_examples=equation.params["length"])
        for index in range(num_carries):
            if operands[num_constants + index] == roles.ZERO and body.results[index] == CONSTANT:
                results[index] = total
        return results


def _find_layer_inputs(equation: JaxprEqn) -> list[Atom]:
    """Returns the operands that reach a layer, unlike the weights of a loss that runs in chunks."""
    if get_op_kind(equation) not in (OpKind.CALL, OpKind.SCAN):
        return list(equation.invars) if _has_layer(equation) else []
    body = get_bodies(equation)[0].jaxpr
    read = [x for inner in body.eqns for x in _find_layer_inputs(inner)]
    needed = dataflow.collect_inputs(dataflow.find_needed_equations(body.eqns, read), read)
    if get_op_kind(equation) is OpKind.SCAN:
        num_constants, num_carries = get_scan_counts(equation)
        if any(carry in needed for carry in body.invars[num_constants:][:num_carries]):
            return list(equation.invars)
    return [x for x, inner in zip(equation.invars, body.invars, strict=True) if inner in needed]


def _has_layer(equation: JaxprEqn) -> bool:
    return any(get_op_kind(x) in _LAYER_KINDS for x in (equation, *walk_bodies(equation)))


def _join_bodies(equation: JaxprEqn, doubled: JaxprEqn, arguments: list[Role]) -> list[Role]:
    *others, last = _analyze_bodies(equation, doubled, arguments)
    results = last.results
    if not equation.params.get("branches_platforms"):  # Otherwise all branches compute the same.
        for branch in others:
            results = list(map(roles.join_roles, results, branch.results))
    return list(map(roles.leave_body, results))


def _scan_layers(equation: JaxprEqn, doubled: JaxprEqn, operands: list[Role]) -> list[Role]:
    """Returns the roles for a scan over anything but the examples, such as layers or time."""
    num_constants, num_carries = get_scan_counts(equation)
    carry_slice = slice(num_constants, num_constants + num_carries)
    operands = list(operands)
    while True:
        (body,) = _analyze_bodies(equation, doubled, operands, num_carries)
        carries = list(map(roles.join_roles, operands[carry_slice], body.results))
        if carries == operands[carry_slice]:
            return list(map(roles.leave_body, carries + body.results[num_carries:]))
        operands[carry_slice] = carries


def _analyze_bodies(
    equation: JaxprEqn, doubled: JaxprEqn, arguments: Sequence[Role], num_carries: int = 0
) -> list[RoleAnalysis]:
    analyses = []
    for body, other in zip(get_bodies(equation), get_bodies(doubled), strict=True):
        scopes = FlatScope.of(body.jaxpr), FlatScope.of(other.jaxpr)
        analyses.append(RoleAnalysis(*scopes, arguments, num_carries))
    return analyses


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
        return CONSTANT if np.any(value) else roles.ZERO
    # The literals are rounded to float32.
    if math.isclose(np.ravel(doubled)[0], 2 * float(np.ravel(value)[0]), rel_tol=1e-6):
        return Role(RoleKind.SUM, is_size=True, is_sum=True)
    return Role(RoleKind.MIXED, is_size=True)
