"""Summarizes a pipeline schedule for the cost models: its bubble, buffers and messages.

The compiled pipeline advances in lockstep *ticks*. In a tick each stage runs at most one operation:
a forward pass (F), a backward pass (B) or a delayed weight gradient (W). It then exchanges data
with its neighbors, so a tick takes as long as its slowest operation.
"""

import functools
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from jdml.compiler.costs.exchange import Transfer
from jdml.compiler.costs.layout import Layout, parse_schedule
from jdml.compiler.pipeline.timetable import (
    BRANCHES,
    find_busiest_stage,
    make_routes,
    make_timetable,
)


class PipelineTicks(NamedTuple):
    """The ticks of one step.

    Attributes:
      kinds: int ``[ticks, stages]``, indices into ``BRANCHES``: idle, F, B, W.
      slots: How many values each of a stage's buffers holds at once: ``input``, ``gradient``,
        ``kept`` (residuals for B) and, if W is delayed, ``kept_for_w`` and ``crossing`` (B to W).
      segments_per_stage: Number of separate runs of layers; above 1 for interleaved schedules.
      num_permutations: Number of collective permutes between stages, which run one at a time.
      num_messages: Number of permutations in which the busiest stage sends.
    """

    kinds: NDArray[np.int32]
    slots: dict[str, int]
    segments_per_stage: int
    num_permutations: int = 0
    num_messages: int = 0

    @property
    def num_ticks(self) -> int:
        return int(self.kinds.shape[0])

    def count_ops(self, kind: int) -> int:
        """Returns the number of operations of a kind that a stage runs."""
        return int(np.sum(self.kinds[:, 0] == kind))

    def compute_bubble_seconds(self, forward_seconds: float, backward_seconds: float) -> float:
        """Returns a stage's idle time per step; the arguments are totals over all micro-batches."""
        # If the schedule separates W from B, each takes half of the backward pass.
        w_seconds = backward_seconds / 2 if self.count_ops(BRANCHES.index("W")) else 0.0
        seconds_by_kind = [0.0, forward_seconds, backward_seconds - w_seconds, w_seconds]
        op_seconds = [x / max(self.count_ops(kind), 1) for kind, x in enumerate(seconds_by_kind)]
        tick_seconds = np.max(np.array(op_seconds)[self.kinds], axis=1)
        return max(float(np.sum(tick_seconds)) - forward_seconds - backward_seconds, 0.0)

    def predict_transfer(self, message_bytes: float, num_runs: int = 1) -> Transfer:
        """Predicts the busiest stage's sends, if a step runs the schedule ``num_runs`` times."""
        return Transfer(
            "activations and their gradients",
            "stage",
            sent_bytes=num_runs * self.num_messages * message_bytes,
            times=num_runs * self.num_permutations,
            pattern="neighbour",
            busy=self.num_messages / self.num_permutations,  # the fraction in which it sends
        )


def get_pipeline_ticks(layout: Layout) -> PipelineTicks:
    return _compute_ticks(layout.schedule, layout.stage, layout.micro_batches)


@functools.lru_cache(maxsize=512)
def _compute_ticks(schedule: str, num_stages: int, micro_batches: int) -> PipelineTicks:
    parsed = parse_schedule(schedule)
    table = make_timetable(parsed.orders(num_stages, micro_batches))
    routes = make_routes(table)  # Each picks one permutation per tick; index 0 sends nothing.
    busiest = find_busiest_stage(routes, num_stages)
    num_permutations = sum(int(np.count_nonzero(route.index_by_tick)) for route in routes)
    num_messages = sum(sum(route.count_sends(busiest)) for route in routes)
    kinds = table.columns["branch"]
    return PipelineTicks(kinds, table.slots, parsed.chunks, num_permutations, num_messages)
