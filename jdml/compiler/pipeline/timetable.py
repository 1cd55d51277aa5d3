"""Converts a pipeline schedule to the lookup table that drives the compiled program.

Values that later ticks need are stored in numbered slots of a few buffers. Each buffer has as many
slots as are live at the same time.

After its operation a stage has at most one message: activations for the next stage, or a gradient
for the previous one. Most ticks need a single collective permutation, in which neighbors swap their
messages, so that a link carries both directions at once. If a stage receives from both sides, or no
swap covers the tick, the activations are sent first and the gradients second.

The program has one branch for each permutation. There are at most four for any number of stages, so
with more than two stages an idle stage may send zeros while others send their results.
"""

from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from jdml.compiler.pipeline.schedule import OpKind, StageOrders, assign_times

BRANCHES: tuple[OpKind | None, ...] = (None, "F", "B", "W")
"""The operation for each number in ``Timetable.columns["branch"]``."""
COLUMNS = (
    "branch",
    "micro_batch",
    "chunk",  # index among the stage's segments: segment = chunk * num_stages + stage
    "is_first",  # 1 on the model's first segment, where F starts with the function `first`
    "is_last",  # 1 on the model's last segment, where B starts with `last`, which gives the loss
    "input",  # slot from which F reads its input
    "kept",  # slot for values that F stores for B
    "kept_for_w",  # slot for values that F stores for W
    "crossing",  # slot for values that B stores for W
    "gradient",  # slot from which B reads the gradient of its output (last segment: the output)
    "input_arrives",  # slot for activations received in this tick, or -1
    "gradient_arrives",  # slot for a gradient received in this tick, or -1
    "output_stays",  # slot in the gradient buffer for the last segment's output, or -1
)
BufferItem = tuple[int, int]
"""``(micro-batch, segment)`` of a value in a buffer."""
StagePairs = frozenset[tuple[int, int]]
"""``(source, target)`` of each message."""


class Timetable(NamedTuple):
    """The operation of each stage in each tick, and the buffer slots that it uses.

    Attributes:
      columns: For each name in ``COLUMNS``, int32 ``[ticks, stages]``.
      slots: Number of slots of each buffer: ``input``, ``kept``, ``kept_for_w``, ``crossing``,
        ``gradient``. All stages run the same program, so this is the maximum over the stages.
    """

    columns: dict[str, NDArray[np.int32]]
    slots: dict[str, int]

    @property
    def ticks(self) -> int:
        """Number of ticks."""
        return self.columns["branch"].shape[0]

    def table(self) -> NDArray[np.int32]:
        """Returns all columns as one array ``[ticks, stages, len(COLUMNS)]``."""
        return np.stack([self.columns[name] for name in COLUMNS], axis=-1)


def make_timetable(orders: StageOrders) -> Timetable:
    """Assigns a tick and buffer slots to every operation; each operation takes one tick.

    Raises:
      ValueError: as :func:`jdml.compiler.pipeline.schedule.assign_times`.
    """
    placed = assign_times(orders, lambda stage, op: 1.0)
    num_stages = len(orders)
    chunks = 1 + max(op.chunk for order in orders for op in order)
    last = num_stages * chunks - 1
    ticks = int(max(row[-1].end for row in placed))
    columns = {name: np.zeros((ticks, num_stages), np.int32) for name in COLUMNS}
    for name in ("input_arrives", "gradient_arrives", "output_stays"):
        columns[name][:] = -1
    # 1. Map each (kind, micro-batch, segment) to its tick.
    op_ticks = {
        (p.op.kind, p.op.micro_batch, p.op.chunk * num_stages + stage): int(p.start)
        for stage, row in enumerate(placed)
        for p in row
    }

    # 2. Find the first and last tick in which each buffered value is live, and give it a slot.
    lifetimes: dict[str, dict[BufferItem, tuple[int, int]]] = {
        name: {} for name in ("input", "kept", "kept_for_w", "crossing", "gradient")
    }
    for (kind, m, segment), tick in op_ticks.items():
        if kind == "F" and segment > 0:
            lifetimes["input"][m, segment] = (op_ticks["F", m, segment - 1] + 1, tick)
        if kind == "B":
            lifetimes["kept"][m, segment] = (op_ticks["F", m, segment], tick)
            sent = op_ticks["F", m, segment] if segment == last else op_ticks["B", m, segment + 1]
            lifetimes["gradient"][m, segment] = (sent + 1, tick)
        if kind == "W":
            lifetimes["kept_for_w"][m, segment] = (op_ticks["F", m, segment], tick)
            lifetimes["crossing"][m, segment] = (op_ticks["B", m, segment], tick)
    slots = {name: _assign_slots(spans, num_stages) for name, spans in lifetimes.items()}

    # 3. Fill in each operation's entries, and the slot in which the receiver stores its message.
    for (kind, m, segment), tick in op_ticks.items():
        chunk, stage = divmod(segment, num_stages)
        row = {"branch": BRANCHES.index(kind), "micro_batch": m, "chunk": chunk}
        row |= {"is_first": segment == 0, "is_last": segment == last}
        row |= {name: assigned.get((m, segment), 0) for name, assigned in slots.items()}
        for name, value in row.items():
            columns[name][tick, stage] = value
        if kind == "F" and segment == last:
            columns["output_stays"][tick, stage] = slots["gradient"].get((m, segment), -1)
        elif kind == "F":
            columns["input_arrives"][tick, (stage + 1) % num_stages] = slots["input"][
                m, segment + 1
            ]
        elif kind == "B" and segment > 0:
            previous_stage = (stage - 1) % num_stages
            columns["gradient_arrives"][tick, previous_stage] = slots["gradient"][m, segment - 1]
    num_slots = {name: 1 + max(assigned.values(), default=-1) for name, assigned in slots.items()}
    return Timetable(columns, num_slots)


