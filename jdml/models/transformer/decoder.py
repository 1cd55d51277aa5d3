"""The decoder: embedding, stacked layers, norm, head.

    tokens [batch, seq] → embed (+ positions) [batch, seq, embed]
    num_layers × Block: x + attention(norm(x)); x + mlp(norm(x))
    norm → head [embed, vocab] → logits [batch, seq, vocab]

The parameters of all layers of a kind are stacked along a leading dim named ``layers``
(``stacks.py``). Each kind is traced only once, compilation time does not grow with depth, and a
step handles a dozen leaves instead of hundreds. The model has no random state: the key for dropout
is an argument, so that the loss is a pure function of parameters, batch and key.
"""

import functools
import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from flax import nnx
from jax.sharding import PartitionSpec as P

from jdml.kernels.attention.mask import check_segments
from jdml.kernels.experts import Balance
from jdml.models.attention import zigzag
from jdml.models.products import head_product
from jdml.models.transformer.attention import LayerCache
from jdml.models.transformer.block import Block as Block
from jdml.models.transformer.config import TransformerConfig
from jdml.models.transformer.depth import Inputs, States, block_of, make_layers, run_layers
from jdml.models.transformer.experts import Experts
from jdml.models.transformer.layer_embeddings import LayerEmbeddings
from jdml.models.transformer.layers import (
    Dense,
    Embed,
    LearnedPositions,
    dropout,
    dropping,
    make_norm,
    with_keys,
)
from jdml.models.transformer.places import places_in_texts, places_of, table_of, zigzag_size
from jdml.models.transformer.rotary import Rotary
from jdml.models.transformer.scores import capped
from jdml.models.transformer.shapes import check_padding, named_parameters
from jdml.sharding import AxesExcept, call_gathered, constrain
from jdml.sharding.operations.gathered import current_fsdp_codec
from jdml.sharding.operations.region import get_param_axes
from jdml.sharding.platforms import platform


class Cache(NamedTuple):
    """The state of every layer for decoding.

    ``layers``: keys and values [num_layers, batch, kv_heads, capacity, head_dim]; if the decoder
    has several stacks, a dict with the state of each. ``length``: int32 scalar, the number of
    positions stored so far. ``first``: int32 [batch], the first position of each text; texts of
    different lengths are aligned at the end, and earlier positions are masked. None is 0 for all.
    """

    layers: Any
    length: jax.Array
    first: jax.Array | None = None


@dataclass(frozen=True)
class Origin:
    """The source of a pretrained decoder.

    Attributes:
      family: the Hugging Face ``model_type``.
      path: the folder or file that was loaded.
      tokens: ids of special tokens by name, such as ``eos_token_id``.
      hub: name and revision on the hub.
      dtype: dtype of the weights in the files.
      part: the decoder's module in a larger ``transformers`` model, such as ``"language_model"``.
      replaced: paths of the parameters that ``load_adapters`` replaced.
      fused_experts: whether the files have one tensor for all experts of a layer, although the
        family normally uses another format.
    """

    family: str
    path: str
    tokens: tuple[tuple[str, Any], ...] = ()
    hub: tuple[str, str | None] | None = None
    dtype: str | None = None
    part: str | None = None
    replaced: tuple[str, ...] = ()
    fused_experts: bool = False


