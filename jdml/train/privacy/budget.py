"""Counts the steps of DP-SGD, and refuses the first one that would exceed ε.

A budget counts every step of its ``Privacy``, in any folder or in none, and those of each ledger
that it is given. Steps are written to the ledger before they run, so a step that is repeated after
a crash counts twice.
"""

import collections
import dataclasses
import functools
from collections.abc import Callable
from pathlib import Path
from typing import Any

from jdml.runtime.messages import all_gather
from jdml.train.privacy.accounting import PrivateSteps, epsilon_curve
from jdml.train.privacy.ledger import (
    LedgerEntry,
    PrivacyLedger,
    RunFolders,
    new_start_id,
    write_entries,
)
from jdml.train.privacy.terms import DPConfig

_WRITES_PER_RUN = 100
"""Steps are reserved in about this many blocks per run. A crash wastes the rest of a block."""


@dataclasses.dataclass(frozen=True)
class _Allowance:
    """What a budget allows.

    Attributes:
      unlike: The earlier steps that had another noise or sampling rate.
      num_alike: The number of the other earlier steps.
      max_steps: The most steps with the budget's own settings, including these.
      curve: An upper bound on ε, by the number of such steps.
    """

    unlike: tuple[PrivateSteps, ...]
    num_alike: int
    max_steps: int
    curve: Callable[[int], float]


class PrivacyBudget:
    """The ε that a ``Privacy`` may spend. All processes make the same calls.

    Args:
      config: The budget, and the settings of the steps.
      num_steps: The number of steps for which the noise was chosen.
    """

    def __init__(self, config: DPConfig, num_steps: int) -> None:
        self.config = config
        self._num_steps = num_steps
        self._earlier = PrivacyLedger({})  # the entries of all other starts
        self._start_id = ""  # chosen with the first folder
        self._num_taken = 0
        self._num_reserved = 0
        self._folders: list[RunFolders] = []
        self._written: dict[Path, PrivacyLedger] = {}  # what each folder's ledger holds

    @property
    def spent(self) -> int:
        """The number of steps so far, including those of earlier starts."""
        return self._earlier.steps + self._num_taken

    @property
    def steps_left(self) -> int:
        """The number of steps that may still be taken."""
        allowance = self._allowance
        return max(0, allowance.max_steps - allowance.num_alike - self._num_taken)

    @property
    def epsilon(self) -> float:
        """An upper bound on the ε spent so far."""
        allowance = self._allowance
        count = allowance.num_alike + self._num_taken
        if count < allowance.max_steps:
            return allowance.curve(count)
        return self.config.epsilon_after(count, allowance.unlike)

    @functools.cached_property
    def _allowance(self) -> _Allowance:
        config = self.config
        counts = collections.Counter[PrivateSteps]()
        for entry in self._earlier.entries.values():
            counts[entry.config.steps(0)] += entry.steps
        num_alike = counts.pop(config.steps(0), 0)
        unlike = tuple(dataclasses.replace(x, num_steps=n) for x, n in counts.items() if n)
        max_steps = config.most_steps(max(1, self._num_steps), unlike)
        planned = config.steps(min(self._num_steps, max_steps))
        curve = epsilon_curve(planned, config.delta, unlike)
        return _Allowance(
            unlike, num_alike, max_steps, lambda count: min(curve(count), config.epsilon)
        )

    def guarantee(self) -> dict[str, float]:
        """Returns the privacy parameters to publish with checkpoints, exports and island jobs."""
        budget = {"epsilon": self.config.epsilon, "delta": self.config.delta}
        if self._allowance.unlike:
            return budget
        steps = self.config.steps(self._allowance.max_steps)
        return budget | {
            # Three digits suffice for a check, and reveal less about the dataset size.
            "noise_multiplier": float(f"{steps.noise_multiplier:.3g}"),
            "sampling_rate": float(f"{steps.sampling_rate:.3g}"),
            "steps": steps.num_steps,
        }

    def include(self, ledger: PrivacyLedger) -> None:
        """Counts the steps of a ledger, except those that are counted already."""
        others = {start: x for start, x in ledger.entries.items() if start != self._start_id}
        merged = self._earlier.merge(PrivacyLedger(others))
        if merged != self._earlier:
            self._earlier = merged
            vars(self).pop("_allowance", None)

    def record_in(self, folders: RunFolders, ledger: PrivacyLedger, is_home: bool) -> None:
        """Writes later steps to a run's ledger, which now holds ``ledger``.

        A script resumes either where it started (its *home*) or where it saved last, so the steps
        are written to both.
        """
        self._start_id = self._start_id or new_start_id()
        home = [] if is_home else self._folders[:1]
        self._folders = [x for x in home if x.checkpoints != folders.checkpoints] + [folders]
        self._written[folders.checkpoints] = ledger
        self._num_reserved = self._num_taken

    def is_recorded_in(self, folders: RunFolders) -> bool:
        """Returns whether steps are written to this run's ledger."""
        return any(x.checkpoints == folders.checkpoints for x in self._folders)

    def join(self) -> dict[str, Any]:
        """Records this start, and returns its entry for a ``jdml.islands`` job's shared store."""
        earlier = self._earlier.merge(self._written[self._folders[0].checkpoints]).starts
        self.settle()
        start = {"start": self._start_id, "earlier": earlier, "resumes": self.spent > 0}
        return self.guarantee() | start

    def check_left(self, num_steps: int) -> None:
        """Raises ``ValueError`` unless the budget allows this many further steps."""
        if self.steps_left < num_steps:
            raise ValueError(
                f"The privacy budget, ε = {self.config.epsilon:g}, is spent after {self.spent} "
                "steps, which include those that were lost or taken in other folders. Further "
                "steps need sampler.privacy(...) with a larger epsilon=."
            )

    def spend(self, num_steps: int, before_message: Callable[[], None] = lambda: None) -> None:
        """Counts steps that are about to run, or raises ``ValueError`` if they exceed the budget.

        To avoid a write per step, it reserves blocks of steps in the ledger. ``before_message`` is
        called before the processes wait for such a write.
        """
        self.check_left(num_steps)
        if self._folders and self._num_taken + num_steps > self._num_reserved:
            before_message()
            block_size = max(num_steps, self._num_steps // _WRITES_PER_RUN)
            self._write(self._num_taken + min(block_size, self.steps_left))
        self._num_taken += num_steps

    def settle(self) -> None:
        """Writes the exact number of steps, which refunds the rest of a reserved block."""
        if self._folders:
            # After an error, the processes may have taken different numbers of local steps.
            self._num_taken = max(all_gather(self._num_taken, "its private steps"))
            self._write(self._num_taken)

    def _write(self, num_steps: int) -> None:
        self._num_reserved = self._num_taken  # in case a write fails
        entries = {**self._earlier.entries, self._start_id: LedgerEntry(num_steps, self.config)}
        for folders in self._folders:
            written = self._written[folders.checkpoints].entries
            if changed := {start: x for start, x in entries.items() if written.get(start) != x}:
                write_entries(folders.ledgers[0], changed)
                self._written[folders.checkpoints] = PrivacyLedger(entries)
        self._num_reserved = num_steps
