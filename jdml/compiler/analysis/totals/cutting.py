"""Cuts a loss into the terms that each batch computes, and a formula for each result."""

import dataclasses
import functools
import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn, Literal, Var

from jdml._typing import PyTree
from jdml.compiler.analysis.batch_splitting.analysis import SplitAnalysis
from jdml.compiler.analysis.batch_splitting.control_flow import split_control_flow
from jdml.compiler.analysis.batch_splitting.forms import SplitDim
from jdml.compiler.analysis.batch_splitting.index_evaluator import IndexEvaluator
from jdml.compiler.analysis.totals import analysis, roles
from jdml.compiler.analysis.totals.formulas import Formula
from jdml.compiler.analysis.totals.roles import Role, RoleKind
from jdml.sharding.batches.counts import split_count, with_count
from jdml.sharding.paths import leaves_with_paths
from jdml.tracing import dataflow
from jdml.tracing.call import TracedCall, trace_call
from jdml.tracing.inlining import InlinedJaxpr
from jdml.tracing.interpret import bind, read_values, run_equations
from jdml.tracing.primitives import OpKind, get_op_kind
from jdml.tracing.walk import Atom, get_dtype, get_shape, get_size, is_float, walk_bodies

Loss = Callable[..., tuple[PyTree, PyTree]]

FedTotals = Mapping[str, Any]
"""The totals of all batches that a second pass applies to the examples, by name."""

_IN_FORMULA = (RoleKind.DERIVED, RoleKind.MIXED, RoleKind.POSITIONS)


class Terms(NamedTuple):
    """One batch's contribution to a result: its totals, its examples' values and constants."""

    formula: Formula
    values: list[Any]


class BatchResults(NamedTuple):
    """The results of a loss for one batch.

    Attributes:
      metrics: The batch's own loss and metrics.
      terms: The batch's contribution to each metric that has a formula, by name.
      count: The count of ``with_count``, or None.
      loss: Traces the loss for other numbers of such examples.
    """

    metrics: dict[str, PyTree]
    terms: dict[str, Terms]
    count: Any
    loss: ResizableLoss


def call_with_terms(
    function: Loss, *arguments: PyTree, sample_dims: Sequence[int | None], fed_totals: FedTotals
) -> tuple[BatchResults, PyTree]:
    """Calls a function that returns ``(metrics, aux)``, and adds the terms of its metrics.

    Args:
      function: Its metrics include ``"loss"``, and may have a count.
      *arguments: Its arguments, ``(params, batch, *others)``.
      sample_dims: The batch dim of each leaf of the batch, or None for a leaf without one.
      fed_totals: Empty in the first pass. The second returns only the terms that need them.
    """

    def with_arrays(*arguments: PyTree) -> tuple[PyTree, PyTree]:
        metrics, aux = function(*arguments)
        metrics, count = split_count(metrics)
        metrics = jax.tree.map(_as_traced_array, metrics)
        return metrics if count is None else with_count(metrics, count), aux

    loss = ResizableLoss(with_arrays, arguments, sample_dims)
    traced = trace_call(with_arrays, *arguments)
    terms: dict[str, Terms] = {}
    if (cut := loss.cut(traced, loss.sizes)) is None:
        metrics, aux = function(*arguments)
    else:
        outputs, terms = cut.run(traced.inputs, fed_totals)
        metrics, aux = traced.rebuild(outputs)
    metrics, count = split_count(metrics)
    return BatchResults(metrics, terms, count, loss), aux


def _as_traced_array(metric: Any) -> jax.Array:
    """Puts a Python number, such as ``len(batch)``, into the jaxpr."""
    return metric if isinstance(metric, jax.core.Tracer) else jnp.array(metric, copy=True)


