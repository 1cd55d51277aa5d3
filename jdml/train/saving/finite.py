"""Tracks the arrays that hold a NaN or an infinity, so that the checkpoint before them is kept.

A save does not refuse such arrays, because a custom loop's state may hold them on purpose, as in a
mask or a running minimum. Instead the record's entry ``last_finite`` maps each of them to the run's
newest step in which it was finite, or to None if there is no such step.
"""

import logging
from pathlib import Path

import jax.numpy as jnp
import numpy as np

from jdml._checks import quoted
from jdml.runtime.warn import log_once_per_job
from jdml.train.saving.record import Json

_log = logging.getLogger(__name__)
_CHECKED_AT_A_TIME = 2**18  # elements


def has_invalid_values(values: np.ndarray, rejects_infinity: bool) -> bool:
    """Checks an array of floats for a NaN, and optionally an infinity, with little extra memory."""
    flat = values.ravel(order="K")
    for start in range(0, flat.size, _CHECKED_AT_A_TIME):
        part = flat[start : start + _CHECKED_AT_A_TIME]
        if part.dtype in (jnp.bfloat16, jnp.float16):
            # NumPy is slow in these dtypes. Without the sign, the bits of an infinity are a larger
            # integer than those of any finite number, and those of a NaN are larger still.
            part = (part.view(np.uint16) & 0x7FFF).max(keepdims=True).view(part.dtype)
        is_valid = np.isfinite(part).all() if rejects_infinity else not np.isnan(part).any()
        if not is_valid:
            return True
    return False


def find_last_finite_steps(paths: list[str], previous: Json) -> dict[str, int | None]:
    """Returns ``last_finite`` for non-finite arrays, given the run's previous record or ``{}``."""
    earlier = previous.get("last_finite", {})
    return {path: earlier.get(path, previous.get("step")) for path in paths}


def get_finite_steps(record: Json) -> set[int]:
    """Returns the steps that are kept because arrays of this record were still finite in them."""
    return set(record.get("last_finite", {}).values()) - {None}


def report_non_finite(folder: Path, record: Json) -> None:
    """Logs which arrays of a checkpoint are no longer finite, if any."""
    if not (steps := get_finite_steps(record)):
        return
    paths = [path for path, step in record["last_finite"].items() if step is not None]
    log_once_per_job(
        _log,
        "The checkpoints after step %d in %s have a NaN or an infinity in %s. That step is kept; "
        "pass step=%d to restore to return to it.",
        min(steps),
        folder,
        quoted(paths),
        min(steps),
    )
