"""Keeps arrays that are derived from weights, for as long as those weights stay the same.

A decoding step reads a copy of the model, and is called once for each token. JAX arrays are
immutable, so that copy is valid while the step gets the very same arrays. It is freed with the
first of them, when they get another copy, and before a training step needs the memory.

Only a call with the same arrays can find a copy, so all processes of a job find one or none.
"""

import operator
import weakref
from collections.abc import Callable, Hashable, Sequence
from typing import Any, NamedTuple


class _Entry(NamedTuple):
    recipe: Hashable
    sources: list[weakref.ref[Any]]
    copies: list[Any]


_entries: dict[frozenset[int], _Entry] = {}
"""The entries by the identities of their sources. No two have a source in common."""


def get_copies(
    recipe: Hashable, sources: Sequence[Any], make: Callable[[], list[Any]]
) -> list[Any]:
    """Returns the kept result of ``make()``, which ``recipe`` and ``sources`` must determine."""
    identities = frozenset(map(id, sources))
    entry = _entries.get(identities)
    if entry is not None and _matches(entry, recipe, sources):
        return entry.copies
    del entry
    for other in list(_entries):
        if not other.isdisjoint(identities):
            _entries.pop(other, None)

    def forget(_: Any) -> None:
        _entries.pop(identities, None)

    copies = make()
    _entries[identities] = _Entry(recipe, [weakref.ref(x, forget) for x in sources], copies)
    return copies


def release_copies() -> None:
    """Frees all copies. The next call that needs one makes it again."""
    _entries.clear()


def _matches(entry: _Entry, recipe: Hashable, sources: Sequence[Any]) -> bool:
    is_same_recipe = entry.recipe is recipe or entry.recipe == recipe
    return is_same_recipe and all(map(operator.is_, map(operator.call, entry.sources), sources))
