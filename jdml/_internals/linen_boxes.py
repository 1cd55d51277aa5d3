"""Lets a Linen ``DenseGeneral`` with a partitioned kernel run while a mesh is current.

The layer initializes its kernel as a matrix, unboxes it, and then reshapes it. With a current mesh,
unboxing constrains that matrix with the names of the final dims, which fails if there are more than
two. ``apply`` fails too, because it traces the initializer to check the kernel's shape.

Tracing without a mesh is no remedy: ``shard_map`` always sets one, and the model's own constraints
need it.
"""

import contextlib
import threading
from collections.abc import Callable, Iterator
from typing import Any

from flax import linen

_UNBOX_METHODS: dict[Any, Callable[..., Any]] = {
    box: box.unbox for box in (linen.Partitioned, linen.LogicallyPartitioned)
}
_lock = threading.Lock()
_num_open_blocks = 0  # in all threads


@contextlib.contextmanager
def allow_flattened_kernels() -> Iterator[None]:
    """Makes Linen skip the constraint of a box that has more names than dims."""
    _count_open_blocks(1)
    try:
        yield
    finally:
        _count_open_blocks(-1)


def _count_open_blocks(change: int) -> None:
    """Updates the count, and keeps ``unbox`` replaced while any block is open."""
    global _num_open_blocks
    with _lock:
        _num_open_blocks += change
        for box, unbox in _UNBOX_METHODS.items():
            box.unbox = _with_rank_check(unbox) if _num_open_blocks else unbox


def _with_rank_check(original: Callable[..., Any]) -> Callable[..., Any]:
    def unbox(self: Any, apply_constraint: bool = True) -> Any:
        is_flattened = len(self.names) > getattr(self.value, "ndim", len(self.names))
        return original(self, apply_constraint and not is_flattened)

    return unbox
