"""Inspects the checkpoints of a run: ``jdml checkpoint --help`` lists the commands."""

import dataclasses
import sys
import warnings
from collections.abc import Sequence
from pathlib import Path
from typing import Annotated

import jax
import numpy as np

from jdml.recipes.options import CountOrNone, NewFile, check, run
from jdml.recipes.parse.fields import POSITIONAL
from jdml.runtime import storage
from jdml.runtime.wording import counted, format_bytes
from jdml.sharding.multihost.arrays import is_key
from jdml.train import Checkpointer
from jdml.train.privacy.guarantee import VOID_MESSAGE, is_privacy_void
from jdml.train.saving import orbax, record
from jdml.train.saving.folder import arrays_path
from jdml.train.saving.reading import DAMAGE, CheckpointRemoved, filter_leaves
from jdml.weight_files.write_arrays import write_npz

Folder = Annotated[Path, POSITIONAL]
Only = tuple[str, ...]


@dataclasses.dataclass(frozen=True)
class List:
    """Lists the saved steps, with their sizes and metrics."""

    folder: Folder
    """Folder of the checkpoints, or of the run that contains it."""

    def execute(self) -> None:
        saved = _opened(self.folder)
        for step in saved.steps():
            try:
                info = saved.metadata(step)
            except CheckpointRemoved:
                continue
            except DAMAGE as error:
                print(f"{step}: damaged: {error}")
                continue
            size = sum(_bytes(leaf) for leaf in info["leaves"].values())
            metrics = "".join(f", {name} {value:g}" for name, value in info["metrics"].items())
            print(f"{step}: {counted(len(info['leaves']), 'array')}, {format_bytes(size)}{metrics}")
            _note_guarantee(info)


@dataclasses.dataclass(frozen=True)
class Show:
    """Shows the content of a checkpoint: configuration, data position, shapes and dtypes."""

    folder: Folder
    step: CountOrNone | None = None
    """By default the newest."""
    only: Only = ()
    """Only arrays whose path matches, such as 'params/*'."""

    def execute(self) -> None:
        saved = _opened(self.folder)
        info = saved.metadata(_step(saved, self.step))
        version = info.get("jdml", "of an unrecorded version")
        print(f"step {info['step']}, saved with jdml {version} and jax {info['jax']}")
        _note_guarantee(info)
        for name in ("config", "data", "metrics"):
            for line in record.format_config(info[name]):
                print(f"{name}.{line}")
        named = filter_leaves(info["leaves"], self.only) if self.only else info["leaves"]
        for path, leaf in named.items():
            print(f"{path}  {leaf['dtype']}{leaf['shape']}")


@dataclasses.dataclass(frozen=True)
class Verify:
    """Reads every array and compares its checksum with the saved one; status 1 if any differs."""

    folder: Folder
    step: CountOrNone | None = None
    """By default all of them."""

    def execute(self) -> None:
        saved = _opened(self.folder)
        damaged = False
        for step in saved.steps() if self.step is None else [self.step]:
            try:
                with warnings.catch_warnings():
                    warnings.simplefilter("ignore")
                    saved.restore(None, step)
                print(f"{step}: every array matches what was saved")
            except OSError as error:
                if self.step is None and isinstance(error, FileNotFoundError):
                    print(f"{step}: its run has removed it meanwhile")
                    continue
                damaged = True
                print(f"{step}: {' '.join(str(error.strerror or error).split())}")
        sys.exit(1 if damaged else 0)


