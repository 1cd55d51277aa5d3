"""Wraps a function ``step_number -> batch`` as an iterator whose position can be saved."""

import inspect
from collections.abc import Callable, Mapping
from typing import Any

from jdml._checks import can_take
from jdml._typing import PyTree


def check_batch_function(batches: Callable[..., Any]) -> None:
    """Raises ``ValueError`` unless the function takes a step's number, and returns a batch."""
    name = getattr(batches, "__name__", type(batches).__name__)
    if inspect.isgeneratorfunction(batches):
        raise ValueError(f"run: batches is the generator function {name}; call it: {name}(...).")
    if not can_take(batches, 1):
        raise ValueError(
            f"run: batches is the function {name}, which does not take a step's number alone. If "
            "it returns a loader, call it."
        )


class NumberedBatches:
    """An iterator over ``batch_at(0)``, ``batch_at(1)``, and so on.

    Attributes:
      saved_batch_sizes: The global batch sizes before a resume, if the checkpoint has them.
    """

    def __init__(self, batch_at: Callable[[int], PyTree]) -> None:
        self._batch_at, self._step = batch_at, 0
        self.saved_batch_sizes: set[int] = set()

    def __next__(self) -> PyTree:
        self._step += 1
        return self._batch_at(self._step - 1)

    def skip(self, count: int) -> None:
        self._step += count

    def state(self) -> dict[str, Any]:
        return {"step": self._step}

    def restore(self, state: Mapping[str, Any]) -> None:
        if "step" not in state:
            raise ValueError(
                "run: this run began with a data loader; resume it with the same one, or pass "
                "restart_data=True."
            )
        self._step = state["step"]
