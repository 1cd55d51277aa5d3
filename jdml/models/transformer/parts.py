"""Splits the decoder into the three functions that ``jdml.partition.pipeline`` needs.

The functions are the embedding (``first``), one layer (``block``), and the head with the loss
(``last``). Their argument ``others`` holds the parameters outside the layers::

    pipe = pipeline(*pipeline_parts(model), mesh, num_layers=model.config.num_layers, ...)
    params = pipe.arrange(nnx.to_pure_dict(nnx.state(model)))

A stack *lends* if later layers reuse the keys and values of its last layer. ``Balance`` holds the
load-balancing losses of a mixture of experts.
"""

import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from flax import nnx

from jdml._typing import PyTree
from jdml.kernels.experts.routing import Balance
from jdml.models.lookup import SMALL_VOCABULARY
from jdml.models.loss import CHUNK_SIZE
from jdml.models.transformer.attention import LayerCache
from jdml.models.transformer.config import TransformerConfig
from jdml.models.transformer.decoder import Transformer
from jdml.models.transformer.depth import block_of
from jdml.models.transformer.layers import with_keys
from jdml.models.transformer.objective import objective_of_hidden
from jdml.models.transformer.places import forms_of_layers, places_in_texts, table_of
from jdml.models.transformer.remat import remat
from jdml.models.transformer.stacks import Stack
from jdml.sharding import AxesExcept, constrain
from jdml.sharding.operations.region import count_activation_shards

FIELDS = ("inputs", "targets", "weights", "segment_ids", "places")
"""The entries of a batch that the parts read."""


class PipelineParts(NamedTuple):
    """Functions of a decoder's parameters, as a pure dict, and of a micro-batch.

    Attributes:
      first: ``(others, batch, key) -> x``, ``batch["inputs"]`` int32 [batch, seq], with
        optional ``batch["segment_ids"]``, and x [batch, seq, embed]. With experts x is a pair of
        this array and a ``Balance`` of zeros. Gemma 4 adds further entries (``_Stream``).
      block: ``(layer, x, batch, key) -> x``, with the parameters of one layer. With experts it adds
        the layer's ``Balance``, divided by the number of layers, to that in x. If layers
        differ, a tuple with the fields of a ``jdml.partition.pipeline.LayerKind`` for each stack.
      last: ``(others, x, batch, key) -> (loss, metrics)``, those of
        :func:`jdml.models.training_loss` for ``batch["targets"]``, with optional
        ``batch["weights"]`` and ``batch["places"]``. Any other entry raises ``ValueError``.
    """

    first: Callable[..., Any]
    block: Any
    last: Callable[..., tuple[jax.Array, dict[str, jax.Array]]]


class _Stream(NamedTuple):
    """The activations passed from layer to layer, and therefore between pipeline stages.

    Arrays of tokens have three dims, so that a pipeline's codec applies to all of them.

    Attributes:
      hidden: [batch, seq, embed].
      balance: the sum of the ``Balance`` of earlier layers, each divided by the number of layers.
      embeddings: per-layer token embeddings, [batch, seq, num_layers · layer_embed_dim].
      lent: by the name of a stack, the keys and values that later layers share, each
        [batch, seq, kv_heads · head_dim].
    """

    hidden: jax.Array
    balance: jax.Array | None = None
    embeddings: jax.Array | None = None
    lent: dict[str, LayerCache] | None = None

    @classmethod
    def of(cls, x: Any) -> _Stream:
        """Rebuilds the stream from its compact form :attr:`x`, which the pipeline passes on."""
        return cls(*x) if isinstance(x, tuple) else cls(x)

    @property
    def x(self) -> Any:
        """The entries up to the last one that is present; ``hidden`` if it is the only one."""
        size = max(n for n, entry in enumerate(self, 1) if entry is not None)
        return self.hidden if size == 1 else self[:size]


