"""Decides whether a trained model may be written in the narrower dtype of its source.

bfloat16 has 8 significant bits, so rounding to it undoes a change of less than about 0.3% of a
weight. Exports keep the source's dtype only if rounding loses at most a tenth of the model's
change: ``‖round(trained) - trained‖ ≤ 0.1 ‖trained - original‖``, over all changed weights.
"""

import math
from collections.abc import Iterable
from typing import Any, NamedTuple

import numpy as np

from jdml.runtime.messages import run_on_rank0

_MAX_LOST_SHARE = 0.1


class Rounding(NamedTuple):
    """The squared norms of some weights' change, and of the error of rounding them."""

    change: float
    error: float


def measure_rounding(trained: np.ndarray, original: np.ndarray, dtype: Any) -> Rounding:
    """Compares a block of weights with their original values, and with their rounded ones."""
    is_changed = trained != original
    changed = trained[is_changed]
    exact = changed.astype(np.float64)
    with np.errstate(over="ignore", invalid="ignore"):
        change = exact - original[is_changed].astype(np.float64)
        error = exact - changed.astype(dtype).astype(np.float64)
        return Rounding(float(change @ change), float(error @ error))


def describe_excessive_rounding(
    blocks: Iterable[Rounding], narrow: Any, wide: Any, option: str
) -> str | None:
    """Returns a message in all processes if the blocks of process 0 need the ``wide`` dtype."""
    finite = [block for block in blocks if math.isfinite(block.change + block.error)]
    change = sum(block.change for block in finite)
    error = sum(block.error for block in finite)
    share = run_on_rank0(lambda: math.sqrt(error / change) if change else 0.0)
    if share <= _MAX_LOST_SHARE:
        return None
    return (
        f"the weights are written in {wide}, because rounding to {narrow} would lose "
        f"{min(share, 1):.0%} of their change; choose the dtype with {option}"
    )
