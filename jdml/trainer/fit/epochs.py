"""Converts the ``num_steps`` or ``epochs`` argument of ``Trainer.fit`` to the length of a run."""

import math
import sys
from collections.abc import Callable
from typing import Any, NamedTuple

from jdml._checks import check_int, check_number
from jdml.runtime.messages import all_gather
from jdml.train.running.settings import EpochCounter
from jdml.train.running.sources import get_epoch_length


class RunLength(NamedTuple):
    """The total number of steps, and an epoch counter if the run tracks epochs."""

    num_steps: int
    epochs: EpochCounter | None = None

    @property
    def eval_every(self) -> int:
        """The default evaluation interval: one epoch, or else a tenth of the run."""
        return self.epochs.steps_per_epoch if self.epochs else max(self.num_steps // 10, 1)

    @property
    def last_step(self) -> int:
        """The final step, allowing for epochs that had another length before the run resumed."""
        return self.epochs.last_step(self.num_steps) if self.epochs else self.num_steps


def compute_run_length(
    batches: Any, num_steps: Any, epochs: Any, steps_per_epoch: Any, log: Callable[[str], None]
) -> RunLength:
    """Returns the run length for these arguments of ``fit``. Every process must call this.

    Raises:
      ValueError: neither or both of ``num_steps`` and ``epochs`` are given.
    """
    if (num_steps is None) == (epochs is None):
        given = "neither num_steps nor" if epochs is None else "both num_steps and"
        raise ValueError(f"fit: got {given} epochs=; give the length of the run by one of them.")
    if steps_per_epoch is not None:
        check_int("fit", "steps_per_epoch", steps_per_epoch)
    if epochs is None:
        check_int("fit", "num_steps", num_steps)
        if steps_per_epoch is None:
            return RunLength(num_steps)
        return RunLength(num_steps, EpochCounter(steps_per_epoch, is_given=True, ends_run=False))
    check_number("fit", "epochs", epochs, above=0)
    per_epoch = steps_per_epoch or _num_batches(batches, log)
    counter = EpochCounter(per_epoch, is_given=steps_per_epoch is not None, ends_run=True)
    # Rounding first keeps 1.1 × 100 from becoming 111.
    return RunLength(max(math.ceil(round(epochs * per_epoch, 6)), 1), counter)


def _num_batches(batches: Any, log: Callable[[str], None]) -> int:
    """Returns the largest ``len(batches)`` among all processes."""
    lengths = all_gather(get_epoch_length(batches), "the length of its data")
    name = type(batches).__name__
    if None in lengths or sys.maxsize in lengths:  # Grain reports maxsize for endless data.
        raise ValueError(
            f"fit: epochs= needs the number of batches, but the {name} has no finite len(). Give "
            "steps_per_epoch= too, or pass a list or a loader with a length."
        )
    if 0 in lengths:
        raise ValueError(f"fit: the {name} of batches is empty; pass at least one batch.")
    if min(lengths) < max(lengths):
        log(
            f"the processes have {min(lengths)} to {max(lengths)} batches; an epoch has "
            f"{max(lengths)} steps, and those with fewer begin their data again earlier"
        )
    return max(lengths)
