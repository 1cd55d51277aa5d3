"""Cross-entropy for an FSDP-sharded output head, gathering one vocabulary slice at a time.

``jdml.models.loss`` uses this module for large vocabularies. Here a *piece* is a slice of the
vocabulary (columns of the kernel), and a *chunk* is a slice of the token positions.

A head with a vocabulary of 128,000 is as large as two or three decoder layers. If its ``embed`` dim
is sharded over axes of the batch, the loss is computed in a loop over pieces of the vocabulary,
each with about as many parameters as a layer. An iteration gathers one piece, and computes its
logits for all positions, in chunks. In the backward pass the gradient of the piece is
reduce-scattered. No device therefore holds the whole head or its gradient, and nothing larger than
a layer is sent.

    log Z = log Σ_pieces exp(log Z_piece)      loss = log Z − logit[target]

There is one matmul with the head in the forward pass and three in the backward pass, one of which
computes the logits again. A GPU with enough memory for the gathered head and all of its logits
therefore skips this loop (``has_room``).

Bytes that a device sends, for a vocabulary of V, width E and w bytes per element of the compute
dtype, with FSDP over n devices and the vocabulary sharded over m devices: along the axes of FSDP
``2 (n − 1)/n · w V E / m`` for the pieces in both passes, and ``(n − 1)/n · 4 V E / m`` for the f32
gradient; along the axes of the vocabulary three numbers per position in the forward pass, and an
all-reduce of ``[batch, seq, embed]`` in f32 in the backward pass.
"""

import functools
import math
from dataclasses import dataclass
from typing import Any

import jax
import jax.numpy as jnp
from jax.sharding import Mesh

from jdml.models.lookup import POSITIONS, fsdp_axes
from jdml.sharding.constrain import current_context
from jdml.sharding.operations.gathered import current_fsdp_codec
from jdml.sharding.operations.region import (
    ParamDimNames,
    get_activation_axes,
    logical_shard_map,
    unify_varying_axes,
)
from jdml.sharding.operations.sequential_vmap import sequential_under_vmap
from jdml.sharding.operations.torus import torus_reduce_scatter
from jdml.sharding.platforms import first_device
from jdml.sharding.rules import FsdpCodec
from jdml.sharding.trees.divisibility import count_shards
from jdml.tracing.scopes import UNCHECKED_SCOPE

HIDDEN = (*POSITIONS, "embed")
KERNEL = ParamDimNames(("embed", "vocab"))


