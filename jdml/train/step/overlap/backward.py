"""Divides the backward pass of a traced step into rounds."""

from collections.abc import Sequence
from typing import Any

from jax.extend.core import JaxprEqn, Var

from jdml.tracing.dataflow import filter_variables
from jdml.tracing.primitives import OpKind, get_op_kind
from jdml.tracing.residuals import num_matmuls
from jdml.tracing.walk import get_size

LARGE = 1 << 18
"""A gradient with fewer elements is not worth a barrier, and fills no round."""


class BackwardRounds:
    """The rounds in which some equations compute the gradients.

    Args:
      equations: All that comes before the Optax chain.
      results: The operands of the chain.
      per_round: The number of large gradients in a round; more if one equation computes them.

    Attributes:
      ready: The round of each result that needs a matmul.
      gates: For each round, the matmuls of its large gradients, each with the operand to delay.
    """

    def __init__(self, equations: Sequence[JaxprEqn], results: list[Var], per_round: int) -> None:
        # The gradient of an embedding table is a scatter.
        heavy = [x for x in equations if num_matmuls(x) or get_op_kind(x) is OpKind.SCATTER]
        latest = _find_latest_dependencies(heavy, equations)
        self.ready: dict[Var, int] = {}
        self.gates: list[dict[JaxprEqn, Var]] = [{}]
        num_large = 0
        for result in sorted((x for x in results if x in latest), key=latest.__getitem__):
            if get_size(result) >= LARGE:
                maker = heavy[latest[result]]
                if num_large >= per_round and maker not in self.gates[-1]:
                    self.gates.append({})
                    num_large = 0
                # Of the operands, the cotangent is computed last. A weight would be the wrong one:
                # behind a barrier, FSDP would gather it again.
                cotangent = max(filter_variables(maker.invars), key=lambda x: latest.get(x, -1))
                self.gates[-1][maker] = cotangent
                num_large += 1
            self.ready[result] = len(self.gates) - 1


def _find_latest_dependencies(
    heavy: list[JaxprEqn], equations: Sequence[JaxprEqn]
) -> dict[Any, int]:
    """For each variable, the place in ``heavy`` of the last equation that it depends on."""
    places = {equation: place for place, equation in enumerate(heavy)}
    latest: dict[Any, int] = {}
    for equation in equations:
        needed = [latest[x] for x in filter_variables(equation.invars) if x in latest]
        if (place := places.get(equation, max(needed, default=None))) is not None:
            latest.update(dict.fromkeys(equation.outvars, place))
    return latest
