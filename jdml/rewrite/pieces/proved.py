"""Proves a region for parts of its rows, and computes one part or several at once."""

from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import JaxprEqn

from jdml.rewrite.pieces.regions import Region
from jdml.tracing.flow import variables
from jdml.tracing.rows.derivatives import prove_with_derivatives
from jdml.tracing.rows.forms import PartForm, Partial, RowPart, Rows
from jdml.tracing.rows.labels import Labels
from jdml.tracing.rows.numbers import Numbers
from jdml.tracing.rows.program import PartProgram, operands_of
from jdml.tracing.rows.weight_rules import rules_in_parts
from jdml.tracing.walk import Atom

Arrays = list[Any]


class Proved:
    """The proofs of a region whose first array has ``count`` parts along a dim."""

    def __init__(self, region: Region, dim: int, count: int, numbers: Numbers) -> None:
        self.region, self.count = region, count
        given = {region.array: Rows(dim)}
        self.labels = Labels(region.usable, given, count, numbers, prove_with_derivatives)
        self.labels.spread({})

    def obstacle(self, equations: Sequence[JaxprEqn]) -> JaxprEqn | None:
        """The first of these equations that needs more of the region than its part, or None."""
        for equation in equations:
            proof = self.labels.proofs.get(equation)
            own = (x for x in operands_of(equation, proof) if self.labels.form_of(x[0]) != x[1])
            if proof is None or not self.region.made.isdisjoint(variables(x for x, _ in own)):
                return equation
            # Each part would apply such a rule to its own term of a gradient.
            if not all(rule.takes_samples for rule in rules_in_parts(equation, proof)):
                return equation
        return None


class Parts:
    """Computes parts of some arrays of a region, whose equations have no obstacle.

    Attributes:
      count: The number of parts.
      inputs: The variables that it reads; one that it needs in two forms is listed twice.
      input_forms, output_forms: What a part holds of each input and output.
    """

    def __init__(self, proved: Proved, outputs: Sequence[Atom]) -> None:
        region, labels, self.count = proved.region, proved.labels, proved.count
        self.output_forms = list(map(labels.form_of, outputs))
        wanted = list(zip(outputs, self.output_forms, strict=True))
        # A mask without a proof is computed whole, outside of the parts.
        self._program = PartProgram(
            region.usable, labels.proofs, wanted, lambda held: not isinstance(held[1], Partial)
        )
        self.inputs = [x for x, _ in self._program.inputs]
        self.input_forms = [form for _, form in self._program.inputs]
        assert region.made.isdisjoint(self.inputs)

    def split(self, arrays: Sequence[Any]) -> tuple[Arrays, Arrays]:
        """The inputs that all parts share; and the parts' numbers with their stacked rows."""
        pairs = list(zip(arrays, self.input_forms, strict=True))
        rows = [form.split(x, self.count) for x, form in pairs if isinstance(form, Rows)]
        numbers = jnp.arange(self.count, dtype=jnp.uint32)
        return [x for x, form in pairs if form is None], [numbers, *rows]

    def one(self, shared: Arrays, own: Arrays) -> Arrays:
        """The outputs of one part."""
        whole, rows = iter(shared), iter(own[1:])
        inputs = {(x, form): next(rows if form else whole) for x, form in self._program.inputs}
        return self._program.run(RowPart(own[0], self.count), inputs)

    def several(self, shared: Arrays, stacked: Arrays) -> Arrays:
        """The stacked outputs of any number of parts."""
        # With the parts beside their rows, the huge arrays need no transposition.
        before = [0, *(form.dim for form in self.input_forms if isinstance(form, Rows))]
        after = list(map(_dim_of, self.output_forms))
        moved = [jnp.moveaxis(x, 0, dim) for x, dim in zip(stacked, before, strict=True)]
        results = jax.vmap(self.one, (None, before), after)(shared, moved)
        return [jnp.moveaxis(x, dim, 0) for x, dim in zip(results, after, strict=True)]


def _dim_of(form: PartForm) -> int:
    return form.dim if isinstance(form, Rows) else 0
