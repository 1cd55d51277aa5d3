"""Dropless mixture of experts: every token is processed by all of its experts.

On one device the choices are sorted by expert, and each group of rows is multiplied by its expert's
kernels (``products``). This takes k matmuls per token, plus a small amount of padding; on a GPU
without a kernel for this, the padding can double the work (``backends``).

If the experts are sharded over n devices, each token is sent to the devices that hold its experts.
The number of rows depends on the data, but shapes must be static. A round of communication
therefore has P slots for each pair of devices, twice the average number k · tokens / n
(``slack``). If any pair has more rows, further rounds follow until all rows are sent. The result is
always exact; an unbalanced router only costs time. Rounds after the first are in a branch, and the
backward pass computes them again, so that memory is needed for one round only.

On CPU a round is an all-to-all of all ``n · P`` slots. On TPU it is a ragged all-to-all, which
only sends filled slots. Each pass has two of them, of ``n · P · embed`` values per device, and a
small one for the numbers of rows. GPUs multiply empty slots too, and therefore use a different
scheme with fewer slots (``placed``).

References: Gale et al., "MegaBlocks", 2022 (dropless, grouped matmuls).
"""

import dataclasses
import functools
import math
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.ad_checkpoint import checkpoint_name

from jdml._typing import PyTree
from jdml.kernels.experts.backends import PADDED, Backend, Form, choose_grouped_matmul
from jdml.kernels.experts.batched import blocks_of, in_blocks
from jdml.kernels.experts.kernels import Kernels
from jdml.kernels.experts.layout import ExpertAxes, expert_axes, weighted
from jdml.kernels.experts.placed import PlacedRounds, sizes_of
from jdml.kernels.experts.products import dtype_of_sums, group_sizes, grouped, product, sorted_ranks
from jdml.kernels.experts.routing import Routing
from jdml.kernels.experts.rows import RowMapping, collect, places_of, spread
from jdml.sharding.operations.region import unify_varying_axes, varying_axes
from jdml.sharding.operations.sequential_vmap import sequential_under_vmap
from jdml.sharding.platforms import first_device

SLACK = 2.0


def evaluate_dropless(
    x: jax.Array,
    routing: Routing,
    kernels: Kernels,
    slack: float = SLACK,
    *,
    kept: jax.Array | None = None,
) -> jax.Array:
    """Computes the mixture without dropping tokens.

    The result equals that of applying all experts up to rounding, but only the selected experts are
    computed. Call it inside ``use_rules`` or ``no_mesh``. Experts are sharded over the mesh axis of
    the logical name ``experts``.

    Args:
      x: [batch, seq, embed].
      routing: the routing of these tokens; the k experts of a token are different.
      kernels: the kernels of all experts, in the dtype of ``x``.
      slack: number of slots for each pair of devices in a round, divided by the average number of
        rows. On GPUs the first round has about ``0.75 · slack`` slots for each row.
      kept: bool [batch, seq, k or 1], the choices to compute; None for all. The others, such as
        those of padding, add nothing and are neither sent nor multiplied.

    Raises:
      ValueError: the number of experts or tokens is not a multiple of the size of the experts'
        axis, or ``slack`` is not positive.
    """
    if not slack > 0:
        raise ValueError(f"slack must be positive, got {slack!r}")
    num_experts = kernels.up.shape[0]
    layout = expert_axes(num_experts)
    form = Form.of([x.dtype, kernels.up.dtype], kernels.up.shape[1:])
    backend = choose_grouped_matmul(first_device(), form).backend

    def on_device(
        local: Kernels, x: jax.Array, experts: jax.Array, weights: jax.Array
    ) -> jax.Array:
        tokens = x.reshape(-1, x.shape[-1])
        choices = experts.reshape(-1, experts.shape[-1])
        weights = weights.reshape(choices.shape)
        if not layout.axes:
            return weighted(_mlp(tokens, choices, local, backend), weights)
        rounds = make_rounds(layout, len(choices), choices.shape[1], backend, slack)
        plan: Any = rounds.plan(choices)
        # Casting the operands here makes sums over other axes run once instead of in every round.
        operands = _unify_tree_axes((tokens, weights, local))
        first = _run_round(rounds, 0, plan, *operands)
        return first if rounds.number == 1 else first + _later_rounds(rounds, plan, *operands)

    # The out-of-range expert index E marks a choice that is not computed.
    experts = routing.experts if kept is None else jnp.where(kept, routing.experts, num_experts)
    return layout.run(on_device, kernels, x, experts, routing.weights)


