"""Counts a private run's steps over all its starts, and ends it before ε is exceeded.

The noise and the sampling rate never change, so a budget is a number of steps that is known in
advance, however the run is killed or resumed. Each start of the run has a file in ``privacy/``, and
records steps there before their results are saved or sent. A step that is repeated after a kill
thus counts twice.
"""

import contextlib
import dataclasses
import json
import os
import uuid
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from jdml.runtime import storage
from jdml.runtime.messages import run_on_rank0
from jdml.train.privacy.accounting import epsilon_curve
from jdml.train.privacy.terms import DPConfig
from jdml.train.running.settings import HookResult, StepHook
from jdml.train.state import TrainState

FORMAT = "jdml.privacy.1"

_WRITES_PER_RUN = 100
"""A run records its steps ahead, in about this many writes; a kill wastes the rest of one."""


@dataclasses.dataclass(frozen=True)
class PrivacyLedger:
    """The steps that all starts of a run have recorded.

    Attributes:
      starts: The names of all starts.
      steps: The steps that they have taken, or may have.
      terms: The settings of the start with the largest ε; None before the first step.
    """

    starts: list[str]
    steps: int
    config: DPConfig | None


def read_ledger(run: Path) -> PrivacyLedger:
    """The ledger of a run's folder; call it on every process.

    Raises:
      ValueError: an entry is damaged, so that what was spent is not known.
    """

    def entries() -> dict[str, Any]:
        storage.refresh(folder := run / "privacy")
        files = [x for x in folder.iterdir() if x.suffix == ".json"] if folder.is_dir() else []
        return {file.stem: _read_entry(file) for file in files}

    found = run_on_rank0(entries)
    used = [DPConfig(**terms) for steps, terms in found.values() if steps]
    terms = max(used, key=lambda x: x.epsilon, default=None)
    return PrivacyLedger(sorted(found), sum(steps for steps, _ in found.values()), terms)


def _read_entry(file: Path) -> tuple[int, dict[str, Any]]:
    with contextlib.suppress(ValueError, TypeError, KeyError):
        fields = json.loads(file.read_bytes())
        if fields["format"] == FORMAT and fields["steps"] >= 0:
            return int(fields["steps"]), vars(DPConfig(**fields["terms"]))
    raise ValueError(
        f"{file} is damaged, or has a later format than {FORMAT}, so the run cannot know what it "
        "has spent; restore the file."
    )


class PrivacyBudget:
    """The budget of one start. Every process makes the same calls, and process 0 writes.

    Attributes:
      terms: The settings.
      spent: The steps of earlier starts and of this one.
      most: The steps that the budget allows.
    """

    def __init__(self, run: Path, config: DPConfig, ledger: PrivacyLedger, num_steps: int) -> None:
        self._folder, self._ledger, self._num_steps = run, ledger, num_steps
        self.config, self.spent = config, ledger.steps
        self.max_steps: int = run_on_rank0(lambda: config.most_steps(num_steps))
        self._start_id: str = run_on_rank0(lambda: uuid.uuid4().hex[:12])
        self._curve = epsilon_curve(config.steps(min(num_steps, self.max_steps)), config.delta)
        self._recorded = ledger.steps

    @property
    def steps_left(self) -> int:
        """The steps that may still be taken."""
        return max(0, self.max_steps - self.spent)

    @property
    def epsilon(self) -> float:
        """An upper bound on what has been spent."""
        return min(self._curve(self.spent), self.config.epsilon)

    def guarantee(self) -> dict[str, float]:
        """The privacy parameters that checkpoints, exports and a store of islands record."""
        steps = self.config.steps(self.max_steps)
        return {
            "epsilon": self.config.epsilon,
            "delta": self.config.delta,
            # Three digits suffice for a check, and tell less of the number of documents.
            "noise_multiplier": float(f"{steps.noise_multiplier:.3g}"),
            "sampling_rate": float(f"{steps.sampling_rate:.3g}"),
            "steps": steps.num_steps,
        }

    def join(self) -> dict[str, Any]:
        """An island's entry in its store: the guarantee, and the names of the run's starts."""
        self._record_steps(self.spent)
        return self.guarantee() | {"start": self._start_id, "earlier": self._ledger.starts}

    def wrap_hook(
        self, inner: StepHook | None, before_message: Callable[[], None] = lambda: None
    ) -> StepHook:
        """Wraps a hook to count the steps, log ``epsilon``, and stop when the budget is spent.

        ``before_message`` is called before the processes wait for each other after a step.
        """

        def between(
            state: TrainState,
            number: int,
            metrics: Mapping[str, Any] | None,
            stopping: Callable[[], int],
        ) -> HookResult:
            if metrics is None:  # the call before the first step
                self._begin()
            else:
                self.spent += 1
                # Further steps are entered ahead. The first is entered only now, before its result
                # is used, so that a start which ends while it compiles has spent nothing.
                if self.spent >= self._recorded:
                    before_message()
                    self._record_steps(
                        self.spent
                        + min(self.steps_left, max(1, self._num_steps // _WRITES_PER_RUN))
                    )
            turn = None if inner is None else inner(state, number, metrics, stopping)
            turn = turn or HookResult(state, number)
            goes_on = metrics is None or (turn.step < self._num_steps and not turn.stop)
            row = {**turn.row, "epsilon": self.epsilon}
            return turn._replace(row=row, stop=turn.stop or (goes_on and not self.steps_left))

        return between

    def release_unused(self) -> None:
        """After an orderly end, returns the steps that were recorded ahead and not taken."""
        if self._recorded > self.spent:
            self._record_steps(self.spent)

    def _begin(self) -> None:
        # Only now does this start own the folder.
        if read_ledger(self._folder).steps != self._recorded:
            raise ValueError(f"Another start has trained in {self._folder} meanwhile; start again.")
        if not self.steps_left:
            raise ValueError(
                f"The privacy budget of {self._folder}, ε = {self.terms.epsilon:g}, is spent; only a "
                "larger ε allows further steps."
            )
        self._record_steps(
            self.spent
        )  # a ledger that cannot be written fails before the first step

    def _record_steps(self, total: int) -> None:
        entry = {"format": FORMAT, "steps": total - self._ledger.steps, "terms": vars(self.config)}

        def write() -> None:
            (folder := self._folder / "privacy").mkdir(parents=True, exist_ok=True)
            storage.replace_text(folder / f"{self._start_id}.json", json.dumps(entry) + "\n")
            if storage.scheme_of(folder) is None:
                _fsync_folder(folder)

        run_on_rank0(write)
        self._recorded = total


def _fsync_folder(folder: Path) -> None:
    """Makes a renaming survive the loss of power, where the file system can."""
    with contextlib.suppress(OSError):
        descriptor = os.open(folder, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)
