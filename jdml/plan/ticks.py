"""The ticks of a pipeline schedule in the compiled program, and the time that stages wait.

In a tick each stage runs at most one operation of its schedule, and then exchanges data with its
neighbors. A tick therefore takes as long as its longest operation, and all wait for a message.
"""

import functools
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from jdml.partition.pipeline.timetable import (
    BRANCHES,
    find_busiest_stage,
    make_routes,
    make_timetable,
)
from jdml.plan.layout import Layout, parse_schedule


class PipelineTicks(NamedTuple):
    """The ticks of one step.

    Attributes:
      kinds: int ``[ticks, stages]``, indices into ``BRANCHES``: nothing, F, B, W.
      slots: Number of buffers in each stage, by name: ``input``, ``gradient``, ``kept`` and, for
        schedules that split the backward pass, ``kept_for_w`` and ``crossing``.
      chunks: Number of parts of a stage.
      permutations: Number of permutations between stages, which run one after the other.
      messages: Number of these in which the busiest stage sends.
    """

    kinds: NDArray[np.int32]
    slots: dict[str, int]
    chunks: int
    permutations: int = 0
    messages: int = 0

    @property
    def num_ticks(self) -> int:
        return int(self.kinds.shape[0])

    def count_ops(self, kind: int) -> int:
        """Number of operations of a kind that a stage runs."""
        return int(np.sum(self.kinds[:, 0] == kind))

    def compute_bubble_time(self, forward: float, backward: float) -> float:
        """Time that a stage waits in a step, in seconds or any other unit.

        Args:
          forward: Time that a stage spends on F in a step, for all micro-batches together.
          backward: Time that it spends on B and W; if the schedule separates W, each takes half.
        """
        splits = bool(self.count_ops(BRANCHES.index("W")))
        times = [0.0, forward, backward / (2 if splits else 1), backward / 2 if splits else 0.0]
        each = np.array([t / max(self.count_ops(kind), 1) for kind, t in enumerate(times)])
        span = float(np.sum(np.max(each[self.kinds], axis=1)))
        return max(span - forward - backward, 0.0)


def get_pipeline_ticks(layout: Layout) -> PipelineTicks:
    """The ticks of the pipeline in this layout."""
    return _compute_ticks(layout.schedule, layout.stage, layout.micro_batches)


@functools.lru_cache(maxsize=512)
def _compute_ticks(schedule: str, num_stages: int, micro_batches: int) -> PipelineTicks:
    made = parse_schedule(schedule)
    table = make_timetable(made.orders(num_stages, micro_batches))
    routes = make_routes(table)
    stage = find_busiest_stage(routes, num_stages)
    permutations = sum(int(np.count_nonzero(route.index_by_tick)) for route in routes)
    messages = sum(sum(route.count_sends(stage)) for route in routes)
    kinds = table.columns["branch"]
    return PipelineTicks(kinds, table.slots, made.chunks, permutations, messages)
