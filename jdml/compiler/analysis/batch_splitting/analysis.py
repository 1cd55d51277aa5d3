"""Chooses how to compute each equation of a jaxpr in chunks of the batch.

Much like shardings, split dims propagate from the inputs both forward and backward, to masks,
indices, random bits or the initial state of an RNN::

    h = x @ w      # x is given as SplitDim(0), so h is SplitDim(0); w stays None
    y = h * mask   # y is SplitDim(0), and so is mask, by backward propagation
    s = y.sum()    # PartialReduction.SUM

An unknown primitive gets no split. A poor choice costs memory but never changes a value, because
the full array is assembled wherever two equations disagree about its form.
"""

from collections.abc import Callable, Hashable, Mapping, Sequence

from jax.extend.core import JaxprEqn, Literal, Var

from jdml.compiler.analysis.batch_splitting.forms import (
    ChunkForm,
    ChunkForms,
    EquationSplit,
    PartialReduction,
    SplitDim,
    get_atoms,
    make_split,
)
from jdml.compiler.analysis.batch_splitting.index_evaluator import IndexEvaluator
from jdml.compiler.analysis.batch_splitting.rules import find_splits
from jdml.tracing.dataflow import find_dependents
from jdml.tracing.linearity import find_linear_operands
from jdml.tracing.primitives import (
    CONTROL_FLOW,
    OpKind,
    get_op_kind,
    get_primitive_name,
    has_effects,
)
from jdml.tracing.walk import Atom


class CannotSplitError(Exception):
    """Raised when a nested jaxpr cannot be computed in chunks.

    ``args`` is the path of nested equations that leads to the cause, if it is known.
    """


