"""Finds the logits of a traced loss, and the copies of them that the backward pass begins with.

With a large vocabulary, a step's memory peaks before any weight has a gradient::

    logits = x @ table                             # bfloat16: a residual, and its gradient
    wide = logits.astype(float32)                  # fused, so it takes no memory
    picked = take_along_axis(wide, labels, -1)     # its gradient is scattered into float32 zeros

XLA fuses no scatter, so this loss needs 8 bytes per logit: 2 stored, 2 of gradient, 4 scattered.
"""

from typing import NamedTuple

from jdml.compiler.analysis.graph import DataflowGraph, GraphArray, MatmulOp
from jdml.compiler.loss_passes.chunking.regions import HUGE_RATIO
from jdml.tracing.primitives import OpKind

_FUSED_KINDS = (OpKind.ELEMENTWISE, OpKind.REARRANGE, OpKind.ANNOTATION)

_SOFT_CAPS = ("tanh", "logistic")
"""Functions that cap the logits. XLA stores their result, which may be wider, as the residual."""


class Logits(NamedTuple):
    """The result of the model's *head*: a matmul with a weight, far larger than its input.

    Attributes:
      matmul: The matmul that computes the array.
      temporary_copies: The bytes of its backward pass besides the residual, divided by its bytes.
    """

    matmul: MatmulOp
    temporary_copies: float


def find_logits(graph: DataflowGraph) -> Logits | None:
    heads = [matmul for matmul in graph.matmuls if _is_head(graph, matmul)]
    if not heads:
        return None
    head = max(heads, key=lambda matmul: matmul.result.num_bytes)
    logits = head.result
    fused_arrays = {logits}
    stored_bytes = logits.num_bytes
    scattered_bytes = 0
    for node in graph.nodes:
        if fused_arrays.isdisjoint(node.operands):
            continue
        if node.kind in _FUSED_KINDS:
            fused_arrays.update(node.results)
        if node.name in _SOFT_CAPS:
            stored_bytes = max(stored_bytes, node.results[0].num_bytes)
        # A gather's gradient is a scatter. In the logits' dtype, it shares their gradient's buffer.
        if node.kind is OpKind.GATHER and node.operands[0].dtype != logits.dtype:
            scattered_bytes = max(scattered_bytes, node.operands[0].num_bytes)
    # Adding the gradient and subtracting the counted residual cancel; each has the logits' bytes.
    return Logits(head, (stored_bytes + scattered_bytes) / logits.num_bytes)


def has_huge_result(graph: DataflowGraph, matmul: MatmulOp) -> bool:
    """Checks whether a matmul's result is far larger than its smallest input with samples."""
    if matmul.kind != "dot" or matmul.visible_share is not None:  # Fused scores are never stored.
        return False
    input_size = min((x.size for x in _list_inputs(graph, matmul)), default=0)
    return matmul.result.size >= HUGE_RATIO * input_size > 0


def _is_head(graph: DataflowGraph, matmul: MatmulOp) -> bool:
    return len(_list_inputs(graph, matmul)) == 1 and has_huge_result(graph, matmul)


def _list_inputs(graph: DataflowGraph, matmul: MatmulOp) -> list[GraphArray]:
    return list(filter(graph.depends_on_samples, matmul.operands.values()))
