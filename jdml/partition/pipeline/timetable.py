"""Converts a schedule to a table for the compiled program, with one row per tick and stage.

In each tick every stage runs at most one operation, and then sends its result to the next or the
previous stage. Values that are needed in later ticks are stored in numbered slots of a few buffers.
Each buffer has as many slots as the schedule needs at the same time.

A stage runs one operation in a tick, so it has at most one message: activations for the next stage,
or a gradient for the previous one. Most ticks need a single permutation, in which neighbors swap
their messages, so that a link carries both directions at once. Only if a stage receives from both
sides, or no swap covers the tick, the activations go first and the gradients second.

The program has one branch for each permutation. There are at most four for any number of stages, so
with more than two stages an idle stage may send zeros while others send their results.
"""

from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from jdml.partition.pipeline.schedule import OpKind, StageOrders, assign_times

BRANCHES: tuple[OpKind | None, ...] = (None, "F", "B", "W")
"""The operation for each number in ``Timetable.columns["branch"]``."""
COLUMNS = (
    "branch",
    "micro_batch",
    "chunk",
    "is_first",  # 1 on the model's first part, where F runs the initial function first
    "is_last",  # 1 on the model's last part, where B runs the final function and the loss first
    "input",  # slot from which F reads its input
    "kept",  # slot for values that F stores for B
    "kept_for_w",  # slot for values that F stores for W
    "crossing",  # slot for values that B stores for W
    "gradient",  # slot from which B reads the gradient of its output (last part: the output)
    "input_arrives",  # slot for activations received in this tick, or -1
    "gradient_arrives",  # slot for a gradient received in this tick, or -1
    "output_stays",  # slot in the gradient buffer for the last part's own output, or -1
)
BufferItem = tuple[int, int]
"""``(micro-batch, part)`` of a value in a buffer."""
StagePairs = frozenset[tuple[int, int]]
"""``(source, target)`` of each message."""


class Timetable(NamedTuple):
    """The operation of each stage in each tick, and the buffer slots that it uses.

    Attributes:
      columns: For each name in ``COLUMNS``, int32 ``[ticks, stages]``.
      slots: Number of slots of each buffer: ``input``, ``kept``, ``kept_for_w``, ``crossing``,
        ``gradient``. It is the same on all stages, because all run the same program: the number
        that the stage with the highest need requires.
    """

    columns: dict[str, NDArray[np.int32]]
    slots: dict[str, int]

    @property
    def ticks(self) -> int:
        """Number of ticks."""
        return self.columns["branch"].shape[0]

    @property
    def idle(self) -> float:
        """The share of (tick, stage) pairs in which a stage is idle."""
        return float(np.mean(self.columns["branch"] == 0))

    def table(self) -> NDArray[np.int32]:
        """``[ticks, stages, len(COLUMNS)]``."""
        return np.stack([self.columns[name] for name in COLUMNS], axis=-1)


def make_timetable(orders: StageOrders) -> Timetable:
    """Assigns a tick and buffer slots to every operation; each operation takes one tick.

    Raises:
      ValueError: as :func:`jdml.partition.pipeline.schedule.assign_times`.
    """
    placed = assign_times(orders, lambda stage, op: 1.0)
    num_stages = len(orders)
    chunks = 1 + max(op.chunk for order in orders for op in order)
    last = num_stages * chunks - 1
    ticks = int(max(row[-1].end for row in placed))
    columns = {name: np.zeros((ticks, num_stages), np.int32) for name in COLUMNS}
    for name in ("input_arrives", "gradient_arrives", "output_stays"):
        columns[name][:] = -1
    at = {
        (p.op.kind, p.op.micro_batch, p.op.chunk * num_stages + stage): int(p.start)
        for stage, row in enumerate(placed)
        for p in row
    }

    lives: dict[str, dict[BufferItem, tuple[int, int]]] = {
        name: {} for name in ("input", "kept", "kept_for_w", "crossing", "gradient")
    }
    for (kind, m, part), tick in at.items():
        if kind == "F" and part > 0:
            lives["input"][m, part] = (at["F", m, part - 1] + 1, tick)
        if kind == "B":
            lives["kept"][m, part] = (at["F", m, part], tick)
            sent = at["F", m, part] if part == last else at["B", m, part + 1]
            lives["gradient"][m, part] = (sent + 1, tick)
        if kind == "W":
            lives["kept_for_w"][m, part] = (at["F", m, part], tick)
            lives["crossing"][m, part] = (at["B", m, part], tick)
    slots = {name: _assign_slots(of_buffer, num_stages) for name, of_buffer in lives.items()}

    for (kind, m, part), tick in at.items():
        chunk, stage = divmod(part, num_stages)
        row = {"branch": BRANCHES.index(kind), "micro_batch": m, "chunk": chunk}
        row |= {"is_first": part == 0, "is_last": part == last}
        row |= {name: taken.get((m, part), 0) for name, taken in slots.items()}
        for name, number in row.items():
            columns[name][tick, stage] = number
        if kind == "F" and part == last:
            columns["output_stays"][tick, stage] = slots["gradient"].get((m, part), -1)
        elif kind == "F":
            columns["input_arrives"][tick, (stage + 1) % num_stages] = slots["input"][m, part + 1]
        elif kind == "B" and part > 0:
            before = (stage - 1) % num_stages
            columns["gradient_arrives"][tick, before] = slots["gradient"][m, part - 1]
    most = {name: 1 + max(taken.values(), default=-1) for name, taken in slots.items()}
    return Timetable(columns, most)


