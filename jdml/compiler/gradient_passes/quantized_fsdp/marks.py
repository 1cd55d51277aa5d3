"""An identity primitive that tags weights and their gradients for quantized FSDP.

``quantize_fsdp`` applies this mark to each weight of a loss, and the transpose rule puts the same
mark on the weight's gradient. After differentiation, the training step uses the marks to find both
arrays and their codec in its jaxpr. It then removes the marks and inserts quantized collectives.
"""

import dataclasses
from typing import Any

from jax.extend import core
from jax.interpreters import ad, batching, mlir

from jdml.compiler.analysis.graph import DataflowGraph, GraphNode
from jdml.sharding.operations.gathered import QuantizationRequest


@dataclasses.dataclass(frozen=True, eq=False)
class WeightMark:
    """The identity of one weight in one call of a loss, with its index among the weight leaves."""

    request: QuantizationRequest
    weight_index: int


def mark_weight(weight: Any, mark: WeightMark) -> Any:
    """Returns the weight unchanged, but tags it and its gradient in the jaxpr."""
    return mark_p.bind(weight, mark=mark, is_gradient=False)


def find_marks(graph: DataflowGraph) -> list[GraphNode]:
    """Returns the nodes that mark weights or gradients."""
    return [node for node in graph.nodes if node.name == mark_p.name]


def find_request(graph: DataflowGraph) -> QuantizationRequest | None:
    """Returns the request that all marks in the graph share, or None if there are no marks."""
    requests = list(dict.fromkeys(node.params["mark"].request for node in find_marks(graph)))
    if len(requests) > 1:
        first, second, *_ = (request.codec for request in requests)
        raise ValueError(
            f"quantize_fsdp: a step takes one codec, but got ({first}) and ({second}). Give the "
            "same one in both places, or leave one out."
        )
    return requests[0] if requests else None


def _evaluate_leftover_mark(x: Any, *, mark: WeightMark, is_gradient: bool) -> Any:
    """Evaluates a mark that no step removed as the identity, and warns if it marks a gradient.

    Evaluation is meant to be unquantized, but a leftover gradient mark means that training ignored
    the codec.
    """
    if is_gradient:
        mark.request.warn_unused(
            f"it needs make_step or jit_step, weights that the axis {mark.request.codec.axis!r} "
            "shards over several devices, and a model that does not need Explicit axes."
        )
    return x


def _transpose_rule(gradient: Any, _: Any, *, mark: WeightMark, is_gradient: bool) -> list[Any]:
    return [mark_p.bind(gradient, mark=mark, is_gradient=not is_gradient)]


mark_p = core.Primitive("jdml_fsdp_mark")
mark_p.def_impl(_evaluate_leftover_mark)
mark_p.def_abstract_eval(lambda x, **_: x)
mlir.register_lowering(mark_p, lambda _, x, **params: [_evaluate_leftover_mark(x, **params)])
ad.deflinear2(mark_p, _transpose_rule)
batching.defvectorized(mark_p)
