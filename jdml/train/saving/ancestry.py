"""Tells whether a checkpoint belongs to a script's own run.

A checkpoint is identified by its step and the digests of its arrays, so a run's folder may be moved
or copied.
"""

from jdml.train.saving.record import Json


class Ancestry:
    """The checkpoints that a training state was restored from or saved to."""

    def __init__(self) -> None:
        self._ids: set[int] = set()
        # These records have no id yet, because saves hash in the background.
        self._pending: list[Json] = []

    def add(self, record: Json) -> None:
        """Adds a checkpoint, which may still be being saved. An empty record is ignored."""
        if record:
            self._pending.append(record)
        self._identify_pending()

    def includes(self, record: Json) -> bool:
        """Checks whether the state equals this checkpoint, or was trained further from it."""
        self._identify_pending()
        return bool(record) and _identify(record) in self._ids

    def _identify_pending(self) -> None:
        # A save has its digests before its checkpoint appears, so nothing needs to wait for them.
        for record in [x for x in self._pending if x["digests"]]:
            self._pending.remove(record)
            self._ids.add(_identify(record))


def _identify(record: Json) -> int:
    return hash((record["step"], *sorted(record["digests"].items())))
