"""A block of the decoder: attention and an MLP, each with a norm and a residual connection."""

import jax
from flax import nnx
from jax.ad_checkpoint import checkpoint_name

from jdml.models.experts import Balance
from jdml.models.transformer.attention import Attention, LayerCache, Slot
from jdml.models.transformer.config import TransformerConfig
from jdml.models.transformer.experts import Experts
from jdml.models.transformer.layers import dropout, dropping, make_norm, with_keys
from jdml.models.transformer.mlp import make_mlp
from jdml.models.transformer.places import segments_of_padding
from jdml.models.transformer.remat import BLOCK_INPUT
from jdml.models.transformer.rotary import Rotary
from jdml.sharding import constrain


class Block(nnx.Module):
    """``x + attention(norm(x))``, then ``x + mlp(norm(x))``.

    With ``config.post_norms`` there is an additional norm before each sum.
    """

    def __init__(self, config: TransformerConfig, rngs: nnx.Rngs):
        self.rate = config.dropout
        self.attention_norm = make_norm(config)
        self.attention = Attention(config, rngs)
        self.mlp_norm = make_norm(config)
        self.mlp = make_mlp(config, rngs) if config.num_experts is None else Experts(config, rngs)
        self.attention_post_norm = nnx.data(make_norm(config) if config.post_norms else None)
        self.mlp_post_norm = nnx.data(make_norm(config) if config.post_norms else None)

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
    ) -> tuple[jax.Array, LayerCache | None, Balance | None]:
        """Returns the results of a call, and the ``Balance`` of a mixture of experts or None.

        ``window``: the window of this layer, if layers differ; ``first``: see ``Cache``;
        ``segment_ids``: see ``Transformer``; ``slot``: see ``Attention``.
        """
        keys = (None, None) if key is None else jax.random.split(key)
        attention, mlp = self.attention, self.mlp
        if key is not None and dropping(self):
            own = jax.random.split(jax.random.fold_in(key, 2))
            attention, mlp = with_keys(attention, own[0]), with_keys(mlp, own[1])
        x = checkpoint_name(x, BLOCK_INPUT)
        mixed, cache = attention(
            self.attention_norm(x), table, cache, start, window, first, segment_ids, slot
        )
        if self.attention_post_norm is not None:
            mixed = self.attention_post_norm(mixed)
        x = constrain(x + dropout(mixed, self.rate, keys[0]), "batch", "seq", "embed")
        balance = None
        if isinstance(mlp, Experts):
            if first is not None:  # the padding in front of a short prompt takes no capacity
                segment_ids = segments_of_padding(first, start, x.shape[1])
            mixed, balance = mlp(self.mlp_norm(x), segment_ids, start)
        else:
            mixed = mlp(self.mlp_norm(x))
        if self.mlp_post_norm is not None:
            mixed = self.mlp_post_norm(mixed)
        x = x + dropout(mixed, self.rate, keys[1])
        return constrain(x, "batch", "seq", "embed"), cache, balance
