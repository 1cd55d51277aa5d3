"""Tracks which training steps end a round, so that evaluations and saves can align with them.

A method such as local SGD or DiLoCo has a step counter of its own, which differs from the run's if
the method was added on a resume or if steps were skipped. Round ends are therefore read from the
``branch.*`` metrics, which show whether a step ran the exchange.
"""

from collections import deque
from collections.abc import Mapping
from typing import Any

from jdml.train.monitor.metrics_log import MetricsLog
from jdml.train.monitor.step_traffic import StepTraffic
from jdml.train.step.make import TrainStep

_MAX_UNREAD = 100
"""Older steps are read without a query. The devices have long finished them."""


class RoundTracker:
    """The observed ends of rounds. All processes make the same calls and get the same results.

    Call :meth:`start` once the step is compiled, and :meth:`add` after every step. Reading metrics
    waits for the devices, so they stay queued until a query needs them.

    Attributes:
      method: The step's method with rounds, or None.
      ends_are_known: Whether the metrics show when rounds end. False for a single worker.
    """

    def __init__(self, step: TrainStep, metrics_log: MetricsLog) -> None:
        self.method, self.ends_are_known = step.layout.method_with_rounds, False
        self._step, self._metrics_log = step, metrics_log
        self._unread: deque[tuple[int, Mapping[str, Any]]] = deque()
        # The last step known to end a round, and whether it ran since ``start``, as opposed to
        # being read from the log.
        self._last_end, self._has_seen_end = 0, False
        # Skipping a non-finite step also undoes its exchange. With local steps, however, a worker
        # that skips still takes part in the round.
        self._undoes_steps = step.config.skip_not_finite and not step.local_steps

    def start(self, traffic: StepTraffic) -> None:
        """Starts tracking after the last logged step, given the compiled step's collectives."""
        # Probe with dummy values: ``had_round`` gives None if these metrics cannot show a round.
        branches = dict.fromkeys(self._step.function.get_unweighted_metrics(), 0)
        has_branch_metrics = (
            traffic.had_round(branches) is not None and self._step.steps_per_call == 1
        )
        self._traffic, self.ends_are_known = traffic, self.method is not None and has_branch_metrics
        self._unread.clear()
        rows = reversed(self._metrics_log.lazy_rows) if self.ends_are_known else ()
        self._last_end = next((row["step"] for row in rows if self._had_round(row)), 0)
        self._has_seen_end = False

    def add(self, number: int, metrics: Mapping[str, Any]) -> None:
        """Queues the metrics of step ``number`` without waiting for the devices."""
        if self.ends_are_known:
            names = [name for name in metrics if name.startswith("branch.") or name == "skipped"]
            self._unread.append((number, {name: metrics[name] for name in names}))
            self.last_end_up_to(number - _MAX_UNREAD)

    def last_end_up_to(self, number: int) -> int:
        """Returns the last step that ended a round, or 0. Blocks on the steps up to ``number``."""
        while self._unread and self._unread[0][0] <= number:
            step, metrics = self._unread.popleft()
            if self._had_round(metrics):
                self._last_end, self._has_seen_end = step, True
        return self._last_end

    def is_end(self, number: int) -> bool:
        """Returns whether the latest step, ``number``, ended a round."""
        return self.last_end_up_to(number) == number

    def next_possible_end(self, number: int) -> int:
        """Returns the first step after the latest one, ``number``, that may end a round."""
        last = self.last_end_up_to(number)
        period = self.method and self.method.period
        # Rounds logged before a resume may belong to another method, or have another period.
        return max(last + period, number + 1) if period and self._has_seen_end else number + 1

    def last_expected_end(self, number: int, end: int) -> int:
        """Predicts the last round end in ``(number, end]``, or returns ``end`` if there is none."""
        if self.method is None or self.method.period is None:
            return end
        last = self.last_end_up_to(number)
        if not self._has_seen_end:
            last = self.method.first_exchange or self.method.period
        expected = end - (end - last) % self.method.period
        return expected if expected > number and expected >= last else end

    def has_round_within(self, num_steps: int) -> bool:
        """Checks whether the end of a round can be seen in a run of this length."""
        first = self.method and (self.method.first_exchange or self.method.period)
        return self.ends_are_known and num_steps >= (first or 0)

    def _had_round(self, metrics: Mapping[str, Any]) -> bool:
        branches = {name: float(x) for name, x in metrics.items() if name.startswith("branch.")}
        is_undone = self._undoes_steps and float(metrics.get("skipped", 0)) == 1
        return bool(self._traffic.had_round(branches)) and not is_undone
