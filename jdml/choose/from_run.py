"""Reads what ``jdml choose`` needs to know from a run of the Trainer or of a command."""

import dataclasses
import math
from pathlib import Path

import jax.numpy as jnp

from jdml.train.monitor.metrics_log import read_metrics
from jdml.train.saving.inputs import get_per_worker_paths
from jdml.train.saving.reading import newest_record
from jdml.train.saving.record import Json


@dataclasses.dataclass(frozen=True)
class MeasuredRun:
    """The sizes and the speed of a run.

    Attributes:
      parameters: The trained ones; frozen weights are not exchanged.
      state_bytes: One worker's part of a checkpoint, with what all share.
      workers: The size of ``data``, or else the number of processes.
      processes: Their number; 1 if the run has not recorded it.
      step_seconds: The mean time of a step in the second half of the run.
      step_bytes: What a device has sent in such a step.
      steps: The length that a command has planned.
      is_fine_tuning: Whether it has frozen weights, or is a run of ``jdml finetune``.
    """

    parameters: int
    state_bytes: int
    workers: int
    processes: int
    step_seconds: float
    step_bytes: int
    steps: int | None
    is_fine_tuning: bool


def read_run(folder: Path) -> MeasuredRun:
    """Reads the log and the record of the newest checkpoint, but no array.

    Raises:
      ValueError: the folder lacks one of them, or has too few steps.
    """
    record, rows = newest_record(folder / "checkpoints"), read_metrics(folder / "metrics.jsonl")
    if not record or len(rows) < 2:
        has = f"a log of {len(rows)} steps" if record else "no checkpoint"
        raise ValueError(
            f"{folder} has {has}; expected the folder of fit, jdml train or jdml finetune, with a "
            "checkpoint and at least 2 steps. Or leave it out, and give --parameters and "
            "--step-seconds."
        )
    # The first steps connect the workers, and the last one may average their models.
    first, last = rows[(len(rows) - 2) // 2], rows[max(len(rows) - 2, 1)]
    count = last["step"] - first["step"]
    leaves, own = record["leaves"], get_per_worker_paths(record)
    sizes = {path: math.prod(x["shape"][path in own :]) for path, x in leaves.items()}
    config = record["config"] if isinstance(record["config"], dict) else {}
    is_of_command, has_frozen = "begun" in config, bool(record.get("inputs", {}).get("frozen"))
    processes = record.get("layout", {}).get("processes", 1)
    return MeasuredRun(
        parameters=sum(size for path, size in sizes.items() if _is_parameter(path)),
        state_bytes=sum(size * _itemsize(leaves[path]) for path, size in sizes.items()),
        workers=data if (data := _size_of_data(record)) > 1 else processes,
        processes=processes,
        step_seconds=(last["seconds"] - first["seconds"]) / count,
        step_bytes=round((last["bytes_sent"] - first["bytes_sent"]) / count),
        steps=config.get("steps") if is_of_command else None,
        is_fine_tuning=has_frozen or (is_of_command and "weights" in config),
    )


def _is_parameter(path: str) -> bool:
    return path.partition("/")[0] == "params"


def _itemsize(leaf: Json) -> int:
    return 8 if leaf["dtype"].startswith("key") else jnp.dtype(leaf["dtype"]).itemsize


def _size_of_data(record: Json) -> int:
    """Runs of jdml 0.5 and before show it only in a worker dim."""
    if "layout" in record:
        return record["layout"]["mesh"].get("data", 1)
    shapes = (record["leaves"][path]["shape"] for path in get_per_worker_paths(record))
    return max((shape[0] for shape in shapes if shape), default=1) if "inputs" in record else 1
