"""Dropless expert parallelism on GPUs: the all-to-all writes rows directly into matmul blocks.

``dropless.py`` sends tokens (rows) to their experts in rounds of fixed size, until all are
processed. This module implements a round on GPUs. There, matmuls run on blocks of static shape, and
an empty slot (``place``) costs as much as a filled one (``batched.py``). A round therefore has only
slightly more slots than a balanced router needs. For a mean of m rows per expert and the default
``slack``, a device has:

- in the first round, a block of 1.25 m slots for each expert, and half as many overflow blocks
  (``further``) of 0.5 m slots, which go to the experts that have more rows;
- in each later round, as many overflow blocks as it has experts.

The devices all-gather their row counts per expert, so they all compute the same slot assignment.
Each device sorts its rows by expert once. A ragged all-to-all then moves one slice per expert, so
that the receiver neither sorts nor copies the rows.
"""

import dataclasses
import functools
import math
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.ad_checkpoint import checkpoint_name

from jdml.kernels.experts.batched import FEW_ROWS, mlp_of_blocks
from jdml.kernels.experts.kernels import Kernels
from jdml.kernels.experts.layout import ExpertAxes
from jdml.kernels.experts.products import group_sizes, sorted_ranks
from jdml.kernels.experts.rows import RowMapping, collect, places_of, spread
from jdml.sharding.operations.region import unify_varying_axes
from jdml.sharding.operations.sequential_vmap import sequential_under_vmap


class BlockSizes(NamedTuple):
    """The static sizes and counts of one device's blocks.

    Attributes:
      first: slots in an expert's first block.
      further: slots in an overflow block.
      num_early: number of overflow blocks in the first round.
      num_own: number of local experts.
      num_rounds: number of rounds that is enough for any routing.
    """

    first: int
    further: int
    num_early: int
    num_own: int
    num_rounds: int

    @property
    def num_places(self) -> int:
        """The number of slots in the first round."""
        return self.num_own * self.first + self.num_early * self.further

    def rows_to_each_node(self, num_rows: int) -> int:
        """Returns the rows that a GPU with ``num_rows`` rows sends to each node of the axis.

        XLA keeps a ragged all-to-all within a node, and sends whole buffers to each other node:
        those of all rows, and those of the overflow blocks.
        """
        return num_rows + self.num_early * self.further


