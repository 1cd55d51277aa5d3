"""Groups the gradients of a traced step into rounds, in the order in which they are computed.

``barriers.py`` schedules the collectives for one round's gradients to overlap with the next round's
matmuls. For example, if large gradients are computed in the order ``w3, w2, w1`` and
``per_round=2``, then ``w3`` and ``w2`` form round 0, and ``w1`` forms round 1.

Only equations with matmuls or scatters determine the order. All other primitives, known or not,
just pass on the dependencies of their inputs.
"""

from collections.abc import Sequence
from typing import Any

from jax.extend.core import JaxprEqn, Var

from jdml.compiler.analysis.residuals import num_matmuls
from jdml.tracing.dataflow import filter_variables
from jdml.tracing.primitives import OpKind, get_op_kind
from jdml.tracing.walk import get_size

LARGE = 1 << 18
"""Gradients with fewer elements are not worth a barrier, and do not count toward a round."""


class BackwardRounds:
    """An assignment of gradients to rounds of the backward pass.

    Args:
      equations: All equations that precede the Optax chain.
      results: The inputs of the Optax chain, which include the gradients.
      per_round: The number of large gradients per round. A round gets more if a single equation
        computes several of them.

    Attributes:
      ready: The round of each result that depends on a matmul or a scatter.
      gates: For each round, a map from the equations that compute its large gradients to the
        operand that a barrier must delay in order to hold each of them back.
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
                producer = heavy[latest[result]]
                if num_large >= per_round and producer not in self.gates[-1]:
                    self.gates.append({})
                    num_large = 0
                # Delay the cotangent, which is the operand that is computed last. Delaying a weight
                # instead would make FSDP all-gather it again after the barrier.
                cotangent = max(filter_variables(producer.invars), key=lambda x: latest.get(x, -1))
                self.gates[-1][producer] = cotangent
                num_large += 1
            self.ready[result] = len(self.gates) - 1


def _find_latest_dependencies(
    heavy: list[JaxprEqn], equations: Sequence[JaxprEqn]
) -> dict[Any, int]:
    """Maps each variable to the index of the last equation in ``heavy`` that it depends on."""
    indices = {equation: index for index, equation in enumerate(heavy)}
    latest: dict[Any, int] = {}
    for equation in equations:
        needed = [latest[x] for x in filter_variables(equation.invars) if x in latest]
        if (index := indices.get(equation, max(needed, default=None))) is not None:
            latest.update(dict.fromkeys(equation.outvars, index))
    return latest
