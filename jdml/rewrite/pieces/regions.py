"""Finds the equations between a matmul with a huge result and the small arrays that follow.

These choices cost or save memory, and cannot change a value. They compare the sizes of activations
with each other, so a worker's part of a batch gets the regions of the whole batch.
"""

import math
from collections.abc import Collection, Sequence
from typing import Any

from jax.extend.core import JaxprEqn, Var

from jdml.tracing.components import components
from jdml.tracing.flow import inputs_of, made_by, needed_for, reached_from, variables
from jdml.tracing.primitives import has_effects, name_of
from jdml.tracing.residuals import num_matmuls
from jdml.tracing.rows.forms import Rows
from jdml.tracing.rows.numbers import Numbers
from jdml.tracing.rows.rules import proofs_for
from jdml.tracing.walk import aval_of, shape_of, size_of

GROWTH = 12
"""A huge result has so many times the elements of its matmul's input; an MLP has at most 8."""


def input_sizes(equations: Sequence[JaxprEqn], data: Collection[Var]) -> dict[JaxprEqn, int]:
    """For each matmul that depends on data, the size of its smaller activation."""
    return {
        equation: min(sizes)
        for equation in equations
        if name_of(equation) == "dot_general"
        and (sizes := [size_of(x) for x in variables(equation.invars) if x in data])
    }


class Region:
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
        self._around = equations
        (self.array,) = matmuls[0].outvars
        self.huge = _huge_arrays(equations, [x.outvars[0] for x in matmuls])
        self.matmuls = [x for x in matmuls if x.outvars[0] in self.huge]
        readers = (x for x in equations if not self.huge.isdisjoint(variables(x.invars)))
        ends = [*self.huge, *(x for equation in readers for x in equation.outvars)]
        later = reached_from(equations, self.huge)
        self.equations = [x for x in needed_for(equations, ends) if not later.isdisjoint(x.outvars)]
        made = made_by(self.equations)
        self.made = set(made)
        read = set(inputs_of([x for x in equations if self.made.isdisjoint(x.outvars)], results))
        self.outputs = [x for x in made if x in read]
        self.usable = self._with_masks()

    def _with_masks(self) -> list[JaxprEqn]:
        usable, wanted = [], set[Any]()
        for equation in reversed(self._around):
            is_own = not self.made.isdisjoint(equation.outvars)
            if not is_own and wanted.isdisjoint(equation.outvars):
                continue
            is_cheap = not (num_matmuls(equation) or has_effects(equation))
            if is_own or is_cheap:
                usable.append(equation)
            if is_cheap:
                # A mask lacks the heads, and a bias the samples, but both have the two long dims.
                operands = variables(equation.invars)
                wanted.update(x for x in operands if GROWTH * _area(x) > _area(self.array))
        return usable[::-1]

    def dims(self, data: Collection[Var], count: int) -> list[int]:
        """The dims of ``array``, with the most promising for so many pieces first."""
        matmul, shape = self.matmuls[0], shape_of(self.array)

        def drawbacks(dim: int) -> tuple[bool, bool, bool, int]:
            proof = next(proofs_for(matmul, 2, Rows(dim), 1, Numbers((), {})))
            cut = {x: form for x, form in zip(matmul.invars, proof.operands, strict=True) if form}
            # Devices and micro-batches have divided the samples already.
            has_samples = any(form == Rows(0) and aval_of(x).ndim > 2 for x, form in cut.items())
            return not any(x in data for x in cut), shape[dim] < count, has_samples, -shape[dim]

        return sorted((dim for dim, size in enumerate(shape) if size > 1), key=drawbacks)

    def length(self, dim: int, count: int) -> int:
        """The rows to share out. Of ``[batch × time]`` it is the time, which no device splits."""
        size = shape_of(self.array)[dim]
        for equation in reversed(needed_for(self._around, [self.array])):
            if name_of(equation) == "reshape" and shape_of(equation.outvars[0])[:1] == (size,):
                old = shape_of(equation.invars[0])
                if len(old) > 1 and old[0] * old[1] == size and old[1] >= count:
                    return old[1]
        return size


def _huge_arrays(equations: Sequence[JaxprEqn], products: Sequence[Var]) -> set[Var]:
    """The first of these results of matmuls, and the huge arrays that are connected with it."""
    sizes, links = {x: size_of(x) for x in products}, []
    for equation in equations:
        if operands := [x for x in variables(equation.invars) if x in sizes]:
            size = max(sizes[x] for x in operands)
            least = size / (2 if num_matmuls(equation) else GROWTH / 2)
            results = [x for x in equation.outvars if size_of(x) > least]
            links.append(operands + results)
            sizes |= dict.fromkeys(results, size)
    return set(components(list(sizes), links)[0])


def _area(variable: Var) -> int:
    return math.prod(sorted(shape_of(variable))[-2:])
