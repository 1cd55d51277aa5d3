"""Selects the equations that the chunking pass moves into a loop.

A region starts at a matmul with a huge result and extends until the arrays are small again. In
``logsumexp(x @ table, axis=-1).mean()``, it covers the matmul and the equations up to the sum over
the vocabulary, but not the mean. The selection goes by array sizes and dataflow, so it also covers
unknown primitives. ``chunked_region`` later checks that the region can be split.

These heuristics affect only memory use, never a value. They compare the sizes of activations with
each other, so a worker's shard of the batch yields the same regions as the global batch.
"""

import math
from collections.abc import Collection, Sequence
from typing import Any

from jax.extend.core import JaxprEqn, Var

from jdml.compiler.analysis.batch_splitting.forms import SplitDim
from jdml.compiler.analysis.batch_splitting.index_evaluator import IndexEvaluator
from jdml.compiler.analysis.batch_splitting.rules import find_splits
from jdml.compiler.analysis.residuals import num_matmuls
from jdml.tracing.components import find_components
from jdml.tracing.dataflow import (
    collect_inputs,
    collect_outputs,
    filter_variables,
    find_dependents,
    find_needed_equations,
)
from jdml.tracing.primitives import get_primitive_name, has_effects
from jdml.tracing.walk import get_aval, get_shape, get_size

HUGE_RATIO = 12
"""The output-to-input size ratio from which a matmul counts as huge. An MLP has at most 8."""


def get_matmul_input_sizes(
    equations: Sequence[JaxprEqn], data: Collection[Var]
) -> dict[JaxprEqn, int]:
    """Returns the size of the smallest data-dependent operand of each matmul that has one."""
    return {
        equation: min(sizes)
        for equation in equations
        if get_primitive_name(equation) == "dot_general"
        and (sizes := [get_size(x) for x in filter_variables(equation.invars) if x in data])
    }


class HugeArrayRegion:
    """The equations that produce or consume the huge arrays derived from one matmul.

    Args:
      equations: All equations of a jaxpr.
      results: The outputs of that jaxpr.
      matmuls: The matmuls with huge results. The region starts at the first, and absorbs any other
        whose result is combined with it, like a teacher's logits with a student's.

    Attributes:
      matmuls: The huge matmuls in the region.
      array: The result of the first matmul.
      equations: The region's equations, including small intermediate ones such as a softmax's sum.
      produced: The variables that these equations compute.
      huge: The huge arrays among ``produced``.
      outputs: The variables in ``produced`` that are used outside the region.
      extended_equations: ``equations`` plus those that compute their masks, biases and random bits.
    """

    def __init__(
        self, equations: Sequence[JaxprEqn], results: Sequence[Var], matmuls: Sequence[JaxprEqn]
    ) -> None:
        self._all_equations = equations
        (self.array,) = matmuls[0].outvars
        self.huge = _find_huge_arrays(equations, [x.outvars[0] for x in matmuls])
        self.matmuls = [x for x in matmuls if x.outvars[0] in self.huge]
        # The region has every equation on a path from a huge matmul to a reader of a huge array.
        readers = (x for x in equations if not self.huge.isdisjoint(filter_variables(x.invars)))
        ends = [*self.huge, *(x for equation in readers for x in equation.outvars)]
        dependents = find_dependents(equations, self.huge)
        self.equations = [
            x
            for x in find_needed_equations(equations, ends)
            if not dependents.isdisjoint(x.outvars)
        ]
        produced = collect_outputs(self.equations)
        self.produced = set(produced)
        outside = [x for x in equations if self.produced.isdisjoint(x.outvars)]
        read_outside = set(collect_inputs(outside, results))
        self.outputs = [x for x in produced if x in read_outside]
        self.extended_equations = self._add_mask_equations()

    def _add_mask_equations(self) -> list[JaxprEqn]:
        """Returns the region's equations plus the cheap ones that compute its large operands."""
        selected, needed = [], set[Any]()
        for equation in reversed(self._all_equations):
            is_in_region = not self.produced.isdisjoint(equation.outvars)
            if not is_in_region and needed.isdisjoint(equation.outvars):
                continue
            is_cheap = not (num_matmuls(equation) or has_effects(equation))
            if is_in_region or is_cheap:
                selected.append(equation)
            if is_cheap:
                # Compare only the two largest dims, because a mask has no head dim and a bias has
                # no batch dim.
                operands = filter_variables(equation.invars)
                needed.update(x for x in operands if HUGE_RATIO * _area(x) > _area(self.array))
        return selected[::-1]

    def rank_dims(self, data: Collection[Var], num_chunks: int) -> list[int]:
        """Returns the dims of ``array``, best first, for a split into ``num_chunks`` chunks.

        In order of priority, a good dim splits data rather than weights, is long enough, is not the
        batch dim, and is large.
        """
        matmul, shape = self.matmuls[0], get_shape(self.array)

        def drawbacks(dim: int) -> tuple[bool, bool, bool, int]:
            # Find how the operands must be split if the result (position 2, after the two operands)
            # is split along this dim.
            split = next(find_splits(matmul, 2, SplitDim(dim), 1, IndexEvaluator((), {})))
            split_operands = {
                x: form for x, form in zip(matmul.invars, split.operands, strict=True) if form
            }
            # The batch dim is already split over devices and micro-batches.
            splits_batch = any(
                form == SplitDim(0) and get_aval(x).ndim > 2 for x, form in split_operands.items()
            )
            splits_only_weights = not any(x in data for x in split_operands)
            return splits_only_weights, shape[dim] < num_chunks, splits_batch, -shape[dim]

        return sorted((dim for dim, size in enumerate(shape) if size > 1), key=drawbacks)

    def get_split_length(self, dim: int, num_chunks: int) -> int:
        """Returns the length that the slices must divide, normally the size of the dim.

        For a flattened ``[batch × time]`` dim it is the time, which is not sharded over devices.
        """
        size = get_shape(self.array)[dim]
        for equation in reversed(find_needed_equations(self._all_equations, [self.array])):
            is_reshape = get_primitive_name(equation) == "reshape"
            if is_reshape and get_shape(equation.outvars[0])[:1] == (size,):
                input_shape = get_shape(equation.invars[0])
                if (
                    len(input_shape) > 1
                    and input_shape[0] * input_shape[1] == size
                    and input_shape[1] >= num_chunks
                ):
                    return input_shape[1]
        return size


def _find_huge_arrays(equations: Sequence[JaxprEqn], matmul_results: Sequence[Var]) -> set[Var]:
    """Returns the first of ``matmul_results`` and all huge arrays connected to it.

    An array that is computed from a huge one is huge too, unless it is much smaller than the matmul
    result from which it derives: by a factor of 2 if its equation has a matmul, and otherwise of
    ``HUGE_RATIO / 2``.
    """
    origin_sizes, links = {x: get_size(x) for x in matmul_results}, []
    for equation in equations:
        if operands := [x for x in filter_variables(equation.invars) if x in origin_sizes]:
            size = max(origin_sizes[x] for x in operands)
            threshold = size / (2 if num_matmuls(equation) else HUGE_RATIO / 2)
            results = [x for x in equation.outvars if get_size(x) > threshold]
            links.append(operands + results)
            origin_sizes |= dict.fromkeys(results, size)
    return set(find_components(list(origin_sizes), links)[0])


def _area(variable: Var) -> int:
    """Returns the product of the variable's two largest dims."""
    return math.prod(sorted(get_shape(variable))[-2:])
