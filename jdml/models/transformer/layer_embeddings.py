"""Per-layer token embeddings, and the residual branch that consumes them (Gemma 4).

    e = (norm(x₀ @ projection / sqrt(embed)) + table[token] · sqrt(width)) / sqrt(2)
    x = x + norm((gelu(x @ into) * e[layer]) @ back)

``x₀`` is the input of the first layer. The table is large, but a token only reads one row of it.
"""

import math

import jax
import jax.numpy as jnp
from flax import nnx

from jdml.models.transformer.config import TransformerConfig
from jdml.models.transformer.layers import Dense, Embed, RMSNorm, make_norm, projection
from jdml.sharding import AxesExcept, constrain


class LayerEmbeddings(nnx.Module):
    """Computes the per-layer embeddings ``e`` for all layers at once.

    Args:
      config: shapes and dtypes; ``parts.layer_embed_dim`` is not None.
      rngs: stream ``params``.
    """

    def __init__(self, config: TransformerConfig, rngs: nnx.Rngs):
        assert config.parts.layer_embed_dim is not None
        self.width = width = config.parts.layer_embed_dim
        size = config.num_layers * width
        self.table = Embed(config.vocab_size, size, rngs.params(), std=width**-0.5)
        self.projection = projection(config, (config.embed_dim,), (size,), ("embed", None), rngs)
        self.norm = RMSNorm(width, epsilon=config.norm_epsilon, name=None)

    def __call__(self, tokens: jax.Array, x: jax.Array) -> jax.Array:
        """Ids [batch, seq] and the first layer's input → [num_layers, batch, seq, width]."""
        shape = (*tokens.shape, -1, self.width)
        rows = constrain(self.table(tokens, x.dtype), "batch", AxesExcept("seq", "vocab"), None)
        projected = self.norm(self.projection(x).reshape(shape) * x.shape[-1] ** -0.5)
        both = (projected + rows.reshape(shape) * math.sqrt(self.width)) * math.sqrt(0.5)
        return constrain(jnp.moveaxis(both, 2, 0), None, "batch", "seq", None)


class EmbeddingBranch(nnx.Module):
    """Gates a layer's token vectors by the residual stream; arguments as ``LayerEmbeddings``."""

    def __init__(self, config: TransformerConfig, rngs: nnx.Rngs):
        assert config.parts.layer_embed_dim is not None
        embed, width = (config.embed_dim,), (config.parts.layer_embed_dim,)
        self.into: Dense = projection(config, embed, width, ("embed", None), rngs)
        self.back: Dense = projection(config, width, embed, (None, "embed"), rngs, residual=True)
        self.norm = make_norm(config)

    def __call__(self, x: jax.Array, embedding: jax.Array) -> jax.Array:
        """Returns the residual update of ``x`` [batch, seq, embed], given the layer's embedding."""
        return self.norm(self.back(jax.nn.gelu(self.into(x), approximate=True) * embedding))
