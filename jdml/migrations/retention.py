"""Migrates what a checkpoint's record says about the steps that its folder keeps.

Records have ``keep`` since jdml 0.5, the rule of ``best_metric`` since 0.8, and ``keep_best`` and
``first_step`` after 0.10. A step that an unrecorded setting may have kept is never removed.
"""

from collections.abc import Callable, Sequence
from typing import Any

Record = dict[str, Any]

_DEFAULT_KEEP = 2


def migrate_retention(record: Record, list_steps: Callable[[], Sequence[int]]) -> Record:
    """Returns today's form of a folder's newest record; ``list_steps`` lists that folder."""
    if not record or "first_step" in record:
        return record
    steps = list_steps()
    if "keep" not in record and len(steps) > _DEFAULT_KEEP:
        record = record | {"keep": len(steps) + 1}
    if "best" in record:
        return record | {"first_step": record["step"] + 1}
    latest = steps[-record.get("keep", _DEFAULT_KEEP) :]
    return record | {"first_step": min(latest, default=0)}
