"""Handles a second save of the newest step.

A loop's final save repeats a step if its periodic save has just written it, or if a finished run is
started again. The arrays must then be the same. New ``data`` and metrics go into the record.
"""

import json
import weakref
from pathlib import Path

import jax

from jdml._typing import PyTree
from jdml.runtime import storage
from jdml.sharding.paths import leaves_with_paths
from jdml.train.saving import folder as folders
from jdml.train.saving.contents import Contents
from jdml.train.saving.digest import digest_checkpoint
from jdml.train.saving.host_shards import copy_to_host
from jdml.train.saving.record import Json, digest_differences, seal


class RestoredArrays:
    """Recognizes the arrays that were read from checkpoints, without keeping them alive.

    They count as saved, even if they were converted to another optimizer or number of workers.
    """

    def __init__(self) -> None:
        self._arrays: weakref.WeakValueDictionary[tuple[int, str], jax.Array]
        self._arrays = weakref.WeakValueDictionary()

    def add(self, step: int, state: PyTree) -> None:
        """Remembers the state that was read from ``step``."""
        for path, leaf in leaves_with_paths(state):
            if isinstance(leaf, jax.Array):
                self._arrays[step, path] = leaf

    def find_changed(self, saved: Json, given: Contents) -> list[str]:
        """Returns the paths at which a record has other arrays. Every process must call this."""
        found = digest_checkpoint(copy_to_host(given.arrays))
        changed = {*found.unequal, *digest_differences(found._asdict(), saved)}
        for name in ("leaves", "scalars"):
            for path, entry in given.entries.get(name, {}).items():
                if entry != saved.get(name, {}).get(path):
                    changed.add(path)
        step = saved["step"]
        return sorted(x for x in changed if given.arrays[x] is not self._arrays.get((step, x)))


def amend_record(saved: Json, entries: Json) -> Json | None:
    """Returns the record with the data and metrics of a second save, or None if none is new."""
    amended = saved | {"metrics": saved["metrics"] | entries["metrics"]}
    if entries["data"] is not None or "process_data" in entries:
        amended.pop("process_data", None)
        amended |= {name: entries[name] for name in ("data", "process_data") if name in entries}
    # The texts are compared, because NaN does not equal itself.
    is_same = json.dumps(amended, sort_keys=True) == json.dumps(saved, sort_keys=True)
    return None if is_same else amended


def replace_record(folder: Path, record: Json) -> None:
    """Replaces the record of a complete step atomically."""
    storage.replace_text(folders.record_path(folder, record["step"]), json.dumps(seal(record)))
