"""Builds and runs the program that computes one chunk of the batch.

A variable can be needed in several forms, so all values here are keyed by ``(variable, form)``.
"""

from collections.abc import Callable, Mapping, Sequence
from itertools import repeat
from typing import Any

import numpy as np
from jax.extend import source_info_util
from jax.extend.core import JaxprEqn, Literal, Var

from jdml.compiler.analysis.batch_splitting.forms import (
    BatchChunk,
    ChunkForm,
    EquationSplit,
    PartialReduction,
    SplitDim,
)
from jdml.tracing.dataflow import collect_outputs
from jdml.tracing.interpret import bind
from jdml.tracing.linearity import ZERO_PRESERVING_PRIMITIVES
from jdml.tracing.primitives import get_primitive_name

AtomWithForm = tuple[Any, ChunkForm]
"""A variable or literal, paired with a form."""


class ChunkProgram:
    """The equations that compute the requested outputs for one chunk.

    The program is built backward from the outputs. A value comes from the split of its equation if
    that produces the required form. Otherwise it is an input, or is extracted from the full array.

    Args:
      equations: The equations that the program may use.
      splits: The split of each equation that has one.
      outputs: The values to compute.
      is_input: Decides whether the caller supplies a value that no split produces.

    Attributes:
      steps: ``(equation, split)`` pairs in program order. A split of None runs on full arrays.
      inputs: The values that the caller must pass to :meth:`run`.
    """

    def __init__(
        self,
        equations: Sequence[JaxprEqn],
        splits: Mapping[JaxprEqn, EquationSplit],
        outputs: Sequence[AtomWithForm],
        is_input: Callable[[AtomWithForm], bool],
    ) -> None:
        from_splits: set[AtomWithForm] = set()
        for equation, own_split in splits.items():
            from_splits.update(zip(equation.outvars, own_split.results, strict=True))
        defined = set(collect_outputs(equations))
        wanted: set[AtomWithForm] = set()  # requested values that no step computes yet
        inputs: dict[AtomWithForm, None] = {}  # an ordered set

        def request(x: Any, form: ChunkForm) -> None:
            if isinstance(x, Literal):
                return
            if (x, form) in from_splits:
                wanted.add((x, form))
            elif is_input((x, form)) or (form is None and x not in defined):
                inputs[x, form] = None
            elif form is None:
                wanted.add((x, None))
            else:
                request(x, None)  # run() extracts the form from the full array

        for output in outputs:
            request(*output)
        steps: list[tuple[JaxprEqn, EquationSplit | None]] = []
        for equation in reversed(equations):
            if not wanted:  # as for the empty first pass of most losses
                break
            # An equation runs twice if its results are needed both in chunks and in full.
            for split in (splits[equation], None) if equation in splits else (None,):
                results = get_result_forms(equation, split)
                if not wanted.isdisjoint(results):
                    wanted.difference_update(results)
                    steps.append((equation, split))
                    for operand in get_operand_forms(equation, split):
                        request(*operand)
        self.steps, self.inputs, self.outputs = steps[::-1], list(inputs), list(outputs)

    def run(
        self,
        chunk: BatchChunk,
        inputs: Mapping[AtomWithForm, Any],
        extra_outputs: Sequence[AtomWithForm] = (),
    ) -> list[Any]:
        """Returns the outputs for one chunk, followed by the intermediates in ``extra_outputs``."""
        values = dict(inputs)
        zeros = set()  # the variables that are known to be all zeros

        def is_zero(x: Any) -> bool:
            return not np.any(np.asarray(x.val)) if isinstance(x, Literal) else x in zeros

        def read(x: Any, form: ChunkForm) -> Any:
            if not isinstance(x, Literal) and (x, form) in values:
                return values[x, form]
            full = x.val if isinstance(x, Literal) else values[x, None]
            # Zeros are already a valid partial sum. Leave them unchanged, so that later passes
            # still recognize the zeros into which a gradient is accumulated.
            is_zero_sum = form is PartialReduction.SUM and is_zero(x)
            return full if is_zero_sum else chunk.extract(full, form)

        for equation, split in self.steps:
            with (
                equation.ctx.manager,
                source_info_util.user_context(equation.source_info.traceback),
            ):
                operands = [read(*x) for x in get_operand_forms(equation, split)]
                results = bind(equation, operands) if split is None else split.run(chunk, operands)
            values.update(zip(get_result_forms(equation, split), results, strict=True))
            preserves_zeros = get_primitive_name(equation) in ZERO_PRESERVING_PRIMITIVES
            if preserves_zeros and all(map(is_zero, equation.invars)):
                zeros.update(equation.outvars)
        return [read(*x) for x in (*self.outputs, *extra_outputs)]


def get_operand_forms(equation: JaxprEqn, split: EquationSplit | None) -> list[AtomWithForm]:
    """Pairs each operand with its form in ``split``, or with None if there is no split."""
    return list(zip(equation.invars, split.operands if split else repeat(None), strict=False))


def get_result_forms(equation: JaxprEqn, split: EquationSplit | None) -> list[AtomWithForm]:
    """Pairs each result with its form in ``split``, or with None if there is no split."""
    return list(zip(equation.outvars, split.results if split else repeat(None), strict=False))


def filter_split_arrays(arrays: Sequence[AtomWithForm]) -> list[tuple[Var, SplitDim]]:
    """Returns the pairs whose form is a ``SplitDim``."""
    return [(x, form) for x, form in arrays if isinstance(form, SplitDim)]