@dataclasses.dataclass(frozen=True)
class Diff:
    """Compares two checkpoints bit for bit; status 1 if they differ."""

    folder: Folder
    other: Folder
    """May be the same folder, to compare two of its steps."""
    step: CountOrNone | None = None
    """Step of the first checkpoint; by default the newest."""
    other_step: CountOrNone | None = None
    """Step of the second checkpoint; by default the newest."""

    def execute(self) -> None:
        one, two = _opened(self.folder), _opened(self.other)
        a, b = one.metadata(_step(one, self.step)), two.metadata(_step(two, self.other_step))
        settings = record.config_differences(a["config"], b["config"] or {})
        lines = [
            *(f"config.{line}" for line in settings),
            *record.leaf_differences(a["leaves"], b["leaves"]),
            *(
                f"leaf {path!r}: different values"
                for path in record.digest_differences(a, b)
                if b["leaves"].get(path) == a["leaves"].get(path)
            ),
        ]
        print("\n".join(lines) or "the same, bit for bit")
        sys.exit(1 if lines else 0)


@dataclasses.dataclass(frozen=True)
class Export:
    """Writes arrays to a .npz file by path; bfloat16 as float32, random keys as their data."""

    folder: Folder
    file: Annotated[NewFile, POSITIONAL]
    step: CountOrNone | None = None
    """By default the newest."""
    only: Only = ("params/*",)
    """Only arrays whose path matches."""

    def execute(self) -> None:
        saved = _opened(self.folder)
        arrays, _, step = saved.restore(None, _step(saved, self.step), only=self.only)
        plain = {path: jax.random.key_data(x) if is_key(x) else x for path, x in arrays.items()}
        write_npz(storage.as_path(self.file), plain)
        print(f"{counted(len(arrays), 'array')} written to {self.file}")
        _note_guarantee(saved.restored_record)
        # A checkpoint records how its arrays were sharded, but not which axis was the worker axis.
        dim0_axes = orbax.find_per_worker_candidates(arrays_path(saved.folder, step))
        if paths := [
            path for path in arrays if path in dim0_axes and path.split("/")[0] == "params"
        ]:
            print(
                f"Dim 0 of {len(paths)} of them, such as {paths[0]!r} "
                f"{list(arrays[paths[0]].shape)}, has one row for each position on the mesh axis "
                f"{' × '.join(dim0_axes[paths[0]])}. If this is the worker axis, each row is one "
                "worker's model; jdml.load gives the trained model, which for most methods is "
                "their mean over dim 0.",
                file=sys.stderr,
            )


Command = List | Show | Verify | Diff | Export


def main(command: Command) -> None:
    """Runs one of the commands; only ``export`` writes a file."""
    check(command)
    jax.config.update("jax_platforms", "cpu")
    command.execute()


def _opened(folder: Path) -> Checkpointer:
    """Opens the checkpoints in ``folder``, or in the single run below it, as read-only."""
    folder = storage.as_path(folder)
    inner = folder / "checkpoints"
    # jdml train keeps each of its runs in a subfolder.
    candidates = [inner] if inner.is_dir() else sorted(folder.glob("*/checkpoints"))
    if len(candidates) > 1:
        runs = ", ".join(str(one.parent) for one in candidates)
        raise ValueError(f"{folder} holds several runs: {runs}; give one.")
    saved = Checkpointer(candidates[0] if candidates else folder, read_only=True)
    if not saved.steps():
        raise FileNotFoundError(f"{folder} holds no checkpoint.")
    return saved


def _step(saved: Checkpointer, step: int | None) -> int:
    steps = saved.steps()
    if step is not None and step not in steps:
        raise ValueError(f"--step {step} is not one of {', '.join(map(str, steps))}.")
    return steps[-1] if step is None else step


def _note_guarantee(about: record.Json) -> None:
    """Warns if the checkpoint has lost its differential privacy guarantee."""
    if is_privacy_void(about):
        print(f"Warning: step {about['step']}: {VOID_MESSAGE}.", file=sys.stderr)


def _bytes(leaf: record.Json) -> int:
    width = 8 if leaf["dtype"].startswith("key") else jax.numpy.dtype(leaf["dtype"]).itemsize
    return int(np.prod(leaf["shape"], dtype=np.int64)) * width


def command(arguments: Sequence[str] | None = None) -> None:
    run(main, Command, prog="jdml checkpoint", arguments=arguments)  # type: ignore[arg-type]
