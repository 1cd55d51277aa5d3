"""Finds the equations between a matmul with a huge result and the small arrays that follow.

These choices cost or save memory, and cannot change a value. They compare the sizes of activations
with each other, so a worker's part of a batch gets the regions of the whole batch.
"""

import math
from collections.abc import Collection, Sequence
from typing import Any

from jax.extend.core import JaxprEqn, Var

from jdml.tracing.batch_splitting.forms import SplitDim
from jdml.tracing.batch_splitting.index_evaluator import IndexEvaluator
from jdml.tracing.batch_splitting.rules import find_splits
from jdml.tracing.components import find_components
from jdml.tracing.dataflow import (
    collect_inputs,
    collect_outputs,
    filter_variables,
    find_dependents,
    find_needed_equations,
)
from jdml.tracing.primitives import has_effects, name_of
from jdml.tracing.residuals import num_matmuls
from jdml.tracing.walk import get_aval, get_shape, get_size

HUGE_RATIO = 12
"""A huge result has so many times the elements of its matmul's input; an MLP has at most 8."""


def get_matmul_input_sizes(
    equations: Sequence[JaxprEqn], data: Collection[Var]
) -> dict[JaxprEqn, int]:
    """For each matmul that depends on data, the size of its smaller activation."""
    return {
        equation: min(sizes)
        for equation in equations
        if name_of(equation) == "dot_general"
        and (sizes := [get_size(x) for x in filter_variables(equation.invars) if x in data])
    }


class HugeArrayRegion:
    """All that makes or reads the huge arrays which follow from one matmul.

    Args:
      equations: Those of a jaxpr.
      results: Its results.
      matmuls: Those with huge results. The region begins with the first, and takes in the others
        whose results it meets, as a student's logits meet a teacher's.

    Attributes:
      matmuls: Those that it has taken.
      array: The result of the first.
      equations: Its equations, with all that lie between them, such as the sum of a softmax.
      made: Their results.
      huge: The huge ones among these.
      outputs: Those that are read elsewhere.
      usable: Its equations, and those that prepare its masks, biases and random bits.
    """

    def __init__(
        self, equations: Sequence[JaxprEqn], results: Sequence[Var], matmuls: Sequence[JaxprEqn]
    ) -> None:
        self._all_equations = equations
        (self.array,) = matmuls[0].outvars
        self.huge = _find_huge_arrays(equations, [x.outvars[0] for x in matmuls])
        self.matmuls = [x for x in matmuls if x.outvars[0] in self.huge]
        readers = (x for x in equations if not self.huge.isdisjoint(filter_variables(x.invars)))
        ends = [*self.huge, *(x for equation in readers for x in equation.outvars)]
        later = find_dependents(equations, self.huge)
        self.equations = [
            x for x in find_needed_equations(equations, ends) if not later.isdisjoint(x.outvars)
        ]
        made = collect_outputs(self.equations)
        self.produced = set(made)
        read = set(
            collect_inputs([x for x in equations if self.produced.isdisjoint(x.outvars)], results)
        )
        self.outputs = [x for x in made if x in read]
        self.extended_equations = self._add_mask_equations()

    def _add_mask_equations(self) -> list[JaxprEqn]:
        usable, wanted = [], set[Any]()
        for equation in reversed(self._all_equations):
            is_own = not self.produced.isdisjoint(equation.outvars)
            if not is_own and wanted.isdisjoint(equation.outvars):
                continue
            is_cheap = not (num_matmuls(equation) or has_effects(equation))
            if is_own or is_cheap:
                usable.append(equation)
            if is_cheap:
                # A mask lacks the heads, and a bias the samples, but both have the two long dims.
                operands = filter_variables(equation.invars)
                wanted.update(x for x in operands if HUGE_RATIO * _area(x) > _area(self.array))
        return usable[::-1]

    def rank_dims(self, data: Collection[Var], count: int) -> list[int]:
        """The dims of ``array``, with the most promising for so many pieces first."""
        matmul, shape = self.matmuls[0], get_shape(self.array)

        def drawbacks(dim: int) -> tuple[bool, bool, bool, int]:
            proof = next(find_splits(matmul, 2, SplitDim(dim), 1, IndexEvaluator((), {})))
            cut = {x: form for x, form in zip(matmul.invars, proof.operands, strict=True) if form}
            # Devices and micro-batches have divided the samples already.
            has_samples = any(
                form == SplitDim(0) and get_aval(x).ndim > 2 for x, form in cut.items()
            )
            return not any(x in data for x in cut), shape[dim] < count, has_samples, -shape[dim]

        return sorted((dim for dim, size in enumerate(shape) if size > 1), key=drawbacks)

    def get_split_length(self, dim: int, count: int) -> int:
        """The rows to share out. Of ``[batch × time]`` it is the time, which no device splits."""
        size = get_shape(self.array)[dim]
        for equation in reversed(find_needed_equations(self._all_equations, [self.array])):
            if name_of(equation) == "reshape" and get_shape(equation.outvars[0])[:1] == (size,):
                old = get_shape(equation.invars[0])
                if len(old) > 1 and old[0] * old[1] == size and old[1] >= count:
                    return old[1]
        return size


def _find_huge_arrays(equations: Sequence[JaxprEqn], products: Sequence[Var]) -> set[Var]:
    """The first of these results of matmuls, and the huge arrays that are connected with it."""
    sizes, links = {x: get_size(x) for x in products}, []
    for equation in equations:
        if operands := [x for x in filter_variables(equation.invars) if x in sizes]:
            size = max(sizes[x] for x in operands)
            least = size / (2 if num_matmuls(equation) else HUGE_RATIO / 2)
            results = [x for x in equation.outvars if get_size(x) > least]
            links.append(operands + results)
            sizes |= dict.fromkeys(results, size)
    return set(find_components(list(sizes), links)[0])


def _area(variable: Var) -> int:
    return math.prod(sorted(get_shape(variable))[-2:])
