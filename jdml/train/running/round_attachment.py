"""Sends all that the loop shares at the end of a round in one message, before the exchange.

With local steps, the processes compare their batches before each step that exchanges. After that
step they need the workers' metrics, the clock that decides on checkpoints, and a common group size.
Each of these could cost as many trips over the network as the exchange itself, so they travel with
the comparison::

    devices   steps 1-14   steps 15-19                   step 20,                 steps 21-34 ...
    host                   comparison of batches 1-20,   exchange   log of 1-14
                           with the metrics of 1-14

The comparison travels while the devices take the last local steps. The metrics of these and of step
20 go with the next one. Whatever has not arrived in this way, as in a job with many processes, is
gathered after the step.
"""

import dataclasses
from typing import Any

from jdml.train.monitor.step_logger import StepLogger
from jdml.train.running.call_groups import GroupSizeTuner
from jdml.train.running.save_clock import SaveClock


@dataclasses.dataclass(frozen=True)
class RoundAttachment:
    """The :class:`jdml.runtime.vote.Attachment` of a loop with local steps.

    ``may_delay_log`` is whether the last steps of a round may be logged with the next round.
    """

    logger: StepLogger
    save_clock: SaveClock
    tuner: GroupSizeTuner
    may_delay_log: bool

    def write(self) -> list[Any]:
        metrics = self.logger.encode_metrics() if self.may_delay_log else None
        return [metrics, self.save_clock.elapsed_fraction(), self.tuner.proposal]

    def read(self, values: list[Any]) -> None:
        metrics, fractions, proposals = zip(*values, strict=True)
        self.logger.receive_metrics(metrics)
        self.save_clock.received_fraction = fractions[0]
        self.tuner.calls = min(proposals)
