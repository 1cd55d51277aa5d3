"""Migrates the records of differentially private runs.

Up to jdml 0.5, checkpoints did not say whether a run is private. Up to jdml 0.10, a run had a
ledger of its steps only if its script asked for one, and a ``Checkpointer`` did not record that a
custom loop is private.
"""

import itertools
from collections.abc import Mapping, Sequence
from typing import Any

Record = Mapping[str, Any]


def migrate_guarantee(record: Record) -> Record:
    """Adds the entry ``guarantee`` to a checkpoint's record that has a Poisson sampler's state."""
    if "guarantee" in record or not {"num_rows", "sampling_rate"} <= _get_position(record).keys():
        return record
    guarantee = {"format": "jdml.guarantee.1", "is_private": True, "last_step": None}
    return {**record, "guarantee": guarantee}


def may_be_private_loop(record: Record) -> bool:
    """Checks for a checkpoint that is no Trainer's, and from before such loops recorded privacy."""
    return bool(record) and "first_step" not in record and "rules" not in record.get("inputs", {})


def count_steps_without_ledger(record: Record, rows: Sequence[Record]) -> int:
    """Returns a run's private steps, from its newest checkpoint's record and its metrics log."""
    saved_step = record.get("step", 0)
    lost = itertools.takewhile(lambda row: row["step"] > saved_step, reversed(rows))
    num_lost = sum("rows_not_finite" in row for row in lost)  # only private steps log this
    is_private = migrate_guarantee(record).get("guarantee", {}).get("is_private")
    # A log would tell. Without one, a loop that continues with a budget is taken to have had it.
    if not (is_private or (not rows and may_be_private_loop(record))):
        return num_lost
    # An island's step number can exceed the number of its samples.
    return min(saved_step, _get_position(record).get("step", saved_step)) + num_lost


def list_unrecorded_islands(spec: Record) -> list[str]:
    """Returns a name for the islands that the records of a job with this ``run.json`` may lack."""
    return ["islands of jdml 0.1"] if spec["format"] == "jdml.islands.1" else []


def _get_position(record: Record) -> Record:
    position = record.get("data")
    return position if isinstance(position, dict) else {}
