"""Reads the mesh and the number of workers with which a checkpoint was saved."""

import contextlib
from pathlib import Path
from typing import NamedTuple

from jdml.sharding.mesh import WORKERS
from jdml.train.saving import folder as folders
from jdml.train.saving import reading
from jdml.train.saving.record import Json


class SavedMesh(NamedTuple):
    """The mesh of a checkpoint.

    Attributes:
      sizes: The size of each axis; empty if they are unknown.
      num_workers: The number of workers; None if the checkpoint describes none.
    """

    sizes: dict[str, int]
    num_workers: int | None


def read_saved_mesh(folder: Path, step: int | None = None) -> SavedMesh:
    """Returns the mesh of a step, by default the newest. Every process must call this."""

    def read() -> SavedMesh:
        with contextlib.suppress(*reading.DAMAGE):  # Restoring reports the damage.
            if step is None:
                record = reading.newest_record(folder)
            else:
                record = reading.read_record(folder, step)
            if record:
                return SavedMesh(_read_sizes(folder, record), _count_workers(record))
        return SavedMesh({}, None)

    # If the hosts find different steps, all must still build the same mesh.
    return SavedMesh(*reading.gather_reads(lambda: list(read()), "reading the run's mesh")[0])


def _count_workers(record: Json) -> int | None:
    methods = record.get("methods")
    # A step without workers records one worker and no method.
    if methods and (methods["workers"] > 1 or methods["described"]):
        return int(methods["workers"])
    return None


def _read_sizes(folder: Path, record: Json) -> dict[str, int]:
    """Only Trainers record their mesh. For other checkpoints, Orbax's metadata has it."""
    if "layout" in record:
        return dict(record["layout"]["mesh"])
    # Orbax is imported only when a checkpoint is used.
    import orbax.checkpoint as ocp

    from jdml.train.saving.orbax import to_orbax_path

    path = to_orbax_path(folders.arrays_path(folder, record["step"]))
    try:
        arrays = ocp.PyTreeCheckpointHandler().metadata(path).tree.values()
    except (OSError, ValueError, KeyError) as error:
        if folders.find_storage_failure(error):
            raise folders.make_os_error(error, "cannot read the checkpoint", folder) from None
        return {}
    for array in arrays:
        names = getattr(array.sharding, "axis_names", ())
        if WORKERS in names:  # Values from the host are saved on another mesh.
            return dict(zip(names, map(int, array.sharding.shape), strict=True))
    return {}
