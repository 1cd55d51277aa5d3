"""Mixture of experts with a capacity limit per sequence.

Each token chooses k of E experts. Every expert accepts at most
``C = ⌈capacity_factor · k · seq / E⌉`` tokens of a sequence. These slots (``places`` in the code)
are filled in order: first the first choices of all tokens, then all second choices, each from the
start of the sequence. If an expert is full, the choice is dropped: it adds nothing, and the token
only passes through the residual connection. All shapes are static, so that the matmuls are ordinary
batched ones.

Because the limit applies to each sequence, dropped choices do not depend on other sequences of the
batch or on the sharding. They do depend on later tokens of the sequence, whose first choices have
priority over a token's second one. In decoding with single tokens, nothing is dropped.

In a sequence of packed documents, each document has the capacity of its own length, and padding has
none (``kept_in_documents``). Each capacity is rounded up, so that the only static bound on their
sum is ``seq``. The choices that are kept are therefore computed by ``evaluate_dropless``.

If the experts are sharded over n devices, each device sends the slots of all other experts, filled
or empty, and receives the results. This takes two all-to-alls in the forward pass and two in the
backward pass, each of ``E · batch · C · embed`` values per device (``batch``: its sequences), of
which it sends (n − 1) / n.

References: Lepikhin et al., "GShard", 2020; Fedus et al., "Switch Transformers", 2021.
"""

import math

import jax
import jax.numpy as jnp
import numpy as np
from jax.ad_checkpoint import checkpoint_name

from jdml.kernels.experts.kernels import Kernels
from jdml.kernels.experts.layout import TOKENS, expert_axes, weighted
from jdml.kernels.experts.routing import Routing
from jdml.kernels.experts.rows import collect, places_of, spread
from jdml.kernels.one_hot import one_hot_mask
from jdml.sharding.operations.region import get_activation_axes


def capacity_of(capacity_factor: float, num_choices: int, seq: int, num_experts: int) -> int:
    """An expert's capacity for a sequence: ``⌈capacity_factor · k · seq / E⌉``, at most ``seq``."""
    # Round first, so that floating-point error (as in 1.1 * 100 / 5) does not add a slot.
    return min(seq, math.ceil(round(capacity_factor * num_choices * seq / num_experts, 6)))


def places(experts: jax.Array, num_experts: int, capacity: int) -> jax.Array:
    """The slot of each choice in its expert's buffer, int32 [batch, seq, k]; −1 if dropped.

    Args:
      experts: int32 [batch, seq, k]; the k experts of a token are different.
      num_experts: E.
      capacity: number of slots of an expert for a sequence.
    """
    batch, seq, choices = experts.shape
    by_priority = experts.swapaxes(1, 2).reshape(batch, choices * seq)
    chosen = one_hot_mask(by_priority, num_experts).astype(jnp.int32)
    # A choice's slot is the number of earlier choices of the same expert.
    slot = jnp.sum(chosen * (jnp.cumsum(chosen, axis=1) - 1), axis=-1)
    slot = slot.reshape(batch, choices, seq).swapaxes(1, 2)
    return jnp.where(slot < capacity, slot, -1)