def pipeline_parts(model: Transformer) -> PipelineParts:
    """Returns three functions of a decoder: embedding; one layer; and norm, head and loss.

    Tied embeddings are supported, because ``first`` and ``last`` both get the embedding. Dropout
    masks differ from those of ``Transformer``, which uses other keys. ``config.remat`` applies to
    each layer. The load-balancing losses are computed for each micro-batch and averaged, so that a
    router balances the tokens of a micro-batch. They are sent between stages together with x, as
    five floats. So are the keys and values that layers share, and the token vectors of all layers.

    Args:
      model: The decoder, or ``nnx.eval_shape`` of it: only its structure is used.

    Raises:
      ValueError: ``config.remat`` offloads activations, which is not supported because the pipeline
        manages them itself.
    """
    c = model.config
    if c.offloads:
        raise ValueError(
            f"pipeline_parts: remat={c.remat!r} is not supported, because the pipeline's schedule "
            f"determines which activations stay on the device. Use remat={c.recomputes!r}, or "
            "pipeline(..., remat=True)."
        )
    graphdef, state = nnx.split(model)
    shapes = nnx.to_pure_dict(state)

    def merged(others: PyTree) -> Transformer:
        # The stack of layers stays abstract, because ``first`` and ``last`` do not use it.
        return nnx.merge(graphdef, {**shapes, **_gathered(others, model)})

    def first(others: PyTree, batch: PyTree, key: jax.Array | None) -> Any:
        tokens = batch["inputs"]
        decoder = merged(others)
        decoder._check(tokens, c.max_seq_len, "config.max_seq_len")
        x = decoder.enter(tokens, key, segment_ids=_segments_of(batch))
        balance = None if c.num_experts is None else jnp.zeros(len(Balance._fields))
        embeddings, embed = None, decoder.layer_embed
        if embed is not None:
            embed = embed if key is None else with_keys(embed, jax.random.fold_in(key, 1))
            embeddings = jnp.moveaxis(embed(tokens, x), 0, 2).reshape(*tokens.shape, -1)
        lent = {stack.name: _no_keys(stack.config, x) for stack in c.stacks if stack.lends}
        return _Stream(x, balance, embeddings, lent or None).x

    def last(others: PyTree, x: Any, batch: PyTree, key: jax.Array | None) -> Any:
        decoder = merged(others)
        hidden, balance, *_ = _Stream.of(x)
        if unused := sorted(set(batch) - set(FIELDS)):
            raise ValueError(
                f"pipeline_parts: the batch has entries {unused}, which the loss would ignore. The "
                f"decoder reads {', '.join(FIELDS)}; rename them, or leave them out."
            )
        hidden, targets, weights = decoder.leave(hidden), batch["targets"], batch.get("weights")
        if c.vocab_size > SMALL_VOCABULARY and targets.shape[1] % CHUNK_SIZE:  # chunks are padded
            hidden, targets, weights = jax.tree.map(_undivided, (hidden, targets, weights))
        routers = None if balance is None else Balance(*balance)
        return objective_of_hidden(
            decoder, hidden, routers, targets, weights, _segments_of(batch), batch.get("places")
        )

    # One (layer function, layer indices, name) for each stack.
    blocks = tuple(
        (
            functools.partial(_layer, block_of(model.layers, stack), stack),
            stack.layers,
            stack.name or None,
        )
        for stack in c.stacks
    )
    layer_variants = set(zip(c.has_window, c.of_layers("rope_layers"), strict=True))
    # A plain block function does not receive the layer index, which is needed if windows, rotary
    # angles or token embeddings differ between layers.
    are_equal = len(blocks) == len(layer_variants) == 1 and not c.parts.layer_embed_dim
    return PipelineParts(first, blocks[0][0] if are_equal else blocks, last)


