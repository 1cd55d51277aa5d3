"""Chooses a proof for each equation, starting from the rows of some arrays.

Rows spread forward to what is computed from them, and backward to what is combined with them:
masks, row numbers, random bits, the first state of an RNN. A poor choice costs memory but changes
no value, because an array is made whole wherever two proofs disagree about its form.
"""

from collections.abc import Callable, Mapping, Sequence

from jax.extend.core import JaxprEqn, Literal, Var

from jdml.tracing.flow import reached_from
from jdml.tracing.primitives import CONTROL_FLOW, Kind, has_effects, kind_of, name_of
from jdml.tracing.rows.forms import PartForm, PartForms, Partial, Proof, Rows, atoms_of, proof_of
from jdml.tracing.rows.linear import proof_for_terms
from jdml.tracing.rows.numbers import Numbers
from jdml.tracing.rows.rules import proofs_for
from jdml.tracing.walk import Atom


class Unproved(Exception):
    """A body cannot be computed in parts; its arguments are the equations down to the cause."""


class Labels:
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
        given: Mapping[Var, PartForm],
        count: int,
        numbers: Numbers,
        enter: Callable[["Labels", JaxprEqn, PartForms], Proof],
    ) -> None:
        self.equations, self.count, self.numbers, self.enter = equations, count, numbers, enter
        self.proofs: dict[JaxprEqn, Proof] = {}
        self.rows = {x: form for x, form in given.items() if isinstance(form, Rows)}
        self.causes: dict[JaxprEqn, tuple[JaxprEqn, ...]] = {}
        self._made = dict(given)
        self._from_rows = reached_from(equations, self.rows)
        self._tried: dict[JaxprEqn, PartForms] = {}

    def form_of(self, atom: Atom) -> PartForm:
        """The form in which an array is given or computed."""
        return None if isinstance(atom, Literal) else self._made.get(atom)

    def spread(self, wanted: Mapping[Var, Rows]) -> None:
        """Proves all that the given rows, and these further ones, lead to."""
        self.rows = dict(wanted) | self.rows
        before = -1
        while before < len(self.rows):
            before = len(self.rows)
            for equation in (*self.equations, *reversed(self.equations)):
                self._visit(equation)

    def carry_sums(self, may_carry: Callable[[JaxprEqn, Atom], bool] = lambda *_: True) -> None:
        """Lets equations take terms where they are linear and ``may_carry(equation, operand)``."""
        for equation in self.equations:
            sums = [
                position
                for position, x in enumerate(equation.invars)
                if self.form_of(x) is Partial.SUM and may_carry(equation, x)
            ]
            old = self.proofs.get(equation)
            if not (sums := [i for i in sums if old is None or old.operands[i] is None]):
                continue
            if _has_several_forms(equation):
                forms: list[PartForm] = [None] * len(atoms_of(equation))
                if old is not None:
                    forms = [
                        *old.operands,
                        *(x if isinstance(x, Rows) else None for x in old.results),
                    ]
                hints = tuple(Partial.SUM if i in sums else x for i, x in enumerate(forms))
                self._note(equation, self._with_forms(equation, hints))
            elif old is None:
                self._note(equation, proof_for_terms(equation, sums))

    def _visit(self, equation: JaxprEqn) -> None:
        old = self.proofs.get(equation)
        if old is not None and not _has_several_forms(equation):
            return
        atoms = atoms_of(equation)
        hints: PartForms = tuple(
            None if isinstance(x, Literal) else self.rows.get(x) for x in atoms
        )
        if not any(hints) or self._tried.get(equation) == hints:
            return
        self._tried[equation] = hints
        # An operand that comes from the given rows must keep them: whole, it would be large.
        firm = tuple(
            hint if hint and i < len(equation.invars) and atoms[i] in self._from_rows else None
            for i, hint in enumerate(hints)
        )
        if not _has_several_forms(equation):
            self._note(equation, self._with_one_dim(equation, hints, firm))
        elif old is None:
            proof = self._with_forms(equation, hints)
            if proof is None and any(firm) and firm != hints:
                proof = self._with_forms(equation, firm)
            self._note(equation, proof)
        else:
            forms = (*old.operands, *old.results)
            more = tuple(x or hint for x, hint in zip(forms, hints, strict=True))
            if more != forms:
                self._note(equation, self._with_forms(equation, more))

    def _with_one_dim(self, equation: JaxprEqn, hints: PartForms, firm: PartForms) -> Proof | None:
        for position, rows in enumerate(firm if any(firm) else hints):
            if isinstance(rows, Rows):
                for proof in proofs_for(equation, position, rows, self.count, self.numbers):
                    if all(x in (None, y) for x, y in zip(firm, proof.operands, strict=False)):
                        return proof
        return None

    def _with_forms(self, equation: JaxprEqn, hints: PartForms) -> Proof | None:
        if has_effects(equation):
            return None
        if kind_of(equation) is Kind.ANNOTATION:
            size = len(equation.invars)
            forms = [x or y for x, y in zip(hints[:size], hints[size:], strict=True)]
            # A high-level primitive stores the types of its operands, and only names them.
            is_plain = name_of(equation) == equation.primitive.name
            return proof_of(equation, forms * 2, None if is_plain else lambda _, xs: xs)
        try:
            return self.enter(self, equation, hints)
        except Unproved as error:
            self.causes.setdefault(equation, error.args)
            return None

    def _note(self, equation: JaxprEqn, proof: Proof | None) -> None:
        if proof is None:
            return
        self.proofs[equation] = proof
        self._made.update(zip(equation.outvars, proof.results, strict=True))
        for x, form in zip(atoms_of(equation), (*proof.operands, *proof.results), strict=True):
            if isinstance(form, Rows) and not isinstance(x, Literal):
                self.rows.setdefault(x, form)


def _has_several_forms(equation: JaxprEqn) -> bool:
    """Whether the form of one operand leaves those of others open."""
    kinds = (*CONTROL_FLOW, Kind.ANNOTATION)
    return kind_of(equation) in kinds or name_of(equation) == "custom_linear_solve"
