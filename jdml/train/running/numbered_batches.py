"""Wraps a function ``step_number -> batch`` as an iterator whose position can be saved."""

import inspect
from collections.abc import Callable, Mapping
from typing import Any

import jax
import numpy as np

from jdml._checks import can_take
from jdml._typing import PyTree
from jdml.sharding.multihost.arrays import compute_checksum, is_global
from jdml.sharding.user_mesh.caller import call_in_callers_mesh
from jdml.train.running import random_states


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
      first: A description of the first batch that was read, as JSON; empty until then.
    """

    def __init__(
        self, batch_at: Callable[[int], Any], read: Callable[[Any], PyTree] | None = None
    ) -> None:
        self._batch_at, self._read, self._step = batch_at, read, 0
        self.saved_batch_sizes: set[int] = set()
        self.first: dict[str, Any] = {}

    def __next__(self) -> PyTree:
        self._step += 1
        if self.first:
            return self._get_batch(self._step - 1)
        batch, description = self._describe(self._step - 1, {})
        self.first.update(description)
        return batch

    def differs_from(self, first: Mapping[str, Any], may_resize: bool) -> bool:
        """Returns whether the function gives another batch than ``first``, and not by chance."""
        number, states = first["number"], first[random_states.ENTRY_KEY]
        now, again = (self._describe(number, states)[1] for _ in range(2))
        if may_resize and now["sizes"] != first["sizes"]:
            return False
        arrays = zip(first["checksums"], now["checksums"], again["checksums"], strict=False)
        return any(saved != once == twice for saved, once, twice in arrays)

    def _describe(self, number: int, states: dict[str, Any]) -> tuple[PyTree, dict[str, Any]]:
        """Returns a batch that is drawn from these random states, and its description."""
        drawing = random_states.RandomStates(self._batch_at)
        drawing.to_repeat = states
        with drawing.stage("next"):
            batch = self._get_batch(number)
        arrays = [x for x in jax.tree.leaves(batch) if isinstance(x, np.ndarray | jax.Array)]
        checksums = [compute_checksum(x) for x in arrays if not is_global(x)]
        description = {"number": number, "sizes": [x.size for x in arrays], "checksums": checksums}
        return batch, description | {random_states.ENTRY_KEY: drawing.record}

    def _get_batch(self, number: int) -> PyTree:
        batch = call_in_callers_mesh(self._batch_at, number)
        return batch if self._read is None else self._read(batch)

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
