"""Validates the arguments of ``Trainer`` and its methods, so that mistakes fail early.

The constructor's keyword options are validated separately, in :mod:`jdml.train.task.options`.
"""

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from jdml._checks import can_take, check_int, refuse
from jdml.runtime import storage

_SET_BY_FIT = {
    "key": "pass it to the Trainer",
    "evaluate": "pass validation= or on_evaluation=",
    "model_state": "leave it out",
}
"""Options of ``jdml.train.run`` that ``fit`` sets itself, each with advice for the user."""


def check_fit_arguments(
    options: Mapping[str, Any], validation: Any, on_evaluation: Any, patience: Any, island: Any
) -> None:
    """Rejects invalid arguments of ``Trainer.fit`` that its loop would detect late or never.

    ``options`` are the keywords for that loop, ``jdml.train.run``. An ``island`` makes this run one
    of several independent jobs that train one model; ``between`` is a hook between steps.
    """
    for name, remedy in _SET_BY_FIT.items():
        if name in options:
            raise ValueError(f"fit: the Trainer sets {name}= itself; {remedy}.")
    if patience is not None:
        check_int("fit", "patience", patience, hint="it counts evaluations without a new best")
    if not isinstance(best := options.get("best"), str | None):
        refuse("fit", "best", best, "the name of a metric, such as 'val_loss'")
    if on_evaluation is not None and not can_take(on_evaluation, 1):
        refuse("fit", "on_evaluation", on_evaluation, "a function of the trainer alone")
    given = [name for name, value in {**options, "patience": patience}.items() if value]
    for name in ("best", "eval_every", "patience", "stop_when"):
        if name in given and validation is None and on_evaluation is None:
            raise ValueError(
                f"fit: {name}= needs validation=, the batches that are evaluated, or a function "
                "on_evaluation=."
            )
    for name, minimum in (("eval_every", 0), ("save_every", 0), ("keep", 1)):
        check_int("fit", name, options.get(name, 1), minimum)
    if island is not None:
        from jdml.islands import Island  # Imported lazily, as most runs do not need it.

        if not isinstance(island, Island):
            refuse("fit", "island", island, "jdml.islands.Island(store, name)")
    if island is not None and (early := [x for x in ("patience", "stop_when") if x in given]):
        raise ValueError(f"fit: leave out {early[0]}=; a job of islands takes all its steps.")
    if island is not None and options.get("between") is not None:
        raise ValueError("fit: leave out between=; a job of islands uses it itself.")


def as_folder(caller: str, folder: Any) -> Path:
    """Converts a folder argument to a local or cloud storage path."""
    if not isinstance(folder, str | os.PathLike):
        refuse(caller, "folder", folder, "a path, such as 'runs/mine'")
    return storage.as_path(folder)
