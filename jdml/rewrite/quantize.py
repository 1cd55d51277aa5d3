"""Quantized FSDP for an unchanged model: marks the weights, for ``jdml.sharding.quantized``."""

from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import ClosedJaxpr

from jdml._checks import refuse
from jdml.communicate.codecs import Codec
from jdml.communicate.fsdp import check_fsdp_codec, fsdp_request
from jdml.partition.pipeline.staged_loss import StagedLoss
from jdml.rewrite.calls import Function, with_rewritten_jaxpr
from jdml.sharding.layer_scan import is_scan_overridden
from jdml.sharding.quantized.marks import QuantizationRequest, WeightMark, mark_weight
from jdml.tracing.interpret import evaluate


def quantize_fsdp(
    loss_fn: Function, codec: Codec, *, gradients: Codec | None = None, axis: str = "fsdp"
) -> Function:
    """Returns the same loss, whose step gathers weights and reduces gradients through a codec.

    ``make_step`` and ``jit_step`` then quantize each sharded weight that they gather for a matmul,
    a convolution or a look-up, with the formula and the bytes of
    :func:`jdml.communicate.compress_fsdp`. The stored weights stay exact, and so does an evaluation
    by ``make_evaluate``. Batch statistics and dropout masks are those of the whole batch.

    Args:
      loss_fn: Any function that ``jax.jit`` can trace, with the weights or an NNX module as its
        first argument.
      codec: A dense codec without random numbers, such as ``int8()``.
      gradients: Another such codec for the gradients, such as ``int4()``; None for ``codec``.
      axis: The mesh axis of FSDP, which shards both weights and batch.

    Raises:
      ValueError: a codec is sparse, keeps a state or draws random numbers, or the loss is a
        pipeline; or, when it is traced, the step has ``in_backward``.

    Warns:
      UserWarning: when a step is compiled that sends nothing through the codec.
    """
    gradients = codec if gradients is None else gradients
    for given in (codec, gradients):
        check_fsdp_codec("quantize_fsdp", given)
    if isinstance(loss_fn, StagedLoss):
        raise ValueError(
            "quantize_fsdp: the loss is a pipeline, whose stages run in a shard_map. Use the rules "
            "of compress_fsdp, and jdml.sharding.call_gathered in the pipeline's block."
        )
    if not callable(loss_fn):
        refuse("quantize_fsdp", "loss_fn", loss_fn, "a function")
    return with_quantization_marks(loss_fn, fsdp_request(axis, codec, gradients))


def with_quantization_marks(loss_fn: Function, request: QuantizationRequest) -> Function:
    """The loss, with a mark of this request on each floating-point weight."""

    def rewrite(jaxpr: ClosedJaxpr, is_weight: list[bool]) -> ClosedJaxpr:
        if is_scan_overridden():
            raise ValueError(
                "quantize_fsdp does not work with in_backward, which takes over the scan of the "
                "layers. Put the exchange first in the chain instead."
            )

        def with_marks(*arguments: Any) -> list[Any]:
            inputs = list(arguments)
            positions = (position for position, flag in enumerate(is_weight) if flag)
            for number, position in enumerate(positions):
                if jnp.issubdtype(inputs[position].dtype, jnp.floating):
                    inputs[position] = mark_weight(inputs[position], WeightMark(request, number))
            return evaluate(jaxpr, inputs)

        return jax.make_jaxpr(with_marks)(*jaxpr.in_avals)

    return with_rewritten_jaxpr(loss_fn, rewrite)
