"""Chooses a proof for each equation, starting from the rows of some arrays.

Rows spread forward to what is computed from them, and backward to what is combined with them:
masks, row numbers, random bits, the first state of an RNN. A poor choice costs memory but changes
no value, because an array is made whole wherever two proofs disagree about its form.
"""

from collections.abc import Callable, Mapping, Sequence

from jax.extend.core import JaxprEqn, Literal, Var

from jdml.tracing.batch_splitting.forms import (
    ChunkForm,
    ChunkForms,
    EquationSplit,
    PartialReduction,
    SplitDim,
    get_atoms,
    make_split,
)
from jdml.tracing.batch_splitting.index_evaluator import IndexEvaluator
from jdml.tracing.batch_splitting.linear import split_over_partial_sums
from jdml.tracing.batch_splitting.rules import find_splits
from jdml.tracing.dataflow import find_dependents
from jdml.tracing.primitives import CONTROL_FLOW, OpKind, get_op_kind, has_effects, name_of
from jdml.tracing.walk import Atom


class CannotSplitError(Exception):
    """A body cannot be computed in parts; its arguments are the equations down to the cause."""


class SplitAnalysis:
    """The proofs of the equations of one jaxpr.

    Args:
      equations: The equations.
      given: The forms of the arguments that only exist in parts.
      count: The number of parts.
      numbers: What is known of indices.
      enter: ``enter(labels, equation, forms)`` proves an equation with bodies, given the forms of
        some operands and results, or raises ``Unproved``.

    Attributes:
      proofs: By equation.
      rows: The first rows that a proof has asked of each variable.
      causes: For an equation with bodies and no proof, the equations that lead to the cause.
    """

    def __init__(
        self,
        equations: Sequence[JaxprEqn],
        input_forms: Mapping[Var, ChunkForm],
        num_chunks: int,
        index_evaluator: IndexEvaluator,
        split_bodies: Callable[["SplitAnalysis", JaxprEqn, ChunkForms], EquationSplit],
    ) -> None:
        self.equations, self.num_chunks, self.index_evaluator, self.split_bodies = (
            equations,
            num_chunks,
            index_evaluator,
            split_bodies,
        )
        self.splits: dict[JaxprEqn, EquationSplit] = {}
        self.split_dims = {x: form for x, form in input_forms.items() if isinstance(form, SplitDim)}
        self.failure_paths: dict[JaxprEqn, tuple[JaxprEqn, ...]] = {}
        self._forms = dict(input_forms)
        self._from_split_inputs = find_dependents(equations, self.split_dims)
        self._last_hints: dict[JaxprEqn, ChunkForms] = {}

    def get_form(self, atom: Atom) -> ChunkForm:
        """The form in which an array is given or computed."""
        return None if isinstance(atom, Literal) else self._forms.get(atom)

    def propagate(self, wanted: Mapping[Var, SplitDim]) -> None:
        """Proves all that the given rows, and these further ones, lead to."""
        self.split_dims = dict(wanted) | self.split_dims
        before = -1
        while before < len(self.split_dims):
            before = len(self.split_dims)
            for equation in (*self.equations, *reversed(self.equations)):
                self._visit(equation)

    def propagate_partial_sums(
        self, is_allowed: Callable[[JaxprEqn, Atom], bool] = lambda *_: True
    ) -> None:
        """Lets equations take terms where they are linear and ``may_carry(equation, operand)``."""
        for equation in self.equations:
            sums = [
                position
                for position, x in enumerate(equation.invars)
                if self.get_form(x) is PartialReduction.SUM and is_allowed(equation, x)
            ]
            old = self.splits.get(equation)
            if not (sums := [i for i in sums if old is None or old.operands[i] is None]):
                continue
            if _is_compound(equation):
                forms: list[ChunkForm] = [None] * len(get_atoms(equation))
                if old is not None:
                    forms = [
                        *old.operands,
                        *(x if isinstance(x, SplitDim) else None for x in old.results),
                    ]
                hints = tuple(PartialReduction.SUM if i in sums else x for i, x in enumerate(forms))
                self._record(equation, self._split_compound_equation(equation, hints))
            elif old is None:
                self._record(equation, split_over_partial_sums(equation, sums))

    def _visit(self, equation: JaxprEqn) -> None:
        old = self.splits.get(equation)
        if old is not None and not _is_compound(equation):
            return
        atoms = get_atoms(equation)
        hints: ChunkForms = tuple(
            None if isinstance(x, Literal) else self.split_dims.get(x) for x in atoms
        )
        if not any(hints) or self._last_hints.get(equation) == hints:
            return
        self._last_hints[equation] = hints
        # An operand that comes from the given rows must keep them: whole, it would be large.
        firm = tuple(
            hint
            if hint and i < len(equation.invars) and atoms[i] in self._from_split_inputs
            else None
            for i, hint in enumerate(hints)
        )
        if not _is_compound(equation):
            self._record(equation, self._split_simple_equation(equation, hints, firm))
        elif old is None:
            proof = self._split_compound_equation(equation, hints)
            if proof is None and any(firm) and firm != hints:
                proof = self._split_compound_equation(equation, firm)
            self._record(equation, proof)
        else:
            forms = (*old.operands, *old.results)
            more = tuple(x or hint for x, hint in zip(forms, hints, strict=True))
            if more != forms:
                self._record(equation, self._split_compound_equation(equation, more))

    def _split_simple_equation(
        self, equation: JaxprEqn, hints: ChunkForms, required: ChunkForms
    ) -> EquationSplit | None:
        for position, rows in enumerate(required if any(required) else hints):
            if isinstance(rows, SplitDim):
                for proof in find_splits(
                    equation, position, rows, self.num_chunks, self.index_evaluator
                ):
                    if all(x in (None, y) for x, y in zip(required, proof.operands, strict=False)):
                        return proof
        return None

    def _split_compound_equation(
        self, equation: JaxprEqn, hints: ChunkForms
    ) -> EquationSplit | None:
        if has_effects(equation):
            return None
        if get_op_kind(equation) is OpKind.ANNOTATION:
            size = len(equation.invars)
            forms = [x or y for x, y in zip(hints[:size], hints[size:], strict=True)]
            # A high-level primitive stores the types of its operands, and only names them.
            is_plain = name_of(equation) == equation.primitive.name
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


def _is_compound(equation: JaxprEqn) -> bool:
    """Whether the form of one operand leaves those of others open."""
    kinds = (*CONTROL_FLOW, OpKind.ANNOTATION)
    return get_op_kind(equation) in kinds or name_of(equation) == "custom_linear_solve"
