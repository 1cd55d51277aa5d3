"""A decoder layer: a sequence mixer and an MLP, each with norms and a residual connection.

The *mixer* is attention or Gated DeltaNet: an ``nnx.Module`` that is constructed from
``(config, rngs, stack)`` and called like ``Attention``. The mixer's ``init_state`` creates its
decoding state, with a leading dim for the layers of the stack. Each call receives this state as
``cache`` and returns it updated.
"""

from collections.abc import Callable
from typing import Any

import jax
from flax import nnx
from jax.ad_checkpoint import checkpoint_name

from jdml.kernels.experts import Balance
from jdml.models.transformer.attention import Attention, LayerCache, Slot
from jdml.models.transformer.config import TransformerConfig
from jdml.models.transformer.delta import GatedDeltaNet
from jdml.models.transformer.experts import Experts, ExpertsBesideMlp
from jdml.models.transformer.layer_embeddings import EmbeddingBranch
from jdml.models.transformer.layers import Factors, dropout, dropping, make_norm, with_keys
from jdml.models.transformer.mlp import FeedForward
from jdml.models.transformer.places import segments_of_padding
from jdml.models.transformer.remat import BLOCK_INPUT
from jdml.models.transformer.rotary import Rotary
from jdml.models.transformer.stacks import Mixer, Stack
from jdml.sharding import constrain
from jdml.sharding.platforms import row_major_on_gpus

MIXERS: dict[Mixer, Callable[..., Any]] = {"attention": Attention, "delta": GatedDeltaNet}


class Block(nnx.Module):
    """``x + mixer(norm(x))``, then ``x + mlp(norm(x))``.

    With ``config.post_norms`` there is an additional norm before each sum; ``config.parts`` has
    further variants.

    Args:
      config: shapes and dtypes.
      rngs: stream ``params``.
      stack: the layers to which it belongs; None for attention with its own keys and values.
    """

    attention: Attention

    def __init__(self, config: TransformerConfig, rngs: nnx.Rngs, stack: Stack | None = None):
        parts = config.parts

        def norm(is_there: bool) -> Any:
            return nnx.data(make_norm(config) if is_there else None)

        self.rate, self.residual = config.dropout, config.multipliers.residual
        self.mixer_name = "attention" if stack is None else stack.mixer
        self.attention_norm = norm(parts.pre_norms)
        setattr(self, self.mixer_name, MIXERS[self.mixer_name](config, rngs, stack))
        self.mlp_norm = norm(parts.pre_norms and not parts.dense_mlp_dim)
        mixture = ExpertsBesideMlp if parts.dense_mlp_dim else Experts
        self.mlp: Any = (FeedForward if config.num_experts is None else mixture)(config, rngs)
        self.attention_post_norm = norm(config.post_norms)
        self.mlp_post_norm = norm(config.post_norms)
        self.embedded = nnx.data(EmbeddingBranch(config, rngs) if parts.layer_embed_dim else None)
        self.output = nnx.data(Factors(1) if parts.output_scale else None)

    @property
    def mixer(self) -> Any:
        """The attention or Gated DeltaNet module."""
        return getattr(self, self.mixer_name)

    def __call__(
        self,
        x: jax.Array,
        table: Rotary | None,
        key: jax.Array | None = None,
        cache: LayerCache | None = None,
        start: jax.Array | int = 0,
    ) -> tuple[jax.Array, LayerCache | None]:
        """Returns the output, shaped like ``x`` [batch, seq, embed], and the updated cache.

        Use ``run`` to get the load-balancing losses of a mixture of experts as well.
        """
        return self.run(x, table, key, cache, start)[:2]

    def run(
        self,
        x: jax.Array,
        table: Rotary | None,
        key: jax.Array | None = None,
        cache: LayerCache | None = None,
        start: jax.Array | int = 0,
        window: jax.Array | None = None,
        first: jax.Array | None = None,
        segment_ids: jax.Array | None = None,
        slot: Slot | None = None,
        embedding: jax.Array | None = None,
    ) -> tuple[jax.Array, LayerCache | None, Balance | None]:
        """Applies the layer.

        Args:
          x: [batch, seq, embed].
          table: rotary angles, or None.
          key: typed key for dropout; None disables it.
          cache: the mixer's decoding state, or keys and values shared by an earlier layer.
          start: position of ``x[:, 0]``.
          window: this layer's sliding window, if layers differ.
          first: int32 [batch], the first position after each prompt's left padding.
          segment_ids: int32 [batch, seq], ids of packed documents; see ``Transformer``.
          slot: this layer's index in a cache that is stacked over layers.
          embedding: this layer's token embeddings, from ``LayerEmbeddings``.

        Returns:
          The output, the updated cache, and the load-balancing losses (None without experts).
        """
        keys = (None, None) if key is None else jax.random.split(key)
        mixer, mlp, embedding_branch = self.mixer, self.mlp, self.embedded
        # Submodules with dropout on their inputs, such as adapters, need separate keys.
        if key is not None and dropping(self):
            inner_keys = jax.random.split(jax.random.fold_in(key, 2))
            mixer, mlp = with_keys(mixer, inner_keys[0]), with_keys(mlp, inner_keys[1])
            embedding_branch = embedding_branch and with_keys(
                embedding_branch, jax.random.fold_in(key, 3)
            )
        x = checkpoint_name(x, BLOCK_INPUT)
        branch, cache = mixer(
            _normed(self.attention_norm, x), table, cache, start, window, first, segment_ids, slot
        )
        x = self._sum(x, _normed(self.attention_post_norm, branch), keys[0])
        balance = None
        if isinstance(mlp, Experts):
            if first is not None:  # the padding in front of a short prompt takes no capacity
                segment_ids = segments_of_padding(first, start, x.shape[1])
            branch, balance = mlp(_normed(self.mlp_norm, x), segment_ids, start)
        else:
            branch = mlp(_normed(self.mlp_norm, x))
        x = self._sum(x, _normed(self.mlp_post_norm, branch), keys[1])
        if embedding_branch is not None:
            assert embedding is not None
            x = constrain(x + embedding_branch(x, embedding), "batch", "seq", "embed")
        if self.output is not None:
            x = x * jax.lax.stop_gradient(self.output.scale[...]).astype(x.dtype)
        return x, cache, balance

    def _sum(self, x: jax.Array, branch: jax.Array, key: jax.Array | None) -> jax.Array:
        """Adds a branch's output to the residual stream, after scaling and dropout."""
        branch = branch if self.residual == 1 else branch * self.residual
        return constrain(x + dropout(branch, self.rate, key), "batch", "seq", "embed")


def _normed(norm: Callable[[jax.Array], jax.Array] | None, x: jax.Array) -> jax.Array:
    # Without the layout constraint, XLA would store the residual stream transposed, like the
    # gathered kernels that write to it, and copy it between matmuls and norms.
    return x if norm is None else norm(row_major_on_gpus(x))