class Transformer(nnx.Module):
    """A decoder-only language model.

    Call the model inside ``jdml.sharding.use_rules``, or on one device inside ``no_mesh``, because
    it needs the mesh for its sharding constraints.

    Examples:
      >>> import jax.numpy as jnp
      >>> from flax import nnx
      >>> from jdml.models import Transformer, TransformerConfig
      >>> from jdml.sharding import init, make_mesh, presets, use_rules
      >>> config = TransformerConfig(vocab_size=256, embed_dim=64, num_layers=2)
      >>> mesh, rules = make_mesh({"data": 1, "fsdp": -1}), presets.fsdp()
      >>> model = init(lambda: Transformer(config, rngs=nnx.Rngs(0)), mesh, rules)
      >>> with use_rules(mesh, rules):
      ...     logits = nnx.jit(lambda model, x: model(x))(model, jnp.zeros((8, 16), jnp.int32))
      >>> logits.shape
      (8, 16, 256)

    Args:
      config: the configuration.
      rngs: stream ``params``. Kernels are normals truncated at two standard deviations. The
        standard deviation is ``config.init_std``, or by default ``1 / sqrt(fan in)``. For kernels
        that write to the residual stream it is divided by ``sqrt(2 * num_layers)``. For the
        embedding it is ``config.init_std``, or by default 0.3, or ``1 / sqrt(embed_dim)`` if the
        embedding is tied to the head; for learned positions it is half of this. Biases start at 0.
    """

    def __init__(self, config: TransformerConfig, *, rngs: nnx.Rngs):
        self.config = config
        self.origin: Origin | None = None
        # If the embedding is much smaller than the output of a layer (0.02, for example), tokens
        # are lost in the output of the first layer: a small model then reaches 2.4 instead of 2.0
        # nats per byte after 100 steps. A tied embedding is also the head, whose logits should
        # start at about 1.
        std = config.init_std
        if std is None:
            std = 1 / math.sqrt(config.embed_dim) if config.tie_embeddings else 0.3
        self.embed = Embed(config.vocab_size, config.embed_dim, rngs.params(), std=std)
        self.layers = make_layers(config, rngs)
        self.norm = make_norm(config)
        head = (config.embed_dim,), (config.vocab_size,), ("embed", "vocab")
        self.head = nnx.data(
            None if config.tie_embeddings else Dense(*head, rngs.params(), std=config.init_std)
        )
        self.positions = nnx.data(
            LearnedPositions(config.max_seq_len, config.embed_dim, rngs.params(), std=std / 2)
            if config.positions == "learned"
            else None
        )
        self.layer_embed = nnx.data(
            LayerEmbeddings(config, rngs) if config.parts.layer_embed_dim else None
        )

    def __call__(
        self,
        tokens: jax.Array,
        *,
        key: jax.Array | None = None,
        segment_ids: jax.Array | None = None,
    ) -> jax.Array:
        """Logits of the next token at every position.

        Args:
          tokens: int32 [batch, seq].
          key: typed key for dropout; None switches it off.
          segment_ids: int32 [batch, seq], for several documents in one sequence. The tokens of a
            document are consecutive and have the same id; they only attend to each other, and
            their positions start at 0. The logits equal those of separate documents. 0 is padding.

        Returns:
          float32 [batch, seq, vocab].
        """
        hidden = self.hidden(tokens, key=key, segment_ids=segment_ids)
        return self.with_head(lambda kernel, hidden: self.logits(hidden, kernel), hidden)

    def hidden(
        self,
        tokens: jax.Array,
        *,
        key: jax.Array | None = None,
        segment_ids: jax.Array | None = None,
    ) -> jax.Array:
        """The hidden states before the head: [batch, seq, embed] in the compute dtype.

        Raises:
          ValueError: tokens are not integers [batch, seq], segments have another shape, or the
            sequence is too long.
        """
        return self.hidden_and_balance(tokens, key=key, segment_ids=segment_ids)[0]

    def hidden_and_balance(
        self,
        tokens: jax.Array,
        *,
        key: jax.Array | None = None,
        segment_ids: jax.Array | None = None,
    ) -> tuple[jax.Array, Balance | None]:
        """``hidden``, and the mean ``Balance`` over all layers, or None without experts."""
        self._check(tokens, self.config.max_seq_len, "config.max_seq_len")
        if segment_ids is not None:
            check_segments(segment_ids, tokens.shape)
        x, _, balance = self._run(tokens, key, segment_ids=segment_ids)
        return x, balance

    def prefill(
        self, tokens: jax.Array, capacity: int, first: jax.Array | None = None
    ) -> tuple[jax.Array, Cache]:
        """``decode`` of a prompt into a new cache, with the algorithm of ``attention="auto"``.

        Unlike ``decode``, it does not store all scores of a long prompt.

        Args:
          tokens: int32 [batch, seq].
          capacity: number of positions in the cache, at least ``seq``.
          first: see ``Cache``.
        """
        cache = self.init_cache(len(tokens), capacity)._replace(first=first)
        if platform() == "cpu" and self.config.dtype == "bfloat16":
            # XLA's CPU compiler may widen all of a bfloat16 array to update a part of it.
            cache = cache._replace(layers=jax.tree.map(lambda x: x.astype("float32"), cache.layers))
        return self._decode(tokens, cache, is_empty=True)

    def decode(self, tokens: jax.Array, cache: Cache) -> tuple[jax.Array, Cache]:
        """Processes further tokens with a cache, and returns the logits of the next token.

        The cache is updated in place if it is donated, or carried by a compiled loop.

        Args:
          tokens: int32 [batch, seq], the tokens after those in the cache.
          cache: from ``prefill``, ``init_cache`` or an earlier call, with capacity for ``seq`` more
            positions.

        Returns:
          Logits, float32 [batch, vocab], which are NaN after an overflow of the cache; and the
          updated cache.
        """
        return self._decode(tokens, cache, is_empty=False)

    def init_cache(self, batch: int, capacity: int) -> Cache:
        """An empty cache for ``capacity`` positions.

        Raises:
          ValueError: the decoder is not causal, so that earlier positions depend on later ones.
        """
        c = self.config
        if not c.causal:
            raise ValueError("init_cache: expected config.causal=True, got False")
        states = {
            stack.name: block_of(self.layers, stack).mixer.init_state(
                len(stack.layers), batch, capacity
            )
            for stack in c.stacks
        }
        # A decoder with a single stack names it "" and stores its state without the dict.
        return Cache(states.get("", states), jnp.zeros((), jnp.int32))

    def logits(self, hidden: jax.Array, kernel: jax.Array) -> jax.Array:
        """``hidden @ kernel``, accumulated and returned in float32.

        Args:
          hidden: [batch, seq, embed], from ``hidden``.
          kernel: [embed, vocab], from ``head_kernel``. It is an argument so that a loop over chunks
            of the sequence computes it only once.
        """
        flat = hidden.reshape(-1, hidden.shape[-1]) if self.config.flatten_tokens else hidden
        if self.head is None and flat.size == len(kernel) and platform() == "cpu":
            # For one token, XLA would fuse the embedding's transposition into a slow loop.
            product = jnp.inner(flat, kernel.T, preferred_element_type=jnp.float32)
        else:
            product = head_product(flat, kernel)
        product = product.reshape(*hidden.shape[:-1], kernel.shape[-1])
        product = capped(product, self.config.logit_softcap)
        return constrain(product, "batch", P.UNCONSTRAINED, "vocab")

    def head_kernel(self) -> jax.Array:
        """[embed, vocab] in the compute dtype: the head's kernel or the embedding transposed."""
        return self._cast_and_gather(self._head_weights())

    def with_head(self, function: Callable[..., Any], *inputs: Any) -> Any:
        """Calls ``function(head_kernel(), *inputs)``, gathering the head through any FSDP codec.

        See :func:`jdml.sharding.call_gathered`.
        """
        if current_fsdp_codec() is None:
            return function(self.head_kernel(), *inputs)

        # A codec quantizes blocks along the last dim, so put embed last. In blocks along the
        # vocabulary, the gradients of frequent tokens would round those of rare tokens to zero.
        def of_table(table: jax.Array, *inputs: Any) -> Any:
            return function(self._cast_and_gather(table.T), *inputs)

        return call_gathered(of_table, self._head_weights().T, *inputs, names=P("vocab", "embed"))

    def _head_weights(self) -> jax.Array:
        return self.embed.weights().T if self.head is None else self.head.weights()

    def _cast_and_gather(self, kernel: jax.Array) -> jax.Array:
        """Casts the head's kernel to the compute dtype and gathers its FSDP shards."""
        kernel = kernel.astype(self.config.compute_dtype)
        if platform() == "gpu":  # otherwise XLA gathers the kernel in float32, before the cast
            kernel = constrain(kernel, get_param_axes("embed"), "vocab")
        # Use the sharding of activations: in a loop over chunks, a kernel sharded by FSDP would be
        # gathered in every iteration.
        return constrain(kernel, "embed", "vocab")

    def stored_head(self) -> tuple[jax.Array, int] | None:
        """The head's stored kernel, float32 [embed, vocab], and a layer's parameter count.

        Returns None if the logits are not the plain matmul with it (``config.logit_softcap``).
        """
        if self.config.logit_softcap is not None:
            return None
        return self._head_weights(), self.config.num_layer_params

    def rotary_table(
        self, seq: int, start: jax.Array | int = 0, segment_ids: jax.Array | None = None
    ) -> Rotary | None:
        """The rotary angles for positions from ``start`` on; None without rotary positions.

        If layers differ (``forms_of_layers``), these are the angles of layers without a window.
        """
        return table_of(self.config, places_in_texts(self.config, seq, start, segment_ids))

    def enter(
        self,
        tokens: jax.Array,
        key: jax.Array | None = None,
        start: jax.Array | int = 0,
        first: jax.Array | None = None,
        segment_ids: jax.Array | None = None,
    ) -> jax.Array:
        """Embeds tokens as the first layer's input, [batch, seq, embed] in the compute dtype.

        Args:
          tokens: int32 [batch, seq].
          key: typed key for dropout; None switches it off.
          start: position of ``tokens[:, 0]``.
          first: see ``Cache``.
          segment_ids: as for a call of the model.
        """
        c = self.config
        # This constraint makes XLA sum over the axis of the vocabulary first. If the same axis
        # shards the positions, XLA's partitioner would otherwise gather the whole table.
        x = constrain(
            self.embed(tokens, c.compute_dtype), "batch", AxesExcept("seq", "vocab"), "embed"
        )
        if c.scale_embeddings:
            x = x * jnp.asarray(math.sqrt(c.embed_dim), x.dtype)
        if c.multipliers.embedding != 1:
            x = x * c.multipliers.embedding
        # Learned positions count from the start of each packed document (`segment_ids`), of the
        # sequence, or of each left-padded text (`first`).
        if self.positions is not None:
            if segment_ids is not None:
                places = places_of(c, tokens.shape[1], start, segment_ids)
                vectors = self.positions.at(places[:, 0], c.compute_dtype)
            elif first is None:
                vectors = self.positions(start, tokens.shape[1], c.compute_dtype)
                # Context parallelism may store tokens in zigzag order; match that order.
                vectors = zigzag(vectors, zigzag_size(c, start), dim=0)
            else:
                vectors = self.positions(start - first[:, None], tokens.shape[1], c.compute_dtype)
            x = x + vectors
        return constrain(dropout(x, c.dropout, key), "batch", "seq", "embed")

    def leave(self, x: jax.Array) -> jax.Array:
        """Applies the final norm and the logit multiplier to the output of the last layer."""
        # Scale the head's input, which is smaller than the logits.
        factor = self.config.multipliers.logits
        if factor == 1:
            return self.norm(x)
        return (self.norm(x.astype(jnp.float32)) * factor).astype(x.dtype)

    def unpadded_shapes(self) -> dict[str, tuple[int, ...]]:
        """The shape that each parameter has in a new model, by its path."""
        return _parameter_shapes(self.config)

    def _capacity(self, cache: Cache) -> int:
        states = cache.layers.values() if isinstance(cache.layers, dict) else [cache.layers]
        sizes = [state.keys.shape[3] for state in states if isinstance(state, LayerCache)]
        # The states of delta-rule layers have no capacity.
        return min(sizes, default=self.config.max_seq_len)

    def _decode(self, tokens: jax.Array, cache: Cache, is_empty: bool) -> tuple[jax.Array, Cache]:
        capacity = self._capacity(cache)
        self._check(tokens, capacity, "the cache's capacity")
        x, cache, _ = self._run(tokens, None, cache, is_empty=is_empty)
        last = self.logits(x[:, -1:], self.head_kernel())[:, 0]
        return jnp.where(cache.length <= capacity, last, jnp.nan), cache

    def _run(
        self,
        tokens: jax.Array,
        key: jax.Array | None,
        cache: Cache | None = None,
        segment_ids: jax.Array | None = None,
        is_empty: bool = False,
    ) -> tuple[jax.Array, Any, Balance | None]:
        """Runs the embedding, the layers and the final norm, for training or for decoding.

        ``is_empty`` promises that ``cache`` holds no positions yet, as in ``prefill``.

        Returns:
          The hidden states, the updated cache (None without one), and the experts' load-balancing
          statistics (None without experts).
        """
        c = self.config
        start: jax.Array | int = 0 if cache is None else cache.length
        seq = tokens.shape[1]
        if segment_ids is not None:
            # Replicate the segments once for all layers.
            segment_ids = constrain(segment_ids, "batch", None)
        layer_keys: jax.Array | None = None
        embed_key: jax.Array | None = None
        if key is not None and (c.dropout > 0 or dropping(self)):
            key, embed_key = jax.random.split(key)
            layer_keys = jax.random.split(key, c.num_layers)
        first = None if cache is None else cache.first
        x = self.enter(tokens, embed_key, start, first, segment_ids)
        layer_embeddings, layer_embed = None, self.layer_embed
        if layer_embed is not None:
            if embed_key is not None:
                layer_embed = with_keys(layer_embed, jax.random.fold_in(embed_key, 1))
            layer_embeddings = layer_embed(tokens, x)
        states: States = {}
        lengths = None
        if cache is not None:
            states = cache.layers if len(c.stacks) > 1 else {"": cache.layers}
            # LongRoPE depends on the length of the text. Assume that the text fills the cache,
            # because cached keys cannot be rotated again.
            lengths = self._capacity(cache) - (0 if first is None else first)
        positions = places_in_texts(c, seq, start, segment_ids, lengths)
        inputs = Inputs(
            positions, start, first, segment_ids, layer_keys, layer_embeddings, is_empty
        )
        x, states, balance = run_layers(self.layers, c, x, inputs, states)
        if cache is not None:
            cache = Cache(states.get("", states), cache.length + seq, first)
        return self.leave(x), cache, balance

    def _check(self, tokens: jax.Array, limit: int, name: str) -> None:
        if self.origin is not None:
            check_padding(self, "a pretrained model")
        if tokens.ndim != 2 or not jnp.issubdtype(tokens.dtype, jnp.integer):
            raise ValueError(
                f"tokens: expected integers [batch, seq], got {tokens.dtype} {tokens.shape}"
            )
        if not 0 < tokens.shape[1] <= limit:
            raise ValueError(f"tokens: {tokens.shape[1]} positions; expected 1 to {limit} ({name})")


def matrices(model: Transformer) -> list[tuple[Any, nnx.Module, str, int]]:
    """Lists the dense kernels, embedding tables and expert kernels of a model.

    Returns:
      Tuples of the module's path, the module, the parameter's attribute name, and the negative
      index of the parameter's last input dim.
    """
    entries: list[tuple[Any, nnx.Module, str, int]] = []
    for path, layer in nnx.iter_graph(model, graph=True):
        if isinstance(layer, Dense):
            entries.append((path, layer, "kernel", -1 - layer.num_outputs))
        elif isinstance(layer, Embed):
            entries.append((path, layer, "embedding", -1))
        elif isinstance(layer, Experts):
            names = ("up", "down") if layer.gate is None else ("gate", "up", "down")
            entries += [(path, layer, name, -2) for name in names]
    return entries


@functools.lru_cache(maxsize=16)
def _parameter_shapes(config: TransformerConfig) -> dict[str, tuple[int, ...]]:
    with nnx.use_eager_sharding(False):
        model = nnx.eval_shape(lambda: Transformer(config, rngs=nnx.Rngs(0)))
    return {path: shape for path, _, shape in named_parameters(model)}
