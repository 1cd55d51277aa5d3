"""Supports rewinding: branching a new run from an earlier checkpoint of another run.

``restore(folder, step=N)`` marks the state with its origin. ``fit`` in an empty folder then saves
that state there, and resumes from it like any run. Nothing is written to the original folder. The
origin is stored with the data loader's position, in a checkpoint's record.
"""

from pathlib import Path
from typing import Any, NamedTuple, Self

from jdml._checks import abridged
from jdml.runtime import fingerprint
from jdml.runtime.messages import run_on_rank0
from jdml.train import Checkpointer
from jdml.train.monitor.metrics_log import copy_metrics
from jdml.train.running.positions import split_progress, with_progress
from jdml.train.saving.record import Json


class RewindOrigin(NamedTuple):
    """The checkpoint that a state was rewound to; ``digest`` identifies its arrays."""

    folder: Path
    step: int
    digest: str

    @classmethod
    def from_record(cls, folder: Path, record: Json) -> Self:
        return cls(folder, record["step"], fingerprint.summary(record["digests"]))

    def mark_position(self, stored: Any) -> Any:
        """Returns a stored data position, tagged with this origin.

        Earlier uses of ``skip_batches`` and ``restart_data`` are cleared, so that these options
        take effect again in the new run.
        """
        position, progress = split_progress(stored)
        marked = progress._replace(skipped=0, restarted_for=None, origin=self.digest)
        return with_progress(position, marked)

    def is_start_of(self, record: Json) -> bool:
        """Checks whether a checkpoint belongs to a run that branched from this origin."""
        return split_progress(record["data"])[1].origin == self.digest


def check_step(checkpointer: Checkpointer, step: int, is_private: bool) -> None:
    """Raises an error, before compiling, if the step has no checkpoint or the run uses DP-SGD."""
    folder, steps = checkpointer.folder.parent, checkpointer.steps()
    if step not in steps:
        nearest = sorted(sorted(steps, key=lambda x: abs(x - step))[:8])
        raise FileNotFoundError(
            f"restore: {folder} has no checkpoint of step {step}; the nearest are "
            f"{abridged(nearest, 8)}. To keep more, pass fit(..., keep_every=) or keep=."
        )
    if is_private:
        raise ValueError(
            "restore: leave out step=; a private run cannot rewind, because its later steps have "
            "spent their part of the budget."
        )


def copy_log(origin: RewindOrigin, folder: Path) -> None:
    """Copies the metrics up to the origin's step to the new run. Every process must call this."""
    name = "metrics.jsonl"
    run_on_rank0(lambda: copy_metrics(origin.folder / name, folder / name, origin.step))
