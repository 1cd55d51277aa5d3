"""Guards evaluation and prediction, which read every batch, against endless data loaders."""

import itertools
import math
import sys
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import jax

from jdml._typing import PyTree
from jdml.compiler.costs.chips.device_memory import host_memory
from jdml.runtime.warn import warn
from jdml.runtime.warning_categories import PerformanceWarning
from jdml.runtime.wording import format_bytes
from jdml.sharding.user_mesh.caller import call_in_callers_mesh
from jdml.train.running.sources import get_epoch_length

WARN_AFTER_BATCHES = 1_000
"""The number of batches after which a source without a length causes a warning."""

MAX_VALIDATION_BATCHES = 100_000
"""The maximum number of validation batches from a source without a length."""

_REMEDY = "leave out its repeat(), or pass itertools.islice(batches, 100)"


def check_finite(caller: str, batches: Iterable[PyTree]) -> None:
    """Raises ``ValueError`` for a source that is known to have no end."""
    # Grain gives an endless dataset the largest length.
    is_endless = isinstance(batches, itertools.cycle) or get_epoch_length(batches) == sys.maxsize
    if is_endless:
        name = type(batches).__name__
        raise ValueError(f"{caller}: the {name} is endless, but every batch is read; {_REMEDY}.")


def iterate_with_limit(
    caller: str, batches: Iterable[PyTree], limit: float = math.inf
) -> Iterator[PyTree]:
    """Yields the batches; for a long source without a length, warns and raises past ``limit``."""
    name, has_length = type(batches).__name__, get_epoch_length(batches) is not None
    for number, batch in enumerate(_iterate_in_callers_mesh(batches)):
        if not has_length and number in (WARN_AFTER_BATCHES, limit):
            message = (
                f"{caller}: the {name} has not ended after {number:,} batches. If it is endless, "
                f"{_REMEDY}; if not, pass a list or a loader with a length."
            )
            if number == limit:
                raise ValueError(message)
            warn(message, PerformanceWarning)
        yield batch


def _iterate_in_callers_mesh(batches: Iterable[PyTree]) -> Iterator[PyTree]:
    """Runs the loader under the user's ``jax.set_mesh``, which the Trainer may have unset."""
    iterator = call_in_callers_mesh(iter, batches)
    end = object()
    while (batch := call_in_callers_mesh(next, iterator, end)) is not end:
        yield batch


def cache_batches(
    caller: str, batches: Iterator[Any], read: Callable[[Any], PyTree]
) -> list[PyTree]:
    """Reads an iterator into a list, copying each batch because the iterator may reuse a buffer."""
    copies, size, max_bytes = [], 0, host_memory() / 2
    for batch in iterate_with_limit(caller, batches, MAX_VALIDATION_BATCHES):
        copies.append(jax.tree.map(lambda x: x.copy(), read(batch)))
        size += sum(x.size * x.dtype.itemsize for x in jax.tree.leaves(copies[-1]))
        if size > max_bytes:
            raise ValueError(
                f"{caller}: an iterator's batches are kept in memory, and these take over "
                f"{format_bytes(max_bytes)}. If it is endless, {_REMEDY}; if not, pass its loader."
            )
    return copies
