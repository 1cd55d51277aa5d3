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
    """The sizes and the speed of an existing training run.

    Attributes:
      parameters: Number of trainable parameters; frozen weights are not exchanged.
      state_bytes: Checkpoint bytes of one worker, including the state that all workers share.
      workers: The size of the ``data`` axis, or the number of processes if that size is 1.
      processes: Number of processes; 1 if the run has not recorded it.
      step_seconds: Mean step time in the second half of the run.
      step_bytes: Mean bytes that a device sent per step in the same period.
      steps: The planned length of a ``jdml train`` or ``jdml finetune`` run; otherwise None.
      is_fine_tuning: Whether the run has frozen weights, or comes from ``jdml finetune``.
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
    """Reads the metrics log and the newest checkpoint's metadata, without loading arrays.

    Raises:
      ValueError: the folder lacks one of them, has too few steps, or has no count of bytes.
    """
    record, metrics = newest_record(folder / "checkpoints"), read_metrics(folder / "metrics.jsonl")
    if not record or len(metrics) < 2:
        has = f"a log of {len(metrics)} steps" if record else "no checkpoint"
        raise ValueError(
            f"{folder} has {has}; expected the folder of fit, jdml train or jdml finetune, with a "
            "checkpoint and at least 2 steps. Or leave it out, and give --parameters and "
            "--step-seconds."
        )
    # Skip the first steps, which set up connections, and the last, which may average the models.
    first, last = metrics[(len(metrics) - 2) // 2], metrics[max(len(metrics) - 2, 1)]
    count = last["step"] - first["step"]
    if math.isnan(last["bytes_sent"]):
        raise ValueError(
            f"{folder} has no count of bytes_sent, since its compiled step could not be read. "
            "Leave it out, and give --parameters and --step-seconds."
        )
    leaves, per_worker = record["leaves"], get_per_worker_paths(record)
    # Count one worker's elements, by dropping the leading worker dim of per-worker arrays.
    sizes = {
        path: math.prod(x["shape"][(1 if path in per_worker else 0) :])
        for path, x in leaves.items()
    }
    config = record["config"] if isinstance(record["config"], dict) else {}
    # jdml train and jdml finetune store their metadata under the key "begun".
    is_of_command, has_frozen = "begun" in config, bool(record.get("inputs", {}).get("frozen"))
    processes = record.get("layout", {}).get("processes", 1)
    return MeasuredRun(
        parameters=sum(size for path, size in sizes.items() if _is_parameter(path)),
        state_bytes=sum(size * _itemsize(leaves[path]) for path, size in sizes.items()),
        workers=data if (data := _data_axis_size(record)) > 1 else processes,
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


def _data_axis_size(record: Json) -> int:
    """Returns the size of the ``data`` axis.

    Only a Trainer records its mesh. Otherwise the size is the leading dim of the per-worker arrays.
    """
    if "layout" in record:
        return record["layout"]["mesh"].get("data", 1)
    shapes = (record["leaves"][path]["shape"] for path in get_per_worker_paths(record))
    return max((shape[0] for shape in shapes if shape), default=1) if "inputs" in record else 1
