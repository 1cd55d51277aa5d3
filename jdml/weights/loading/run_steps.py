"""Finds the checkpoint that ``load(step=)`` asks for, in a run or a ``Checkpointer``'s folder."""

from collections.abc import Sequence
from pathlib import Path

from jdml._checks import quoted
from jdml.runtime.messages import all_gather, run_on_rank0
from jdml.train.saving import folder as folders
from jdml.train.saving.best_step import find_best_step, find_improved_metrics
from jdml.train.saving.reading import agreed_steps, newest_record, retry_if_removed
from jdml.weights.loading.frozen import OpenedCheckpoint
from jdml.weights.loading.runs import StepChoice


def find_checkpoint(path: Path, step: StepChoice) -> OpenedCheckpoint | None:
    """Returns the requested checkpoint, or None if ``path`` contains no checkpoints.

    ``path`` may be a run's folder, a folder of steps such as its ``best``, or a step's folder.

    Raises:
      FileNotFoundError: the path has checkpoints, but not this one.
      ValueError: the records leave open which step is best.
    """
    # The hosts' paths may have different names, and all hosts must list equally many folders.
    is_step = path.name.isdecimal() and folders.is_complete(path.parent, int(path.name))
    if all(all_gather(is_step, "listing checkpoints")):
        available = [(path.parent, int(path.name))]
    else:
        candidates = (path / "best", path / "checkpoints", path)
        available = [(x, n) for x in candidates for n in agreed_steps(x)]
    if not available:
        return None
    if step == "best":
        matching = _select_best(available)
        wanted = (
            "step that fit(best=) or Checkpointer(best_metric=) has recorded as the best, and no "
            "folder 'best' whose metrics improve with every save"
        )
    else:
        matching = [(folder, n) for folder, n in available if step in (None, "last", n)]
        wanted = f"step {step}"
    if not matching:
        steps = sorted({n for _, n in available})
        raise FileNotFoundError(
            f"load: {path} has no {wanted}; its steps are {steps}. Pass one as step=."
        )
    return OpenedCheckpoint.open(*matching[-1])


def _select_best(available: Sequence[tuple[Path, int]]) -> list[tuple[Path, int]]:
    """Returns the ``(folder, step)`` that is the best of its folder, if there is one."""
    best_steps = {folder: _find_best_in(folder) for folder in dict(available)}
    selected = [(folder, step) for folder, step in available if step == best_steps[folder]]
    if len({step for _, step in selected}) > 1:
        listed = " and ".join(f"step {step} in {folder}" for folder, step in selected)
        raise ValueError(f"load: step='best' fits {listed}; pass one of these folders.")
    return selected[:1]


def _find_best_in(folder: Path) -> int | None:
    """Returns the best step of a folder with checkpoints, or None if its records name none."""
    if run_on_rank0(lambda: "best" in newest_record(folder)):
        return find_best_step(folder)
    newest = agreed_steps(folder)[-1]
    if run_on_rank0(lambda: _is_best_model_of_fit(folder)):
        return newest
    # Loops that save when they improve are known only by the folder's name.
    if run_on_rank0(lambda: folder.name != "best"):
        return None
    improved = run_on_rank0(lambda: retry_if_removed(lambda: find_improved_metrics(folder)))
    if improved and not any(improved.values()):
        return None
    if others := [name for name, has_improved in improved.items() if not has_improved]:
        raise ValueError(
            f"load: step='best' is unknown in {folder}, because {quoted(others)} did not improve "
            f"with every save. Pass step={newest} for the newest, or another step."
        )
    return newest


def _is_best_model_of_fit(folder: Path) -> bool:
    data = newest_record(folder).get("data")
    return isinstance(data, dict) and data.keys() >= {"position", "since"}
