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

from jdml.sharding.auto.activations import ActivationConstraints, ArrayConstraints
from jdml.sharding.constrain import manual_axes
from jdml.sharding.kernel import assign_kernel_axes
from jdml.tracing.graph import GraphArray, GraphScope
from jdml.tracing.primitives import OpKind, get_op_kind
from jdml.tracing.walk import (
    Atom,
    JaxprT,
    get_aval,
    get_bodies,
    get_shape,
    replace_body,
    replace_equations,
)

_ConstrainedVars = dict[tuple[GraphArray, tuple[P, ...]], Any]
"""The variables of one jaxpr that hold an array after these constraints."""


class ConstraintInserter:
    """Copies a jaxpr, with constraints before and after its contractions, cuts and loops."""

    def __init__(self, specs: ActivationConstraints, mesh: Mesh) -> None:
        self._constraints = specs
        self._mesh = mesh
        self._template = functools.cache(functools.partial(trace_constraint, mesh))
        nodes = specs.placement.graph.nodes
        self._reshapes = {id(x.equations[-1]): x for x in nodes if x.name == "reshape"}

    def rewrite(self, jaxpr: JaxprT, scope: GraphScope) -> JaxprT:
        """The jaxpr with its constraints; the same object if it gets none, for JAX's caches."""
        equations = []
        moved: _ConstrainedVars = {}
        for number, equation in enumerate(jaxpr.eqns):
            for body in get_bodies(equation):
                inner = scope.inner.get((number, body.name, body.branch))
                if inner and (new := self.rewrite(body.jaxpr, inner)) is not body.jaxpr:
                    equation = replace_body(equation, body._replace(jaxpr=new))
            equations += self._constrain_equation(equation, number, scope, moved)
        return replace_equations(jaxpr, equations)

    def _constrain_equation(
        self, equation: JaxprEqn, number: int, scope: GraphScope, moved: _ConstrainedVars
    ) -> list[JaxprEqn]:
        if product := scope.matmuls.get(number):
            specs = self._constraints.for_contraction(product)
            if get_op_kind(equation) is OpKind.KERNEL and (
                spec := self._constraints.get_kernel_spec(product)
            ):
                equation = assign_kernel_axes(
                    equation, self._mesh, spec, self._constraints.positions_axis
                )
            return self._wrap_in_constraints(
                equation, product.operands, [product.result], specs, moved
            )
        if cut := scope.slices.get(number):
            specs = self._constraints.for_slice(cut)
            return self._wrap_in_constraints(
                equation, dict(enumerate(cut.operands)), cut.results, specs, moved
            )
        if loop := scope.loops.get(number):
            specs = self._constraints.for_loop(loop, scope.inner[number, "jaxpr", None])
            operands = dict(enumerate((*loop.operands, *loop.stacked)))
            return self._wrap_in_constraints(equation, operands, loop.results, specs, moved)
        if reshape := self._reshapes.get(id(equation)):
            specs = self._constraints.for_reshape(reshape.operands[0], reshape.results[0])
            # Calls that share a body share this node, so its arrays may be another call's.
            return self._wrap_in_constraints(
                equation, {0: reshape.operands[0]}, reshape.results, specs, {}
            )
        return [equation]

    def _wrap_in_constraints(
        self,
        equation: JaxprEqn,
        operands: Mapping[int, GraphArray],
        results: Sequence[GraphArray],
        specs: ArrayConstraints,
        moved: _ConstrainedVars,
    ) -> list[JaxprEqn]:
        """The equation, after the constraints of its operands and before those of its results."""
        inputs, outputs = list(equation.invars), list(equation.outvars)
        # Where axes are Explicit the types determine the layout, and JAX refuses constraints.
        if (
            not any(specs.values())
            or AxisType.Explicit in get_aval(outputs[0]).sharding.mesh.axis_types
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
                    before.append(self._make_constraint(equation, source, moved[key], spec))
            inputs[position] = moved.get(key, inputs[position])
        for position, array in enumerate(results):
            for spec in specs.get(array, ()):
                target, outputs[position] = outputs[position], Var(outputs[position].aval)
                after.append(self._make_constraint(equation, outputs[position], target, spec))
        return [*before, equation.replace(invars=inputs, outvars=outputs), *reversed(after)]

    def _make_constraint(self, equation: JaxprEqn, source: Atom, target: Var, spec: P) -> JaxprEqn:
        """``target = with_sharding_constraint(source, spec)``, at the equation's line."""
        template = self._template(get_shape(source), spec)
        context: dict[str, Any] = {"source_info": equation.source_info, "ctx": equation.ctx}
        return template.replace(invars=[source], outvars=[target], **context)


def trace_constraint(mesh: Mesh, shape: tuple[int, ...], spec: P) -> JaxprEqn:
    """An equation that JAX made itself, because its parameters differ between versions."""
    # In a manual region the mesh is the surrounding one, which only a spec without a mesh uses.
    sharding = spec if manual_axes() else NamedSharding(mesh, spec)
    constrain = jax.make_jaxpr(lambda x: jax.lax.with_sharding_constraint(x, sharding))
    return constrain(jax.ShapeDtypeStruct(shape, "float32")).eqns[-1]