@jax.tree_util.register_static
class ResizableLoss:
    """Traces a loss for any number of examples. The arguments are as in ``call_with_terms``.

    Attributes:
      sizes: The number of examples in each leaf of the given batch that has a batch dim.
      example_shapes: The other dims of these leaves.
      cut_for: Returns the cut for other ``sizes``, or None if the loss refuses them.
    """

    def __init__(self, function: Loss, arguments: PyTree, dims: Sequence[int | None]) -> None:
        self._function = function
        self._mesh = jax.sharding.get_abstract_mesh()
        leaves, self._structure = jax.tree.flatten(arguments)
        self._leaves = [jax.typeof(x) if isinstance(x, jax.Array) else x for x in leaves]
        self._batch_dims = dict(enumerate(dims, len(jax.tree.leaves(arguments[0]))))
        self._dims = {index: dim for index, dim in self._batch_dims.items() if dim is not None}
        shapes = [list(leaves[index].shape) for index in self._dims]
        self.sizes = tuple(map(list.pop, shapes, self._dims.values()))
        self.example_shapes = tuple(map(tuple, shapes))
        self.cut_for = functools.lru_cache(4)(lambda sizes: self.cut(self._trace(sizes), sizes))

    def cut(self, traced: TracedCall | None, sizes: Sequence[int]) -> Cut | None:
        """Cuts a trace for these sizes; returns None if the loss is written for one size."""
        doubled = self._trace([2 * size for size in sizes])
        if traced is None or doubled is None:
            return None
        indices = [index for index, is_input in enumerate(traced.is_input) if is_input]
        try:
            return Cut(traced, doubled, list(map(self._get_role, indices)))
        except analysis.DifferentProgramsError:
            return None

    def _get_role(self, index: int) -> Role:
        """Integers may be indices into their batch if it is a graph, or a number of valid rows."""
        if index not in self._batch_dims:
            return roles.CONSTANT
        is_integer = jnp.issubdtype(jnp.result_type(self._leaves[index]), jnp.integer)
        if index not in self._dims:
            return roles.LOCAL if is_integer else roles.CONSTANT
        return roles.LOCAL if is_integer and len(set(self.sizes)) > 1 else roles.EXAMPLES

    def _trace(self, sizes: Sequence[int]) -> TracedCall | None:
        leaves = list(self._leaves)
        try:
            for (index, dim), size in zip(self._dims.items(), sizes, strict=True):
                shape = list(leaves[index].shape)
                shape[dim] = size
                leaves[index] = leaves[index].update(shape=tuple(shape))
            with jax.sharding.use_abstract_mesh(self._mesh):
                return trace_call(self._function, *jax.tree.unflatten(self._structure, leaves))
        except Exception:  # The user's code may refuse another size in any way.
            return None


class Cut:
    """The formulas of one trace. ``inputs`` has the roles of its inputs.

    Attributes:
      terms: For each metric that has a formula, and each total in its feedback, by name, the
        terms as variables and literals.
    """

    def __init__(self, traced: TracedCall, doubled: TracedCall, inputs: Sequence[Role]) -> None:
        self._program, first, second = analysis.analyze_totals(traced.jaxpr, doubled.jaxpr, inputs)
        self._analysis, self._feedback = first, second.feedback
        self._equations, self._get_role = self._program.equations, first.get_role
        metrics, count = split_count(traced.rebuild(self._program.outputs)[0])
        one_pass, two_passes = (_Cutter(self._program, x, count) for x in (first, second))
        self.terms: dict[str, Terms] = {}
        for name, result in leaves_with_paths(metrics):
            if self._is_for_one_batch(result, metrics["loss"]):
                continue
            if with_feedback := two_passes.cut_with_feedback(name, result):
                self.terms |= with_feedback
            elif terms := one_pass.cut(result):
                self.terms[name] = terms

    def run(self, inputs: Sequence[Any], fed: FedTotals) -> tuple[list[Any], dict[str, Terms]]:
        """Returns the outputs of the trace, and the values of the terms."""
        replacements = {self.terms[x].formula.output: fed[x] for x in fed if x in self.terms}

        def feed_back(equation: JaxprEqn, operands: list[Any]) -> list[Any] | None:
            if equation not in self._feedback:
                return None
            for index, atom in enumerate(equation.invars):
                if isinstance(atom, Var) and atom in replacements:
                    operands[index] = replacements[atom]
            return bind(equation, operands)

        values = self._program.constants | dict(zip(self._program.inputs, inputs, strict=True))
        run_equations(self._equations, values, feed_back)
        terms = {}
        for name, (formula, atoms) in self.terms.items():
            if not fed or (formula.feedback and all(x in fed for x in formula.feedback)):
                terms[name] = Terms(formula, read_values(values, atoms))
        return read_values(values, self._program.outputs), terms

    def count_runs(self, term: Var) -> int:
        """Returns how many times a flattened term runs from the first example to the last."""
        dim = self._analysis.get_growing_dims(term)[0]
        shape, form = get_shape(term), self._splits.get_form(term)
        if not isinstance(form, SplitDim) or form.dim != dim:
            return math.prod(shape[:dim])
        # The dim may hold several views of the examples, one after another.
        return math.prod(shape[: dim + 1]) // (self._splits.num_chunks * form.stride)

    @functools.cached_property
    def _splits(self) -> SplitAnalysis:
        """Follows each example through the program, as a chunk of its own."""
        forms, sizes = {}, []
        for leaf in self._program.inputs:
            for dim in self._analysis.get_growing_dims(leaf):
                forms[leaf] = SplitDim(dim)
                sizes.append(get_shape(leaf)[dim])
        evaluator = IndexEvaluator((), {})
        splits = SplitAnalysis(self._equations, forms, sizes[0], evaluator, split_control_flow)
        if len(set(sizes)) == 1:
            splits.propagate({})
        return splits

    def _is_for_one_batch(self, result: Var, loss: Var) -> bool:
        """Checks whether a result is meant for one batch, and is therefore averaged.

        That holds for a loss that is a sum, since its value for one batch is what training sees,
        and for its summands. A sum that is divided by a fixed number is the mean of a full batch.
        """
        role = self._get_role(result)
        if not role.is_sum or not is_float(result.aval):
            return False
        in_loss = dataflow.collect_outputs(dataflow.find_needed_equations(self._equations, [loss]))
        return role.is_scaled or (self._get_role(loss).is_sum and result in in_loss)


