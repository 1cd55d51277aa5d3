"""Trains the rows of a few tokens in a frozen embedding and head, as PEFT's trainable tokens do."""

from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx

from jdml.models.transformer.layers import Dense, Embed, param


class TokenRows(nnx.Module):
    """Trainable vectors ``rows`` [tokens, embed] that replace the frozen ones at ``ids``."""

    def __init__(self, ids: Sequence[int], rows: jax.Array):
        self.ids, self.rows = tuple(ids), param(rows, (None, None))

    def put_into(self, table: jax.Array) -> jax.Array:
        """Returns the embedding table [vocab, embed] with the trainable rows substituted."""
        return self.select(jnp.arange(len(table)), table)

    def select(self, tokens: jax.Array, frozen: jax.Array) -> jax.Array:
        """Replaces the vectors in ``frozen`` [..., embed] whose ``tokens`` [...] are trainable.

        This uses a one-hot matmul, which works with every sharding, unlike a scatter.
        """
        matches = tokens[..., None] == np.array(self.ids, np.int32)
        trained = jnp.matmul(matches.astype(jnp.float32), self.rows[...], precision="highest")
        return jnp.where(matches.any(-1, keepdims=True), trained.astype(frozen.dtype), frozen)


class EmbedWithTokens(Embed):
    """An embedding with trained rows. They are named ``lora``, so that they count as adapters."""

    lora: TokenRows

    def weights(self) -> jax.Array:
        return self.lora.put_into(super().weights())

    def __call__(self, tokens: jax.Array, dtype: jnp.dtype) -> jax.Array:
        return self.lora.select(tokens, super().__call__(tokens, dtype))


class HeadWithTokens(Dense):
    """An output head with trained rows; the decoder only uses its ``weights()``."""

    lora: TokenRows

    def weights(self) -> jax.Array:
        return self.lora.put_into(super().weights().T).T


def check_token_ids(ids: Sequence[int], vocab_size: int) -> None:
    """Raises ``ValueError`` unless these are distinct ids of the vocabulary."""
    if len(set(ids)) < len(ids) or not all(0 <= n < vocab_size for n in ids):
        raise ValueError(
            f"the tokens to train are {list(ids)}; expected distinct ids below {vocab_size}"
        )


def rows_of(layer: Any, ids: Sequence[int]) -> jax.Array:
    """Returns rows of an embedding or a head as a replicated float32 array [tokens, embed]."""
    table = _table(layer).get_value()
    vocab_dim = 0 if isinstance(layer, Embed) else 1

    def take(table: jax.Array) -> jax.Array:
        return (
            jnp.take(table, np.array(ids, np.int32), vocab_dim)
            .swapaxes(0, vocab_dim)
            .astype(jnp.float32)
        )

    sharding = getattr(table, "sharding", None)
    replicated = sharding.update(spec=jax.P()) if isinstance(sharding, jax.NamedSharding) else None
    return jax.jit(take, out_shardings=replicated)(table)


def attach_rows(layer: Any, ids: Sequence[int], values: np.ndarray | None = None) -> None:
    """Adds trainable rows to an embedding or a head, in place.

    The rows are initialized from ``values``, or by default from the layer's current weights.
    """
    rows = rows_of(layer, ids)
    if values is not None:
        rows = jax.make_array_from_callback(rows.shape, rows.sharding, values.__getitem__)
    layer.__class__ = EmbedWithTokens if isinstance(layer, Embed) else HeadWithTokens
    layer.lora = TokenRows(ids, rows)


def merge_rows(layer: Any) -> None:
    """Writes a module's trained rows, if it has any, into its table, in place."""
    if isinstance(layer, EmbedWithTokens | HeadWithTokens):
        _table(layer)[...] = layer.weights()
        del layer.lora
        layer.__class__ = type(layer).__bases__[0]


def _table(layer: Any) -> nnx.Param:
    return layer.embedding if isinstance(layer, Embed) else layer.kernel
