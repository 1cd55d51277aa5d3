"""Next-token cross-entropy in nats, computed without storing the logits of the whole batch.

With a large vocabulary the logits are by far the largest array of a training step: for 32 × 2,048
tokens and a vocabulary of 128,000 they take 34 GB in float32. The loss is therefore computed in
chunks of ``chunk_size`` positions, and the gradient of each chunk directly after its loss. Chunk j
of n has the positions ``j, j + n, j + 2n, …``, so that no data move between devices if the sequence
is sharded.

If the head is sharded by FSDP, only a slice of it is gathered at a time (``jdml.models.head``).

Each chunk reads the head in three matmuls, and reads and writes its float32 gradient. An H100
performs 295 operations in the time it takes to move a byte, so that chunks of fewer than about
1,000 tokens are memory-bound. On GPUs a chunk is therefore as large as ``LOGIT_BYTES`` allows.

On a CPU with unsharded activations and head, the positions with a positive weight are sorted first,
and fully masked chunks are skipped. On a GPU such a branch would make the host wait.
"""

import functools
import math
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from jax.custom_derivatives import SymbolicZero

from jdml.kernels.one_hot import one_hot_mask
from jdml.models.head import head_sharding, sharded_head_losses
from jdml.models.lookup import POSITIONS, SMALL_VOCABULARY
from jdml.models.products import is_on_one_cpu
from jdml.sharding.constrain import current_context, current_param_rules, manual_axes
from jdml.sharding.operations.gathered import current_fsdp_codec
from jdml.sharding.operations.region import get_activation_axes, unify_varying_axes
from jdml.sharding.platforms import platform
from jdml.tracing.scopes import UNCHECKED_SCOPE

CHUNK_SIZE = 128
"""Positions in a chunk on CPUs and TPUs. Chunks of a multiple of this length are never padded."""
LOGIT_BYTES = 768 * 2**20
"""Bytes of a chunk's float32 logits on one GPU."""


def next_token_loss(
    model: Any,
    inputs: jax.Array,
    targets: jax.Array,
    mask: jax.Array | None = None,
    *,
    key: jax.Array | None = None,
    chunk_size: int | None = None,
    segment_ids: jax.Array | None = None,
) -> jax.Array:
    """Mean of ``-log p(target | inputs so far)``, weighted by the mask.

    A model other than ``Transformer`` must provide the methods ``hidden``, ``head_kernel`` and
    ``logits``. If it has ``stored_head()``, which returns ``(kernel, limit)`` or None, the loss
    gathers a sharded head in slices of about ``limit`` elements. ``kernel`` is [embed, vocab] with
    the dtype and sharding of the parameter, and logits must be the plain matmul with it. If it has
    ``with_head``, a head that is gathered at once goes through the FSDP codec.

    Args:
      model: a ``Transformer``, or a model like it.
      inputs: int32 [batch, seq].
      targets: int32 [batch, seq], the token that follows each position.
      mask: [batch, seq], weight of each position, 0 for padding; None for equal weights.
      key: typed key for dropout; None switches it off.
      chunk_size: number of positions per chunk. With None all positions form one chunk for a
        vocabulary of up to 4,096, and otherwise chunks have 128 positions, or on GPUs up to 805 MB
        of logits.
      segment_ids: int32 [batch, seq], for several documents in one sequence: tokens only attend to
        tokens with the same id (``Transformer``). Positions with id 0 are padding and are
        ignored. If the last target of a document is the first token of the next one, ``mask`` must
        exclude it.

    Returns:
      float32 scalar, nats per token; 0 if all weights are 0. NaN if a target with a weight is
      outside the vocabulary.

    Raises:
      ValueError: the shapes differ, or the chunk size is below 1.
    """
    segments = {} if segment_ids is None else {"segment_ids": segment_ids}
    hidden = model.hidden(inputs, key=key, **segments)
    mask = without_padding(mask, segment_ids)
    return loss_of_hidden(model, hidden, targets, mask, chunk_size=chunk_size)


def without_padding(mask: jax.Array | None, segment_ids: jax.Array | None) -> jax.Array | None:
    """Sets the mask to 0 for positions of segment 0; returns it unchanged without segments."""
    if segment_ids is None:
        return mask
    is_text = segment_ids != 0
    return is_text.astype(jnp.float32) if mask is None else jnp.where(is_text, mask, 0)