class _Cutter:
    """Finds the terms of results, for one analysis. ``count`` is that of ``with_count``."""

    def __init__(self, program: InlinedJaxpr, found: analysis.RoleAnalysis, count: Any) -> None:
        self._program, self._analysis = program, found
        self._equations, self._get_role = program.equations, found.get_role
        # A count that follows from the shapes says how to weigh the means of other lengths.
        self._fixed_count = None if count is None or isinstance(count, Var) else float(count)

    def cut_with_feedback(self, name: str, result: Var) -> dict[str, Terms]:
        """Returns the terms of a result and its feedback, if it then keeps no examples."""
        totals = self._find_feedback(result)
        if not totals or any(map(self._find_feedback, totals)):
            return {}
        cuts = [terms for x in (result, *totals) if (terms := self.cut(x))]
        if len(cuts) <= len(totals) or RoleKind.EXAMPLES in cuts[0].formula.kinds:
            return {}
        feedback = {f"{name} (total {number})": terms for number, terms in enumerate(cuts[1:])}
        formula = dataclasses.replace(cuts[0].formula, feedback=tuple(feedback))
        return {name: Terms(formula, cuts[0].values), **feedback}

    def _find_feedback(self, result: Var) -> list[Var]:
        equations = dataflow.find_needed_equations(self._equations, [result])
        return [x for equation in equations for x in self._analysis.feedback.get(equation, ())]

    def cut(self, result: Var) -> Terms | None:
        """Returns the terms of a result; None if its formula would need a mesh or a key."""
        if self._get_role(result) == roles.LOCAL or self._analysis.grows(result):
            return None
        if self._get_role(result).kind is RoleKind.MIXED:
            equations = dataflow.find_needed_equations(self._equations, [result], self._sources)
            read = dataflow.collect_inputs(equations, [result])
            terms = {x: x for x in self._sources if x in read}
            constants = {x: self._program.constants[x] for x in read if x not in terms}
            sources = tuple(f"{self._sources[x]} {get_dtype(x)}" for x in terms)
        else:
            equations, terms = self._cut_at_totals(result)
            constants, sources = {}, None
        nested = [inner for equation in equations for inner in walk_bodies(equation)]
        has_key = any(jnp.issubdtype(get_dtype(x), jax.dtypes.prng_key) for x in terms)
        if has_key or any(map(roles.needs_mesh, equations + nested)):
            return None
        atoms = list(terms.values())
        kinds = tuple(self._get_kind(x, equations) for x in atoms)
        weights = tuple(self._fixed_count or self._get_role(x).num_examples for x in atoms)
        formula = Formula(kinds, weights, sources, list(terms), constants, equations, result)
        return Terms(formula, atoms)

    def _cut_at_totals(self, result: Var) -> tuple[list[JaxprEqn], dict[Var, Any]]:
        """Returns equations for any number of examples, and the term for each of their inputs."""
        variables = dataflow.collect_outputs(self._equations)
        known = [x for x in variables if self._get_role(x).kind is not RoleKind.DERIVED]
        equations = []
        sizes: dict[Var, Literal] = {}
        for equation in dataflow.find_needed_equations(self._equations, [result], known):
            operands: list[Atom] = []
            for atom in equation.invars:
                if isinstance(atom, Literal) and self._get_role(atom).is_size:
                    sizes[variable := Var(atom.aval)] = atom
                    atom = variable
                operands.append(atom)
            equations.append(equation.replace(invars=operands))
        return equations, {x: sizes.get(x, x) for x in dataflow.collect_inputs(equations, [result])}

    def _get_kind(self, term: Atom, equations: Sequence[JaxprEqn]) -> RoleKind:
        """Returns how a term of these equations is combined. An auxiliary loss is averaged."""
        if self._analysis.grows(term):
            return RoleKind.EXAMPLES
        uses = {x.primitive.name for x in equations if term in x.invars}
        is_summand = is_float(term.aval) and uses <= {"add", "sub"}
        kind = self._get_role(term).kind
        return RoleKind.CONSTANT if kind is RoleKind.LOCAL and not is_summand else kind

    @functools.cached_property
    def _sources(self) -> dict[Var, str]:
        """The arrays that one batch can compute, in program order, with their operations."""
        from_inputs = dataflow.find_dependents(self._equations, self._program.inputs)
        sources = {x: f"input {number}" for number, x in enumerate(self._program.inputs)}
        for equation in self._equations:
            # A formula rearranges its terms itself, because JAX omits much of that for one example.
            is_rearrangement = get_op_kind(equation) is OpKind.REARRANGE
            for result in filter(from_inputs.__contains__, equation.outvars):
                shrinks = any(get_size(x) > get_size(result) for x in equation.invars)
                is_known = self._get_role(result).kind not in _IN_FORMULA
                if is_known and (shrinks or not is_rearrangement):
                    sources[result] = equation.primitive.name
        return sources