def sizes_of(
    num_tokens: int, num_choices: int, num_experts: int, num_parts: int, slack: float
) -> BlockSizes:
    """Computes the block sizes; the arguments are as in ``dropless.rows_of_round``."""
    num_local_experts = num_experts // num_parts
    max_rows = num_parts * num_tokens  # an expert gets at most every token of every device
    # Small counts fluctuate a lot, and up to FEW_ROWS rows cost no more than reading the kernel.
    mean = max(num_tokens * num_choices / num_local_experts, FEW_ROWS)
    # With a slack of 2, these are 1.25 and 0.5 times the mean, rounded up to multiples of 8.
    first, further = (8 * math.ceil(slack * share * mean / 8) for share in (5 / 8, 1 / 4))
    if first >= max_rows:
        return BlockSizes(max_rows, further, 0, num_local_experts, 1)
    # An expert with c rows needs at most (c - 1) // further overflow blocks, as first >= further.
    num_needed = (min(num_choices, num_local_experts) * max_rows - 1) // further
    num_early = min(num_local_experts // 2, num_needed)
    num_later_rounds = -(-(num_needed - num_early) // num_local_experts)  # rounded up
    return BlockSizes(first, further, num_early, num_local_experts, 1 + num_later_rounds)


class Dispatch(NamedTuple):
    """The routing data shared by all rounds.

    Attributes:
      places: the mapping that sorts the local (token, expert) pairs by expert.
      counts: number of rows, int32 [senders, receivers, experts per device].
    """

    places: RowMapping
    counts: jax.Array


class _Slices(NamedTuple):
    """Offsets and sizes of a ragged all-to-all, int32 [senders, receivers, experts per device].

    ``size`` rows go from ``source`` in the sorted rows to ``target`` in the blocks.
    """

    source: jax.Array
    target: jax.Array
    size: jax.Array


@dataclasses.dataclass(frozen=True)
class PlacedRounds:
    """The rounds of one layer on GPUs, with the same interface as ``dropless._PairRounds``."""

    layout: ExpertAxes
    sizes: BlockSizes

    @property
    def number(self) -> int:
        return self.sizes.num_rounds

    def plan(self, choices: jax.Array) -> Dispatch:
        """Sorts the expert indices ``choices`` [tokens, k], and all-gathers their counts."""
        flat, parts = choices.ravel(), self.layout.num_parts
        counts, rank = group_sizes(flat, self.layout.num_experts), sorted_ranks(flat)
        # Choices that are not kept come last, and belong to no slice.
        places = places_of(rank.reshape(choices.shape), flat.size)
        return Dispatch(places, jax.lax.all_gather(counts.reshape(parts, -1), self.layout.axes))

    def needed(self, plan: Dispatch) -> jax.Array:
        """Returns the number of rounds that the busiest device needs."""
        late = jnp.max(jnp.sum(self._num_further(plan), axis=1)) - self.sizes.num_early
        return 1 + -(-jnp.maximum(late, 0) // self.sizes.num_own)  # rounded up

    def open(self, turn: jax.Array | int, plan: Dispatch) -> PlacedRound:
        """Returns round ``turn``. For the first round, ``turn`` is the Python int 0."""
        sizes, own = self.sizes, plan.counts.shape[-1]
        # The slices, the shape and the experts of each kind of block.
        kinds: list[tuple[_Slices, tuple[int, int], jax.Array | None]] = []
        if isinstance(turn, int) and turn == 0:
            starts = jnp.arange(own, dtype=jnp.int32) * sizes.first
            kinds.append((_slices(plan, 0, sizes.first, starts), (own, sizes.first), None))
            if sizes.num_early:
                kinds.append(self._further(plan, 0, sizes.num_early))
        else:
            done = sizes.num_early + (turn - 1) * sizes.num_own
            kinds.append(self._further(plan, done, sizes.num_own))
        slices, shapes, owners = zip(*kinds, strict=True)
        return PlacedRound(self.layout.axes, plan.places, slices, shapes, owners)

    def _num_further(self, plan: Dispatch) -> jax.Array:
        """Counts the overflow blocks that each expert needs, [receivers, experts per device]."""
        beyond = jnp.maximum(jnp.sum(plan.counts, axis=0) - self.sizes.first, 0)
        return -(-beyond // self.sizes.further)  # rounded up

    def _further(
        self, plan: Dispatch, skipped: jax.Array | int, number: int
    ) -> tuple[_Slices, tuple[int, int], jax.Array]:
        """Plans the next ``number`` overflow blocks of each device, after the first ``skipped``.

        Returns:
          The slices to send, the shape (blocks, slots), and the local expert of each block.
        """
        size, needed = self.sizes.further, self._num_further(plan)
        # A device's overflow blocks are numbered expert by expert. Each expert has the blocks
        # [begins, ends), shifted so that this round handles [0, number).
        ends = jnp.cumsum(needed, axis=1) - skipped
        begins = ends - needed
        # The ranks of each expert's rows that fall into these blocks.
        low, high = (self.sizes.first + size * jnp.clip(x - begins, 0, needed) for x in (0, number))
        slices = _slices(plan, low, high, size * jnp.clip(begins, 0, number))
        # Blocks that are not needed have only zeros, and count as the last expert's.
        local_ends = ends[jax.lax.axis_index(self.layout.axes), :-1]
        block_experts = jnp.sum(jnp.arange(number)[:, None] >= local_ends, 1, jnp.int32)
        return slices, (number, size), block_experts


class PlacedRound(NamedTuple):
    """One round. The last three attributes have an entry for each kind of block.

    Attributes:
      axes: the mesh axes that shard the experts.
      places: as in ``Dispatch``.
      slices: the rows that go into these blocks.
      shapes: (blocks, slots).
      owners: the local expert of each block, or None if block i belongs to expert i.
    """

    axes: tuple[str, ...]
    places: RowMapping
    slices: tuple[_Slices, ...]
    shapes: tuple[tuple[int, int], ...]
    owners: tuple[jax.Array | None, ...]

    def send(self, tokens: jax.Array) -> tuple[jax.Array, ...]:
        """Sends [tokens, width] to the experts; returns [blocks, slots, width] for each kind."""
        blocks = _to_blocks(self._route, spread(tokens, self.places), self.slices)
        return checkpoint_name(blocks, "experts.exchanged")

    def send_lazily(self, tokens: jax.Array, delay: Callable[[Any], Any]) -> Iterator[jax.Array]:
        """Yields the results of :meth:`send`. The second kind's offsets pass through ``delay``."""
        rows = spread(tokens, self.places)
        for index, (slices, shape) in enumerate(zip(self.slices, self.shapes, strict=True)):
            route = self._route._replace(shapes=(shape,))
            yield from _to_blocks(route, rows, (delay(slices) if index else slices,))

    def send_back(self, blocks: tuple[jax.Array, ...]) -> jax.Array:
        """Returns [tokens, k, width], with zeros for the choices of other rounds."""
        rows = _from_blocks(self._route, blocks, self.slices)
        return collect(checkpoint_name(rows, "experts.exchanged"), self.places)

    def apply_experts(self, tokens: jax.Array, kernels: Kernels) -> jax.Array:
        """Returns the outputs of the round's experts for these tokens, [tokens, k, embed]."""
        pairs = zip(self.send(tokens), self.owners, strict=True)
        return self.send_back(tuple(mlp_of_blocks(x, kernels, owners) for x, owners in pairs))

    def find_experts(self) -> Iterator[jax.Array]:
        """Yields the local expert of each slot, [blocks, slots]; their number for empty slots."""
        me = jax.lax.axis_index(self.axes)
        for slices, shape, owners in zip(self.slices, self.shapes, self.owners, strict=True):
            # The rows of an expert have no gaps, so they end with the last slice that it receives.
            ends = jnp.max((slices.target + slices.size)[:, me], axis=0)
            experts = (jnp.arange(shape[0], dtype=jnp.int32) if owners is None else owners)[:, None]
            slots = jnp.arange(math.prod(shape), dtype=jnp.int32).reshape(shape)
            yield jnp.where(slots < ends[experts], experts, len(ends))

    @property
    def _route(self) -> _Route:
        return _Route(self.axes, len(self.places.source), self.shapes)


def _slices(plan: Dispatch, low: Any, high: Any, starts: jax.Array) -> _Slices:
    """Puts the rows of each expert with ranks in [``low``, ``high``) at ``starts`` and after.

    An expert's rows are ranked in the order of their senders.
    """
    counts = plan.counts
    first_rank = jnp.cumsum(counts, axis=0) - counts
    begin, end = jnp.clip(first_rank, low, high), jnp.clip(first_rank + counts, low, high)
    # The offset of each expert's rows in the sender's sorted rows.
    in_sender = jnp.cumsum(counts.reshape(len(counts), -1), axis=1).reshape(counts.shape) - counts
    offsets = in_sender + begin - first_rank, starts + begin - low
    # Empty slices begin at 0, which is inside every array.
    source, target = (jnp.where(end > begin, x, 0) for x in offsets)
    return _Slices(source, target, end - begin)


class _Route(NamedTuple):
    """The mesh axes, the number of sorted rows, and [blocks, slots] of each kind of block."""

    axes: tuple[str, ...]
    num_rows: int
    shapes: tuple[tuple[int, int], ...]


@functools.partial(jax.custom_vjp, nondiff_argnums=(0,))
def _to_blocks(route: _Route, rows: jax.Array, slices: Any) -> tuple[jax.Array, ...]:
    """Sends sorted rows to their experts; returns zero-padded [blocks, slots, embed] per kind."""

    def run(rows: jax.Array, slices: Any) -> tuple[jax.Array, ...]:
        blocks = []
        for own, shape in zip(slices, route.shapes, strict=True):
            empty = jnp.zeros((math.prod(shape), rows.shape[1]), rows.dtype)
            blocks.append(_move(rows, empty, own, route.axes).reshape(*shape, -1))
        return tuple(blocks)

    return sequential_under_vmap(run)(rows, slices)


@functools.partial(jax.custom_vjp, nondiff_argnums=(0,))
def _from_blocks(route: _Route, blocks: tuple[jax.Array, ...], slices: Any) -> jax.Array:
    """The transpose of ``_to_blocks``; rows that are in none of the blocks are zero."""

    def run(blocks: tuple[jax.Array, ...], slices: Any) -> jax.Array:
        rows = jnp.zeros((route.num_rows, blocks[0].shape[-1]), blocks[0].dtype)
        for kind, own in zip(blocks, slices, strict=True):
            back = _Slices(*(x.swapaxes(0, 1) for x in (own.target, own.source, own.size)))
            rows = _move(kind.reshape(-1, rows.shape[1]), rows, back, route.axes)
        return rows

    return sequential_under_vmap(run)(blocks, slices)


_to_blocks.defvjp(
    lambda route, rows, slices: (_to_blocks(route, rows, slices), slices),
    lambda route, slices, gradient: (_from_blocks(route, gradient, slices), None),
)
_from_blocks.defvjp(
    lambda route, blocks, slices: (_from_blocks(route, blocks, slices), slices),
    lambda route, slices, gradient: (_to_blocks(route, gradient, slices), None),
)


def _move(rows: jax.Array, into: jax.Array, slices: _Slices, axes: tuple[str, ...]) -> jax.Array:
    """Runs the ragged all-to-all, and returns ``into`` with the received slices written to it."""
    me = jax.lax.axis_index(axes)
    offsets = slices.source[me], slices.size[me], slices.target[me], slices.size[:, me]
    # XLA needs one dtype for all offsets and sizes; with jax_enable_x64, sums are int64.
    arrays = unify_varying_axes(rows, into, *(x.ravel().astype(jnp.int32) for x in offsets))
    return jax.lax.ragged_all_to_all(*arrays, axis_name=axes if len(axes) > 1 else axes[0])
