"""The steps by which one part computes some arrays, each in a wanted form."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np
from jax.extend import source_info_util
from jax.extend.core import JaxprEqn, Literal, Var

from jdml.tracing.flow import made_by
from jdml.tracing.interpret import bind
from jdml.tracing.primitives import name_of
from jdml.tracing.rows.forms import PartForm, Partial, Proof, RowPart, Rows
from jdml.tracing.rows.linear import KEEP_ZEROS

Held = tuple[Any, PartForm]
"""A variable or a literal, in a form."""


class PartProgram:
    """Pulls the outputs through the equations: a proof asks for its operands in its own forms.

    What no proof gives in the form that is asked for is taken from the whole array.

    Args:
      equations: The equations that the program may use.
      proofs: Those of some equations.
      outputs: What it computes.
      is_input: Whether something that no proof gives is an input, instead of being computed.

    Attributes:
      steps: The equations, each with its proof, or with None to run on whole arrays.
      inputs: What the program needs.
    """

    def __init__(
        self,
        equations: Sequence[JaxprEqn],
        proofs: Mapping[JaxprEqn, Proof],
        outputs: Sequence[Held],
        is_input: Callable[[Held], bool],
    ) -> None:
        proved = {x for equation in proofs for x in results_of(equation, proofs[equation])}
        made = set(made_by(equations))
        wanted: set[Held] = set()
        inputs: dict[Held, None] = {}

        def want(x: Any, form: PartForm) -> None:
            if isinstance(x, Literal):
                return
            if (x, form) in proved:
                wanted.add((x, form))
            elif is_input((x, form)) or (form is None and x not in made):
                inputs[x, form] = None
            elif form is None:
                wanted.add((x, None))
            else:
                want(x, None)

        for output in outputs:
            want(*output)
        steps: list[tuple[JaxprEqn, Proof | None]] = []
        for equation in reversed(equations):
            for proof in (proofs[equation], None) if equation in proofs else (None,):
                if not wanted.isdisjoint(results := results_of(equation, proof)):
                    wanted.difference_update(results)
                    steps.append((equation, proof))
                    for operand in operands_of(equation, proof):
                        want(*operand)
        self.steps, self.inputs, self.outputs = steps[::-1], list(inputs), list(outputs)

    def run(
        self, part: RowPart, inputs: Mapping[Held, Any], also: Sequence[Held] = ()
    ) -> list[Any]:
        """The outputs of one part, followed by these further results of its steps."""
        values, zeros = dict(inputs), set()

        def is_zero(x: Any) -> bool:
            return not np.any(np.asarray(x.val)) if isinstance(x, Literal) else x in zeros

        def read(x: Any, form: PartForm) -> Any:
            if not isinstance(x, Literal) and (x, form) in values:
                return values[x, form]
            whole = x.val if isinstance(x, Literal) else values[x, None]
            # Later passes recognize the zeros to which a gradient is added.
            return whole if form is Partial.SUM and is_zero(x) else part.of(whole, form)

        for equation, proof in self.steps:
            with (
                equation.ctx.manager,
                source_info_util.user_context(equation.source_info.traceback),
            ):
                operands = [read(*x) for x in operands_of(equation, proof)]
                results = bind(equation, operands) if proof is None else proof.run(part, operands)
            values.update(zip(results_of(equation, proof), results, strict=True))
            if name_of(equation) in KEEP_ZEROS and all(map(is_zero, equation.invars)):
                zeros.update(equation.outvars)
        return [read(*x) for x in (*self.outputs, *also)]


def operands_of(equation: JaxprEqn, proof: Proof | None) -> list[Held]:
    """The operands in the forms of the proof, or whole."""
    return [(x, proof.operands[i] if proof else None) for i, x in enumerate(equation.invars)]


def results_of(equation: JaxprEqn, proof: Proof | None) -> list[Held]:
    """The results in the forms of the proof, or whole."""
    return [(x, proof.results[i] if proof else None) for i, x in enumerate(equation.outvars)]


def with_rows(arrays: Sequence[Held]) -> list[tuple[Var, Rows]]:
    """Those arrays of which a part holds rows."""
    return [(x, form) for x, form in arrays if isinstance(form, Rows)]
