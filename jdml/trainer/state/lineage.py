"""Tracks which checkpoints a training state descends from, and saves the state safely.

The lineage tells ``fit`` whether to continue from the state in memory or to resume from the folder,
and keeps ``save`` from overwriting an unrelated run.
"""

import dataclasses
from collections.abc import Callable
from pathlib import Path
from typing import Any

from jdml.train import Checkpointer
from jdml.train.running import recovery
from jdml.train.running.live_state import LiveState
from jdml.train.running.settings import find_num_kept
from jdml.train.saving import folder as folders
from jdml.train.saving import leaves
from jdml.train.saving.ancestry import Ancestry
from jdml.train.saving.digest import digest_inputs
from jdml.train.saving.reading import newest_record
from jdml.train.saving.record import Json
from jdml.trainer.state.objectives import get_objectives
from jdml.trainer.state.rewinding import RewindOrigin


@dataclasses.dataclass
class CheckpointLineage:
    """The checkpoints that a training state was restored from or saved to.

    Attributes:
      config: The ``config=`` of the state's run, which is also saved with copies in other folders.
      objectives: The losses and optimizers that have trained the last of these checkpoints.
      started_in: The checkpoint folder of the run that created the state, until its first save.
      damaged: For each checkpoint folder, the damaged steps that a restore skipped.
      best_step: The step of a run's best model, if the state was created from that model.
      origin: The checkpoint selected by ``restore(folder, step=)``, until ``fit`` saves the state.
        Such a state is called *rewound*.
      ancestry: All checkpoints that were passed to :meth:`add`.
    """

    config: Any = None
    objectives: list[Json | None] = dataclasses.field(default_factory=list)
    started_in: Path | None = None
    damaged: dict[Path, set[int]] = dataclasses.field(default_factory=dict)
    best_step: int | None = None
    origin: RewindOrigin | None = None
    ancestry: Ancestry = dataclasses.field(default_factory=Ancestry)
    # The checkpoints that ``restrict_to_run`` has not dropped; ``continues`` reads them.
    _in_current_run: Ancestry = dataclasses.field(default_factory=Ancestry)

    def add(self, record: Json) -> None:
        """Records a checkpoint that the state was restored from, or is being saved to."""
        self.ancestry.add(record)
        self._in_current_run.add(record)
        self.config = record["config"]
        self.objectives = get_objectives(record)

    def restrict_to_run(self, checkpoints: Path) -> None:
        """Ties the state to this run after ``fit``; copies elsewhere then count as other runs."""
        newest = newest_record(checkpoints)
        is_own = self._in_current_run.includes(newest)
        self._in_current_run = Ancestry()
        if is_own:
            self._in_current_run.add(newest)
        if newest:
            self.started_in = self.origin = None

    def continues(self, checkpoints: Path) -> bool:
        """Checks whether the state belongs to this run, and is not behind its newest checkpoint."""
        if newest := newest_record(checkpoints):
            return self._in_current_run.includes(newest)
        if self.origin is not None:  # a rewound state continues in any empty folder
            return True
        # The state may have started this run and failed to save. If the log is missing too, the
        # user has deleted the run.
        return checkpoints == self.started_in and (checkpoints.parent / "metrics.jsonl").exists()

    def protect_other_runs(self, caller: str, checkpoints: Path) -> None:
        """Raises ``ValueError`` if a rewound state would replace a run, or be replaced by one."""
        if (origin := self.origin) is None:
            return
        newest = newest_record(checkpoints)
        if newest and not (self.ancestry.includes(newest) or origin.is_start_of(newest)):
            raise ValueError(
                f"{caller}: the trainer was rewound to step {origin.step} of {origin.folder}, but "
                f"{checkpoints.parent} already holds a run at step {newest['step']}, "
                "which is never overwritten. Give a new folder, or call restore() without step= to "
                "resume that run."
            )


def checkpoint_folder(folder: Path) -> Path:
    """Returns the absolute path of a run's ``checkpoints/``."""
    return folders.absolute(folder / "checkpoints")


def best_record(folder: Path) -> Json:
    """Returns the record of a run's best model, or an empty dict if there is none."""
    return newest_record(folders.absolute(folder / "best"))


def num_checkpoints_to_keep(folder: Path) -> int:
    """Returns the ``keep=`` setting of the run in this folder."""
    saved = Checkpointer(checkpoint_folder(folder), read_only=True)  # Rejects unrelated files.
    return find_num_kept(saved.folder)


def open_for_saving(folder: Path, lineage: CheckpointLineage) -> Checkpointer:
    """Opens a checkpointer with the settings of the folder's run."""
    checkpoints = checkpoint_folder(folder)
    config = newest_record(checkpoints).get("config", lineage.config)
    checkpointer = Checkpointer(checkpoints, config, keep=find_num_kept(checkpoints))
    checkpointer.damaged = lineage.damaged.get(checkpoints, set())
    return checkpointer


def save(
    checkpointer: Checkpointer,
    live: LiveState,
    lineage: CheckpointLineage,
    log: Callable[[str], None],
) -> None:
    """Saves the state, unless the folder holds it already.

    Raises:
      ValueError: the folder has another state of this step, or of a later one.
      NotFiniteError: the state holds a NaN.
    """
    number, folder = live.number, checkpointer.folder.parent
    checkpointer.wait()
    checkpointer.ancestry = lineage.ancestry
    damaged = checkpointer.damaged
    latest = folders.complete_steps(checkpointer.folder, limit=len(damaged) + 1)
    newest = max(set(latest) - damaged, default=-1)
    if number > newest:
        recovery.check_params("save", number, live.read())
        checkpointer.track(live.step)
        checkpointer.save(number, live.read(), data=live.position(), wait=True)
        lineage.add(checkpointer.last_record)
    elif number == lineage.best_step and lineage.ancestry.includes(best_record(folder)):
        log(
            f"{folder / 'best'} holds these weights already; restore() reads the run's step "
            f"{newest}, so save them in another folder to restore them later"
        )
    elif number in set(checkpointer.steps()) - damaged and _is_same_state(
        record := checkpointer.metadata(number), live, lineage
    ):
        lineage.add(record)
        if number < newest:
            log(f"{folder} holds step {number} already, and its run has continued to step {newest}")
    else:
        raise ValueError(
            f"save: the trainer is at step {number}, but {folder} has a checkpoint of step "
            f"{newest} with another state. Nothing was written; give another folder, or resume "
            "from that checkpoint with restore()."
        )


def _is_same_state(record: Json, live: LiveState, lineage: CheckpointLineage) -> bool:
    """Checks whether a checkpoint of the same step holds this state, as when a script is rerun."""
    saved = {path: record["digests"].get(path) for path in record["leaves"]}
    return lineage.ancestry.includes(record) or saved == digest_inputs(leaves.by_path(live.read()))
