"""Copies a jaxpr's equations, with chains of sharding constraints around some of them."""

from collections.abc import Callable, Hashable, Mapping, Sequence
from typing import Any

import jax
from jax.extend.core import Jaxpr, JaxprEqn, Var
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from jdml.compiler.analysis.graph import GraphArray
from jdml.compiler.gradient_passes.auto_sharding.activations import ArrayConstraints
from jdml.sharding.constrain import manual_axes
from jdml.tracing.walk import Atom, get_shape, replace_equations

Expansion = Callable[[JaxprEqn], list[JaxprEqn]]


class ConstraintWriter:
    """The new equations of one jaxpr. ``template`` is a cached :func:`trace_constraint`."""

    def __init__(self, template: Callable[[tuple[int, ...], P], JaxprEqn]) -> None:
        self._template = template
        self._equations: list[JaxprEqn] = []
        # Operands are keyed by their ids, because literals are not hashable.
        self._constrained: dict[tuple[int, P], Var] = {}
        self._replacements: dict[int, Var] = {}
        self._expanded: dict[Hashable, JaxprEqn] = {}

    def add(self, equation: JaxprEqn, expand: Expansion | None = None) -> None:
        """Appends an equation without constraints, or the equations that ``expand`` makes of it."""
        if any(id(x) in self._replacements for x in equation.invars):
            equation = equation.replace(invars=self._replace(equation.invars))
        if expand is None:
            self._equations.append(equation)
        else:
            self._add_without_repeats(expand(equation))

    def add_constrained(
        self,
        equation: JaxprEqn,
        operands: Mapping[int, GraphArray],
        results: Sequence[GraphArray],
        specs: ArrayConstraints,
        expand: Expansion | None = None,
    ) -> None:
        """Appends an equation between the constraints on its operands and those on its results."""
        if not any(specs.values()):
            return self.add(equation, expand)
        inputs, outputs = list(equation.invars), list(equation.outvars)
        for position, array in operands.items():
            inputs[position] = self._constrain(equation, inputs[position], specs.get(array, ()))
        # Result constraints are built backward from the original output variable, so that later
        # equations need no change.
        after = []
        for position, array in enumerate(results):
            for spec in specs.get(array, ()):
                target, outputs[position] = outputs[position], Var(outputs[position].aval)
                after.append(self._make_constraint(equation, outputs[position], target, spec))
        self.add(equation.replace(invars=inputs, outvars=outputs), expand)
        self._equations += reversed(after)

    def constrain_all_uses(self, equation: JaxprEqn, variable: Var, spec: P) -> None:
        """Makes later equations read ``variable`` through a constraint at ``equation``'s line."""
        constrained = self._replacements[id(variable)] = Var(variable.aval)
        self._equations.append(self._make_constraint(equation, variable, constrained, spec))

    def finish(self, jaxpr: Jaxpr) -> Jaxpr:
        """Returns ``jaxpr`` with the new equations; the same object if none has changed."""
        if not self._replacements:
            return replace_equations(jaxpr, self._equations)
        return jaxpr.replace(eqns=self._equations, outvars=self._replace(jaxpr.outvars))

    def _add_without_repeats(self, equations: list[JaxprEqn]) -> None:
        """Appends single-result equations; reuses earlier ones, so that an array is sent once."""
        earlier: dict[int, Var] = {}
        for equation in equations:
            inputs = [earlier.get(id(x), x) for x in equation.invars]
            names = (id(x) if isinstance(x, Var) else (x.aval, str(x.val)) for x in inputs)
            key = equation.primitive, *names, *equation.params.items()
            # Later equations refer to the last result, so it is always computed.
            if key in self._expanded and equation is not equations[-1]:
                earlier[id(equation.outvars[0])] = self._expanded[key].outvars[0]
            else:
                self._expanded[key] = equation.replace(invars=inputs)
                self._equations.append(self._expanded[key])

    def _constrain(self, equation: JaxprEqn, operand: Atom, chain: Sequence[P]) -> Atom:
        x = operand
        for spec in chain:
            # Reuse an identical constraint. Otherwise XLA may reshard the array for each use.
            if (key := (id(x), spec)) not in self._constrained:
                self._constrained[key] = target = Var(x.aval)
                self._equations.append(self._make_constraint(equation, x, target, spec))
            x = self._constrained[key]
        # Shardy would give the end of a chain to all later users of its operand, so that a skip
        # connection would slice the gathered array. They get the start of the chain instead.
        if len(chain) > 1:
            self._replacements.setdefault(id(operand), self._constrained[id(operand), chain[0]])
        return x

    def _replace(self, atoms: Sequence[Atom]) -> list[Atom]:
        return [self._replacements.get(id(x), x) for x in atoms]

    def _make_constraint(self, equation: JaxprEqn, source: Atom, target: Var, spec: P) -> JaxprEqn:
        """Builds ``target = with_sharding_constraint(source, spec)`` at ``equation``'s location."""
        template = self._template(get_shape(source), spec)
        context: dict[str, Any] = {"source_info": equation.source_info, "ctx": equation.ctx}
        return template.replace(invars=[source], outvars=[target], **context)


def trace_constraint(mesh: Mesh, shape: tuple[int, ...], spec: P) -> JaxprEqn:
    """Returns a sharding constraint equation to use as a template.

    The equation is traced rather than built by hand, because its parameters differ between JAX
    versions.
    """
    # Inside shard_map the constraint must use the surrounding mesh, which requires a bare spec.
    sharding = spec if manual_axes() else NamedSharding(mesh, spec)
    constrain = jax.make_jaxpr(lambda x: jax.lax.with_sharding_constraint(x, sharding))
    return constrain(jax.ShapeDtypeStruct(shape, "float32")).eqns[-1]