def rows_of_round(
    num_tokens: int, num_choices: int, num_experts: int, num_parts: int, slack: float = SLACK
) -> tuple[int, int]:
    """``(P, rounds)``: slots for each pair of devices, and the largest possible number of rounds.

    Args:
      num_tokens: number of tokens of a device.
      num_choices: k.
      num_experts: E.
      num_parts: n, the number of devices over which the experts are sharded.
      slack: as in ``evaluate_dropless``.
    """
    worst_case_rows = num_tokens * min(num_choices, num_experts // num_parts)
    wanted_slots = math.ceil(slack * num_tokens * num_choices / num_parts)
    aligned = -(-wanted_slots // 8) * 8  # rounded up to a multiple of 8
    rows = min(worst_case_rows, aligned)
    return rows, -(-worst_case_rows // rows)


def _mlp(x: jax.Array, experts: jax.Array, kernels: Kernels, backend: Backend) -> jax.Array:
    """Applies experts [rows, copies] to rows [rows, embed]; returns [rows, copies, embed].

    The result is zero where the expert index is E or more.
    """
    num_experts = kernels.up.shape[0]
    if backend is PADDED:
        return in_blocks(x, experts, kernels, blocks_of(len(x), experts.shape[1], num_experts))
    block = backend.block_size(experts.size, num_experts)
    places, sizes = grouped(experts, num_experts, block)
    rows = spread(x, places)

    def project(kernel: jax.Array) -> jax.Array:
        return checkpoint_name(product(rows, kernel, sizes, block), "experts.product")

    up = project(kernels.up)
    gate = None if kernels.gate is None else project(kernels.gate)
    return collect(product(kernels.activation(gate, up), kernels.down, sizes, block), places)


class _Destinations(NamedTuple):
    """The destinations of a device's choices, all int32.

    Attributes:
      part: [tokens, k], the device that holds the expert; the number of devices if the choice is
        dropped.
      number: [tokens, k], the index among all choices sent to that device, sorted by expert.
      begins, ends: [devices, experts per device], the range of these indices for each expert.
    """

    part: jax.Array
    number: jax.Array
    begins: jax.Array
    ends: jax.Array


@dataclasses.dataclass(frozen=True)
class _PairRounds:
    """Sends rows to their experts in rounds, with ``size`` slots for each pair of devices.

    ``number`` rounds are enough for any routing.
    """

    layout: ExpertAxes
    size: int
    number: int
    backend: Backend

    def plan(self, choices: jax.Array) -> _Destinations:
        """Computes the destinations of ``choices``, int32 [tokens, k], once for all rounds."""
        flat, layout = choices.ravel(), self.layout
        counts = group_sizes(flat, layout.num_experts).reshape(layout.num_parts, -1)
        rank = sorted_ranks(flat)
        rows_per_device = jnp.sum(counts, axis=1)
        device = flat // counts.shape[1]
        number = rank - (jnp.cumsum(rows_per_device) - rows_per_device)[device]
        ends = jnp.cumsum(counts, axis=1)
        return _Destinations(
            device.reshape(choices.shape), number.reshape(choices.shape), ends - counts, ends
        )

    def needed(self, destinations: _Destinations) -> jax.Array:
        """The number of rounds that this device needs."""
        return -(-jnp.max(destinations.ends) // self.size)

    def open(self, turn: jax.Array | int, destinations: _Destinations) -> PairRound:
        """Returns round ``turn``, after exchanging the numbers of its rows."""
        size = self.size
        axes, num_devices = self.layout.axes, self.layout.num_parts
        first = turn * size  # the number of the round's first choice
        slot = destinations.number - first
        # 1. Give each of this round's choices a slot in the send buffer. All other choices get an
        # out-of-range slot, and are left out.
        is_sent = (slot >= 0) & (slot < size) & (destinations.part < num_devices)
        target = jnp.where(is_sent, destinations.part * size + slot, num_devices * size)
        places = places_of(target, num_devices * size)
        # 2. Send the number of rows for each expert, [devices, experts per device].
        sent = jnp.clip(destinations.ends - first, 0, size) - jnp.clip(
            destinations.begins - first, 0, size
        )
        received = jax.lax.all_to_all(sent, axes, 0, 0, tiled=True)
        # 3. Each sender's rows are sorted by expert, so a slot's expert is the number of groups
        # that end at or before it. That is out of range for empty slots.
        is_past_expert = jnp.arange(size)[None, :, None] >= jnp.cumsum(received, axis=1)[:, None, :]
        experts = jnp.sum(is_past_expert, axis=2, dtype=jnp.int32).ravel()
        sizes = jnp.sum(sent, axis=1), jnp.sum(received, axis=1)
        return PairRound(axes, self.backend, places, *sizes, experts)


class PairRound(NamedTuple):
    """One round of ``_PairRounds``.

    Attributes:
      axes, sent, received: as for :func:`exchange`.
      places: the slot of each choice in the send buffer.
      experts: the local expert of each received slot; their number for empty slots.
    """

    axes: tuple[str, ...]
    backend: Backend
    places: RowMapping
    sent: jax.Array
    received: jax.Array
    experts: jax.Array

    def send(self, tokens: jax.Array) -> jax.Array:
        """Sends [tokens, width] to the experts; returns the received [slots, width]."""
        rows = spread(tokens, self.places)
        rows = exchange(self.axes, self.backend.platform, rows, self.sent, self.received)
        return checkpoint_name(rows, "experts.exchanged")

    def send_back(self, rows: jax.Array) -> jax.Array:
        """Returns [tokens, k, width], with zeros for the choices of other rounds."""
        rows = exchange(self.axes, self.backend.platform, rows, self.received, self.sent)
        return collect(checkpoint_name(rows, "experts.exchanged"), self.places)

    def apply_experts(self, tokens: jax.Array, kernels: Kernels) -> jax.Array:
        """Returns the outputs of the round's experts for these tokens, [tokens, k, embed]."""
        rows = self.send(tokens)
        outputs = _mlp(rows, self.experts[:, None], kernels, self.backend)
        return self.send_back(outputs.reshape(rows.shape))


Rounds = _PairRounds | PlacedRounds


def make_rounds(
    layout: ExpertAxes, num_tokens: int, num_choices: int, backend: Backend, slack: float = SLACK
) -> Rounds:
    """Returns the rounds for a device with this many tokens."""
    shape = num_tokens, num_choices, layout.num_experts, layout.num_parts, slack
    if backend.platform == "gpu":
        return PlacedRounds(layout, sizes_of(*shape))
    return _PairRounds(layout, *rows_of_round(*shape), backend)


def _run_round(
    rounds: Rounds,
    turn: jax.Array | int,
    plan: Any,
    tokens: jax.Array,
    weights: jax.Array,
    kernels: Kernels,
) -> jax.Array:
    """Returns the contribution of round ``turn`` to the output, float32 [tokens, embed]."""
    return weighted(rounds.open(turn, plan).apply_experts(tokens, kernels), weights)


def _unify_tree_axes(trees: PyTree) -> PyTree:
    """Casts all leaves so that they vary over the same mesh axes."""
    leaves, treedef = jax.tree.flatten(trees)
    return jax.tree.unflatten(treedef, unify_varying_axes(*leaves))


@functools.partial(jax.custom_vjp, nondiff_argnums=(0,))
def _later_rounds(rounds: Rounds, plan: Any, *operands: Any) -> jax.Array:
    """The sum over all rounds after the first; most batches need none of them."""

    def run(plan: Any, *operands: Any) -> jax.Array:
        operands = _unify_tree_axes(operands)
        return add_later_rounds(
            rounds,
            plan,
            lambda turn: _run_round(rounds, turn, plan, *operands),
            lambda: _zeros_like(operands[0].astype(jnp.float32)),
        )

    return sequential_under_vmap(run)(plan, *operands)


def _later_rounds_backward(rounds: Rounds, kept: Any, gradient: jax.Array) -> Any:
    def run(gradient: jax.Array, plan: Any, *operands: Any) -> Any:
        gradient, operands = _unify_tree_axes((gradient, operands))

        def of_round(turn: jax.Array) -> Any:
            return jax.vjp(functools.partial(_run_round, rounds, turn, plan), *operands)[1](
                gradient
            )

        return add_later_rounds(rounds, plan, of_round, lambda: _zeros_like(operands))

    return (None, *sequential_under_vmap(run)(gradient, *kept))


_later_rounds.defvjp(
    lambda rounds, *args: (_later_rounds(rounds, *args), args), _later_rounds_backward
)


def _zeros_like(tree: PyTree) -> PyTree:
    return jax.tree.map(lambda x: unify_varying_axes(jnp.zeros(x.shape, x.dtype), x)[0], tree)


def to_dtype_of_sums(tree: PyTree) -> PyTree:
    """Casts all arrays to at least float32."""
    return jax.tree.map(lambda x: x.astype(dtype_of_sums(x)), tree)


def add_later_rounds(
    rounds: Rounds,
    plan: Any,
    of_round: Callable[[jax.Array], PyTree],
    start: Callable[[], PyTree],
    widen: Callable[[PyTree], PyTree] = to_dtype_of_sums,
) -> PyTree:
    """Adds ``of_round(turn)`` to ``start()``, for all rounds from 1 on that any device needs.

    The sum has the dtypes of ``widen(start())``, and is cast back. Only devices that exchange rows
    with each other must agree on the number of rounds. If the types tell over which other axes that
    varies, all devices take the same branch.
    """
    needed = rounds.needed(plan)
    needed = jax.lax.pmax(needed, tuple(sorted({*varying_axes(needed), *rounds.layout.axes})))

    def add(turn: jax.Array, so_far: PyTree) -> PyTree:
        return jax.tree.map(lambda a, b: a + b.astype(a.dtype), so_far, of_round(turn))

    def add_if_needed(carry: PyTree, turn: jax.Array) -> tuple[PyTree, None]:
        with jax.named_scope("branch.experts_overflow"):
            return jax.lax.cond(turn < needed, add, lambda _, x: x, turn, carry), None

    def sum_rounds() -> PyTree:
        first, turns = start(), jnp.arange(1, rounds.number)
        total = jax.lax.scan(add_if_needed, widen(first), turns)[0]
        return jax.tree.map(lambda total, x: total.astype(x.dtype), total, first)

    if not isinstance(rounds, PlacedRounds):
        return sum_rounds()
    # On GPUs these conditionals synchronize with the host. With this outer one, a batch that needs
    # no further round synchronizes only once.
    with jax.named_scope("branch.experts_overflow"):
        return jax.lax.cond(needed > 1, sum_rounds, start)


@functools.partial(jax.custom_vjp, nondiff_argnums=(0, 1))
def exchange(
    axes: tuple[str, ...], on: str, rows: jax.Array, sent: jax.Array, received: jax.Array
) -> jax.Array:
    """Sends chunk k of every device's rows to device k; for use inside ``shard_map``.

    Args:
      axes: mesh axes with ``parts`` devices.
      on: the platform. On ``"cpu"`` whole chunks are sent, on others only the valid rows.
      rows: [parts · size, width]. The first ``sent[k]`` rows of chunk k are valid, the others zero.
      sent: int32 [parts], the number of valid rows for each device.
      received: int32 [parts], the number of valid rows from each device.

    Returns:
      [parts · size, width], the received chunks in the order of the devices, padded with zeros.
    """

    def run(rows: jax.Array, sent: jax.Array, received: jax.Array) -> jax.Array:
        if on == "cpu":  # XLA has no ragged all-to-all for CPU
            return jax.lax.all_to_all(rows, axes, 0, 0, tiled=True)
        size = rows.shape[0] // sent.shape[0]
        starts = jnp.arange(sent.shape[0], dtype=jnp.int32) * size
        output_starts = jnp.full_like(starts, size) * jax.lax.axis_index(axes)
        # XLA needs one dtype for all offsets and sizes; with jax_enable_x64, counts are int64.
        sent, received = sent.astype(jnp.int32), received.astype(jnp.int32)
        rows, empty, *offsets = unify_varying_axes(
            rows, jnp.zeros_like(rows), starts, sent, output_starts, received
        )
        axis = axes if len(axes) > 1 else axes[0]
        return jax.lax.ragged_all_to_all(rows, empty, *offsets, axis_name=axis)

    return sequential_under_vmap(run)(rows, sent, received)


exchange.defvjp(
    lambda axes, on, rows, *sizes: (exchange(axes, on, rows, *sizes), sizes),
    lambda axes, on, sizes, gradient: (exchange(axes, on, gradient, *sizes[::-1]), None, None),
)
