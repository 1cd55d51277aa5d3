"""Sums a gradient over the devices once after a scan, and not in each of its iterations.

The backward pass of a recurrent cell adds to the kernel's gradient at every position. Each term is
a sum over the samples, and so needs an all-reduce. XLA moves that out of the loop for GPUs, but not
for CPUs. Here the carry gets a leading dim, in which each device keeps its own *partial sum*::

    total += einsum("bi,bo->io", x, g)      # before
    totals += einsum("dbi,dbo->dio", x, g)  # after; the batch axes split d

Only linear operations are applied to partial sums, so the results change by rounding alone. The
gradients of convolutions and look-ups, and all gradients with a codec for FSDP or in a pipeline,
are still summed in each iteration.
"""

import collections
import functools
from collections.abc import Callable, Container, Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import ClosedJaxpr, JaxprEqn, Var
from jax.sharding import AxisType, Mesh
from jax.sharding import PartitionSpec as P

from jdml.sharding.auto.division import Division
from jdml.sharding.auto.insert import traced_constraint
from jdml.sharding.fit import axes_of
from jdml.tracing.flow import variables
from jdml.tracing.graph import Array
from jdml.tracing.interpret import bind, equations_of, is_plain_call
from jdml.tracing.primitives import Kind, kind_of, name_of
from jdml.tracing.walk import (
    AnyJaxpr,
    Atom,
    aval_of,
    bodies,
    is_float,
    open_jaxpr,
    renamed,
    rewritten,
    scan_counts,
    with_body,
)

_LINEAR = frozenset(
    {"add", "add_any", "broadcast_in_dim", "concatenate", "convert_element_type", "neg"}
    | {"reduce_sum", "reshape", "slice", "split", "squeeze", "transpose"}
)

_Terms = dict[Var, frozenset[Var]]
"""Each variable that can be kept as partial sums, with all such variables that it is made of."""


