"""Dataflow queries on a jaxpr: dependencies, dead code elimination and label propagation.

The first half of this module works on a flat list of equations. The second half is a taint
analysis, which propagates sets of labels through nested jaxprs too::

    jaxpr = jax.make_jaxpr(lambda w, x: (2 * w, x @ w))(w, x)
    propagate_labels(jaxpr, [frozenset("w"), frozenset("x")])   # [{"w"}, {"w", "x"}]

By default, every result of a primitive, known or unknown, depends on all of its operands.
"""

from collections.abc import Callable, Hashable, Iterable, Sequence
from typing import Any

from jax.extend.core import Jaxpr, JaxprEqn, Literal, Var

from jdml.tracing.components import find_reachable
from jdml.tracing.primitives import OpKind, get_op_kind, get_primitive_name, has_effects
from jdml.tracing.walk import Atom, get_bodies, get_scan_counts, is_float

# Queries on a flat list of equations. A call or a loop counts as a single operation.


def filter_variables(atoms: Iterable[Atom]) -> list[Var]:
    """Returns the atoms that are variables, dropping the literals."""
    return [x for x in atoms if not isinstance(x, Literal)]


def collect_outputs(equations: Iterable[JaxprEqn]) -> list[Var]:
    """Returns the output variables of all the equations, in order."""
    return [x for equation in equations for x in equation.outvars]


def find_dependents(equations: Iterable[JaxprEqn], sources: Iterable[Var]) -> set[Var]:
    """Returns ``sources`` and every variable that depends on them."""
    reached = set(sources)
    for equation in equations:
        if not reached.isdisjoint(filter_variables(equation.invars)):
            reached.update(equation.outvars)
    return reached


def find_needed_equations[EquationT: JaxprEqn](
    equations: Sequence[EquationT], results: Iterable[Atom], known: Iterable[Var] = ()
) -> list[EquationT]:
    """Returns the equations needed to compute ``results`` from ``known``, in program order."""
    known = set(known)
    wanted = set(filter_variables(results)) - known
    needed = []
    for equation in reversed(equations):
        if not wanted.isdisjoint(equation.outvars):
            needed.append(equation)
            wanted.update(x for x in filter_variables(equation.invars) if x not in known)
    return needed[::-1]


def find_differentiated_variables(equations: Sequence[JaxprEqn], loss: Var) -> set[Var]:
    """Returns the variables that can receive a gradient from ``loss``.

    ``jax.grad`` skips all other variables. The equations may be in any order.
    """
    edges = []
    for equation in equations:
        if get_primitive_name(equation) != "stop_gradient":
            floats = [x for x in filter_variables(equation.invars) if is_float(x.aval)]
            edges.append((equation.outvars, floats))
    return find_reachable([loss], edges)


def remove_dead_code(
    equations: Sequence[JaxprEqn],
    results: Iterable[Atom],
    must_keep: Callable[[JaxprEqn], Any] = has_effects,
) -> list[JaxprEqn]:
    """Returns the equations that satisfy ``must_keep``, or that those or ``results`` depend on."""
    required = list(filter(must_keep, equations))
    live = {*required, *find_needed_equations(equations, collect_inputs(required, results))}
    return [x for x in equations if x in live]


def collect_inputs(equations: Sequence[JaxprEqn], results: Iterable[Atom] = ()) -> list[Var]:
    """Returns the free variables of the equations and ``results``, in order of first use."""
    defined = {x for equation in equations for x in equation.outvars}
    read = filter_variables([*(x for equation in equations for x in equation.invars), *results])
    return list(dict.fromkeys(x for x in read if x not in defined))


class PendingEquations:
    """A pool of unscheduled equations, from which each is removed when it is first needed."""

    def __init__(self, equations: Sequence[JaxprEqn]) -> None:
        self._positions = {equation: position for position, equation in enumerate(equations)}
        self._producers = {x: equation for equation in equations for x in equation.outvars}

    def take(self, results: Iterable[Var]) -> list[JaxprEqn]:
        """Removes and returns the pending equations that ``results`` need, in program order."""
        taken, stack = {}, list(results)
        while stack:
            producer = self._producers.get(stack.pop())
            if producer is not None and producer in self._positions:
                taken[producer] = self._positions.pop(producer)
                stack += filter_variables(producer.invars)
        return sorted(taken, key=taken.__getitem__)

    def remaining(self) -> list[JaxprEqn]:
        """Returns the equations that have not been taken yet."""
        return list(self._positions)


# Label propagation through nested jaxprs

Labels = frozenset[Hashable]
LabelRule = Callable[[JaxprEqn, list[Labels]], Sequence[Labels] | None]
"""A function ``(equation, operand_labels) -> result_labels``; None selects the default rule."""

NO_LABELS: Labels = frozenset()


def propagate_labels(
    jaxpr: Jaxpr, arguments: Sequence[Labels], rule: LabelRule | None = None
) -> list[Labels]:
    """Propagates labels from a jaxpr's arguments to its results, including through control flow.

    By default, a result gets the union of the labels of its equation's operands. ``rule`` is called
    first on every equation and can override this. It may see the equations of a loop several times,
    because the body is revisited until the labels of the carries stop growing.
    """
    known = dict(zip(jaxpr.invars, arguments, strict=True))

    def read(atoms: Iterable[Atom]) -> list[Labels]:
        return [NO_LABELS if isinstance(x, Literal) else known.get(x, NO_LABELS) for x in atoms]

    for equation in jaxpr.eqns:
        results = propagate_through_equation(equation, read(equation.invars), rule)
        known.update(zip(equation.outvars, results, strict=True))
    return read(jaxpr.outvars)


def propagate_through_equation(
    equation: JaxprEqn, operands: list[Labels], rule: LabelRule | None
) -> list[Labels]:
    """Returns the labels of one equation's results; see :func:`propagate_labels`."""
    if rule is not None and (results := rule(equation, operands)) is not None:
        return list(results)
    kind, params = get_op_kind(equation), equation.params
    if kind in (OpKind.CALL, OpKind.SHARD_MAP):
        return propagate_labels(get_bodies(equation)[0].jaxpr, operands, rule)
    if kind is OpKind.COND:
        branches = [propagate_labels(branch, operands[1:], rule) for branch in params["branches"]]
        return [operands[0].union(*labels) for labels in zip(*branches, strict=True)]
    if kind is OpKind.SCAN:
        return _propagate_through_loop(params["jaxpr"], operands, *get_scan_counts(equation), rule)
    if kind is OpKind.WHILE:
        start, num_constants = params["cond_nconsts"], params["body_nconsts"]
        carries = _propagate_through_loop(
            params["body_jaxpr"], operands[start:], num_constants, len(equation.outvars), rule
        )
        (condition,) = propagate_labels(params["cond_jaxpr"], operands[:start] + carries, rule)
        return [labels | condition for labels in carries]
    return [NO_LABELS.union(*operands)] * len(equation.outvars)


def _propagate_through_loop(
    body: Jaxpr,
    operands: list[Labels],
    num_constants: int,
    num_carries: int,
    rule: LabelRule | None,
) -> list[Labels]:
    """Returns the labels of a loop's results, iterating the carries to a fixed point."""
    operands, carry_slice = list(operands), slice(num_constants, num_constants + num_carries)
    while True:
        results = propagate_labels(body, operands, rule)
        carries = [old | new for old, new in zip(operands[carry_slice], results, strict=False)]
        if carries == operands[carry_slice]:
            return carries + results[num_carries:]
        operands[carry_slice] = carries
