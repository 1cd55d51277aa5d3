"""Finds how much of a device's memory a step may use, beside the program's other arrays."""

from collections.abc import Callable, Sequence
from typing import Any

import jax

from jdml._typing import PyTree
from jdml.compiler.costs.chips.device_memory import MemoryBudget, count_other_array_bytes
from jdml.compiler.options import PlanOptions
from jdml.runtime.kept_copies import release_copies
from jdml.runtime.wording import format_bytes

_NOTABLE_SHARE = 0.1
"""Live arrays that are not the step's are logged if they take at least this share of the budget."""

_NEGLIGIBLE_SHARE = 0.01
"""Such arrays are not counted if they take less than this share of the budget."""


def compute_available_budget(
    options: PlanOptions,
    devices: Sequence[Any],
    step_arrays: PyTree,
    log: Callable[[str], None] | None = None,
) -> MemoryBudget:
    """Returns the budget minus the device memory of arrays other than ``step_arrays``.

    Only ``usable`` shrinks. ``limit`` is unchanged, so no step is rejected because of arrays that
    the program may still free.
    """
    release_copies()  # They would count as other arrays, although no step has to wait for them.
    budget = options.budget(devices)
    negligible_bytes = _NEGLIGIBLE_SHARE * budget.usable
    other_bytes = count_other_array_bytes(devices, jax.tree.leaves(step_arrays), negligible_bytes)
    if other_bytes >= _NOTABLE_SHARE * budget.usable and log is not None:
        log(
            f"other arrays of this program take {format_bytes(other_bytes)} of the "
            f"{format_bytes(budget.limit)} of memory on a device; the step gets the rest"
        )
    return budget._replace(usable=max(budget.usable - other_bytes, negligible_bytes))
