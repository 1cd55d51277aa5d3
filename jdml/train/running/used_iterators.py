"""Remembers how far the runs of this process have read an iterator, such as a generator.

A resumed run skips the batches that it has trained on. But if it gets the same iterator again,
those are gone already, and the next ones are new.
"""

import dataclasses
import sys
import weakref
from typing import Any

from jdml._typing import PyTree
from jdml.train.running.sources import BatchFingerprint


@dataclasses.dataclass
class IteratorUse:
    """What the latest run has taken from an iterator.

    Attributes:
      first: The fingerprint of the run's first batch.
      count: The number of batches since the start of that run.
      unused: The batch after those, if it was read, but not trained on.
    """

    first: BatchFingerprint | None = None
    count: int = 0
    unused: PyTree = None
    iterator: Any = None  # if it allows no weak reference; its id must not be reused


# Keyed by id, as an iterator need not be hashable. Trainers may share an iterator.
_uses: dict[int, IteratorUse] = {}


def cannot_rewind(source: Any) -> bool:
    """Returns whether a source is an iterator that ``iter()`` leaves as it is."""
    if not hasattr(source, "__next__"):
        return False

    def return_self(self: Any) -> Any:
        return self

    code = getattr(getattr(type(source), "__iter__", None), "__code__", None)
    return code is None or code.co_code == return_self.__code__.co_code


def get_use(iterator: Any) -> IteratorUse:
    """Returns the iterator's record, which the caller keeps up to date."""
    for key, use in list(_uses.items()):
        # The record and the argument of getrefcount are the last two references.
        if use.iterator is not None and sys.getrefcount(use.iterator) <= 2:
            del _uses[key]
    if id(iterator) not in _uses:
        use = _uses[id(iterator)] = IteratorUse()
        try:
            weakref.finalize(iterator, _uses.pop, id(iterator))
        except TypeError:  # as for map() and itertools
            use.iterator = iterator
    return _uses[id(iterator)]
