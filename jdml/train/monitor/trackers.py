"""Sends metrics to TensorBoard and Weights & Biases, in addition to ``metrics.jsonl``.

Pass a tracker to :class:`jdml.train.MetricsLog`, which forwards each step's record (``row``) to
it::

    board = TensorBoard(out / "tensorboard")
    with MetricsLog(out / "metrics.jsonl", step, trackers=[board]) as log:
        fit(..., log=log)
"""

import numbers
import os
import re
import sys
import tempfile
import time
import uuid
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Protocol

import numpy as np

from jdml.runtime.storage import as_path, list_folder, refresh, remove_file, replace_text, scheme_of
from jdml.runtime.warn import warn
from jdml.runtime.warning_categories import NoEffectWarning
from jdml.train.monitor.log_files import LogFile, open_log_file
from jdml.train.monitor.log_reader import Row as Row
from jdml.train.monitor.log_rows import accepts_lazy_rows, rows_from

# A file that is not "continued" begins at the run's first step, and replaces all earlier files.
_EVENT_FILE = re.compile(r"events\.out\.tfevents\.(\d+)\..*\.jdml")
_CONTINUED = ".continued.jdml"
_MAX_BUCKET_FILE_BYTES = 2 << 20  # limits what each write and each resume uploads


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
      folder: Folder for this run's event files, whose names end in ``.jdml``. When the run starts
        or is resumed, they are made to match its log: later steps are removed, and missing ones are
        added. No other file is touched. A bucket is updated about every half minute.
    """

    def __init__(self, folder: str | os.PathLike[str]) -> None:
        try:
            import tensorboard  # noqa: F401

            from jdml.train.monitor import event_files
        except ImportError as error:
            raise ImportError("TensorBoard needs a package: pip install tensorboard") from error
        self._events, self._folder = event_files, as_path(folder)
        self._file: LogFile | None = None
        self._file_time = 0  # the time in the newest file's name
        self._last_step = 0

    @accepts_lazy_rows
    def begin(self, rows: Sequence[Row]) -> None:
        self.close()
        refresh(self._folder)
        self._folder.mkdir(parents=True, exist_ok=True)
        files = list_folder(self._folder) if self._folder.is_dir() else ()
        names = [file.name for file in files if "tfevents" in file.name]
        own = [match for name in names if (match := _EVENT_FILE.fullmatch(name))]
        self._file_time = int(own[-1][1]) if own else 0
        first_missing = self._truncate([self._folder / match[0] for match in own], rows)
        self._file = self._create_file(is_continued=first_missing is not None)
        if len(own) == len(names):  # a restart would also hide the events of other writers
            self._file.append(self._events.encode_restart(first_missing or 0))
        for row in rows if first_missing is None else rows_from(rows, first_missing):
            self.append(row)

    def append(self, row: Row) -> None:
        assert self._file is not None
        is_full = scheme_of(self._folder) and self._file.size > _MAX_BUCKET_FILE_BYTES
        try:
            if is_full and row["step"] != self._last_step:  # a step never spans two files
                self._file.flush()
                self._file = self._create_file(is_continued=True)
        finally:  # if the bucket has failed, the old file buffers the record
            self._last_step = row["step"]
            self._file.append(self._events.encode_scalars(row["step"], _get_numbers(row)))

    def close(self) -> None:
        file, self._file = self._file, None
        if file is not None:
            file.close()

    def _create_file(self, is_continued: bool) -> LogFile:
        # TensorBoard reads files in the order of their names.
        self._file_time = max(int(time.time()), self._file_time + 1)
        name = f"events.out.tfevents.{self._file_time:010d}.{uuid.uuid4().hex[:12]}"
        file = open_log_file(self._folder / (name + (_CONTINUED if is_continued else ".jdml")), 0)
        file.append(self._events.encode_header())
        return file

    def _truncate(self, files: list[Path], rows: Sequence[Row]) -> int | None:
        """Removes the events that ``rows`` lacks; returns the first step to write, or None for all.

        The last common step is removed too, because it may be incomplete.
        """
        starts = [i for i, file in enumerate(files) if not file.name.endswith(_CONTINUED)]
        kept, last = files[starts[-1] :] if starts and rows else [], None
        while kept and not (last := self._events.find_last_step(kept[-1], rows[-1]["step"])):
            kept.pop()
        if last and (
            not _has_values(rows, last.step, last.scalars)  # the events are another run's
            or all(row["step"] >= last.step for row in reversed(rows))  # nothing would remain
        ):
            kept, last = [], None
        for file in sorted(set(files) - set(kept), reverse=True):  # a crash must leave no gap
            if kept and file == files[-1]:  # a running TensorBoard would wait for it forever
                open_log_file(file, 0).close()
            else:
                remove_file(file)
        if last is None:
            return None
        open_log_file(kept[-1], last.offset).close()
        return last.step


def _has_values(rows: Sequence[Row], step: int, scalars: Mapping[str, float]) -> bool:
    """Returns whether the records of ``step`` agree with these float32 values."""
    of_step = [row for row in rows_from(rows, step) if row["step"] == step]
    logged = {name: x for row in of_step for name, x in _get_numbers(row).items()}
    with np.errstate(over="ignore"):
        pairs = np.array([(x, logged[name]) for name, x in scalars.items() if name in logged], "f4")
    return len(pairs) > 0 and np.array_equal(pairs[:, 0], pairs[:, 1], equal_nan=True)


def _get_numbers(row: Row) -> dict[str, float]:
    found = {}
    for name, value in _flatten_scalars(row):
        if not isinstance(value, numbers.Real):
            warn(f"TensorBoard leaves out {name!r}: it is not a number.", NoEffectWarning)
        elif name != "step":
            found[name] = float(value)
    return found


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

    If the script has called ``wandb.init`` for this project, its run gets the records, and stays
    open. Otherwise the tracker starts a run and finishes it, as failed if an exception ends it.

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
        self._wandb = wandb
        self._project = project
        self._folder = as_path(folder)
        self._name = name
        self._config = config
        self._settings: dict[str, Any] = {}
        self._run: Any = None
        self._owns_run = False
        self._outer_error: BaseException | None = None  # as when a script retries in ``except``

    @accepts_lazy_rows
    def begin(self, rows: Sequence[Row]) -> None:
        if self._run is not None:
            return
        self._outer_error = sys.exception()
        active_run = self._wandb.run
        self._owns_run = active_run is None or active_run.project != self._project
        if self._owns_run:
            self._run = self._start_run(is_resumed=bool(rows))
        else:
            self._run = active_run
            self._run.config.update(self._config or {}, allow_val_change=True)
            if self._name is not None:
                self._run.name = self._name
        # The service drops records whose built-in step decreases, so the step is logged as a
        # metric.
        self._run.define_metric("step")
        self._run.define_metric("*", step_metric="step")

    def append(self, row: Row) -> None:
        self._run.log(dict(_flatten_scalars(row)))

    def close(self) -> None:
        run, self._run = self._run, None
        if run is not None and self._owns_run:
            error = sys.exception()
            run.finish(exit_code=0 if error is self._outer_error else _get_exit_code(error))

    def _leave_out_console(self) -> None:
        """Keeps the printed lines out of the runs that this tracker starts."""
        self._settings["console"] = "off"

    def _start_run(self, is_resumed: bool) -> Any:
        self._folder.mkdir(parents=True, exist_ok=True)
        id_file = self._folder / "wandb-run-id"
        run_id = id_file.read_text().strip() if is_resumed and id_file.exists() else None
        run = self._wandb.init(
            project=self._project,
            name=self._name,
            config=self._config,
            settings=self._settings,
            dir=tempfile.gettempdir() if scheme_of(self._folder) else str(self._folder),
            id=run_id,
            resume="allow" if run_id else None,
            # Without an active run, this one should become the target of ``wandb.log``.
            reinit="default" if self._wandb.run is None else "create_new",
        )
        replace_text(id_file, f"{run.id}\n")
        return run


def keep_console_from_wandb(trackers: Sequence[Tracker]) -> None:
    """Keeps wandb from uploading the printed lines; call it before the trackers begin.

    Raises:
      ValueError: a run of wandb is active, and uploads them.
    """
    active_run = getattr(sys.modules.get("wandb"), "run", None)
    if active_run is not None and active_run.settings.console != "off":
        raise ValueError(
            "The active run of wandb uploads all printed lines, which show metrics of private "
            'data. Start it with wandb.init(settings={"console": "off"}), or WANDB_CONSOLE=off.'
        )
    for tracker in trackers:
        if isinstance(tracker, WeightsAndBiases):
            tracker._leave_out_console()


def _get_exit_code(error: BaseException | None) -> int:
    """Returns 1 if this exception means a failure, and otherwise 0."""
    if isinstance(error, SystemExit):
        return int(bool(error.code))
    return int(error is not None)
