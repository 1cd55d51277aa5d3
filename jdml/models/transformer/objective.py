"""The training loss: next-token loss plus the routers' load-balancing losses."""

from typing import Any

import jax
import jax.numpy as jnp

from jdml.kernels.experts.routing import Balance
from jdml.models.loss import loss_of_hidden, without_padding
from jdml.models.transformer.config import TransformerConfig
from jdml.models.transformer.decoder import Transformer
from jdml.sharding import constrain
from jdml.sharding.batches.counts import with_count


def training_loss(
    model: Transformer,
    inputs: jax.Array,
    targets: jax.Array,
    mask: jax.Array | None = None,
    *,
    key: jax.Array | None = None,
    chunk_size: int | None = None,
    segment_ids: jax.Array | None = None,
    places: jax.Array | None = None,
) -> tuple[jax.Array, dict[str, Any]]:
    """``next_token_loss`` plus the losses that keep a mixture of experts balanced.

    ``loss = next_token + balance_weight · load_balance + importance_weight · importance +
    z_weight · router_z``, with the weights of ``model.config``. The three load-balancing losses are
    means over layers. They include all tokens in ``inputs`` except padding (segment 0), so that the
    loss of one worker balances the routing of its local examples. Without experts this is
    ``next_token_loss``.

    Return both results from a ``loss_fn``. The metrics carry the number of counted tokens
    (``jdml.train.with_count``), so that a step and an evaluation weigh every token equally, however
    the batch is split.

    Switch Transformers, Mesh TensorFlow and Megatron-LM use the sum of the routers' losses over all
    layers. Their coefficient α corresponds to a weight of ``α · num_layers`` here: Switch's 0.01 is
    0.12 for 12 layers.

    Examples:
      >>> import jax.numpy as jnp, optax
      >>> from flax import nnx
      >>> from jdml.aggregate import mean_gradients
      >>> from jdml.models import Transformer, TransformerConfig, training_loss
      >>> from jdml.sharding import init, make_mesh, presets
      >>> from jdml.train import make_step
      >>> config = TransformerConfig(vocab_size=256, embed_dim=64, num_layers=2)
      >>> mesh, rules = make_mesh({"data": -1}), presets.data_parallel()
      >>> model = init(lambda: Transformer(config, rngs=nnx.Rngs(0)), mesh, rules)
      >>> graphdef, params = nnx.split(model)
      >>> def loss_fn(params, tokens, key):
      ...     return training_loss(nnx.merge(graphdef, params), tokens[:, :-1], tokens[:, 1:])
      >>> tx = optax.chain(mean_gradients("data"), optax.adamw(1e-3))
      >>> init_state, step = make_step(loss_fn, tx, mesh, rules=rules)
      >>> state, metrics = step(init_state(params), jnp.arange(128).reshape(8, 16))
      >>> print(f"{metrics['loss']:.0f}")  # about log 256, for a model that has learned nothing
      6

    Args:
      model: the decoder.
      inputs, targets, mask, key, chunk_size, segment_ids: as for ``next_token_loss``.
      places: int32 [batch, counted], the positions for which logits are computed
        (``jdml.text.PackedBatches``); ``targets`` and ``mask`` then have this shape. None for
        all positions.

    Returns:
      The loss, and metrics for ``make_step``: the count, and with experts ``next_token_loss`` and
      the fields of ``jdml.kernels.experts.Balance`` under ``experts.``.

    Raises:
      ValueError: as ``next_token_loss``.
    """
    hidden, balance = model.hidden_and_balance(inputs, key=key, segment_ids=segment_ids)
    return objective_of_hidden(
        model, hidden, balance, targets, mask, segment_ids, places, chunk_size
    )


def objective_of_hidden(
    model: Transformer,
    hidden: jax.Array,
    balance: Balance | None,
    targets: jax.Array,
    mask: jax.Array | None,
    segment_ids: jax.Array | None,
    places: jax.Array | None,
    chunk_size: int | None = None,
) -> tuple[jax.Array, dict[str, Any]]:
    """``training_loss`` from the results of ``model.hidden_and_balance``."""
    if places is None:
        mask = without_padding(mask, segment_ids)
    else:
        # In a partly manual region XLA's partitioner aborts on a gather from sharded positions.
        hidden = constrain(hidden, "batch", None, "embed")
        hidden = jnp.take_along_axis(hidden, places[..., None], axis=1)
        if segment_ids is not None:
            segment_ids = constrain(segment_ids, "batch", None)
            mask = without_padding(mask, jnp.take_along_axis(segment_ids, places, axis=1))
    loss = loss_of_hidden(model, hidden, targets, mask, chunk_size=chunk_size)
    loss, metrics = (loss, {}) if balance is None else with_balance(model.config, loss, balance)
    count = float(targets.size) if mask is None else jnp.sum(mask, dtype=jnp.float32)
    return loss, with_count(metrics, count)


def with_balance(
    config: TransformerConfig, loss: jax.Array, balance: Balance
) -> tuple[jax.Array, dict[str, Any]]:
    """Adds the load-balancing losses to the next-token loss; returns loss and metrics."""
    total = (
        loss
        + config.balance_weight * balance.load_balance
        + config.importance_weight * balance.importance
        + config.z_weight * balance.router_z
    )
    metrics = {f"experts.{name}": value for name, value in balance._asdict().items()}
    return total, {"next_token_loss": loss, **metrics}