def _assign_slots(
    lifetimes: dict[BufferItem, tuple[int, int]], num_stages: int
) -> dict[BufferItem, int]:
    """Assigns each item a slot on its stage, reusing slots outside ``(first, last tick)``."""
    occupied: list[dict[int, int]] = [{} for _ in range(num_stages)]  # slot -> its last tick
    slots: dict[BufferItem, int] = {}
    for item, (start, end) in sorted(lifetimes.items(), key=lambda entry: entry[1]):
        busy_until = occupied[item[1] % num_stages]
        slots[item] = next(
            (slot for slot, tick in busy_until.items() if tick < start), len(busy_until)
        )
        busy_until[slots[item]] = end
    return slots


class SendRoute(NamedTuple):
    """One communication phase of the tick loop, which runs at most one permutation per tick.

    Attributes:
      permutations: The permutations of the program; the first is empty.
      index_by_tick: int32 ``[ticks]``, the index of each tick's permutation.
    """

    permutations: tuple[StagePairs, ...]
    index_by_tick: NDArray[np.int32]

    def count_sends(self, stage: int) -> list[int]:
        """Returns, for each permutation, the number of ticks in which ``stage`` sends with it."""
        return [
            int(np.sum(self.index_by_tick == index)) * (1 if stage in dict(pairs) else 0)
            for index, pairs in enumerate(self.permutations)
        ]


def make_routes(timetable: Timetable) -> list[SendRoute]:
    """Returns up to two communication phases; the second sends the remaining gradients."""
    columns = timetable.columns
    num_stages = columns["branch"].shape[1]

    def find_pairs(slots: NDArray[np.int32], step: int) -> StagePairs:
        return frozenset(((s - step) % num_stages, s) for s in range(num_stages) if slots[s] >= 0)

    ring = [(s, (s + 1) % num_stages) for s in range(num_stages)]
    # The even swap pairs stages (0, 1), (2, 3), …, and the odd swap (1, 2), (3, 4), ….
    swaps = {
        name: {pair for s, t in edges for pair in ((s, t), (t, s))}
        for name, edges in (("even swap", ring[:-1:2]), ("odd swap", ring[1::2]))
    }
    first_phase, second_phase = [], []
    for tick in range(timetable.ticks):
        forward = find_pairs(columns["input_arrives"][tick], 1)
        back = find_pairs(columns["gradient_arrives"][tick], -1)
        # By default, activations go first and gradients second. The gradients move to the first
        # phase if there are no activations, or if one swap carries both.
        first, second = ("forward", forward), ("back", back)
        swap = next((name for name, pairs in swaps.items() if forward | back <= pairs), None)
        if not forward:
            first, second = second, first
        elif back and swap:
            first, second = (swap, forward | back), ("back", frozenset())
        first_phase.append(first)
        second_phase.append(second)
    return [
        route
        for route in map(_merge_permutations, (first_phase, second_phase))
        if route.index_by_tick.any()
    ]


def find_busiest_stage(routes: list[SendRoute], num_stages: int) -> int:
    """Returns the stage that sends the most messages."""
    return max(range(num_stages), key=lambda s: sum(sum(route.count_sends(s)) for route in routes))


def _merge_permutations(ticks: list[tuple[str, StagePairs]]) -> SendRoute:
    """Builds a route from each tick's ``(name, pairs)``, with one permutation per name."""
    pairs_by_name: dict[str, StagePairs] = {}
    for name, pairs in ticks:
        if pairs:
            pairs_by_name[name] = pairs_by_name.get(name, frozenset()) | pairs
    indices = [1 + list(pairs_by_name).index(name) if pairs else 0 for name, pairs in ticks]
    return SendRoute((frozenset(), *pairs_by_name.values()), np.array(indices, np.int32))
