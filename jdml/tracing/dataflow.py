"""Data flow in a jaxpr: what depends on some variables, and what they need."""

from collections.abc import Callable, Hashable, Iterable, Sequence
from typing import Any, TypeVar

from jax.extend.core import JaxprEqn, Literal, Var

from jdml.tracing.primitives import OpKind, get_op_kind, has_effects, name_of
from jdml.tracing.walk import AnyJaxpr, Atom, get_bodies, get_scan_counts, is_float, open_jaxpr

EquationT = TypeVar("EquationT", bound=JaxprEqn)

# Among the equations of one jaxpr; a call or a loop counts as one operation.


def filter_variables(atoms: Iterable[Atom]) -> list[Var]:
    """The operands or results that are no literals."""
    return [x for x in atoms if not isinstance(x, Literal)]


def collect_outputs(equations: Iterable[JaxprEqn]) -> list[Var]:
    """The results of all these equations, in order."""
    return [x for equation in equations for x in equation.outvars]


def find_dependents(equations: Iterable[JaxprEqn], sources: Iterable[Var]) -> set[Var]:
    """These variables, and all that the equations compute from them."""
    reached = set(sources)
    for equation in equations:
        if not reached.isdisjoint(filter_variables(equation.invars)):
            reached.update(equation.outvars)
    return reached


def find_needed_equations(
    equations: Sequence[EquationT], results: Iterable[Atom], known: Iterable[Var] = ()
) -> list[EquationT]:
    """The equations, in their order, that compute ``results`` from the ``known`` variables."""
    known = set(known)
    wanted = set(filter_variables(results)) - known
    needed = []
    for equation in reversed(equations):
        if not wanted.isdisjoint(equation.outvars):
            needed.append(equation)
            wanted.update(x for x in filter_variables(equation.invars) if x not in known)
    return needed[::-1]


def find_differentiated_variables(equations: Sequence[JaxprEqn], loss: Var) -> set[Var]:
    """The variables by which the loss may have a gradient; ``jax.grad`` skips all others.

    The equations may be in any order.
    """
    makers = {x: one for one in equations if name_of(one) != "stop_gradient" for x in one.outvars}
    found, waiting = {loss}, [loss]
    while waiting:
        if (maker := makers.get(waiting.pop())) is not None:
            new = {x for x in filter_variables(maker.invars) if is_float(x.aval)} - found
            found |= new
            waiting += new
    return found


def remove_dead_code(
    equations: Sequence[JaxprEqn],
    results: Iterable[Atom],
    must_keep: Callable[[JaxprEqn], Any] = has_effects,
) -> list[JaxprEqn]:
    """The equations that ``stays`` accepts, and all that they or the results need, in order."""
    kept = list(filter(must_keep, equations))
    live = {*kept, *find_needed_equations(equations, collect_inputs(kept, results))}
    return [x for x in equations if x in live]


def collect_inputs(equations: Sequence[JaxprEqn], results: Iterable[Atom] = ()) -> list[Var]:
    """The variables, in order, that these equations and results read from elsewhere."""
    made = {x for equation in equations for x in equation.outvars}
    read = filter_variables([*(x for equation in equations for x in equation.invars), *results])
    return list(dict.fromkeys(x for x in read if x not in made))


class PendingEquations:
    """Equations that are taken out when they are first needed, each only once."""

    def __init__(self, equations: Sequence[JaxprEqn]) -> None:
        self._positions = {equation: place for place, equation in enumerate(equations)}
        self._producers = {x: equation for equation in equations for x in equation.outvars}

    def take(self, results: Iterable[Var]) -> list[JaxprEqn]:
        """The remaining equations that these variables need, in their order."""
        taken, waiting = {}, list(results)
        while waiting:
            if (
                maker := self._producers.get(waiting.pop())
            ) is not None and maker in self._positions:
                taken[maker] = self._positions.pop(maker)
                waiting += filter_variables(maker.invars)
        return sorted(taken, key=taken.__getitem__)

    def remaining(self) -> list[JaxprEqn]:
        """The equations that nothing has needed so far."""
        return list(self._positions)


# At any depth

Labels = frozenset[Hashable]
LabelRule = Callable[[JaxprEqn, list[Labels]], Sequence[Labels] | None]
"""``rule(equation, labels of its operands)`` gives those of its results; None is the default."""

NO_LABELS: Labels = frozenset()


def propagate_labels(
    jaxpr: AnyJaxpr, arguments: Sequence[Labels], rule: LabelRule | None = None
) -> list[Labels]:
    """Carries labels from a jaxpr's arguments to its results, through calls, loops and branches.

    By default a result has the labels of all operands of its equation. ``rule`` sees every equation
    first, and those of a loop until its carries get no more labels.
    """
    jaxpr = open_jaxpr(jaxpr)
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
    """:func:`follow` from an equation's operands to its results."""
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
    body: AnyJaxpr,
    operands: list[Labels],
    num_constants: int,
    num_carries: int,
    rule: LabelRule | None,
) -> list[Labels]:
    operands, place = list(operands), slice(num_constants, num_constants + num_carries)
    while True:
        results = propagate_labels(body, operands, rule)
        carries = [old | new for old, new in zip(operands[place], results, strict=False)]
        if carries == operands[place]:
            return carries + results[num_carries:]
        operands[place] = carries
