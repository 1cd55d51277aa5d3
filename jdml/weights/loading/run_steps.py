"""Finds the checkpoint that ``load(step=)`` asks for, in a run or a ``Checkpointer``'s folder."""

from collections.abc import Sequence
from pathlib import Path

from jdml.runtime.messages import all_gather, run_on_rank0
from jdml.train.saving import folder as folders
from jdml.train.saving.best_step import find_best_step
from jdml.train.saving.reading import agreed_steps, newest_record
from jdml.weights.loading.frozen import SavedStep
from jdml.weights.loading.runs import StepChoice


def find_checkpoint(path: Path, step: StepChoice) -> SavedStep | None:
    """Returns the requested checkpoint, or None if ``path`` contains no checkpoints.

    ``path`` may be a run's folder, a folder of steps such as its ``best``, or a step's folder.

    Raises:
      FileNotFoundError: the path has checkpoints, but not this one.
      ValueError: the checkpoints leave open which of them is best.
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
        wanted = "step that fit(best=) or Checkpointer(best_metric=) has recorded as the best"
    else:
        matching = [(folder, n) for folder, n in available if step in (None, "last", n)]
        wanted = f"step {step}"
    if not matching:
        steps = sorted({n for _, n in available})
        raise FileNotFoundError(
            f"load: {path} has no {wanted}; its steps are {steps}. Pass one as step=."
        )
    return SavedStep.open(*matching[-1])


def _select_best(available: Sequence[tuple[Path, int]]) -> list[tuple[Path, int]]:
    """Returns those ``(folder, step)`` that are the best of their folder; all have one step."""
    best_steps = {folder: _find_best_in(folder) for folder in dict(available)}
    selected = [(folder, step) for folder, step in available if step == best_steps[folder]]
    if len({step for _, step in selected}) > 1:
        listed = " and ".join(f"step {step} in {folder}" for folder, step in selected)
        raise ValueError(f"load: step='best' fits {listed}; give the folder of one of these steps.")
    return selected


def _find_best_in(folder: Path) -> int | None:
    if run_on_rank0(lambda: "best" in newest_record(folder)):
        return find_best_step(folder)
    if run_on_rank0(lambda: _is_newest_the_best(folder)):
        return agreed_steps(folder)[-1]
    return None


def _is_newest_the_best(folder: Path) -> bool:
    """Checks whether a folder without a recorded ``best_metric`` holds only a run's best model."""
    record = newest_record(folder)
    data = record.get("data")
    if isinstance(data, dict) and data.keys() == {"position", "since"}:  # as fit(best=) saves it
        return True
    # Older runs, and loops that save when they improve, are known only by the folder's name. But up
    # to jdml 0.7, best_metric= was not recorded, and it keeps the newest steps beside the best.
    may_have_best_metric = bool(record.get("metrics")) and len(folders.complete_steps(folder)) > 1
    return folder.name == "best" and not may_have_best_metric
