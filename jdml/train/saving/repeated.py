"""Compares a second save of a step with the checkpoint that the step already has.

A loop's final save repeats a step if its periodic save has just written it, or if a finished run is
started again. Nothing is written then, so the user must learn of anything that would have been new.
"""

from collections.abc import Mapping
from typing import Any

import jax

from jdml.train.saving.digest import digest_arrays
from jdml.train.saving.record import Json


def find_unsaved_changes(
    saved: Json, arrays: Mapping[str, jax.Array], data: Any, metrics: Mapping[str, float]
) -> list[str]:
    """Names what differs from the record ``saved``. Every process must call this."""
    changes = []
    for path, digest in zip(arrays, digest_arrays(list(arrays.values())), strict=True):
        if saved["digests"].get(path) != digest:
            changes.append(f"the array {path!r}")
    if data is not None and data != saved["data"]:
        changes.append("`data`")
    for name, value in metrics.items():
        if repr(saved["metrics"].get(name)) != repr(value):  # NaN does not equal itself
            changes.append(f"the metric {name!r}")
    return changes
