"""Checks that the user's current model, loss and options (the ``Task``) can resume a saved run.

The checks read only a checkpoint's record, so that a mismatch gives a clear error before any array
is read.
"""

from collections.abc import Sequence
from pathlib import Path

import jax

from jdml.sharding.paths import leaves_with_paths
from jdml.train.saving.record import Json
from jdml.train.task.task import RULES_VERSION, Task


def check_resumable(task: Task, record: Json, folder: Path) -> None:
    """Raises ``ValueError`` if the run's version, ``ema=``, adapters or stages do not suit a task.

    ``record`` is that of the run's newest checkpoint, and empty for a new run.
    """
    # The stored key "rules" holds the version of the Trainer's state, not sharding rules.
    if record.get("inputs", {}).get("rules", RULES_VERSION) > RULES_VERSION:
        raise ValueError(f"Trainer: jdml {record['jdml']} started this run; upgrade to it.")
    had_average = any(x.startswith("model_state/average") for x in record.get("leaves", ()))
    has_average = any(x.startswith("average") for x, _ in leaves_with_paths(task.model_state))
    # A step without any model state ignores the saved model state.
    if record and had_average != has_average and jax.tree.leaves(task.model_state):
        raise ValueError(
            f"Trainer: the run in {folder} was started {'with' if had_average else 'without'} "
            "ema=, and must resume that way. To change that, restore it with its original "
            "options, and give its model to a new Trainer with another folder."
        )
    for path, saved in record.get("adapters", {}).items():
        if (given := task.model_loss.structure.adapters.get(path, saved)) != saved:
            raise ValueError(
                f"Trainer: the run in {folder} has adapters with {saved}, but the model's "
                f"have {given}. Give add_lora the run's values, or use another folder."
            )
    check_stage_boundaries(task, record.get("stage_layers", ()), f"the run in {folder}")
    task.model_loss.check_resumable(record.get("leaves", ()))


def check_stage_boundaries(task: Task, saved: Sequence[int], where: str) -> None:
    """Raises ``ValueError`` if weights were saved by a custom pipeline with other stage sizes.

    Such weights can have the right shapes, but padding where a layer should be. ``saved`` holds the
    number of layers per stage, and ``where`` names the source for the message.
    """
    if saved and task.stage_layers and list(saved) != task.stage_layers:
        raise ValueError(
            f"Trainer: {where} has a pipeline with layers={tuple(saved)}, but the loss has "
            f"layers={tuple(task.stage_layers)}. Give it those stages. To change them, start a new "
            "run from new_pipe.arrange(old_pipe.restore(old_trainer.model))."
        )
