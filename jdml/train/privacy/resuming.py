"""Connects a step's privacy to the folder of its run: checks it, and continues its budget.

``Trainer.fit`` and ``run`` know both the step and the folder. A custom loop reaches this module
through its ``Checkpointer``; see ``counters``.
"""

import functools
from pathlib import Path
from typing import Any, NamedTuple

from jdml._typing import PyTree
from jdml.migrations.privacy import count_steps_without_ledger, may_be_private_loop
from jdml.runtime.messages import run_on_rank0
from jdml.train.monitor.metrics_log import open_metrics
from jdml.train.privacy.access import restrict_to_owner
from jdml.train.privacy.budget import PrivacyBudget
from jdml.train.privacy.counters import find_privacy, mark_restored
from jdml.train.privacy.guarantee import PrivacyGuarantee
from jdml.train.privacy.ledger import (
    LedgerEntry,
    PrivacyLedger,
    RunFolders,
    new_start_id,
    read_ledger,
)
from jdml.train.privacy.settings import Privacy
from jdml.train.saving.reading import agreed_steps, newest_record
from jdml.train.saving.record import Json


def check_ledger(caller: str, folders: RunFolders, privacy: Privacy | None) -> None:
    """Raises ``ValueError`` if the run has a budget, but ``privacy`` has none."""
    if (privacy is None or privacy.budget is None) and read_ledger(folders).steps:
        raise ValueError(
            f"{caller}: {folders.root} holds a private run, whose steps need noise and a budget. "
            "Pass the privacy=sampler.privacy(...) with which it began, or use another folder."
        )


def continue_run(
    caller: str, folders: RunFolders, privacy: Privacy | None, is_home: bool = True
) -> None:
    """Prepares steps with this ``privacy`` in a new or existing run. Every process must call it.

    Raises:
      ValueError: such steps would void the run's guarantee.
    """
    check_ledger(caller, folders, privacy)
    if privacy is None:
        return
    run_on_rank0(lambda: restrict_to_owner(folders.root))
    if privacy.budget is not None:
        privacy.budget.record_in(folders, count_spent(folders, privacy.budget), is_home)


def count_spent(folders: RunFolders, budget: PrivacyBudget) -> PrivacyLedger:
    """Adds the steps of a run to a budget, and returns the run's ledger."""
    ledger = read_ledger(folders)
    budget.include(ledger)
    if ledger.steps:
        return ledger

    def count_steps() -> int:
        rows = open_metrics(folders.root / "metrics.jsonl")
        return count_steps_without_ledger(newest_record(folders.checkpoints), rows)

    if (missing := run_on_rank0(count_steps) - budget.spent) > 0:
        budget.include(PrivacyLedger({new_start_id(): LedgerEntry(missing, budget.config)}))
    return ledger


# Custom loops


class _Origin(NamedTuple):
    """The checkpoint that a state was restored from; ``record`` is empty if there was none."""

    folders: RunFolders
    record: Json
    is_read_only: bool


def _continue_from(origin: _Origin, caller: str, privacy: Privacy | None) -> None:
    """Prepares a step on a restored state; raises ``ValueError`` if it would void the guarantee."""
    folders, record, is_read_only = origin
    guarantee = PrivacyGuarantee.from_record(record)
    guarantee.check_continuation(caller, folders.root, record.get("step", 0), privacy)
    if privacy is None or (privacy.budget and privacy.budget.is_recorded_in(folders)):
        return
    if _is_public(origin):
        return  # Such a run only supplies the initial state.
    if not is_read_only:
        continue_run(caller, folders, privacy)
    elif privacy.budget is not None:
        count_spent(folders, privacy.budget)


def _is_public(origin: _Origin) -> bool:
    folders, record, is_read_only = origin
    if not record or PrivacyGuarantee.from_record(record).is_private:
        return False
    return (is_read_only or not may_be_private_loop(record)) and not read_ledger(folders).steps


def on_track(folder: Path, step: Any) -> None:
    """Records a step's budget in the folder of a ``Checkpointer``, before its first checkpoint."""
    privacy, folders = getattr(step, "privacy", None), RunFolders.of_checkpointer(folder)
    if privacy is None or privacy.budget is None or privacy.budget.is_recorded_in(folders):
        return
    if not agreed_steps(folder, limit=1):
        continue_run("track", folders, privacy, is_home=False)


def after_restore(
    folder: Path, is_read_only: bool, record: Json, given: PyTree, restored: PyTree
) -> None:
    """Remembers the origin of a state that a ``Checkpointer`` returns for the state ``given``."""
    origin = _Origin(RunFolders.of_checkpointer(folder), record, is_read_only)
    mark_restored(restored, functools.partial(_continue_from, origin))
    privacy = find_privacy(given)
    if privacy is not None and privacy.budget is not None and not _is_public(origin):
        count_spent(origin.folders, privacy.budget)  # the loop may read steps_left before a step


def before_save(folder: Path, state: PyTree, restored_record: Json) -> Json:
    """Updates the ledger if ``state`` is a private step's; returns entries for its record."""
    if (privacy := find_privacy(state)) is None:
        return {}
    folders, budget = RunFolders.of_checkpointer(folder), privacy.budget
    if budget is None or not budget.is_recorded_in(folders):
        continue_run("save", folders, privacy, is_home=False)
    else:  # The folder may have been removed and created again.
        run_on_rank0(lambda: restrict_to_owner(folder))
    if budget is not None:
        budget.settle()
    guarantee = PrivacyGuarantee.from_record(restored_record)
    return guarantee.continue_from(restored_record.get("step", 0), privacy).to_record(privacy)
