"""Cuts a loss at its totals: each batch computes *terms*, from which a formula gives a result."""

import dataclasses
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn, Literal, Var

from jdml._typing import PyTree
from jdml.compiler.analysis.totals.analysis import (
    DifferentProgramsError,
    RoleAnalysis,
    analyze_totals,
)
from jdml.compiler.analysis.totals.roles import CONSTANT_KINDS, Role, RoleKind
from jdml.sharding.batches.counts import split_count, with_count
from jdml.sharding.paths import leaves_with_paths
from jdml.tracing.call import trace_call
from jdml.tracing.dataflow import (
    collect_inputs,
    collect_outputs,
    find_dependents,
    find_needed_equations,
)
from jdml.tracing.inlining import InlinedJaxpr
from jdml.tracing.interpret import Environment, bind, read_values, run_equations
from jdml.tracing.primitives import OpKind, get_op_kind
from jdml.tracing.walk import Atom, get_bodies, get_dtype, get_shape, is_float

_SHARDING_PARAMS = ("sharding", "out_sharding")


@jax.tree_util.register_static
@dataclasses.dataclass(frozen=True)
class Formula:
    """A function from the terms of all batches to a result.

    Attributes:
      kinds: How each term is combined over the batches.
      outline: The equations as text, for comparisons.
      size_laws: The exponent and the offset of each term that follows from the batch size.
      weights: The number of examples in each term that is a mean, for this trace's batch size.
    """

    kinds: tuple[RoleKind, ...]
    outline: str
    size_laws: tuple[tuple[float, int] | None, ...]
    weights: tuple[float, ...]
    inputs: Sequence[Var] = dataclasses.field(compare=False)
    equations: Sequence[JaxprEqn] = dataclasses.field(compare=False)
    output: Var = dataclasses.field(compare=False)

    def matches(self, other: Formula) -> bool:
        """Checks whether the formula of another trace computes the same function."""
        has_same_terms = self.kinds == other.kinds and self.size_laws == other.size_laws
        return has_same_terms and self.outline == other.outline

    def apply(self, terms: Sequence[Any]) -> Any:
        """Returns the result. Narrow types are widened, since a total may overflow them."""
        if not self.equations:
            return terms[0]
        values = {}
        with jax.set_mesh(None), jax.enable_x64():
            for variable, term in zip(self.inputs, terms, strict=True):
                values[variable] = jnp.asarray(term, _widen(get_dtype(variable)))
            return jax.device_get(run_equations(self.equations, values, _bind_wide)[self.output])


class Terms(NamedTuple):
    """One batch's contribution to a result.

    Attributes:
      formula: Computes the result from the combined values.
      values: The batch's totals, and the constants that the formula needs.
      feedback: The terms of each total that is applied to the examples. Unless there are none, the
        values are valid only in a second pass, which gets these totals of all batches.
    """

    formula: Formula
    values: list[Any]
    feedback: list[Terms]


FedTotals = Mapping[str, Sequence[Any]]
"""For the results that have feedback, by name, the value of each total over all batches."""


class BatchResults(NamedTuple):
    """The results of a loss for one batch.

    Attributes:
      metrics: The batch's own loss and metrics.
      terms: The batch's contribution to each metric that has a formula, by name.
      count: The count of ``with_count``, or None.
    """

    metrics: dict[str, PyTree]
    terms: dict[str, Terms]
    count: Any


