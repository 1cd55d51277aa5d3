"""Public entry point for quantizing FSDP's all-gathers and reduce-scatters.

The collectives can only be inserted after differentiation, so this pass merely tags each
floating-point weight with a *mark*, an identity primitive that carries the codec::

    loss_fn(w, batch)        # before
    loss_fn(mark(w), batch)  # after

The training step finds the marks and inserts the quantized collectives
(``jdml.compiler.gradient_passes.quantized_fsdp``). Otherwise the marks change no value, and
computing a gradient warns that the codec is unused.
"""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import Jaxpr

from jdml._checks import refuse
from jdml.communicate.codecs import Codec
from jdml.communicate.fsdp import check_fsdp_codec, fsdp_request
from jdml.compiler.gradient_passes.quantized_fsdp.marks import WeightMark, mark_weight
from jdml.compiler.loss_passes.calls import with_rewritten_jaxpr
from jdml.compiler.stages.staged_loss import StagedLoss
from jdml.sharding.operations.gathered import QuantizationRequest
from jdml.tracing.interpret import evaluate


def quantize_fsdp[Function: Callable[..., Any]](
    loss_fn: Function, codec: Codec, *, gradients: Codec | None = None, axis: str = "fsdp"
) -> Function:
    """Returns ``loss_fn``, marked so that FSDP sends weights and gradients through a codec.

    ``make_step`` and ``jit_step`` then quantize each sharded weight that they gather for a matmul,
    a convolution or an embedding lookup, with the same arithmetic and communication volume as
    :func:`jdml.communicate.compress_fsdp`. The stored weights stay exact, and so does an evaluation
    by ``make_evaluate``. Batch statistics and dropout masks still cover the global batch.

    Args:
      loss_fn: Any function that ``jax.jit`` can trace, with the weights or an NNX module as its
        first argument.
      codec: A dense, deterministic codec, such as ``int8()``.
      gradients: Another such codec for the gradients, such as ``int4()``; None for ``codec``.
      axis: The mesh axis of FSDP, which shards both weights and batch.

    Raises:
      ValueError: a codec is sparse, keeps a state or draws random numbers, or the loss is a
        pipeline.

    Warns:
      NoEffectWarning: when a step is compiled that sends nothing through the codec.
    """
    gradients = codec if gradients is None else gradients
    for codec_to_check in (codec, gradients):
        check_fsdp_codec("quantize_fsdp", codec_to_check)
    if isinstance(loss_fn, StagedLoss):
        raise ValueError(
            "quantize_fsdp: the loss is a pipeline, whose stages run in a shard_map. Use the rules "
            "of compress_fsdp, and jdml.sharding.call_gathered in the pipeline's block."
        )
    if not callable(loss_fn):
        refuse("quantize_fsdp", "loss_fn", loss_fn, "a function")
    return with_quantization_marks(loss_fn, fsdp_request(axis, codec, gradients))


def with_quantization_marks[Function: Callable[..., Any]](
    loss_fn: Function, request: QuantizationRequest
) -> Function:
    """Returns ``loss_fn`` with each floating-point weight marked with ``request``."""

    def rewrite(jaxpr: Jaxpr, is_weight: list[bool]) -> Jaxpr:
        def with_marks(*arguments: Any) -> list[Any]:
            inputs = list(arguments)
            positions = (position for position, flag in enumerate(is_weight) if flag)
            for weight_index, position in enumerate(positions):
                if jnp.issubdtype(inputs[position].dtype, jnp.floating):
                    inputs[position] = mark_weight(
                        inputs[position], WeightMark(request, weight_index)
                    )
            return evaluate(jaxpr, inputs)

        return jax.make_jaxpr(with_marks)(*jaxpr.in_avals)

    return with_rewritten_jaxpr(loss_fn, rewrite)