def _assign_slots(
    lifetimes: dict[BufferItem, tuple[int, int]], num_stages: int
) -> dict[BufferItem, int]:
    """Assigns the fewest slots of each stage to items, given their first and last ticks."""
    occupied: list[dict[int, int]] = [{} for _ in range(num_stages)]  # slot -> its last tick
    slots: dict[BufferItem, int] = {}
    for item, (start, end) in sorted(lifetimes.items(), key=lambda entry: entry[1]):
        until = occupied[item[1] % num_stages]
        slots[item] = next((slot for slot, tick in until.items() if tick < start), len(until))
        until[slots[item]] = end
    return slots


class SendRoute(NamedTuple):
    """At most one permutation in each tick.

    Attributes:
      permutations: The permutations of the program; the first is empty.
      taken: int32 ``[ticks]``, the index of each tick's permutation.
    """

    permutations: tuple[StagePairs, ...]
    index_by_tick: NDArray[np.int32]

    def count_sends(self, stage: int) -> list[int]:
        """For each permutation, the number of ticks in which the stage sends with it."""
        return [
            int(np.sum(self.index_by_tick == index)) * (stage in dict(pairs))
            for index, pairs in enumerate(self.permutations)
        ]


def make_routes(timetable: Timetable) -> list[SendRoute]:
    """The first permutation of each tick; and the second, of gradients, if any tick needs one."""
    columns = timetable.columns
    num_stages = columns["branch"].shape[1]

    def arriving(slots: NDArray[np.int32], step: int) -> StagePairs:
        return frozenset(((s - step) % num_stages, s) for s in range(num_stages) if slots[s] >= 0)

    ring = [(s, (s + 1) % num_stages) for s in range(num_stages)]
    swaps = {
        name: {pair for s, t in edges for pair in ((s, t), (t, s))}
        for name, edges in (("even swap", ring[:-1:2]), ("odd swap", ring[1::2]))
    }
    firsts, seconds = [], []
    for tick in range(timetable.ticks):
        forward = arriving(columns["input_arrives"][tick], 1)
        back = arriving(columns["gradient_arrives"][tick], -1)
        first, second = ("forward", forward), ("back", back)
        swap = next((name for name, pairs in swaps.items() if forward | back <= pairs), None)
        if not forward:
            first, second = second, first
        elif back and swap:
            first, second = (swap, forward | back), ("back", frozenset())
        firsts.append(first)
        seconds.append(second)
    return [
        route for route in map(_merge_permutations, (firsts, seconds)) if route.index_by_tick.any()
    ]


def find_busiest_stage(routes: list[SendRoute], num_stages: int) -> int:
    """The stage that sends most messages."""
    return max(range(num_stages), key=lambda s: sum(sum(route.count_sends(s)) for route in routes))


def _merge_permutations(ticks: list[tuple[str, StagePairs]]) -> SendRoute:
    """Joins the pairs of all ticks whose permutations have the same name."""
    joined: dict[str, StagePairs] = {}
    for name, pairs in ticks:
        if pairs:
            joined[name] = joined.get(name, frozenset()) | pairs
    taken = [1 + list(joined).index(name) if pairs else 0 for name, pairs in ticks]
    return SendRoute((frozenset(), *joined.values()), np.array(taken, np.int32))
