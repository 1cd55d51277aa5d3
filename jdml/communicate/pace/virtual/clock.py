"""The clock and the event queue for discrete-event simulation of asynchronous training."""

import heapq
import math
from collections.abc import Callable
from typing import Any, NewType

VirtualSeconds = NewType("VirtualSeconds", float)
"""Simulated seconds."""


class VirtualClock:
    """A simulated clock: pass it as ``Server(now=...)``, and the simulation advances it."""

    def __init__(self) -> None:
        self.virtual_seconds = VirtualSeconds(0.0)

    def __call__(self) -> VirtualSeconds:
        return self.virtual_seconds


class EventQueue:
    """A queue of events, ordered by time; events at the same time keep their order of entry."""

    def __init__(self, clock: VirtualClock) -> None:
        self.clock = clock
        self._heap: list[tuple[float, int, Callable[..., Any], tuple[Any, ...]]] = []
        self._entered = 0

    def __len__(self) -> int:
        return len(self._heap)

    def at(self, when: float, handler: Callable[..., Any], *args: Any) -> None:
        """Schedules the call ``handler(*args)``; an infinite time means never."""
        if when < math.inf:
            heapq.heappush(self._heap, (when, self._entered, handler, args))
            self._entered += 1

    @property
    def next_time(self) -> float:
        """Time of the next event."""
        return self._heap[0][0]

    def only(self, handler: Callable[..., Any]) -> bool:
        """Whether a single event is left, and it is a call of ``handler``."""
        return len(self._heap) == 1 and self._heap[0][2] == handler

    def run_next(self) -> None:
        """Advances the clock to the next event, and runs it."""
        when, _, handler, args = heapq.heappop(self._heap)
        self.clock.virtual_seconds = VirtualSeconds(when)
        handler(*args)
