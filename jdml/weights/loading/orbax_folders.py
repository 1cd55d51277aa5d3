"""Finds a checkpoint that another program has saved with Orbax.

A path may be any of three nested folders. A *manager's* folder has numbered steps, such as ``300``
or ``checkpoint_300``. A *step* has named items, or is itself one. An *item* holds a tree of arrays.
"""

import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from jdml._checks import abridged
from jdml.runtime import bounded_json, storage
from jdml.weights.loading.runs import StepChoice

TREE_METADATA = "_METADATA"
_STEP_METADATA = "_CHECKPOINT_METADATA"
_V1_MARKER = "orbax.checkpoint"
_RUN_MARKER = "jdml-checkpoints.json"
_STEP_NAME = re.compile(r"(?P<prefix>.*?)(?P<number>\d+(\.\d+)?)")
_UNFINISHED, _COMMITTED = ".orbax-checkpoint-tmp", "commit_success.txt"


class OrbaxCheckpoint(NamedTuple):
    """A checkpoint's folder, its items, and its name if it was chosen among a manager's steps."""

    folder: Path
    items: list[Path]
    chosen_step: str | None = None


def find_orbax_checkpoint(caller: str, path: Path, step: StepChoice) -> OrbaxCheckpoint | None:
    """Returns the requested checkpoint, or None if ``path`` is no folder of Orbax.

    Raises:
      FileNotFoundError: the step does not exist, or its save has not finished.
      ValueError: ``step`` does not identify a checkpoint.
    """
    entries = {x.name for x in storage.list_folder(path)} if path.is_dir() else set()
    # An export takes precedence over the checkpoints beside it.
    if not entries or any(name.endswith(".safetensors") for name in entries):
        return None
    if entries.isdisjoint((TREE_METADATA, _STEP_METADATA)):
        matches = filter(None, map(_STEP_NAME.fullmatch, entries))
        steps = {x[0]: x for x in matches if _is_finished(path / x[0])}
        if any(_find_items(path / name) for name in steps):
            name = _choose_step(caller, path, steps, step)
            if not (items := _find_items(path / name)):
                raise FileNotFoundError(
                    f"{caller}: {path / name} has no tree of arrays that Orbax describes in a "
                    f"{TREE_METADATA} file; choose another step with step=."
                )
            return OrbaxCheckpoint(path / name, items, name)
    if not (items := _find_items(path)):
        return None
    if _UNFINISHED in str(path) or not all(map(_is_item_finished, items)):
        raise FileNotFoundError(
            f"{caller}: Orbax has not finished saving {path}; wait for it, or use an earlier step."
        )
    match = _STEP_NAME.fullmatch(path.name)
    if step not in (None, "last", match and float(match["number"])):
        raise ValueError(
            f"{caller}: step={step!r}, but {path} is a single checkpoint; leave out step=, or give "
            "the folder that holds the steps."
        )
    return OrbaxCheckpoint(path, items)


def _choose_step(
    caller: str, path: Path, steps: Mapping[str, re.Match[str]], step: StepChoice
) -> str:
    if len({x["prefix"] for x in steps.values()}) > 1:
        raise ValueError(
            f"{caller}: {path} holds several series of checkpoints, "
            f"{abridged(sorted(steps), 6)}; give the folder of one step."
        )
    names = dict(sorted((float(x["number"]), name) for name, x in steps.items()))
    listed = ", ".join(steps[name]["number"] for name in names.values())
    if step is None or step == "last":
        return names[max(names)]
    if step == "best":
        raise ValueError(
            f"{caller}: step='best', but Orbax does not record which step of {path} is best; give "
            f"the number from your manager's best_step(). Its steps are [{listed}]."
        )
    if step not in names:
        raise FileNotFoundError(f"{caller}: {path} has no step {step}; its steps are [{listed}].")
    return names[step]


def _find_items(folder: Path) -> list[Path]:
    # A run's step that has lost its record must not be read without its checksums.
    if not folder.is_dir() or (folder.parent / _RUN_MARKER).exists():
        return []
    if (folder / TREE_METADATA).exists():
        return [folder]
    finished = (x for x in storage.list_folder(folder) if _UNFINISHED not in x.name)
    return [x for x in finished if (x / TREE_METADATA).exists()]


def _is_item_finished(item: Path) -> bool:
    if (item / _COMMITTED).exists():
        return True
    # Orbax v1 marks only the step as finished, and not its items.
    is_step = (item / _STEP_METADATA).exists() and not (item.parent / _STEP_METADATA).exists()
    return _is_finished(item if is_step else item.parent)


def _is_finished(folder: Path) -> bool:
    """Checks whether the save of a step has ended.

    Orbax adds a commit file last. On a disk its absence proves nothing: older versions only renamed
    the finished folder, whereas the commit-file mode writes under the final name from the start.
    """
    if _UNFINISHED in folder.name:
        return False
    if (folder / _COMMITTED).exists():
        return True
    if storage.scheme_of(folder):
        return False
    if (folder / _STEP_METADATA).exists():
        metadata = bounded_json.read_bytes(folder / _STEP_METADATA)  # empty while it is rewritten
        return bool(metadata) and b'"commit_timestamp_nsecs": null' not in metadata
    if (folder / _V1_MARKER).exists():  # v1 writes this file first, and the metadata at the end
        return False
    # The oldest versions wrote neither file, and a save that has just begun has only folders.
    return any(files for _, _, files in os.walk(folder, followlinks=True))
