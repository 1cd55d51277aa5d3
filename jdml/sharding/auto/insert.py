"""Inserts constraints into a jaxpr, and changes nothing else.

This happens after differentiation, so custom derivatives and remat policies have already had their
effect.
"""

import functools
from collections.abc import Mapping, Sequence
from typing import Any

import jax
from jax.extend.core import JaxprEqn, Var
from jax.sharding import AxisType, Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from jdml.sharding.auto.activations import ActivationSpecs, Constraints
from jdml.sharding.constrain import manual_axes
from jdml.sharding.kernel import placed
from jdml.tracing.graph import Array, Scope
from jdml.tracing.primitives import Kind, kind_of
from jdml.tracing.walk import Atom, JaxprT, aval_of, bodies, shape_of, with_body, with_equations

_Moved = dict[tuple[Array, tuple[P, ...]], Any]
"""The variables of one jaxpr that hold an array after these constraints."""


class ConstraintInserter:
    """Copies a jaxpr, with constraints before and after its contractions, cuts and loops."""

    def __init__(self, specs: ActivationSpecs, mesh: Mesh) -> None:
        self._specs = specs
        self._mesh = mesh
        self._template = functools.cache(functools.partial(traced_constraint, mesh))
        nodes = specs.placement.graph.nodes
        self._reshapes = {id(x.equations[-1]): x for x in nodes if x.name == "reshape"}

    def rewritten(self, jaxpr: JaxprT, scope: Scope) -> JaxprT:
        """The jaxpr with its constraints; the same object if it gets none, for JAX's caches."""
        equations = []
        moved: _Moved = {}
        for number, equation in enumerate(jaxpr.eqns):
            for body in bodies(equation):
                inner = scope.inner.get((number, body.name, body.branch))
                if inner and (new := self.rewritten(body.jaxpr, inner)) is not body.jaxpr:
                    equation = with_body(equation, body._replace(jaxpr=new))
            equations += self._constrained(equation, number, scope, moved)
        return with_equations(jaxpr, equations)

    def _constrained(
        self, equation: JaxprEqn, number: int, scope: Scope, moved: _Moved
    ) -> list[JaxprEqn]:
        if product := scope.products.get(number):
            specs = self._specs.of_product(product)
            if kind_of(equation) is Kind.KERNEL and (spec := self._specs.of_kernel(product)):
                equation = placed(equation, self._mesh, spec, self._specs.positions_axis)
            return self._around(equation, product.operands, [product.result], specs, moved)
        if cut := scope.cuts.get(number):
            specs = self._specs.of_cut(cut)
            return self._around(equation, dict(enumerate(cut.operands)), cut.results, specs, moved)
        if loop := scope.loops.get(number):
            specs = self._specs.of_loop(loop, scope.inner[number, "jaxpr", None])
            operands = dict(enumerate((*loop.operands, *loop.stacked)))
            return self._around(equation, operands, loop.results, specs, moved)
        if reshape := self._reshapes.get(id(equation)):
            specs = self._specs.of_reshape(reshape.operands[0], reshape.results[0])
            # Calls that share a body share this node, so its arrays may be another call's.
            return self._around(equation, {0: reshape.operands[0]}, reshape.results, specs, {})
        return [equation]

    def _around(
        self,
        equation: JaxprEqn,
        operands: Mapping[int, Array],
        results: Sequence[Array],
        specs: Constraints,
        moved: _Moved,
    ) -> list[JaxprEqn]:
        """The equation, after the constraints of its operands and before those of its results."""
        inputs, outputs = list(equation.invars), list(equation.outvars)
        # Where axes are Explicit the types determine the layout, and JAX refuses constraints.
        if (
            not any(specs.values())
            or AxisType.Explicit in aval_of(outputs[0]).sharding.mesh.axis_types
        ):
            return [equation]
        before, after = [], []
        for position, array in operands.items():
            # XLA would move an array twice for two equal chains, in the forward and backward pass.
            key = array, tuple(specs.get(array, ()))
            if key[1] and key not in moved:
                moved[key] = inputs[position]
                for spec in key[1]:
                    source, moved[key] = moved[key], Var(inputs[position].aval)
                    before.append(self._constraint(equation, source, moved[key], spec))
            inputs[position] = moved.get(key, inputs[position])
        for position, array in enumerate(results):
            for spec in specs.get(array, ()):
                target, outputs[position] = outputs[position], Var(outputs[position].aval)
                after.append(self._constraint(equation, outputs[position], target, spec))
        return [*before, equation.replace(invars=inputs, outvars=outputs), *reversed(after)]

    def _constraint(self, equation: JaxprEqn, source: Atom, target: Var, spec: P) -> JaxprEqn:
        """``target = with_sharding_constraint(source, spec)``, at the equation's line."""
        template = self._template(shape_of(source), spec)
        context: dict[str, Any] = {"source_info": equation.source_info, "ctx": equation.ctx}
        return template.replace(invars=[source], outvars=[target], **context)


def traced_constraint(mesh: Mesh, shape: tuple[int, ...], spec: P) -> JaxprEqn:
    """An equation that JAX made itself, because its parameters differ between versions."""
    # In a manual region the mesh is the surrounding one, which only a spec without a mesh uses.
    sharding = spec if manual_axes() else NamedSharding(mesh, spec)
    constrain = jax.make_jaxpr(lambda x: jax.lax.with_sharding_constraint(x, sharding))
    return constrain(jax.ShapeDtypeStruct(shape, "float32")).eqns[-1]
