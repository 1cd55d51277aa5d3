"""Saves and restores the frozen weights that ``Trainer.load`` has read.

Regular checkpoints store only digests of the frozen weights, because the model that is passed to
the ``Trainer`` provides them again on resuming. That does not hold for loaded weights, so a run
saves those once, in its ``frozen/`` folder. This folder has the usual checkpoint format, but its
step numbers count the different sets of frozen weights that the run has used.
"""

from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any, NamedTuple, Self

import jax

from jdml._typing import PyTree
from jdml.runtime.messages import run_on_rank0
from jdml.train import Checkpointer
from jdml.train.saving import folder as folders
from jdml.train.saving import reading
from jdml.train.saving.leaves import by_path, get_leaf_infos
from jdml.train.saving.record import Json, format_list, leaf_differences

Digests = Mapping[str, int]
"""Digests of weights by their paths in a checkpoint, such as ``params/body/kernel``."""


class OpenedCheckpoint(NamedTuple):
    """One checkpoint in a folder of checkpoints; ``record`` is its JSON metadata."""

    folder: Path
    record: Json

    @classmethod
    def open(cls, folder: Path, step: int) -> Self:
        """Reads the checkpoint's metadata in all processes; raises ``OSError`` if it is damaged."""
        try:
            return cls(folder, reading.read_agreed_record(folder, step))
        except reading.DamagedCheckpoint as reason:
            raise _make_damage_error(folder, step, reason) from None

    def read(self, wanted: dict[str, Any]) -> dict[str, jax.Array]:
        """Reads the arrays in ``{path: abstract array}``; raises ``OSError`` if any is damaged."""
        step = self.record["step"]
        try:
            return reading.read_saved_arrays(
                folders.absolute(self.folder), step, self.record, wanted
            )
        except reading.DamagedCheckpoint as reason:
            raise _make_damage_error(self.folder, step, reason) from None


def _make_damage_error(folder: Path, step: int, reason: Exception) -> OSError:
    return OSError(f"{folder / str(step)} is damaged: {reason}. Use another step or another copy.")


def find(run: Path, record: Json) -> OpenedCheckpoint | None:
    """Returns the saved frozen weights whose digests match a checkpoint's ``record``, or None.

    If ``record`` is empty, the newest saved weights are returned.
    """
    folder, used = run / "frozen", record.get("inputs", {}).get("frozen", {})
    for number in reversed(reading.agreed_steps(folder)):
        saved = OpenedCheckpoint.open(folder, number)
        if not record or saved.record["digests"].items() <= used.items():
            return saved
    return None


def save(run: Path, params: PyTree, loaded: Digests) -> None:
    """Saves the parameters that ``loaded`` names, unless the run has them already."""
    folder = run / "frozen"
    if run_on_rank0(lambda: reading.newest_record(folder).get("digests") == loaded):
        return
    arrays = select(params, loaded)
    number = run_on_rank0(lambda: max(folders.complete_steps(folder), default=-1) + 1)
    with Checkpointer(folder, keep=2) as checkpointer:
        checkpointer.ancestry.add(reading.newest_record(folder))  # these are the run's too
        checkpointer.check_room(arrays)
        checkpointer.save(number, arrays, wait=True)


def select(params: PyTree, paths: Collection[str]) -> dict[str, jax.Array]:
    """Returns the parameters with the given checkpoint paths, keyed by path."""
    return {path: x for path, x in by_path({"params": params}).items() if path in paths}


def restore(saved: OpenedCheckpoint, params: PyTree) -> PyTree:
    """Returns ``params`` with the saved frozen weights filled in.

    Raises:
      ValueError: the model lacks one of them, or has it in another shape or dtype.
    """
    targets = select(params, saved.record["leaves"])
    if differences := leaf_differences(saved.record["leaves"], get_leaf_infos(targets)):
        raise ValueError(
            f"Trainer: {saved.folder} belongs to another model:{format_list(differences)}\nUse "
            "load() to take over some of its weights, and train in another folder."
        )
    arrays = by_path({"params": params}) | saved.read(targets)
    return jax.tree.unflatten(jax.tree.structure(params), arrays.values())