class SplitAnalysis:
    """The splits chosen for the equations of one jaxpr. Call :meth:`propagate` to find them.

    Args:
      equations: The equations, in program order.
      input_forms: The forms of the arguments that are only available in chunks.
      num_chunks: The number of chunks.
      index_evaluator: Evaluates the indices of gathers and scatters at trace time.
      split_bodies: A function ``(analysis, equation, hints)`` that splits an equation with nested
        jaxprs, or raises ``CannotSplitError``. ``hints`` has the forms known so far for the
        operands and results.

    Attributes:
      splits: The split of each equation that has one.
      split_dims: For each variable, the first ``SplitDim`` that was requested for it.
      failure_paths: For an equation whose nested jaxprs could not be split, the path to the cause.
      shared_splits: A cache in which ``split_bodies`` keeps the splits that suit several equations.
    """

    def __init__(
        self,
        equations: Sequence[JaxprEqn],
        input_forms: Mapping[Var, ChunkForm],
        num_chunks: int,
        index_evaluator: IndexEvaluator,
        split_bodies: Callable[[SplitAnalysis, JaxprEqn, ChunkForms], EquationSplit],
    ) -> None:
        self.equations = equations
        self.num_chunks = num_chunks
        self.index_evaluator = index_evaluator
        self.split_bodies = split_bodies
        self.splits: dict[JaxprEqn, EquationSplit] = {}
        self.split_dims = {x: form for x, form in input_forms.items() if isinstance(form, SplitDim)}
        self.failure_paths: dict[JaxprEqn, tuple[JaxprEqn, ...]] = {}
        self.shared_splits: dict[Hashable, EquationSplit] = {}
        # The form in which each variable is produced. `split_dims` also has the forms that
        # consumers request, so the two may disagree.
        self._forms = dict(input_forms)
        self._from_split_inputs = find_dependents(equations, self.split_dims)
        self._compound = set(filter(_is_compound, equations))
        # The hints at each equation's last visit, to avoid repeating the same attempt.
        self._last_hints: dict[JaxprEqn, ChunkForms] = {}

    def get_form(self, atom: Atom) -> ChunkForm:
        """Returns the form in which an array is passed in or computed."""
        return None if isinstance(atom, Literal) else self._forms.get(atom)

    def propagate(self, wanted: Mapping[Var, SplitDim]) -> None:
        """Propagates the known split dims, plus those in ``wanted``, to a fixed point."""
        self.split_dims = dict(wanted) | self.split_dims
        previous_size = -1
        pending = self.equations
        while previous_size < len(self.split_dims):
            previous_size = len(self.split_dims)
            for direction in (1, -1):
                # A simple equation keeps its first split.
                pending = [x for x in pending if x not in self.splits or x in self._compound]
                for equation in pending[::direction]:
                    self._visit(equation)

    def propagate_partial_sums(
        self, is_allowed: Callable[[JaxprEqn, Atom], bool] = lambda *_: True
    ) -> None:
        """Lets linear equations operate on partial sums, which postpones the summation.

        ``is_allowed(equation, operand)`` can restrict where this happens.
        """
        for equation in self.equations:
            sum_positions = [
                position
                for position, x in enumerate(equation.invars)
                if self.get_form(x) is PartialReduction.SUM and is_allowed(equation, x)
            ]
            current = self.splits.get(equation)
            # Keep only the operands that the equation would otherwise need in full.
            sum_positions = [
                i for i in sum_positions if current is None or current.operands[i] is None
            ]
            if not sum_positions:
                continue
            if equation in self._compound:
                forms: list[ChunkForm] = [None] * len(get_atoms(equation))
                if current is not None:
                    forms = [
                        *current.operands,
                        *(x if isinstance(x, SplitDim) else None for x in current.results),
                    ]
                hints = tuple(
                    PartialReduction.SUM if i in sum_positions else x for i, x in enumerate(forms)
                )
                self._record(equation, self._split_compound_equation(equation, hints))
            elif current is None:
                self._record(equation, _split_over_partial_sums(equation, sum_positions))

    def _visit(self, equation: JaxprEqn) -> None:
        """Finds or extends the split of an equation, given the split dims known so far.

        The *hints* are those split dims, one or None for each operand and then each result. A
        compound equation (see ``_is_compound``) is tried with all hints, then with only the
        required ones, and is extended as new hints arrive.
        """
        atoms = get_atoms(equation)
        hints = tuple([None if isinstance(x, Literal) else self.split_dims.get(x) for x in atoms])
        if not any(hints) or self._last_hints.get(equation) == hints:
            return
        self._last_hints[equation] = hints
        # An operand that depends on the split inputs must stay split, because the full array would
        # be large. The other hints are optional.
        required = tuple(
            hint
            if hint and i < len(equation.invars) and atoms[i] in self._from_split_inputs
            else None
            for i, hint in enumerate(hints)
        )
        current = self.splits.get(equation)
        if equation not in self._compound:
            self._record(equation, self._split_simple_equation(equation, hints, required))
        elif current is None:
            split = self._split_compound_equation(equation, hints)
            if split is None and any(required) and required != hints:
                split = self._split_compound_equation(equation, required)
            self._record(equation, split)
        else:
            forms = (*current.operands, *current.results)
            extended = tuple(x or hint for x, hint in zip(forms, hints, strict=True))
            if extended != forms:
                self._record(equation, self._split_compound_equation(equation, extended))

    def _split_simple_equation(
        self, equation: JaxprEqn, hints: ChunkForms, required: ChunkForms
    ) -> EquationSplit | None:
        """Returns the first split that follows a hint and has all ``required`` forms, or None."""
        for position, split_dim in enumerate(required if any(required) else hints):
            if isinstance(split_dim, SplitDim):
                candidates = find_splits(
                    equation, position, split_dim, self.num_chunks, self.index_evaluator
                )
                for split in candidates:
                    if all(x in (None, y) for x, y in zip(required, split.operands, strict=False)):
                        return split
        return None

    def _split_compound_equation(
        self, equation: JaxprEqn, hints: ChunkForms
    ) -> EquationSplit | None:
        """Returns the split of an annotation or an equation with nested jaxprs, or None."""
        if has_effects(equation):
            return None
        if get_op_kind(equation) is OpKind.ANNOTATION:
            size = len(equation.invars)
            forms = [x or y for x, y in zip(hints[:size], hints[size:], strict=True)]
            # A high-level (hijax) primitive stores its operand types, so it cannot be bound to a
            # chunk. Such an annotation only names its operands, so it is dropped.
            is_plain = get_primitive_name(equation) == equation.primitive.name
            return make_split(equation, forms * 2, None if is_plain else lambda _, xs: xs)
        try:
            return self.split_bodies(self, equation, hints)
        except CannotSplitError as error:
            self.failure_paths.setdefault(equation, error.args)
            return None

    def _record(self, equation: JaxprEqn, split: EquationSplit | None) -> None:
        if split is None:
            return
        self.splits[equation] = split
        self._forms.update(zip(equation.outvars, split.results, strict=True))
        for x, form in zip(get_atoms(equation), (*split.operands, *split.results), strict=True):
            if isinstance(form, SplitDim) and not isinstance(x, Literal):
                self.split_dims.setdefault(x, form)


def _split_over_partial_sums(
    equation: JaxprEqn, sum_positions: Sequence[int]
) -> EquationSplit | None:
    """Returns a split that applies the equation to each chunk's partial sums, or None."""
    if not (linear := find_linear_operands(equation, sum_positions)):
        return None
    operands = [PartialReduction.SUM if i in linear else None for i in range(len(equation.invars))]
    return make_split(equation, [*operands, *[PartialReduction.SUM] * len(equation.outvars)])


def _is_compound(equation: JaxprEqn) -> bool:
    """Checks whether the equation's operands can have independent forms, as for a call."""
    kinds = (*CONTROL_FLOW, OpKind.ANNOTATION)
    return get_op_kind(equation) in kinds or get_primitive_name(equation) == "custom_linear_solve"
