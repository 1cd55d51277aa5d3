"""Finds the checkpoint that ``Checkpointer(best_metric=)`` keeps as the best.

Each record has the rule under ``"best"``: the ``metric`` and its ``mode``. If the run began with
another rule or with none, ``changed_after`` is the last step saved that way.

A loop may instead save only when it improves. Its metrics then show that the newest step is best.
"""

import contextlib
import math
import re
from pathlib import Path
from typing import Literal

from jdml._checks import abridged
from jdml.migrations.checkpoints import has_unrecorded_best_step
from jdml.runtime.messages import run_on_rank0
from jdml.train.saving import folder as folders
from jdml.train.saving import reading
from jdml.train.saving.record import Json

BestMode = Literal["min", "max"]


def is_loss(metric: str) -> bool:
    """Returns whether a metric is a loss, like ``val_loss``, but not ``neg_loss`` or a scale."""
    words = [word.lower() for word in re.findall("[A-Z]?[a-z]+|[A-Z]+", metric)]
    return words[-1:] == ["loss"] and not any(x.startswith(("neg", "minus")) for x in words)


def get_default_mode(caller: str, metric: str) -> BestMode:
    """Returns the mode of a metric for which neither the user nor the folder gives one."""
    if not is_loss(metric):
        raise ValueError(
            f"{caller}: the name {metric!r} does not tell which value is best; pass "
            "best_mode='max' if higher is better, as for an accuracy, or else best_mode='min'."
        )
    return "min"


def to_score(value: float, mode: str) -> float:
    """Converts a metric to a score where higher is better, and NaN is lowest."""
    if math.isnan(value):
        return -math.inf
    return value if mode == "max" else -value


def describe_rule(metric: str, mode: str, previous: Json) -> Json:
    """Returns the entry ``"best"`` for the record after ``previous``, which may be empty."""
    rule = {"metric": metric, "mode": mode}
    if not previous:
        return rule
    previous_rule: Json = previous.get("best", {})
    if rule.items() <= previous_rule.items():
        return previous_rule
    return rule | {"changed_after": previous["step"]}


def find_best_step(folder: Path) -> int:
    """Returns the step with the best metric, or the latest of several. Every process must call it.

    Raises:
      FileNotFoundError: the folder has no checkpoint.
      ValueError: the records do not tell which is best.
    """
    step: int = run_on_rank0(lambda: reading.retry_if_removed(lambda: _find_best_step(folder)))
    return step


def _find_best_step(folder: Path) -> int:
    steps = folders.complete_steps(folder)
    if not steps:
        raise FileNotFoundError(f"step='best': {folder} has no checkpoint.")

    def make_error(reason: str) -> ValueError:
        return ValueError(
            f"step='best' is unknown in {folder}: {reason}. Pass one of its steps: "
            f"{abridged(steps[::-1], 8)}."
        )

    records = {}
    for step in folders.list_step_numbers(folder):
        if step not in steps and not folders.is_finished(folder, step):
            continue
        try:
            records[step] = reading.read_record(folder, step)
        except reading.CheckpointRemoved:
            raise
        except FileNotFoundError, NotADirectoryError, ValueError:
            raise make_error(f"the record of step {step} cannot be read") from None
    rule = records[max(records)].get("best")
    if rule is None:
        raise make_error("its newest checkpoint was saved without a record of best_metric=")
    metric = rule["metric"]
    ranking = []
    for step, record in records.items():
        if metric in record["metrics"]:
            ranking.append((to_score(record["metrics"][metric], rule["mode"]), step))
    score, best = max(ranking, default=(-math.inf, 0))
    if score == -math.inf:
        raise make_error(f"no checkpoint has a finite {metric!r}")
    if "changed_after" in rule:
        raise make_error(
            f"step {best} has the {rule['mode']} {metric!r} of those kept, but the run recorded "
            f"another best_metric or best_mode, or none, until step {rule['changed_after']}, so a "
            "better one may have been removed"
        )
    return best


def find_improved_metrics(folder: Path) -> dict[str, bool]:
    """Tells for each metric whether the checkpoints can have been saved as it improved.

    A metric that is named like a loss must fall, and any other may fall or rise. One that has the
    same value in all checkpoints says nothing, and is left out.
    """
    records = []
    for step in folders.complete_steps(folder):
        with contextlib.suppress(ValueError):  # A damaged record is reported if it is loaded.
            records.append(reading.read_record(folder, step))
    # Beside the best step of such a rule are later, worse ones, which may look like a trend too.
    possible_modes = [] if has_unrecorded_best_step(records) else ["min", "max"]
    improved = {}
    for name in records[-1]["metrics"] if records else ():
        values = [record["metrics"][name] for record in records if name in record["metrics"]]
        if len(set(values)) == 1:
            continue
        modes = ["min"] if is_loss(name) else possible_modes
        scores_by_mode = [[to_score(value, mode) for value in values] for mode in modes]
        improved[name] = any(scores == sorted(scores) for scores in scores_by_mode)
    return improved
