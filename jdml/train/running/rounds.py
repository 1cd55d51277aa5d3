"""Follows the rounds of a method whose workers train models of their own between exchanges.

A method counts its own steps, and these differ from the run's if it was added on a resume, or if
steps were skipped. So the ends of rounds are read from the metrics, which say what a step has run.
"""

from collections import deque
from collections.abc import Mapping
from typing import Any

import jax

from jdml.aggregate.description import MethodDescription
from jdml.train.monitor.metrics_log import MetricsLog
from jdml.train.monitor.step_logger import StepTraffic
from jdml.train.step.make import TrainStep


def find_method_with_rounds(step: TrainStep) -> MethodDescription | None:
    """The method that exchanges most often, if the weights differ and none does so in each step.

    Nothing is known of a method without a description, so it has no rounds.
    """
    methods = [x.description for x in step.methods]
    if not any(jax.tree.leaves(step.per_worker.params)) or any(x.period == 1 for x in methods):
        return None
    return min(methods, key=lambda x: x.period or 0, default=None)


def last_exchange_step(method: MethodDescription, num_steps: int) -> int | None:
    """The last of so many steps in which a method exchanges; 0 without one, None if unknown."""
    if (first := method.first_exchange or method.period) is not None and num_steps < first:
        return 0
    if first is None or method.period is None:
        return None
    return num_steps - (num_steps - first) % method.period


class RoundTracker:
    """The steps that have ended a round. Every process makes the same calls, with equal results.

    Args:
      step: The run's step.
      log: The run's log.

    Attributes:
      method: The step's method with rounds, if it has one.
      are_known: Whether the metrics show the ends of its rounds. A single worker has none.
    """

    def __init__(self, step: TrainStep, metrics_log: MetricsLog) -> None:
        self.method, self.ends_are_known = find_method_with_rounds(step), False
        self._step, self._metrics_log = step, metrics_log
        self._unread: deque[tuple[int, Mapping[str, Any]]] = deque()
        self._last_end, self._has_seen_end = 0, False
        # With local steps, a worker that skips still takes part in the round.
        self._undoes_steps = step.program.config.skip_not_finite and not step.local_steps

    def start(self, traffic: StepTraffic) -> None:
        """Goes on after the last row of the log, with the traffic of a compiled step."""
        branches = dict.fromkeys(self._step.program.get_unweighted_metrics(), 0)
        are_named = traffic.had_round(branches) is not None and self._step.steps_per_call == 1
        self._traffic, self.ends_are_known = traffic, self.method is not None and are_named
        self._unread.clear()
        rows = reversed(self._metrics_log.rows) if self.ends_are_known else ()
        self._last_end = next((row["step"] for row in rows if self._had_round(row)), 0)
        self._has_seen_end = False

    def add(self, number: int, metrics: Mapping[str, Any]) -> None:
        """Notes a step, which the devices may still be computing."""
        if self.ends_are_known:
            self._unread.append((number, metrics))

    def last_end_up_to(self, number: int) -> int:
        """The last step that has ended a round, or 0; this waits for the steps up to ``number``."""
        while self._unread and self._unread[0][0] <= number:
            step, metrics = self._unread.popleft()
            if self._had_round(metrics):
                self._last_end, self._has_seen_end = step, True
        return self._last_end

    def is_end(self, number: int) -> bool:
        """Whether the newest step, of this number, has ended a round."""
        return self.last_end_up_to(number) == number

    def next_possible_end(self, number: int) -> int:
        """The first step after the newest one that may end a round."""
        last, period = self.last_end_up_to(number), self.method and self.method.period
        # The rounds in the log may be those of another method, or of another period.
        return max(last + period, number + 1) if period and self._has_seen_end else number + 1

    def last_expected_end(self, number: int, end: int) -> int:
        """The last step up to ``end`` that should end a round, or ``end`` if none is to come."""
        if self.method is None or self.method.period is None:
            return end
        last = self.last_end_up_to(number)
        seen = end - (end - last) % self.method.period
        expected = seen if self._has_seen_end else last_exchange_step(self.method, end) or 0
        return expected if expected > number else end

    def _had_round(self, metrics: Mapping[str, Any]) -> bool:
        branches = {name: float(x) for name, x in metrics.items() if name.startswith("branch.")}
        is_undone = self._undoes_steps and float(metrics.get("skipped", 0)) == 1
        return bool(self._traffic.had_round(branches)) and not is_undone
