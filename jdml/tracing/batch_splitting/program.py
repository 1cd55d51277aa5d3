"""The steps by which one part computes some arrays, each in a wanted form."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np
from jax.extend import source_info_util
from jax.extend.core import JaxprEqn, Literal, Var

from jdml.tracing.batch_splitting.forms import (
    BatchChunk,
    ChunkForm,
    EquationSplit,
    PartialReduction,
    SplitDim,
)
from jdml.tracing.batch_splitting.linear import ZERO_PRESERVING_PRIMITIVES
from jdml.tracing.dataflow import collect_outputs
from jdml.tracing.interpret import bind
from jdml.tracing.primitives import name_of

AtomWithForm = tuple[Any, ChunkForm]
"""A variable or a literal, in a form."""


class ChunkProgram:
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
        splits: Mapping[JaxprEqn, EquationSplit],
        outputs: Sequence[AtomWithForm],
        is_input: Callable[[AtomWithForm], bool],
    ) -> None:
        proved = {x for equation in splits for x in get_result_forms(equation, splits[equation])}
        made = set(collect_outputs(equations))
        wanted: set[AtomWithForm] = set()
        inputs: dict[AtomWithForm, None] = {}

        def want(x: Any, form: ChunkForm) -> None:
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
        steps: list[tuple[JaxprEqn, EquationSplit | None]] = []
        for equation in reversed(equations):
            for proof in (splits[equation], None) if equation in splits else (None,):
                if not wanted.isdisjoint(results := get_result_forms(equation, proof)):
                    wanted.difference_update(results)
                    steps.append((equation, proof))
                    for operand in get_operand_forms(equation, proof):
                        want(*operand)
        self.steps, self.inputs, self.outputs = steps[::-1], list(inputs), list(outputs)

    def run(
        self,
        chunk: BatchChunk,
        inputs: Mapping[AtomWithForm, Any],
        extra_outputs: Sequence[AtomWithForm] = (),
    ) -> list[Any]:
        """The outputs of one part, followed by these further results of its steps."""
        values, zeros = dict(inputs), set()

        def is_zero(x: Any) -> bool:
            return not np.any(np.asarray(x.val)) if isinstance(x, Literal) else x in zeros

        def read(x: Any, form: ChunkForm) -> Any:
            if not isinstance(x, Literal) and (x, form) in values:
                return values[x, form]
            whole = x.val if isinstance(x, Literal) else values[x, None]
            # Later passes recognize the zeros to which a gradient is added.
            return (
                whole if form is PartialReduction.SUM and is_zero(x) else chunk.extract(whole, form)
            )

        for equation, proof in self.steps:
            with (
                equation.ctx.manager,
                source_info_util.user_context(equation.source_info.traceback),
            ):
                operands = [read(*x) for x in get_operand_forms(equation, proof)]
                results = bind(equation, operands) if proof is None else proof.run(chunk, operands)
            values.update(zip(get_result_forms(equation, proof), results, strict=True))
            if name_of(equation) in ZERO_PRESERVING_PRIMITIVES and all(
                map(is_zero, equation.invars)
            ):
                zeros.update(equation.outvars)
        return [read(*x) for x in (*self.outputs, *extra_outputs)]


def get_operand_forms(equation: JaxprEqn, split: EquationSplit | None) -> list[AtomWithForm]:
    """The operands in the forms of the proof, or whole."""
    return [(x, split.operands[i] if split else None) for i, x in enumerate(equation.invars)]


def get_result_forms(equation: JaxprEqn, split: EquationSplit | None) -> list[AtomWithForm]:
    """The results in the forms of the proof, or whole."""
    return [(x, split.results[i] if split else None) for i, x in enumerate(equation.outvars)]


def filter_split_arrays(arrays: Sequence[AtomWithForm]) -> list[tuple[Var, SplitDim]]:
    """Those arrays of which a part holds rows."""
    return [(x, form) for x, form in arrays if isinstance(form, SplitDim)]
