"""Sends metrics to TensorBoard and Weights & Biases, in addition to ``metrics.jsonl``.

Pass a tracker to :class:`jdml.train.MetricsLog`, which forwards each step's record (``row``) to
it::

    board = TensorBoard(out / "tensorboard")
    with MetricsLog(out / "metrics.jsonl", step, trackers=[board]) as log:
        fit(..., log=log)
"""

import contextlib
import numbers
import os
import tempfile
import time
import uuid
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Protocol

from jdml.runtime.storage import as_path, refresh, replace_text, scheme_of, staged, upload
from jdml.runtime.warn import warn

Row = dict[str, Any]

_EVENT_FILE_SUFFIX = ".jdml"


class Tracker(Protocol):
    """Interface for receivers of a run's metrics; all calls are from one process and thread."""

    def begin(self, rows: Sequence[Row]) -> None:
        """Receives all records so far; a new run has none.

        It is called again when the run returns to an earlier step.
        """

    def append(self, row: Row) -> None:
        """Receives a new record, with the step number as ``"step"``."""

    def close(self) -> None:
        """Called after the last record."""


class TensorBoard:
    """Writes scalars for ``tensorboard --logdir FOLDER``; needs ``pip install tensorboard``.

    A metric with several values becomes the scalars ``name/0``, ``name/1``, ….

    Args:
      folder: Folder for this run's event file, whose name ends in ``.jdml``. When the run starts
        or is resumed, a new file replaces the earlier ones with this ending, so that repeated steps
        appear only once. No other file is touched. In a bucket the file is written at the start
        and at the end of the run.
    """

    def __init__(self, folder: str | os.PathLike[str]) -> None:
        try:
            from tensorboard.compat.proto.event_pb2 import Event
            from tensorboard.plugins.scalar.summary_v2 import scalar_pb
            from tensorboard.summary.writer.record_writer import RecordWriter
        except ImportError as error:
            raise ImportError("TensorBoard needs a package: pip install tensorboard") from error
        self._event, self._scalar, self._make = Event, scalar_pb, RecordWriter
        self._folder = as_path(folder)
        self._open = contextlib.ExitStack()
        self._writer: RecordWriter | None = None

    def begin(self, rows: Sequence[Row]) -> None:
        self.close()
        earlier = _event_files(self._folder)
        local_dir = self._open.enter_context(staged(self._folder))
        local_dir.mkdir(parents=True, exist_ok=True)
        # TensorBoard's EventFileWriter has a thread, which ends with a traceback on a full disk.
        name = (
            f"events.out.tfevents.{int(time.time()):010d}."
            f"{uuid.uuid4().hex[:12]}{_EVENT_FILE_SUFFIX}"
        )
        self._writer = self._make(self._open.enter_context((local_dir / name).open("wb")))
        self._write(file_version="brain.Event:2")
        for row in rows:
            self.append(row)
        self._writer.flush()
        if scheme_of(self._folder):
            for file in _event_files(local_dir):
                upload(file, self._folder / file.name)
        for file in earlier:
            file.unlink()

    def append(self, row: Row) -> None:
        assert self._writer is not None
        for name, value in _flatten_scalars(row):
            if not isinstance(value, numbers.Real):
                warn(f"TensorBoard leaves out {name!r}: it is not a number.")
            elif name != "step":
                self._write(step=row["step"], summary=self._scalar(name, float(value)))
        self._writer.flush()

    def _write(self, **fields: Any) -> None:
        assert self._writer is not None
        self._writer.write(self._event(wall_time=time.time(), **fields).SerializeToString())

    def close(self) -> None:
        self._writer = None
        self._open.close()


def _event_files(folder: Path) -> list[Path]:
    """Returns the event files that :class:`TensorBoard` has written to the folder."""
    refresh(folder)
    files = folder.iterdir() if folder.is_dir() else ()
    return [
        f
        for f in files
        if f.name.startswith("events.out.tfevents.") and f.suffix == _EVENT_FILE_SUFFIX
    ]


def _flatten_scalars(values: Mapping[Any, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Yields ``(name, value)`` pairs. Entries of a list, array or dict are named ``name/key``."""
    for key, value in values.items():
        if hasattr(value, "tolist"):
            value = value.tolist()
        if isinstance(value, list | tuple):
            value = dict(enumerate(value))
        if isinstance(value, Mapping):
            yield from _flatten_scalars(value, f"{prefix}{key}/")
        else:
            yield f"{prefix}{key}", value


class WeightsAndBiases:
    """Logs to https://wandb.ai, or with ``WANDB_MODE=offline`` only to the folder.

    It needs ``pip install wandb`` and ``wandb login``. A resumed run continues in the same plots,
    whose x-axis is the metric ``step``. The service cannot remove records, so a step that is
    repeated after a resume appears with both values. A metric with several values becomes
    ``name/0``, ….

    Args:
      project: Name of the project at Weights & Biases.
      folder: Folder of this run, in which the run's id is stored.
      name: Name of the run.
      config: Settings that are shown with the run and by which runs can be sorted.
    """

    def __init__(
        self,
        project: str,
        folder: str | os.PathLike[str],
        name: str | None = None,
        config: dict[str, Any] | None = None,
    ) -> None:
        try:
            import wandb
        except ImportError as error:
            raise ImportError("Weights & Biases needs a package: pip install wandb") from error
        self._wandb, self._folder = wandb, as_path(folder)
        self._arguments: dict[str, Any] = {"project": project, "name": name, "config": config}
        self._run: Any = None

    def begin(self, rows: Sequence[Row]) -> None:
        if self._run is not None:
            return
        self._folder.mkdir(parents=True, exist_ok=True)
        id_file = self._folder / "wandb-run-id"
        run_id = id_file.read_text().strip() if rows and id_file.exists() else None
        local_dir = tempfile.gettempdir() if scheme_of(self._folder) else str(self._folder)
        self._run = self._wandb.init(
            dir=local_dir, id=run_id, resume="allow" if run_id else None, **self._arguments
        )
        # The service drops records whose built-in step decreases, so the step is logged as a
        # metric.
        self._run.define_metric("step")
        self._run.define_metric("*", step_metric="step")
        replace_text(id_file, f"{self._run.id}\n")

    def append(self, row: Row) -> None:
        self._run.log(dict(_flatten_scalars(row)))

    def close(self) -> None:
        self._run.finish()