def call_with_terms(
    function: Callable[..., tuple[PyTree, PyTree]],
    params: PyTree,
    batch: PyTree,
    *others: PyTree,
    sample_dims: Sequence[int | None],
    fed_totals: FedTotals,
) -> tuple[BatchResults, PyTree]:
    """Calls a function that returns ``(metrics, aux)``, and adds the terms of its metrics.

    Args:
      function: A function of ``(params, batch, *others)``. Its metrics include ``"loss"``, and may
        have a count.
      params, batch, *others: Its arguments.
      sample_dims: The batch dim of each leaf of the batch, or None for a leaf without one.
      fed_totals: Empty in the first pass.
    """

    def with_arrays(*arguments: PyTree) -> tuple[PyTree, PyTree]:
        metrics, aux = function(*arguments)
        metrics, count = split_count(metrics)
        metrics = jax.tree.map(_as_traced_array, metrics)
        return metrics if count is None else with_count(metrics, count), aux

    traced = trace_call(with_arrays, params, batch, *others)
    analyzed = _analyze(traced.jaxpr, with_arrays, (params, batch, *others), sample_dims)
    if analyzed is None:
        metrics, aux = function(params, batch, *others)
        metrics, count = split_count(metrics)
        return BatchResults(metrics, {}, count), aux
    program, analysis = analyzed
    metrics, count = split_count(traced.rebuild(program.outputs)[0])
    num_weights = sum(traced.is_input[: len(jax.tree.leaves(params))])
    # A count that follows from the shapes says how to weigh the means of batches of other lengths.
    cutter = _Cutter(program, analysis, num_weights, None if isinstance(count, Var) else count)
    selected = cutter.select(dict(leaves_with_paths(metrics)))

    replacements: dict[Var, Any] = {}
    feedback: set[JaxprEqn] = set()
    for name, totals in fed_totals.items():
        replacements.update(zip(cutter.find_fed_totals(selected[name]), totals, strict=True))
        feedback |= analysis.get_role(selected[name]).feedback

    def feed_back(equation: JaxprEqn, operands: list[Any]) -> list[Any] | None:
        if equation not in feedback:
            return None
        for index, atom in enumerate(equation.invars):
            if isinstance(atom, Var) and atom in replacements:
                operands[index] = replacements[atom].astype(get_dtype(atom))
        return bind(equation, operands)

    values = program.constants | dict(zip(program.inputs, traced.inputs, strict=True))
    run_equations(program.equations, values, feed_back)
    metrics, aux = traced.rebuild(read_values(values, program.outputs))
    metrics, count = split_count(metrics)
    terms = {name: cutter.get_terms(x, values) for name, x in selected.items()}
    return BatchResults(metrics, terms, count), aux


def _as_traced_array(metric: Any) -> jax.Array:
    """Puts a Python number, such as ``len(batch)``, into the jaxpr."""
    return metric if isinstance(metric, jax.core.Tracer) else jnp.array(metric, copy=True)


def _analyze(
    jaxpr: Any,
    function: Callable[..., PyTree],
    arguments: Sequence[PyTree],
    sample_dims: Sequence[int | None],
) -> tuple[InlinedJaxpr, RoleAnalysis] | None:
    """Returns the analysis, or None if the function is written for one batch size."""

    def double(x: Any, dim: int | None) -> Any:
        if dim is None:
            return x
        shape = list(x.shape)
        shape[dim] *= 2
        return jax.typeof(x).update(shape=tuple(shape))

    params, batch, *others = arguments
    leaves, structure = jax.tree.flatten(batch)
    batch = jax.tree.unflatten(structure, map(double, leaves, sample_dims))
    try:
        doubled = trace_call(function, params, batch, *others)
    except Exception:  # The user's code may refuse another size in any way.
        return None
    try:
        return analyze_totals(jaxpr, doubled.jaxpr)
    except DifferentProgramsError:
        return None


