"""The frozen weights that ``Trainer.load`` has read, which a run saves once, in ``frozen/``.

Checkpoints hold only the digests of frozen weights, because the Trainer's first argument gives them
again. It does not give loaded ones. ``frozen/`` is a folder of checkpoints too; its numbers count
the sets of weights that the run has had.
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


class SavedStep(NamedTuple):
    """A step in a folder of checkpoints."""

    folder: Path
    record: Json

    @classmethod
    def open(cls, folder: Path, step: int) -> Self:
        """Reads its record; raises ``OSError`` if that is damaged."""
        try:
            return cls(folder, reading.read_record(folder, step))
        except ValueError as reason:
            raise _make_damage_error(folder, step, reason) from None

    def read(self, wanted: dict[str, Any]) -> dict[str, jax.Array]:
        """Some of its arrays; raises ``OSError`` if they are not as they were saved."""
        step, digests = self.record["step"], self.record["digests"]
        path = folders.arrays_path(folders.absolute(self.folder), step)
        try:
            return reading.read_verified(path, wanted, digests)
        except reading.DamagedCheckpoint as reason:
            raise _make_damage_error(self.folder, step, reason) from None


def _make_damage_error(folder: Path, step: int, reason: Exception) -> OSError:
    return OSError(f"{folder / str(step)} is damaged: {reason}. Use another step or another copy.")


def find(run: Path, record: Json) -> SavedStep | None:
    """The saved frozen weights that belong to a checkpoint; without a record, the newest."""
    folder, used = run / "frozen", record.get("inputs", {}).get("frozen", {})
    for number in reversed(folders.complete_steps(folder)):
        saved = SavedStep.open(folder, number)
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
        checkpointer.check_room(arrays)
        checkpointer.save(number, arrays, wait=True)


def select(params: PyTree, paths: Collection[str]) -> dict[str, jax.Array]:
    """The parameters that have these paths in a checkpoint."""
    return {path: x for path, x in by_path({"params": params}).items() if path in paths}


def restore(saved: SavedStep, params: PyTree) -> PyTree:
    """The parameters with the saved ones in their places.

    Raises:
      ValueError: the model lacks one of them, or has it in another shape or dtype.
    """
    own = select(params, saved.record["leaves"])
    if differences := leaf_differences(saved.record["leaves"], get_leaf_infos(own)):
        raise ValueError(
            f"Trainer: {saved.folder} belongs to another model:{format_list(differences)}\nUse load() "
            "to take over some of its weights, and train in another folder."
        )
    arrays = by_path({"params": params}) | saved.read(own)
    return jax.tree.unflatten(jax.tree.structure(params), arrays.values())
