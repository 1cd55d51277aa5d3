"""An identity on a weight and on its gradient, by which a step finds both in its jaxpr."""

import dataclasses
from collections.abc import Callable
from typing import Any

from jax.extend import core
from jax.interpreters import ad, batching, mlir

from jdml.runtime.warn import warn_once_per_job
from jdml.sharding.rules import FsdpCodec
from jdml.tracing.graph import DataflowGraph, GraphNode


@dataclasses.dataclass(frozen=True)
class QuantizationRequest:
    """How a loss wants its weights and their gradients to be sent.

    Attributes:
      codec: The collectives.
      weight_bytes, gradient_bytes: What they send for one element.
      is_optional: Whether jdml chose them itself, so that nobody misses them if they stay unused.
      report: Gets the numbers of the weights that a traced step gathers through the codec.
    """

    codec: FsdpCodec
    weight_bytes: float
    gradient_bytes: float
    is_optional: bool = False
    report: Callable[[set[int]], None] | None = dataclasses.field(default=None, compare=False)

    def warn_unused(self, reason: str) -> None:
        """Says that a step sends nothing through the codec."""
        if not self.is_optional:
            warn_once_per_job(f"The codec of FSDP is unused: {reason}")


@dataclasses.dataclass(frozen=True, eq=False)
class WeightMark:
    """One weight in one call of a loss; ``number`` is its place among the loss's weights."""

    request: QuantizationRequest
    weight_index: int


def mark_weight(weight: Any, mark: WeightMark) -> Any:
    """The weight, with a mark that its gradient will have too."""
    return mark_p.bind(weight, mark=mark, is_gradient=False)


def find_marks(graph: DataflowGraph) -> list[GraphNode]:
    """The marks of weights and of gradients."""
    return [node for node in graph.nodes if node.name == mark_p.name]


def find_request(graph: DataflowGraph) -> QuantizationRequest | None:
    """What the marks of a graph ask for, if it has any."""
    requests = list(dict.fromkeys(node.params["mark"].request for node in find_marks(graph)))
    if len(requests) > 1:
        first, second, *_ = (request.codec for request in requests)
        raise ValueError(
            f"quantize_fsdp: a step takes one codec, but got ({first}) and ({second}). Give the "
            "same one in both places, or leave one out."
        )
    return requests[0] if requests else None


def _evaluate_leftover_mark(x: Any, *, mark: WeightMark, is_gradient: bool) -> Any:
    """A mark that no step has replaced. An evaluation is meant to be exact, but training is not."""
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
