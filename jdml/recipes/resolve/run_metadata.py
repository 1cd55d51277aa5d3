"""The options that a run records in its folder, and the checks that protect that folder.

Many defaults of ``jdml train`` and ``jdml finetune`` depend on the data, the devices or the
release. Checkpoints store the resolved values, so that a resumed run uses the same ones.
"""

import contextlib
import dataclasses
import operator
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path
from typing import Any

from jdml.migrations.run_options import infer_metadata
from jdml.migrations.text import migrate_chat_version
from jdml.recipes.config_file import read_config, write_config
from jdml.recipes.job.options import JobOptions
from jdml.recipes.methods import MethodOptions, run_name
from jdml.recipes.methods.options import OUTER
from jdml.recipes.parse.unset import as_given, is_unset
from jdml.runtime import storage
from jdml.train import Checkpointer
from jdml.train.running.runs import check_resume
from jdml.train.saving import reading

KEPT = (
    *("steps", "batch", "seq_len", "mix", "holdout", "holdout_from", "eval_batches"),
    *("schedule.peak", "schedule.warmup_steps", "codec", "dtype", "model.dtype"),
    *OUTER,
)
"""Options restored on resume: they affect the result, and have data- or device-based defaults."""

RULES = 6
"""The ``rules`` of a new run; see :class:`RunMetadata`."""

METADATA_KEY = "begun"
"""The key of :class:`RunMetadata` in the configuration of a checkpoint."""

_HEADER = b"# All options of a run"


@dataclasses.dataclass(frozen=True)
class RunMetadata:
    """The settings saved in each checkpoint, so that the same command resumes the run.

    Attributes:
      options: The values of the :data:`KEPT` options that the run uses.
      chosen: The options that the command chose.
      max_length: The length for which the text was tokenized; 0 if it is unknown.
      rules: The :data:`RULES` with which the run began, which select its migrations.
      best, early_stopping: These options at the last start.
      validation: The fingerprint of the validation data at the last start.
      before: The evaluation of a pretrained model before the first step, and its answers unless
        the frozen weights can give them later.
    """

    options: Mapping[str, Any]
    chosen: Collection[str] = ()
    max_length: int = 0
    rules: int = 1
    best: bool = False
    early_stopping: int = 0
    validation: str = ""
    before: Mapping[str, Any] | None = None

    @classmethod
    def of_options(
        cls, options: JobOptions, num_steps: int, chosen: Collection[str]
    ) -> RunMetadata:
        """The record for resolved options."""
        values = {}
        for name in KEPT:
            with contextlib.suppress(AttributeError):  # the other command has this option
                values[name] = operator.attrgetter(name)(options)
        used = {name: x for name, x in values.items() if name not in _unrecorded_options(options)}
        return cls(
            used | {"steps": num_steps},
            sorted(chosen),
            best=bool(options.best),
            early_stopping=options.early_stopping or 0,
        )


def newest_record(folder: Path) -> dict[str, Any]:
    """Returns the metadata of the newest checkpoint that has any, or an empty dict."""
    return reading.newest_record(Checkpointer(folder / "checkpoints", read_only=True).folder)


def read_metadata(folder: Path, options: JobOptions) -> RunMetadata | None:
    """Returns the metadata of the run in ``folder``, or None if there is no checkpoint."""
    if not (record := newest_record(folder)):
        return None
    fields = (record["config"] or {}).get(METADATA_KEY)
    if fields is None:
        defaults = RunMetadata.of_options(type(options)(options.out), 0, ()).options
        fields = infer_metadata(record, {name: as_given(x) for name, x in defaults.items()})
    return RunMetadata(**migrate_chat_version(fields))


def check_folder(options: JobOptions, folder: Path, results: Path) -> None:
    """Raises if the folder conflicts with ``--resume``, or holds another run's model."""
    saved = Checkpointer(folder / "checkpoints", read_only=True)
    check_resume(saved, options.resume)
    if saved.latest_step() is not None:
        _check_privacy(options, folder)
        return
    for name in ("model", "adapters"):
        if (results / name).is_dir() and storage.list_folder(results / name):
            raise ValueError(
                f"{results / name} is not the result of this run, and a new run would replace it; "
                "choose another --out."
            )


def _check_privacy(options: JobOptions, folder: Path) -> None:
    config = newest_record(folder).get("config") or {}
    if "privacy" in config and not options.is_private:
        raise ValueError(
            f"{folder} holds a private run, whose guarantee one step without noise would void; "
            f"give --privacy.epsilon {config['privacy']['epsilon']:g}, or another --out."
        )
    if config and "privacy" not in config and options.is_private:
        raise ValueError(
            f"{folder} holds a run without privacy, which later steps cannot make private; give "
            "another --out."
        )


def config_in(folder: Path) -> Path:
    """The file for a run's options: ``config.yaml``, unless the user has one of that name."""
    file, other = folder / "config.yaml", folder / "config.resolved.yaml"
    is_users = file.exists() and not file.read_bytes().startswith(_HEADER)
    return other if is_users or other.exists() else file


def saved_options(folder: Path, kind: type) -> dict[str, Any]:
    """Returns the top-level options in a run's saved config file; empty if there is no file."""
    file = config_in(folder)
    entries = read_config(kind, file) if file.exists() else {}
    return {key[0]: entry.value for key, entry in entries.items() if len(key) == 1}


def first_method_in(out: Path, kind: type) -> str | None:
    """Returns the name of the first ``jdml train`` run that was started in ``out``, or None.

    That run saves its options, model and report directly in ``out``. Later runs use their
    subfolders.
    """
    if not (options := saved_options(out, kind)):
        return None
    names = {field.name for field in dataclasses.fields(MethodOptions)} & options.keys()
    return run_name(MethodOptions(**{name: options[name] for name in names}))


def keep_options(options: JobOptions, folder: Path) -> None:
    """Writes the options of a run into a folder."""
    write_config(options, config_in(folder), omit=_unrecorded_options(options))


def _unrecorded_options(options: JobOptions) -> list[str]:
    """Returns the options not to record: superseded ones, and ``holdout`` if it is unset.

    An unset holdout must stay unset, because it selects the dataset's validation splits.
    """
    return [*options.replaced(), *(["holdout"] if is_unset(options.holdout) else [])]


@contextlib.contextmanager
def clean_cache_on_error(out: Path) -> Iterator[None]:
    """After a ``ValueError``, removes text that was just tokenized into the folder of a run.

    A mismatch with an existing run's data is detected only after tokenizing. A folder without a run
    retains the tokens for the next attempt.
    """
    prepared, has_run = out / "prepared", config_in(out).exists()
    before = set(storage.list_folder(prepared)) if prepared.exists() else None
    try:
        yield
    except ValueError:
        storage.refresh(out)
        if has_run and prepared.exists():
            added = [prepared] if before is None else set(storage.list_folder(prepared)) - before
            for path in added:
                with contextlib.suppress(OSError):  # another process does the same
                    storage.remove(path)
        raise