class _Cutter:
    """Selects the results that have a formula, and builds their terms."""

    def __init__(
        self, program: InlinedJaxpr, analysis: RoleAnalysis, num_weights: int, fixed_count: Any
    ) -> None:
        self._fixed_count = None if fixed_count is None else float(fixed_count)
        self._equations, self._get_role = program.equations, analysis.get_role
        self._from_weights = find_dependents(program.equations, program.inputs[:num_weights])
        self._derivations = [x for x in program.equations if any(map(self._is_derived, x.outvars))]

    def select(self, metrics: Mapping[str, Var]) -> dict[str, Var]:
        """Returns the metrics that keep their meaning for all examples together.

        A loss is left out if it grows with the batch, or compares the model's outputs with their
        statistics, since its value for one batch is what training sees. So are its sums.
        """
        selected = {name: x for name, x in metrics.items() if _has_formula(x, self._get_role(x))}
        loss = metrics["loss"]
        compares_outputs = not self._from_weights.isdisjoint(self.find_fed_totals(loss))
        if self._get_role(loss).exponent == 0 and not compares_outputs:
            return selected
        upstream = set(collect_outputs(find_needed_equations(self._equations, [loss])))
        for name, variable in list(selected.items()):
            is_sum = self._get_role(variable).exponent != 0 and is_float(variable.aval)
            if variable is loss or (is_sum and variable in upstream):
                del selected[name]
        return selected

    def find_fed_totals(self, result: Var) -> list[Var]:
        """Returns the totals that are applied to each example on the way to the result."""
        equations = filter(self._get_role(result).feedback.__contains__, self._equations)
        operands = (x for equation in equations for x in equation.invars if isinstance(x, Var))
        return list(dict.fromkeys(x for x in operands if self._get_role(x).is_total))

    def get_terms(self, result: Var, values: Environment) -> Terms:
        """Returns the terms of a result, given the values of all variables."""
        equations = []
        sizes: dict[Var, Literal] = {}
        for equation in find_needed_equations(self._derivations, [result]):
            operands: list[Atom] = []
            for atom in equation.invars:
                if isinstance(atom, Literal) and self._get_role(atom).is_total:
                    sizes[variable := Var(atom.aval)] = atom
                    atom = variable
                operands.append(atom)
            equations.append(equation.replace(invars=operands))
        inputs = collect_inputs(equations, [result])
        sources = [sizes.get(x, x) for x in inputs]
        roles = list(map(self._get_role, sources))
        formula = Formula(
            kinds=tuple(role.kind for role in roles),
            outline=_write_outline(inputs, equations),
            size_laws=tuple(map(_get_size_law, roles)),
            weights=tuple(self._fixed_count or role.num_examples for role in roles),
            inputs=inputs,
            equations=equations,
            output=result,
        )
        feedback = [self.get_terms(x, values) for x in self.find_fed_totals(result)]
        return Terms(formula, read_values(values, sources), feedback)

    def _is_derived(self, variable: Var) -> bool:
        return self._get_role(variable).kind is RoleKind.DERIVED


def _has_formula(variable: Var, role: Role) -> bool:
    """Checks for a constant, a count, or a result that does not grow with the number of examples.

    A sum that is divided by a fixed number is usually meant as the mean of a full batch.
    """
    if role.kind in CONSTANT_KINDS:
        return True
    is_count = not is_float(variable.aval) or (role.kind is RoleKind.SUM and not role.is_scaled)
    return role.is_total and (role.exponent == 0 or is_count)


def _get_size_law(role: Role) -> tuple[float, int] | None:
    return (role.exponent, role.offset) if role.kind is RoleKind.SIZE else None


def _write_outline(inputs: Sequence[Var], equations: Sequence[JaxprEqn]) -> str:
    numbers = {x: number for number, x in enumerate(inputs)}
    lines = [str([get_shape(x) for x in inputs])]
    for equation in equations:
        operands = [repr(x.val) if isinstance(x, Literal) else numbers[x] for x in equation.invars]
        lines.append(f"{equation.primitive.name} {operands} {_get_host_params(equation)}")
        for variable in equation.outvars:
            numbers[variable] = len(numbers)
    return "\n".join(lines)


def _get_host_params(equation: JaxprEqn) -> dict[str, Any]:
    """Returns an equation's parameters for one device, and for widened types."""
    params = dict(equation.params)
    for name in params.keys() & _SHARDING_PARAMS:
        params[name] = None
    for name in params.keys() & {"new_dtype", "preferred_element_type", "out_dtype"}:
        params[name] = params[name] and _widen(params[name])
    return params


def _bind_wide(equation: JaxprEqn, operands: list[Any]) -> list[Any]:
    if get_op_kind(equation) is OpKind.ANNOTATION:
        return operands
    dtypes = list(map(get_dtype, equation.invars))
    if not get_bodies(equation):  # Bodies keep the types of their trace.
        dtypes = list(map(_widen, dtypes))
    return bind(equation, list(map(jnp.asarray, operands, dtypes)), _get_host_params(equation))


def _widen(dtype: Any) -> Any:
    """Returns int64 for integers, and at least float32 for floats."""
    if jnp.issubdtype(dtype, jnp.integer):
        return jnp.dtype("int64")
    is_narrow = jnp.issubdtype(dtype, jnp.floating) and jnp.dtype(dtype).itemsize < 4
    return jnp.dtype("float32") if is_narrow else dtype