class LoopSums:
    """Rewrites the scans of a jaxpr that has its constraints.

    Args:
      division: The layouts of the contractions.
      array_of: The array of each variable, including those that the constraints have added.
      mesh: The mesh.
    """

    def __init__(self, division: Division, array_of: Mapping[Var, Array], mesh: Mesh) -> None:
        self._division, self._array_of, self._mesh = division, array_of, mesh
        self._placement = placement = division.placement
        self._axes = placement.batch_axes
        self._parts = placement.num_parts(self._axes)
        self._products = {x.result: x for x in division.contractions}
        loops = (x for scope in placement.graph.scope.nested() for x in scope.loops.values())
        self._kept = {x for loop in loops for x in division.kept_weights(loop)}
        self._of_inner_scans: set[Var] = set()  # partial sums that an outer scan can take over

    def rewritten(self, jaxpr: ClosedJaxpr) -> ClosedJaxpr:
        """The jaxpr in which scans carry the gradients of their shared weights as partial sums."""
        return rewritten(
            jaxpr,
            lambda x: self._scan(x) if kind_of(x) is Kind.SCAN else [x],
            skip=lambda x: self._parts == 1 or kind_of(x) is Kind.REGION,
        )

    # What can be kept as partial sums

    def _is_held_whole(self, variable: Var) -> bool:
        """Whether each device holds all of this carry anyway, so that it takes no more memory."""
        array, placement = self._array_of.get(variable), self._placement
        if array is None or AxisType.Explicit in aval_of(variable).sharding.mesh.axis_types:
            return False
        is_replicated = bool(array.shape) and not placement.resting(array)
        return is_replicated or array in self._kept

    def _summed_dims(self, equation: JaxprEqn) -> tuple[int, ...] | None:
        """For a matmul or a sum over samples that the devices share, their dim in each operand."""
        if name_of(equation) not in ("dot_general", "reduce_sum"):
            return None
        first = equation.invars[0]
        if _is_in(first, self._of_inner_scans):
            return (0,)
        if not isinstance(first, Var) or (array := self._array_of.get(first)) is None:
            return None
        if product := self._products.get(self._array_of[equation.outvars[0]]):
            layout = self._division.layout(product)
            summed = equation.params["dimension_numbers"][0]
        else:
            layout = self._division.region_of(array) or self._placement.resting(array)
            summed = [equation.params.get("axes", ())]
        for dims in zip(*summed, strict=True):
            c = self._placement.classes.of(array)[dims[0]]
            is_split = c in self._placement.classes.batch and layout == dict.fromkeys(self._axes, c)
            if is_split and array.shape[dims[0]] % self._parts == 0:
                return dims
        return None

    def _is_linear(self, equation: JaxprEqn) -> bool:
        if name_of(equation) == "sharding_constraint":  # the leading dim needs the batch axes
            spec = getattr(equation.params["sharding"], "spec", self._axes)
            return not any(axis in self._axes for entry in spec for axis in axes_of(entry))
        return name_of(equation) in _LINEAR

    def _terms(self, jaxpr: AnyJaxpr, carries: Sequence[Var] = ()) -> _Terms:
        terms = {x: frozenset({x}) for x in carries}
        for equation in jaxpr.eqns:
            operands, results = equation.invars, equation.outvars
            if is_plain_call(equation) or name_of(equation) == "remat2":
                body = open_jaxpr(bodies(equation)[0].jaxpr)
                inner = self._terms(body)
                pairs = zip(results, body.outvars, strict=True)
                terms |= {x: frozenset({x}) for x, y in pairs if _is_in(y, inner)}
            elif not all(is_float(x.aval) for x in results):
                continue
            elif self._summed_dims(equation):
                terms[results[0]] = frozenset(results)
            elif self._is_linear(equation) and all(_is_in(x, terms) for x in operands):
                used = frozenset(results).union(*(terms[x] for x in variables(operands)))
                terms |= dict.fromkeys(results, used)
        return terms

    # The rewrite

    def _scan(self, scan: JaxprEqn) -> list[JaxprEqn]:
        (body,), (start, count) = bodies(scan), scan_counts(scan)
        inner = open_jaxpr(body.jaxpr)
        whole = [i for i in range(count) if self._is_held_whole(scan.outvars[i])]
        # A carry that the loop also reads for something else would be summed in each iteration.
        uses = collections.Counter(variables(x for one in inner.eqns for x in one.invars))
        uses.update(variables(inner.outvars))
        carries = {i: inner.invars[start + i] for i in whole}
        terms = self._terms(inner, list(carries.values())) if carries else {}
        places = [
            i
            for i, carry in carries.items()
            if isinstance(total := inner.outvars[i], Var)
            and terms.get(total, frozenset()).intersection(inner.invars) == {carry}
            and uses[carry] == uses[total] == 1
        ]
        if not places:
            return [scan]
        operands, results = list(scan.invars), list(scan.outvars)
        before, after = [], []
        for i in places:
            first, total = operands[start + i], results[i]
            operands[start + i] = partial = self._new_partial(carries[i])
            results[i] = self._new_partial(total)
            self._of_inner_scans.add(results[i])
            before += _between(self._spread, scan, first, partial)
            after += _between(_total, scan, results[i], total)
        new = self._with_partials(body.jaxpr, places, [carries[i] for i in places])
        scan = with_body(scan, body._replace(jaxpr=new))
        return [*before, scan.replace(invars=operands, outvars=results), *after]

    def _with_partials(
        self, jaxpr: AnyJaxpr, places: Sequence[int], carries: Sequence[Var] = ()
    ) -> AnyJaxpr:
        """The jaxpr with partial sums for these arguments, and for the results at these places."""
        old, terms = open_jaxpr(jaxpr), self._terms(jaxpr, carries)
        needed = {x for result in variables(old.outvars[i] for i in places) for x in terms[result]}
        partial: dict[Any, Var] = {x: self._new_partial(x) for x in needed}
        equations = []
        for equation in old.eqns:
            changed = [x for x in equation.outvars if x in partial]
            equations += self._on_partials(equation, partial) if changed else [equation]
            for x in changed:  # for any other use; JAX drops a total that has none
                equations += _between(_total, equation, partial[x], x)
        new = old.replace(
            invars=[partial.get(x, x) for x in old.invars],
            outvars=[partial[x] if i in places else x for i, x in enumerate(old.outvars)],
            eqns=equations,
        )
        return new if old is jaxpr else jaxpr.replace(jaxpr=new)

    def _on_partials(self, equation: JaxprEqn, partial: Mapping[Var, Var]) -> list[JaxprEqn]:
        """The equations that give the results of this one as partial sums."""
        giving = equation.replace(outvars=[partial.get(x, x) for x in equation.outvars])
        if called := bodies(equation):
            places = [i for i, x in enumerate(equation.outvars) if x in partial]
            body = self._with_partials(called[0].jaxpr, places)
            return [with_body(giving, called[0]._replace(jaxpr=body))]

        def on_each_device(*operands: jax.Array) -> list[jax.Array]:
            results = jax.vmap(lambda *own: bind(equation, own))(*operands)
            return list(map(self._constrained, results))

        if dims := self._summed_dims(equation):
            return equations_of(lambda *xs: on_each_device(*map(self._split, xs, dims)), giving)
        if name_of(equation) == "sharding_constraint":
            constrain = functools.partial(self._constrained, spec=equation.params["sharding"].spec)
            return equations_of(constrain, renamed(equation, partial))
        return equations_of(on_each_device, renamed(equation, partial))

    def _new_partial(self, variable: Var) -> Var:
        traced = jax.make_jaxpr(lambda x: jax.lax.broadcast(x, (self._parts,)))(variable.aval)
        return Var(traced.out_avals[0])

    def _split(self, x: jax.Array, dim: int) -> jax.Array:
        """The samples of each device, along a new leading dim."""
        shape = (*x.shape[:dim], self._parts, x.shape[dim] // self._parts, *x.shape[dim + 1 :])
        return jnp.moveaxis(x.reshape(shape), dim, 0)

    def _spread(self, x: jax.Array) -> jax.Array:
        """Partial sums of ``x``: the first device has it, and the others have zeros."""
        device = jax.lax.broadcasted_iota(jnp.int32, (self._parts, *x.shape), 0)
        return self._constrained(jnp.where(device == 0, x[None], 0))

    def _constrained(self, partials: jax.Array, spec: P | None = None) -> jax.Array:
        others = [P.UNCONSTRAINED] * (partials.ndim - 1) if spec is None else spec
        constraint = traced_constraint(self._mesh, partials.shape, P(self._axes, *others))
        return bind(constraint, [partials])[0]


def _total(partials: jax.Array) -> jax.Array:
    return jax.lax.reduce_sum(partials, (0,))


def _is_in(atom: Atom, among: Container[Var]) -> bool:
    return isinstance(atom, Var) and atom in among


def _between(
    function: Callable[..., Any], at: JaxprEqn, source: Atom, target: Var
) -> list[JaxprEqn]:
    """The equations of ``target = function(source)``, at the line of another one."""
    return equations_of(function, at.replace(invars=[source], outvars=[target]))
