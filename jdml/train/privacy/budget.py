"""Enforces the privacy budget of a DP-SGD run across restarts, by stopping before ε is exceeded.

The noise and the sampling rate never change, so the budget amounts to a fixed number of steps. Each
launch of the script, called a *start*, has a ledger file in the run's ``privacy/`` folder. It
records steps there before their results are saved or sent, so a step that is repeated after a crash
counts twice.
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
"""Steps are reserved in about this many blocks per run. A crash wastes the rest of a block."""


@dataclasses.dataclass(frozen=True)
class PrivacyLedger:
    """The steps that all starts of a run have recorded.

    Attributes:
      starts: The ids of all starts.
      steps: The total number of steps that they took or reserved.
      config: The settings of the start with the largest ε; None before the first step.
    """

    starts: list[str]
    steps: int
    config: DPConfig | None


def read_ledger(run: Path) -> PrivacyLedger:
    """Reads the ledger in a run's folder. All processes must call this.

    Raises:
      ValueError: an entry is damaged, so the spent budget is unknown.
    """

    def read_entries() -> dict[str, Any]:
        storage.refresh(folder := run / "privacy")
        files = storage.list_folder(folder) if folder.is_dir() else []
        return {file.stem: _read_entry(file) for file in files if file.suffix == ".json"}

    entries = run_on_rank0(read_entries)
    used = [DPConfig(**config) for steps, config in entries.values() if steps]
    config = max(used, key=lambda x: x.epsilon, default=None)
    return PrivacyLedger(sorted(entries), sum(steps for steps, _ in entries.values()), config)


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
    """The budget of the current start. All processes make the same calls, and process 0 writes.

    The hook from :meth:`wrap_hook` counts the steps. To avoid a write per step, it reserves blocks
    of steps in the ledger ahead of time. :meth:`release_unused` refunds the rest of the last block.

    Attributes:
      config: The privacy settings.
      spent: The number of steps charged so far, including those of earlier starts.
      max_steps: The number of steps that the budget allows.
    """

    def __init__(self, run: Path, config: DPConfig, ledger: PrivacyLedger, num_steps: int) -> None:
        self._folder, self._ledger, self._num_steps = run, ledger, num_steps
        self.config, self.spent = config, ledger.steps
        self.max_steps: int = run_on_rank0(lambda: config.most_steps(num_steps))
        self._start_id: str = run_on_rank0(lambda: uuid.uuid4().hex[:12])
        self._curve = epsilon_curve(config.steps(min(num_steps, self.max_steps)), config.delta)
        # The total in the ledger files, including reserved steps. self._ledger is never updated.
        self._recorded = ledger.steps

    @property
    def steps_left(self) -> int:
        """The number of steps that may still be taken."""
        return max(0, self.max_steps - self.spent)

    @property
    def epsilon(self) -> float:
        """An upper bound on the ε spent so far."""
        return min(self._curve(self.spent), self.config.epsilon)

    def guarantee(self) -> dict[str, float]:
        """Returns the privacy parameters to publish with checkpoints, exports and island jobs."""
        steps = self.config.steps(self.max_steps)
        return {
            "epsilon": self.config.epsilon,
            "delta": self.config.delta,
            # Three digits suffice for a check, and reveal less about the dataset size.
            "noise_multiplier": float(f"{steps.noise_multiplier:.3g}"),
            "sampling_rate": float(f"{steps.sampling_rate:.3g}"),
            "steps": steps.num_steps,
        }

    def join(self) -> dict[str, Any]:
        """Records this start, and returns its entry for a ``jdml.islands`` job's shared store."""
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
                # Reserve the next block of steps. The first step is only recorded now, before its
                # result is used, so a start that is killed while compiling spends nothing.
                if self.spent >= self._recorded:
                    before_message()
                    block_size = max(1, self._num_steps // _WRITES_PER_RUN)
                    self._record_steps(self.spent + min(self.steps_left, block_size))
            result = None if inner is None else inner(state, number, metrics, stopping)
            result = result or HookResult(state, number)
            continues = metrics is None or (result.step < self._num_steps and not result.stop)
            row = {**result.row, "epsilon": self.epsilon}
            return result._replace(row=row, stop=result.stop or (continues and not self.steps_left))

        return between

    def release_unused(self) -> None:
        """After a clean exit, refunds the steps that were reserved but not taken."""
        if self._recorded > self.spent:
            self._record_steps(self.spent)

    def _begin(self) -> None:
        # The ledger was read before the folder was locked, so it may have changed since.
        if read_ledger(self._folder).steps != self._recorded:
            raise ValueError(f"Another start has trained in {self._folder} meanwhile; start again.")
        if not self.steps_left:
            raise ValueError(
                f"The privacy budget of {self._folder}, ε = {self.config.epsilon:g}, is spent; "
                "only a larger ε allows further steps."
            )
        # Write now, so that an unwritable ledger fails before the first step.
        self._record_steps(self.spent)

    def _record_steps(self, total: int) -> None:
        """Durably writes this start's ledger file, so that all starts add up to ``total`` steps."""
        entry = {"format": FORMAT, "steps": total - self._ledger.steps, "terms": vars(self.config)}

        def write() -> None:
            (folder := self._folder / "privacy").mkdir(parents=True, exist_ok=True)
            storage.replace_text(folder / f"{self._start_id}.json", json.dumps(entry) + "\n")
            if storage.scheme_of(folder) is None:
                _fsync_folder(folder)

        run_on_rank0(write)
        self._recorded = total


def _fsync_folder(folder: Path) -> None:
    """Makes a rename in ``folder`` survive a power loss, if the file system supports that."""
    with contextlib.suppress(OSError):
        descriptor = os.open(folder, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)
