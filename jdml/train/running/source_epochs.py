"""Calls ``set_epoch`` on a data source, and undoes those calls when the source is used again.

A run reads its first epoch as the user has prepared it, because ``set_epoch(0)`` would discard an
epoch or a state that the user has set. Only an epoch that an earlier run has left behind is reset.
The *targets* are the objects with ``set_epoch`` among a loader, its samplers and its dataset.
"""

import functools
import numbers
import weakref
from typing import Any, NamedTuple


class _EpochChange(NamedTuple):
    """A target's epoch before a run, and after the run's last ``set_epoch`` if it can be read."""

    before: int
    after: int | None
    reference: Any  # keeps the entry from outliving the target, whose id could then be reused


# Keyed by id, as a target need not be hashable. This is global because Trainers may share a loader.
_changes: dict[int, _EpochChange] = {}


class SourceEpochs:
    """Sets the epochs of one run. The constructor undoes the calls of the previous run.

    Attributes:
      note: A message for a run that reads its first epoch; empty if the source was at epoch 0.
    """

    def __init__(self, source: Any) -> None:
        self._source = source
        targets = _find_targets(source)
        was_reset = _undo_changes(targets)
        self._before = {id(target): _get_epoch(target) for target in targets}
        self._first_epoch = max(filter(None, self._before.values()), default=0)
        name = type(source).__name__
        self.note = ""
        if was_reset:
            self.note = (
                f"an earlier run has advanced the {name}, so set_epoch({self._first_epoch}) "
                "has reset it"
            )
        elif self._first_epoch:
            self.note = (
                f"the {name} keeps its epoch={self._first_epoch} for the run's first epoch; the "
                "next ones call set_epoch(1), set_epoch(2), and so on"
            )

    def set_epoch(self, epoch: int) -> None:
        """Passes an epoch after the first to all targets."""
        for target in _find_targets(self._source):
            target.set_epoch(epoch)
            before = self._before.get(id(target))
            if before is None:
                before = self._first_epoch
            _changes[id(target)] = _EpochChange(before, _get_epoch(target), _make_reference(target))


def _undo_changes(targets: list[Any]) -> bool:
    """Resets the targets that still have an earlier run's epoch; returns whether there were any."""
    changed = [(target, _changes.pop(id(target))) for target in targets if id(target) in _changes]
    # If the user has set one target since, all stay as they are, because they may forward to it.
    if any(_get_epoch(target) != change.after for target, change in changed):
        return False
    for target, change in changed:
        target.set_epoch(change.before)
    return bool(changed)


def _find_targets(source: Any) -> list[Any]:
    candidates = [source]
    for _ in range(2):  # PyTorch's batch_sampler has a sampler of its own
        names = ("sampler", "batch_sampler", "dataset")
        candidates += [getattr(obj, name, None) for obj in candidates for name in names]
    return list({id(obj): obj for obj in candidates if hasattr(obj, "set_epoch")}.values())


def _get_epoch(target: Any) -> int | None:
    """Returns the epoch if the target stores it under a usual name, and otherwise None."""
    for name in ("epoch", "_epoch"):
        if isinstance(epoch := getattr(target, name, None), numbers.Integral):
            return int(epoch)
    return None


def _make_reference(target: Any) -> Any:
    """Returns a weak reference that deletes the target's entry, or else the target itself."""
    try:
        return weakref.ref(target, functools.partial(_changes.pop, id(target)))
    except TypeError:  # as for a class with __slots__
        return target
