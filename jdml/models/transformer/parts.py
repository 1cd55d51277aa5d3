"""Divides the decoder into the three functions that ``jdml.partition.pipeline`` needs.

pipe = pipeline(*pipeline_parts(model), mesh, num_layers=model.config.num_layers, ...)
params = pipe.arrange(nnx.to_pure_dict(nnx.state(model)))
"""

import warnings
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from flax import nnx

from jdml.models.chunks import CHUNK_SIZE
from jdml.models.experts.routing import Balance
from jdml.models.lookup import SMALL_VOCABULARY
from jdml.models.transformer.decoder import Transformer
from jdml.models.transformer.objective import objective_of_hidden
from jdml.models.transformer.remat import remat
from jdml.sharding import constrain

PyTree = Any

FIELDS = ("inputs", "targets", "weights", "segment_ids", "places")
"""The entries of a batch that the parts read."""


class PipelineParts(NamedTuple):
    """Functions of a decoder's parameters, as a pure dict, and of a micro-batch.

    Attributes:
      first: ``(others, batch, key) -> x``, ``batch["inputs"]`` int32 [batch, seq], with
        optional ``batch["segment_ids"]``, and x [batch, seq, embed]. With experts x is a pair of
        this array and a ``Balance`` of zeros.
      block: ``(layer, x, batch, key) -> x``, with the parameters of one layer. With experts it adds
        the layer's ``Balance``, divided by the number of layers, to that in x.
      last: ``(others, x, batch, key) -> (loss, metrics)``, those of
        :func:`jdml.models.training_loss` for ``batch["targets"]``, with optional
        ``batch["weights"]`` and ``batch["places"]``. It warns of any other entry.
    """

    first: Callable[..., Any]
    block: Callable[..., Any]
    last: Callable[..., tuple[jax.Array, dict[str, jax.Array]]]


def pipeline_parts(model: Transformer) -> PipelineParts:
    """Returns three functions of a decoder: embedding; one block; and norm, head and loss.

    Tied embeddings are supported, because ``first`` and ``last`` both get the embedding. Dropout
    masks differ from those of ``Transformer``, which uses other keys. ``config.remat`` applies to
    each block. The load-balancing losses are computed for each micro-batch and averaged, so that a
    router balances the tokens of a micro-batch. They are sent between stages together with x, as
    five floats.

    Args:
      model: The decoder, or ``nnx.eval_shape`` of it: only its structure is used.

    Raises:
      ValueError: ``config.remat`` offloads activations, which is not supported because the pipeline
        manages them itself; or the layers differ.
    """
    c = model.config
    if len(set(zip(c.has_window, c.of_layers("rope_layers"), strict=True))) > 1:
        raise ValueError(
            f"pipeline_parts: layers differ (window_layers={c.window_layers}, "
            f"rope_layers={c.rope_layers}), but a pipeline needs equal layers"
        )
    if len(c.stacks) > 1 or c.parts.layer_embed_dim:
        raise ValueError(
            "pipeline_parts: layers differ in their parameters or have embeddings of their own, "
            "but a pipeline needs equal layers"
        )
    if c.offloads:
        raise ValueError(
            f"pipeline_parts: remat={c.remat!r} is not supported, because the pipeline's schedule "
            f"determines which activations stay on the device. Use remat={c.recomputes!r}, or "
            "pipeline(..., remat=True)."
        )
    graphdef, state = nnx.split(model)
    shapes = nnx.to_pure_dict(state)
    block_def = nnx.graphdef(model.layers)

    def merged(others: PyTree) -> Transformer:
        # The stack of layers stays abstract, because ``first`` and ``last`` do not use it.
        return nnx.merge(graphdef, {**shapes, **others})

    def first(others: PyTree, batch: PyTree, key: jax.Array | None) -> Any:
        tokens = batch["inputs"]
        whole = merged(others)
        whole._check(tokens, c.max_seq_len, "config.max_seq_len")
        x = whole.enter(tokens, key, segment_ids=_segments_of(batch))
        return x if c.num_experts is None else (x, jnp.zeros(len(Balance._fields)))

    def block(layer: PyTree, x: Any, batch: PyTree, key: jax.Array | None) -> Any:
        def apply(layer: PyTree, x: jax.Array) -> tuple[jax.Array, Balance | None]:
            segment_ids = _segments_of(batch)
            table = model.rotary_table(x.shape[1], segment_ids=segment_ids)
            run = nnx.merge(block_def, layer).run
            y, _, balance = run(x, table, key, segment_ids=segment_ids)
            return y, balance

        if c.num_experts is None:
            return remat(apply, c)(layer, x)[0]
        x, so_far = x
        x, balance = remat(apply, c)(layer, x)
        return x, so_far + jnp.stack(balance) / c.num_layers

    def last(others: PyTree, x: Any, batch: PyTree, key: jax.Array | None) -> Any:
        whole = merged(others)
        hidden, balance = (x, None) if c.num_experts is None else x
        if unused := sorted(set(batch) - set(FIELDS)):
            warnings.warn(
                f"pipeline_parts: the batch has entries {unused}, which have no effect. The "
                f"decoder reads {', '.join(FIELDS)}; rename them, or leave them out.",
                stacklevel=1,
            )
        hidden, targets, weights = whole.leave(hidden), batch["targets"], batch.get("weights")
        if c.vocab_size > SMALL_VOCABULARY and targets.shape[1] % CHUNK_SIZE:  # chunks are padded
            hidden, targets, weights = jax.tree.map(_undivided, (hidden, targets, weights))
        balance = None if balance is None else Balance(*balance)
        return objective_of_hidden(
            whole, hidden, balance, targets, weights, _segments_of(batch), batch.get("places")
        )

    return PipelineParts(first, block, last)


def _segments_of(batch: PyTree) -> jax.Array | None:
    return jax.tree.map(_undivided, batch.get("segment_ids"))


def _undivided(x: jax.Array) -> jax.Array:
    """[batch, seq] or [batch, seq, embed] with all positions on each device.

    XLA shifts divided positions by a permutation between devices. In a pipeline this waits for all
    stages, and therefore never ends.
    """
    return constrain(x, *("batch", None, "embed")[: x.ndim])