def loss_of_hidden(
    model: Any,
    hidden: jax.Array,
    targets: jax.Array,
    mask: jax.Array | None = None,
    *,
    chunk_size: int | None = None,
) -> jax.Array:
    """``next_token_loss`` from the hidden states before the head.

    Args:
      model: the model whose head is used.
      hidden: [batch, seq, embed], from ``model.hidden``.
      targets, mask, chunk_size: as for ``next_token_loss``.
    """
    positions = hidden.shape[:2]
    for name, array in (("targets", targets), ("mask", mask)):
        if array is not None and array.shape != positions:
            raise ValueError(f"{name}: expected the shape of inputs {positions}, got {array.shape}")
    if chunk_size is not None and chunk_size < 1:
        raise ValueError(f"chunk_size must be at least 1, got {chunk_size}")
    weights = jnp.ones(positions, jnp.float32) if mask is None else mask.astype(jnp.float32)
    count = weights.size if mask is None else jnp.maximum(jnp.sum(weights), 1e-8)
    seq = positions[1]
    # First path: gather a sharded head in slices of the vocabulary. This is skipped if the loss is
    # not chunked, or if the full head fits in memory.
    stored_head = model.stored_head() if hasattr(model, "stored_head") else None
    if stored_head is not None:
        stored, limit = stored_head
        vocab = stored.shape[1]
        if is_cut(seq, vocab) if chunk_size is None else chunk_size < seq:
            pieces = -(-stored.size // limit)
            chunks = _num_chunks(chunk_size, positions, vocab, pieces)
            sharding = head_sharding(stored, hidden, pieces, chunks)
            if sharding is not None and chunk_size is None and sharding.fits_whole(stored, hidden):
                chunk_size = seq
            elif sharding is not None:
                losses = sharded_head_losses(stored, hidden, targets, sharding)
                return jnp.sum(jnp.where(weights > 0, losses * weights, 0.0)) / count

    # Second path: use the full head, and loop over chunks of positions.
    def total(kernel: jax.Array, hidden: jax.Array, targets: jax.Array, weights: jax.Array) -> Any:
        loss = token_losses(model.logits(hidden, kernel), targets)
        return jnp.sum(jnp.where(weights > 0, loss * weights, 0.0))

    def total_of_table(table: jax.Array, hidden: jax.Array, targets: Any, weights: Any) -> Any:
        # The barrier keeps the transposition in the matmul; before the loop it would be a copy.
        table, targets = jax.lax.optimization_barrier((table, targets))
        return total(table.T, hidden, targets, weights)

    def in_chunks(kernel: jax.Array, *arrays: jax.Array) -> jax.Array:
        chunks = _num_chunks(chunk_size, arrays[0].shape[:2], kernel.shape[1])
        if chunks == 1:
            return total(kernel, *arrays)
        if not is_on_one_cpu() or current_context("next_token_loss").mesh is None:
            return sum_of_parts(total, kernel, tuple(_chunks(x, chunks) for x in arrays))
        # On one CPU, move the masked positions to the end, and skip chunks that have no others.
        with jax.named_scope(UNCHECKED_SCOPE):  # Their order does not change the sum.
            parts = _weighted_first(arrays, chunks)
            needed = None if mask is None else _in_any_example((parts[-1] > 0).any(axis=(1, 2)))
            if hasattr(model, "head") and model.head is None:  # tied to the embedding
                return sum_of_parts(total_of_table, kernel.T, parts, needed)
            return sum_of_parts(total, kernel, parts, needed)

    if not hasattr(model, "with_head") or current_fsdp_codec() is None:
        return in_chunks(model.head_kernel(), hidden, targets, weights) / count
    sums = model.with_head(lambda *arrays: in_chunks(*arrays)[None], hidden, targets, weights)
    return jnp.sum(sums) / count


def _weighted_first(arrays: tuple[jax.Array, ...], num_chunks: int) -> tuple[jax.Array, ...]:
    """Splits arrays [batch, seq, ...] into [num_chunks, 1, positions, ...], masked positions last.

    The last of ``arrays`` holds the weights of the positions.
    """
    flat = [x.reshape(-1, *x.shape[2:]) for x in arrays]
    order = jnp.argsort(flat[-1] <= 0, stable=True)
    pad = (0, -len(order) % num_chunks)
    padded = (jnp.pad(x[order], [pad] + [(0, 0)] * (x.ndim - 1)) for x in flat)
    return tuple(x.reshape(num_chunks, 1, -1, *x.shape[1:]) for x in padded)


@jax.custom_batching.custom_vmap
def _in_any_example(flags: jax.Array) -> jax.Array:
    """Returns ``flags``, or under ``vmap`` their logical OR over the mapped examples.

    A ``cond`` on batched flags would copy the head for each example.
    """
    return flags


_in_any_example.def_vmap(lambda size, is_batched, flags: (_in_any_example(flags.any(0)), False))


def _num_chunks(size: int | None, positions: tuple[int, ...], vocab: int, pieces: int = 1) -> int:
    """Returns the number of chunks, taking the current sharding rules into account, if any.

    Args:
      size: positions per chunk, or None for the default.
      positions: the shape (batch, seq).
      vocab: size of the vocabulary.
      pieces: number of vocabulary slices in which the head is gathered.
    """
    batch, seq = positions
    if size is not None:
        return -(-seq // size)
    has_rules = current_param_rules() is not None
    if platform() != "gpu":
        return num_chunks(seq, vocab)

    def num_shards(name: Any) -> int:
        mesh = current_context("next_token_loss").mesh if has_rules else None
        if mesh is None:
            return 1
        return math.prod(
            mesh.shape[axis] for axis in set(get_activation_axes(name)) - manual_axes()
        )

    batch_shards, seq_shards, vocab_shards = map(num_shards, (*POSITIONS, "vocab"))
    logits_per_device = -(
        -batch * seq * vocab // (batch_shards * seq_shards * vocab_shards * pieces)
    )
    return num_chunks(seq, vocab, logits_per_device, seq_shards)


@jax.custom_jvp
def token_losses(logits: jax.Array, targets: jax.Array) -> jax.Array:
    """``logsumexp(logits) - logits[target]``, in float32.

    The target's logit is selected by a comparison and a sum instead of a gather, which works
    without communicating logits if the vocabulary is sharded.

    Args:
      logits: float32 [..., vocab].
      targets: integers [...]; the loss is NaN for a target outside the vocabulary.
    """
    return _losses(logits, targets)[0]


@token_losses.defjvp
def _token_losses_jvp(primals: Any, tangents: Any) -> tuple[jax.Array, jax.Array]:
    # JAX's automatic gradient would store the exponentials, the selection and the gradients of
    # both. Computing softmax(logits) - onehot(target) in one pass needs less than half of this
    # memory.
    logits, targets = primals
    losses, log_sum, is_target = _losses(logits, targets)
    slope = jnp.exp(logits - log_sum[..., None]) - is_target.astype(logits.dtype)
    return losses, jnp.sum(slope * tangents[0], axis=-1)


def _losses(logits: jax.Array, targets: jax.Array) -> tuple[jax.Array, jax.Array, jax.Array]:
    """Returns the losses, the logits' log-sum-exp, and the one-hot mask of the targets."""
    vocab = logits.shape[-1]
    is_target = one_hot_mask(targets, vocab)
    log_sum = jax.nn.logsumexp(logits, axis=-1)
    losses = log_sum - jnp.where(is_target, logits, 0.0).sum(axis=-1)
    return jnp.where((targets >= 0) & (targets < vocab), losses, jnp.nan), log_sum, is_target


def _chunks(x: jax.Array, num_chunks: int) -> jax.Array:
    """[batch, seq, ...] → [num_chunks, batch, positions, ...], padded with zeros."""
    batch, seq = x.shape[:2]
    pad = -seq % num_chunks
    if pad:
        x = jnp.pad(x, ((0, 0), (0, pad)) + ((0, 0),) * (x.ndim - 2))
    return jnp.moveaxis(x.reshape(batch, -1, num_chunks, *x.shape[2:]), 2, 0)


def is_cut(seq: int, vocab: int) -> bool:
    """Checks whether to chunk by default, because logits can exceed a layer's activations."""
    return vocab > SMALL_VOCABULARY and seq > CHUNK_SIZE


def num_chunks(seq: int, vocab: int, on_gpu: int | None = None, seq_parts: int = 1) -> int:
    """The default number of chunks.

    Args:
      seq: positions of a sequence.
      vocab: size of the vocabulary.
      on_gpu: number of logits that a GPU would compute at once without chunks; None on other
        devices.
      seq_parts: number of devices that shard the sequence.
    """
    if not is_cut(seq, vocab):
        return 1
    if on_gpu is None:
        return -(-seq // CHUNK_SIZE)
    local_seq = -(-seq // seq_parts)
    chunks_to_fit = -(-4 * on_gpu // LOGIT_BYTES)  # 4 bytes per logit; rounded up.
    min_chunks = min(chunks_to_fit, local_seq)
    if seq % CHUNK_SIZE:
        return min_chunks
    # Use a divisor, because padding a sharded sequence would move positions between devices.
    return next(number for number in range(min_chunks, local_seq + 1) if local_seq % number == 0)


def sum_of_parts(
    f: Callable[..., jax.Array], shared: jax.Array, parts: Any, needed: jax.Array | None = None
) -> jax.Array:
    """Computes ``Σ_i f(shared, *parts_i)`` in a loop over chunks, without saving activations.

    The backward pass of a plain loop must store or recompute the activations of ``f`` for all
    chunks. Here the forward pass computes the gradient of a chunk together with its value. Arrays
    that are not differentiated cost nothing, and neither does a sum that is not differentiated.

    Args:
      f: returns a float32 scalar. It may close over other arrays, and these can be differentiated
        too.
      shared: an array passed to every call. Its gradient is accumulated in float32, or in its dtype
        if that is wider.
      parts: a tuple of arrays ``[chunks, ...]``.
      needed: bool [chunks]; chunks marked False are skipped. None computes all.

    Returns:
      float32 scalar.
    """
    # Trace f to find the arrays that it closes over; a custom_jvp must receive them as arguments.
    traced = jax.make_jaxpr(f)(shared, *(x[0] for x in parts))
    # The first num_shared arrays are the same for all chunks; the rest have a leading chunk dim.
    arrays = unify_varying_axes(shared, *traced.consts, *parts)
    num_shared = len(arrays) - len(parts)

    def value(arrays: Any) -> jax.Array:
        shared, *others = arrays[:num_shared]
        return jax.core.eval_jaxpr(traced.jaxpr, others, shared, *arrays[num_shared:])[0]

    def zero(arrays: Any) -> jax.Array:
        return unify_varying_axes(jnp.zeros(()), arrays[0])[0]

    @jax.custom_jvp
    def total(arrays: Any, needed: jax.Array | None) -> jax.Array:
        def add(so_far: jax.Array, part: Any) -> tuple[jax.Array, list[jax.Array]]:
            return so_far + value([*arrays[:num_shared], *part]), []

        return _scan_needed(add, [], zero(arrays), arrays[num_shared:], needed)[0]

    def with_change(primals: Any, tangents: Any) -> tuple[jax.Array, jax.Array]:
        """The JVP rule: sums the gradients of shared arrays, and stacks those of chunks."""
        (arrays, needed), in_tangents = primals, tangents[0]
        # The indices of the arrays that are being differentiated.
        active = [
            i for i, tangent in enumerate(in_tangents) if not isinstance(tangent, SymbolicZero)
        ]
        num_active_shared = sum(i < num_shared for i in active)

        def add(carry: Any, part: Any) -> tuple[Any, Any]:
            args = [*arrays[:num_shared], *part]

            def of_moving(active_args: list[jax.Array]) -> jax.Array:
                replaced = dict(zip(active, active_args, strict=True))
                return value([replaced.get(i, x) for i, x in enumerate(args)])

            # The checkpoint makes second derivatives recompute each chunk.
            value_and_grad = jax.checkpoint(jax.value_and_grad(of_moving), prevent_cse=False)
            result, grads = value_and_grad([args[i] for i in active])
            terms = result, grads[:num_active_shared]
            carry = jax.tree.map(lambda total, term: total + _wide(term), carry, terms)
            return carry, grads[num_active_shared:]

        # Without a checkpoint, JAX would hoist loop invariants out of the loop and store them. They
        # are as large as the results of a chunk.
        active_parts = [i - num_shared for i in active[num_active_shared:]]
        loop = jax.checkpoint(functools.partial(_scan_needed, add, active_parts))
        zeros = [_wide(jnp.zeros_like(arrays[i])) for i in active[:num_active_shared]]
        (result, grads), part_grads = loop((zero(arrays), zeros), arrays[num_shared:], needed)
        # The output tangent is the sum of the inner products <gradient, input tangent>.
        tangent = jnp.zeros(())
        for i, grad in zip(active, [*grads, *part_grads], strict=True):
            tangent += jnp.sum((grad * in_tangents[i].astype(grad.dtype)).astype(tangent.dtype))
        return result, tangent

    total.defjvp(with_change, symbolic_zeros=True)
    return total(arrays, needed)


def _scan_needed(add: Any, like: list[int], carry: Any, parts: Any, needed: Any) -> Any:
    """Scans ``add`` over the chunks in ``parts``, skipping chunks where ``needed`` is False.

    A skipped iteration outputs zeros like the chunk's arrays at the indices ``like``.
    """
    if needed is None:
        return jax.lax.scan(add, carry, parts)

    def skip(carry: Any, part: Any) -> Any:
        return carry, [jnp.zeros_like(part[i]) for i in like]

    return jax.lax.scan(lambda c, x: jax.lax.cond(x[0], add, skip, c, x[1]), carry, (needed, parts))


def _wide(x: jax.Array) -> jax.Array:
    return x.astype(jnp.float32) if x.dtype.itemsize < 4 else x