def kept_in_documents(
    experts: jax.Array, segment_ids: jax.Array, num_experts: int, capacity_factor: float
) -> jax.Array:
    """The choices that would have a slot if their document were alone, bool [batch, seq, k].

    Args:
      experts: int32 [batch, seq, k], in the order of the text; the k experts of a token are
        different.
      segment_ids: integers [batch, seq], equal for the consecutive tokens of a document. No choice
        of padding, which is 0, is kept.
      num_experts: E.
      capacity_factor: as for ``capacity_of``.
    """
    _, seq, choices = experts.shape
    position = jnp.arange(seq, dtype=jnp.int32)
    # For each token, find the range [begin, end) of its document.
    border = segment_ids[:, 1:] != segment_ids[:, :-1]
    begin = jax.lax.cummax(jnp.where(jnp.pad(border, ((0, 0), (1, 0))), position, 0), axis=1)
    end = jnp.where(jnp.pad(border, ((0, 0), (0, 1))), position + 1, seq)
    end = jax.lax.cummin(end, axis=1, reverse=True)

    # All counts are [batch, seq, k, E]: tokens whose j-th choice is expert e.
    chosen = one_hot_mask(experts, num_experts).astype(jnp.int32)
    so_far = jnp.cumsum(chosen, axis=1)
    before_document = jnp.take_along_axis(so_far - chosen, begin[..., None, None], axis=1)
    in_document = jnp.take_along_axis(so_far, end[..., None, None] - 1, axis=1) - before_document
    # A j-th choice queues behind the document's choices of the same expert with a smaller j, and
    # behind the j-th choices of earlier tokens.
    of_higher_choices = jnp.cumsum(in_document, axis=2) - in_document
    place = jnp.sum(chosen * (of_higher_choices + so_far - before_document - 1), axis=-1)

    # Look the capacities up, because computing them in float32 would round some differently.
    capacity_by_length = [
        capacity_of(capacity_factor, choices, n, num_experts) for n in range(seq + 1)
    ]
    capacity = jnp.where(
        segment_ids != 0, jnp.asarray(np.array(capacity_by_length, np.int32))[end - begin], 0
    )
    return place < capacity[..., None]


def evaluate_with_capacity(
    x: jax.Array, routing: Routing, kernels: Kernels, place: jax.Array, capacity: int
) -> jax.Array:
    """Computes the mixture for all choices that have a slot.

    The result equals that of applying all experts up to rounding, at a much lower cost. Call it
    inside ``use_rules`` or ``no_mesh``. Experts are sharded over the mesh axis of the logical name
    ``experts``.

    Args:
      x: [batch, seq, embed].
      routing: the routing of these tokens.
      kernels: the kernels of all experts, in the dtype of ``x``.
      place: from ``places``.
      capacity: the same as for ``places``.

    Raises:
      ValueError: the number of experts or the batch size is not a multiple of the size of the
        experts' axis, or this axis shards the sequence, which is not supported because slots are
        counted within whole sequences.
    """
    layout = expert_axes(kernels.up.shape[0])
    if sequence := get_activation_axes(TOKENS[1]):
        raise ValueError(
            f"capacity_factor needs unsharded sequences, but mesh axes {sequence} shard them; use "
            "capacity_factor=None (dropless), or do not shard seq"
        )

    def on_device(local: Kernels, x: jax.Array, *choices: jax.Array) -> jax.Array:
        (batch, seq, embed), (experts, weights, place) = x.shape, choices
        num_places = layout.num_experts * batch * capacity
        example = jnp.arange(batch, dtype=jnp.int32)[:, None, None]
        # Index into the flattened [E, batch, C] slots. Dropped choices point past the end.
        target = (experts * batch + example) * capacity + place
        target = jnp.where(place < 0, num_places, target).reshape(batch * seq, -1)
        mapping = places_of(target, num_places)
        buffers = spread(x.reshape(-1, embed), mapping).reshape(layout.num_experts, -1, embed)
        if layout.axes:
            # [E, batch · C, embed] → [E / n, n · batch · C, embed]: all tokens of local experts
            buffers = jax.lax.all_to_all(buffers, layout.axes, 0, 1, tiled=True)
            buffers = checkpoint_name(buffers, "experts.exchanged")

        def project(kernel: jax.Array) -> jax.Array:
            return checkpoint_name(jnp.einsum("erd,edf->erf", buffers, kernel), "experts.product")

        up, gate = project(local.up), None if local.gate is None else project(local.gate)
        results = jnp.einsum("erf,efd->erd", local.activation(gate, up), local.down)
        if layout.axes:
            results = jax.lax.all_to_all(results, layout.axes, 1, 0, tiled=True)
        results = checkpoint_name(results, "experts.exchanged")
        outputs = collect(results.reshape(num_places, embed), mapping)
        return weighted(outputs, weights.reshape(target.shape))

    return layout.run(on_device, kernels, x, routing.experts, routing.weights, place)