@dataclass(frozen=True)
class HeadSharding:
    """The sharding of a head, and its partitioning into pieces and chunks.

    Attributes:
      mesh: The mesh.
      rows: Axes that shard the positions.
      embed: The axes in ``rows`` that also shard the ``embed`` dim of the stored kernel.
      vocab: Axes that shard the columns of the kernel.
      num_own: Number of columns on each device.
      num_pieces: Number of pieces of these columns.
      num_chunks: Number of chunks of each device's positions.
      codec: Compresses the pieces and their gradients; None sends them as they are.
    """

    mesh: Mesh
    rows: tuple[str, ...]
    embed: tuple[str, ...]
    vocab: tuple[str, ...]
    num_own: int
    num_pieces: int
    num_chunks: int
    codec: FsdpCodec | None = None

    def fits_whole(self, kernel: jax.Array, hidden: jax.Array) -> bool:
        """Checks whether to gather the head at once: on GPUs with enough memory and no codec."""
        device = first_device()
        if device.platform != "gpu" or self.codec is not None:
            return False
        tokens = math.prod(hidden.shape[:2]) // count_shards(self.rows, self.mesh)
        memory = getattr(device, "device_memory_bytes_limit", 0)
        return has_room(memory, tokens, len(kernel), self.num_own)

    @property
    def size(self) -> int:
        """The number of columns in a piece; the last piece is padded."""
        return -(-self.num_own // self.num_pieces)

    def cut(self, kernel: jax.Array) -> jax.Array:
        """Splits the local kernel into pieces: [rows, columns] → [pieces, rows, size]."""
        fill = self.num_pieces * self.size - self.num_own
        kernel = jnp.pad(kernel, ((0, 0), (0, fill))) if fill else kernel
        return jnp.moveaxis(kernel.reshape(len(kernel), -1, self.size), 1, 0)

    def join(self, pieces: jax.Array) -> jax.Array:
        """The inverse of ``cut``."""
        return jnp.moveaxis(pieces, 0, 1).reshape(pieces.shape[1], -1)[:, : self.num_own]

    def first(self) -> jax.Array | int:
        """The token id of this device's first column."""
        return jax.lax.axis_index(self.vocab) * self.num_own if self.vocab else 0

    def logits(
        self, hidden: jax.Array, piece: jax.Array, number: jax.Array
    ) -> tuple[jax.Array, jax.Array]:
        """The f32 logits of piece ``number``, and the indices of its columns on this device."""
        logits = jnp.matmul(hidden, piece, preferred_element_type=jnp.float32)
        column = number * self.size + jnp.arange(self.size)
        if self.num_pieces * self.size > self.num_own:
            is_real = column < self.num_own
            logits = jnp.where(is_real, logits, -jnp.inf)
            # Padding must match no target, but its indices are the first ids of the next shard.
            column = jnp.where(is_real, column, jnp.iinfo(column.dtype).max)
        return logits, column

    def gather(self, piece: jax.Array) -> jax.Array:
        """All-gathers a piece along its ``embed`` dim."""
        if self.codec is not None:
            return self.codec.gather(piece, 0)
        return jax.lax.all_gather(piece, self.embed, tiled=True)

    def chunks(self, x: jax.Array) -> jax.Array:
        """Splits a device's [batch, seq, ...] into [chunks, positions, ...], padded with zeros."""
        flat = x.reshape(-1, *x.shape[2:])
        if fill := -len(flat) % self.num_chunks:
            flat = jnp.concatenate([flat, jnp.zeros((fill, *flat.shape[1:]), flat.dtype)])
        return flat.reshape(self.num_chunks, -1, *flat.shape[1:])


def has_room(memory: float, tokens: int, embed: int, columns: int) -> bool:
    """Whether a device's logits, and its gathered head, each fit in 1/32 of its memory in f32.

    They exist before the layers' gradients do, so they raise the peak of small models only.
    """
    return 4 * max(tokens, embed) * columns <= memory / 32


def head_sharding(
    kernel: jax.Array, hidden: jax.Array, num_pieces: int, num_chunks: int
) -> HeadSharding | None:
    """Returns the sharding of a head according to the current rules.

    Returns None if the head is not sharded, or in a way that this module does not support.

    Args:
      kernel: [embed, vocab], as it is stored.
      hidden: [batch, seq, embed].
      num_pieces, num_chunks: see ``HeadSharding``.
    """
    mesh = current_context("head_sharding")[0]
    if mesh is None:
        return None
    embed, codec = (
        fsdp_axes(mesh, kernel.shape[1], len(kernel), hidden.shape[:2]),
        current_fsdp_codec(),
    )
    if not embed or (codec is not None and embed != (codec.axis,)):
        return None
    batch, seq, vocab = map(get_activation_axes, (*POSITIONS, "vocab"))
    num_own = kernel.shape[1] // count_shards(vocab, mesh)
    return HeadSharding(mesh, (*batch, *seq), embed, vocab, num_own, num_pieces, num_chunks, codec)


def sharded_head_losses(
    kernel: jax.Array, hidden: jax.Array, targets: jax.Array, head: HeadSharding
) -> jax.Array:
    """``token_losses(hidden @ kernel, targets)``: float32 [batch, seq].

    Call it inside ``use_rules``. It can be differentiated once, with respect to ``kernel`` and
    ``hidden``.

    Args:
      kernel: [embed, vocab], as it is stored.
      hidden: [batch, seq, embed] in the compute dtype.
      targets: int32 [batch, seq]; the loss is NaN for a target outside the vocabulary.
      head: from :func:`head_sharding`, with the same rules.
    """
    # Both regions are created here, because the backward pass may be traced outside ``use_rules``.
    forward = logical_shard_map(
        sequential_under_vmap(functools.partial(_forward, head)),
        [KERNEL, HIDDEN, POSITIONS],
        [POSITIONS, POSITIONS],
    )
    backward = logical_shard_map(
        sequential_under_vmap(functools.partial(_backward, head)),
        [KERNEL, HIDDEN, POSITIONS, POSITIONS, POSITIONS],
        [KERNEL, HIDDEN],
    )

    def forward_with_residuals(kernel: jax.Array, hidden: jax.Array, targets: jax.Array) -> Any:
        values, log_sum = forward(kernel, hidden, targets)
        return values, (kernel, hidden, targets, log_sum)

    losses = jax.custom_vjp(lambda *arrays: forward(*arrays)[0])
    losses.defvjp(
        forward_with_residuals, lambda saved, d_losses: (*backward(*saved, d_losses), None)
    )
    with jax.named_scope(UNCHECKED_SCOPE):  # A position's loss does not depend on its chunk.
        return losses(kernel, hidden, targets)


def _forward(
    head: HeadSharding, kernel: jax.Array, hidden: jax.Array, targets: jax.Array
) -> tuple[jax.Array, jax.Array]:
    """The forward pass: losses and ``log Z`` for the positions of a device."""
    pieces = head.cut(kernel.astype(hidden.dtype))
    chunks = head.chunks(hidden), head.chunks(targets - head.first())

    def piece(carry: Any, x: Any) -> tuple[Any, None]:
        gathered, number = head.gather(x[0]), x[1]

        def chunk(_: None, y: Any) -> tuple[None, Any]:
            hidden, target = y
            logits, column = head.logits(hidden, gathered, number)
            target_logit = jnp.where(column == target[:, None], logits, 0.0).sum(axis=-1)
            return None, (jax.nn.logsumexp(logits, axis=-1), target_logit)

        _, (log_sum, target_logit) = jax.lax.scan(chunk, None, chunks)
        return (jnp.logaddexp(carry[0], log_sum), carry[1] + target_logit), None

    # A scan's carry must start out varying over the same mesh axes as the body's results.
    zeros = jnp.zeros(chunks[1].shape, jnp.float32)
    log_sum, target_logit = unify_varying_axes(
        jnp.full_like(zeros, -jnp.inf), zeros, pieces, hidden, targets
    )[:2]
    (log_sum, target_logit), _ = jax.lax.scan(
        piece, (log_sum, target_logit), (pieces, jnp.arange(len(pieces)))
    )
    if head.vocab:
        # Combine the vocabulary shards with a numerically stable logsumexp.
        largest = jax.lax.pmax(log_sum, head.vocab)
        sums = jnp.stack([jnp.exp(log_sum - largest), target_logit])
        sum_exp, target_logit = jax.lax.psum(sums, head.vocab)
        log_sum = largest + jnp.log(sum_exp)
    log_sum, target_logit = (_unchunk(x, targets.shape) for x in (log_sum, target_logit))
    vocab_size = head.num_own * count_shards(head.vocab, head.mesh)
    inside = (targets >= 0) & (targets < vocab_size)
    return jnp.where(inside, log_sum - target_logit, jnp.nan), log_sum


def _backward(
    head: HeadSharding,
    kernel: jax.Array,
    hidden: jax.Array,
    targets: jax.Array,
    log_sum: jax.Array,
    slopes: jax.Array,
) -> tuple[jax.Array, jax.Array]:
    """Returns the gradients of ``kernel`` and ``hidden``, which are accumulated in f32.

    ``slopes`` is the cotangent of the losses, and ``log_sum`` is ``log Z``. The outer scan gathers
    one piece, and reduce-scatters its gradient. The inner scan recomputes the logits of one chunk,
    whose gradient is ``(softmax - one_hot(target)) * slopes``.
    """
    pieces = head.cut(kernel.astype(hidden.dtype))
    chunks = tuple(head.chunks(x) for x in (hidden, targets - head.first(), log_sum, slopes))
    replica_axes = tuple(axis for axis in head.rows if axis not in head.embed)

    def piece(d_hidden: jax.Array, x: Any) -> tuple[jax.Array, jax.Array]:
        gathered, number = head.gather(x[0]), x[1]

        def chunk(carry: Any, y: Any) -> tuple[Any, None]:
            d_gathered, d_hidden = carry
            index, (hidden, target, log_sum, d_loss) = y
            logits, column = head.logits(hidden, gathered, number)
            is_target = (column == target[:, None]).astype(jnp.float32)
            d_logits = (jnp.exp(logits - log_sum[:, None]) - is_target) * d_loss[:, None]
            d_logits = d_logits.astype(hidden.dtype)
            product = functools.partial(jnp.matmul, preferred_element_type=jnp.float32)
            d_gathered = d_gathered + product(hidden.T, d_logits)
            return (d_gathered, d_hidden.at[index].add(product(d_logits, gathered.T))), None

        d_gathered, d_hidden, *_ = unify_varying_axes(
            jnp.zeros(gathered.shape, jnp.float32), d_hidden, gathered, *chunks
        )
        xs = (jnp.arange(head.num_chunks), chunks)
        (d_gathered, d_hidden), _ = jax.lax.scan(chunk, (d_gathered, d_hidden), xs)
        if head.codec is None:
            d_piece = torus_reduce_scatter(d_gathered, head.embed, head.mesh)
        else:  # the codec's blocks must run along embed; see ``Transformer.with_head``
            d_piece = head.codec.sum_scattered(d_gathered.T, 1).T
        return d_hidden, jax.lax.psum(d_piece, replica_axes) if replica_axes else d_piece

    def summed(x: jax.Array) -> jax.Array:
        return (jax.lax.psum(x, head.vocab) if head.vocab else x).astype(hidden.dtype)

    d_hidden, *_ = unify_varying_axes(jnp.zeros(chunks[0].shape, jnp.float32), pieces, *chunks)
    d_hidden, d_pieces = jax.lax.scan(piece, d_hidden, (pieces, jnp.arange(len(pieces))))
    d_hidden = jax.lax.map(summed, d_hidden)
    return head.join(d_pieces).astype(kernel.dtype), _unchunk(d_hidden, hidden.shape)


def _unchunk(chunks: jax.Array, shape: tuple[int, ...]) -> jax.Array:
    flat = chunks.reshape(-1, *chunks.shape[2:])
    return flat[: math.prod(shape[:2])].reshape(shape)
