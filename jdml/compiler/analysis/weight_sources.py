"""Finds from which inputs the operands of each matmul or convolution are computed.

Two layers have the same weight if their operands have the same *sources*. Casts, transposes and
updates keep the sources. A product or a part of an array is a new source, so the slices of stacked
weights differ::

    x @ w.astype(bfloat16).T     # the sources of w
    x @ w[0], x @ w[1]           # two other sources
"""

from jax.extend.core import Jaxpr, JaxprEqn

from jdml.tracing.dataflow import NO_LABELS, Labels, propagate_labels
from jdml.tracing.primitives import get_primitive_name, is_contraction
from jdml.tracing.walk import get_bodies, get_size, rewrite_jaxpr


class WeightSources:
    """Follows the sources, as a rule for ``propagate_labels`` that begins with ``label_weights``.

    Attributes:
      operands: The sources of the operands of each matmul and convolution, in program order.
    """

    def __init__(self) -> None:
        self.operands: dict[JaxprEqn, list[Labels]] = {}

    def visit(self, equation: JaxprEqn, operands: list[Labels]) -> list[Labels] | None:
        if is_contraction(equation):
            self.operands[equation] = operands
        if not any(operands) or get_bodies(equation):
            return None
        sizes = list(map(get_size, equation.outvars))
        if max(sizes, default=0) <= 1:  # A norm or a learning rate belongs to all weights.
            return [NO_LABELS] * len(sizes)
        # Only slices of inputs are compared. In a loop, slices of slices would never stop growing.
        is_of_inputs = all(isinstance(source, int) for source in operands[0])
        if is_of_inputs and get_primitive_name(equation) in ("slice", "split"):
            origin = operands[0], repr(equation.params)
            return [frozenset({(origin, index)}) for index in range(len(sizes))]
        if is_contraction(equation) or max(sizes) < max(map(get_size, equation.invars)):
            return [frozenset({(equation, index)}) for index in range(len(sizes))]
        return None


def find_sources(jaxpr: Jaxpr, is_weight: list[bool]) -> dict[JaxprEqn, list[Labels]]:
    """Returns ``WeightSources.operands`` for a jaxpr."""
    sources = WeightSources()
    propagate_labels(jaxpr, label_weights(is_weight), sources.visit)
    return sources.operands


def label_weights(is_weight: list[bool]) -> list[Labels]:
    """Labels each weight with its position."""
    return [frozenset({index}) if flag else NO_LABELS for index, flag in enumerate(is_weight)]


def with_distinct_contractions(jaxpr: Jaxpr) -> Jaxpr:
    """Copies the contractions, because all calls of a jitted function share its equations."""
    return rewrite_jaxpr(jaxpr, lambda x: [x.replace() if is_contraction(x) else x])
