"""An island's own run: it claims its folder, resumes or starts, trains and saves."""

import os
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax

from jdml.runtime import storage
from jdml.train import Checkpointer, MetricsLog, Step, TrainState, fit
from jdml.train.monitor.trackers import Tracker

PyTree = Any


class RunResult(NamedTuple):
    """All parameters and the model's state without worker dims, and the rows of the log."""

    params: PyTree
    model_state: PyTree
    rows: list[dict[str, Any]]
    finished: bool


def run(
    made: Step,
    params: PyTree,
    batches: Any,
    folder: str | os.PathLike[str],
    num_steps: int,
    *,
    key: jax.Array | int,
    model_state: PyTree,
    config: Any,
    evaluate: Callable[[PyTree], dict[str, float]] | None,
    keep: int = 2,
    trackers: Sequence[Tracker] = (),
    **keywords: Any,
) -> RunResult:
    """Trains from the folder's newest checkpoint, if any; ``keywords`` are those of ``fit``."""
    (init, step), place = made, storage.as_path(folder)

    def whole(state: TrainState) -> PyTree:
        return step.whole(step.consensus(state)[0])

    with Checkpointer(place / "checkpoints", config, keep=keep) as checkpointer:
        checkpointer.claim()
        if checkpointer.latest_step() is None:
            state = init(params, key, model_state)
        else:
            state, position, _ = checkpointer.restore(init.abstract(params, key, model_state))
            batches.restore(position)
        is_first = jax.process_index() == 0
        with MetricsLog(place / "metrics.jsonl", int(state.step), is_first, trackers) as log:
            state, finished = fit(
                step,
                state,
                batches,
                num_steps,
                mesh=step._program.mesh,
                workers=step._program.workers,
                checkpointer=checkpointer,
                evaluate=(lambda state: evaluate(whole(state))) if evaluate else None,
                log=log,
                **keywords,
            )
    return RunResult(whole(state), step.consensus(state)[1], log.rows, finished)