def _layer(
    block: nnx.Module,
    stack: Stack,
    params: PyTree,
    x: Any,
    batch: PyTree,
    key: jax.Array | None,
    number: jax.Array | int = 0,
) -> Any:
    """Runs the model's layer ``number``, which belongs to this stack."""
    c, stream = stack.config, _Stream.of(x)

    def apply(params: PyTree, hidden: jax.Array, embedding: Any, borrowed: Any) -> Any:
        segment_ids = _segments_of(batch)
        positions = places_in_texts(c, hidden.shape[1], 0, segment_ids)
        # Select this layer's window size and rotary table. If all layers are equal, both results
        # are None, and tree.map passes None through.
        rotary_tables, all_settings = forms_of_layers(c, positions)
        settings = jax.tree.map(lambda of_layers: of_layers[number], all_settings)
        rotary = (
            jax.tree.map(lambda t: t[settings.angles], rotary_tables)
            if rotary_tables
            else table_of(c, positions)
        )
        cache = jax.tree.map(functools.partial(_by_head, c), borrowed)
        hidden, cache, balance = nnx.merge(nnx.graphdef(block), params).run(
            *(hidden, rotary, key, cache),
            window=settings and settings.window,
            segment_ids=segment_ids,
            embedding=embedding,
        )
        return hidden, jax.tree.map(_by_token, cache) if stack.lends else None, balance

    embedding, lent = None, stream.lent or {}
    if stream.embeddings is not None:
        width = c.parts.layer_embed_dim
        embedding = jax.lax.dynamic_slice_in_dim(stream.embeddings, number * width, width, axis=2)
    borrowed = lent[stack.lender] if stack.lender else None
    hidden, shared_kv, balance = remat(apply, c)(
        _gathered(params, block), stream.hidden, embedding, borrowed
    )
    if balance is not None:
        stream = stream._replace(balance=stream.balance + jnp.stack(balance) / c.num_layers)
    if stack.lends:  # each layer overwrites the entry, so the stack's last layer provides it
        stream = stream._replace(lent=lent | {stack.name: shared_kv})
    return stream._replace(hidden=hidden).x


def _gathered(params: PyTree, module: nnx.Module) -> PyTree:
    """Under tensor parallelism, gathers the matrices that it does not shard, such as adapters.

    Otherwise XLA would compute the FSDP shards of their gradients along the unused axis, and then
    move them with a collective-permute. That collective waits for all stages, so a pipeline would
    deadlock.
    """
    if count_activation_shards("heads") == 1:
        return params
    variables = dict(nnx.to_flat_state(nnx.state(module)))
    sharded = {"heads", "mlp", "vocab"}
    if count_activation_shards("kv_heads") > 1:  # fewer key heads than devices are replicated
        sharded.add("kv_heads")

    def gathered(path: tuple[Any, ...], x: jax.Array) -> jax.Array:
        names = variables[tuple(entry.key for entry in path)].get_metadata()["out_sharding"]
        return x if x.ndim < 2 or not sharded.isdisjoint(names) else constrain(x, *names[-x.ndim :])

    return jax.tree.map_with_path(gathered, params)


def _no_keys(c: TransformerConfig, x: jax.Array) -> LayerCache:
    """Returns zeros as a placeholder for shared keys and values that are not yet computed."""
    zeros = _by_token(jnp.zeros((len(x), c.num_kv_heads, x.shape[1], c.head_dim), x.dtype))
    return LayerCache(zeros, zeros)


def _by_token(x: jax.Array) -> jax.Array:
    """[batch, kv_heads, seq, head_dim] → [batch, seq, kv_heads · head_dim]."""
    x = x.swapaxes(1, 2).reshape(len(x), x.shape[2], -1)
    return constrain(x, "batch", AxesExcept("seq", "heads"), "kv_heads")


def _by_head(c: TransformerConfig, x: jax.Array) -> jax.Array:
    """The inverse of ``_by_token``."""
    x = x.reshape(*x.shape[:2], c.num_kv_heads, c.head_dim).swapaxes(1, 2)
    return constrain(x, "batch", "kv_heads", AxesExcept("seq", "heads"), "head_dim")


def _segments_of(batch: PyTree) -> jax.Array | None:
    return jax.tree.map(_undivided, batch.get("segment_ids"))


def _undivided(x: jax.Array) -> jax.Array:
    """Replicates the sequence dim of [batch, seq] or [batch, seq, embed].

    XLA shifts a sharded dim with a collective-permute. That collective waits for all stages, so a
    pipeline would deadlock.
    """
    return constrain(x, *("batch", None, "embed")[: x.ndim])
