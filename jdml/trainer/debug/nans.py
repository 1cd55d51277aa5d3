"""``Trainer.find_nan``: finds the weights and the batch of the step that failed, and searches it.

``jdml.train.running.history`` has what is left of that step, ``nan_search`` searches one, and
``nan_origins`` follows the values through it.
"""

import dataclasses
from collections.abc import Sequence

import jax

from jdml._checks import abridged
from jdml._typing import PyTree
from jdml.runtime.messages import all_gather
from jdml.train import TrainState, TrainStep
from jdml.train.running.batch_arrays import as_arrays
from jdml.train.running.history import PastStep, StateCopy, StepHistory
from jdml.train.running.recovery import unsavable
from jdml.train.step.compiled import Step
from jdml.trainer.debug.nan_search import NanReport as NanReport
from jdml.trainer.debug.nan_search import NanSearch
from jdml.trainer.state.held import HeldTrainState
from jdml.trainer.state.owner import TrainerState
from jdml.trainer.task.batches import rows_of

_WITH_DEBUG_NANS = (
    "The weights of the failed step are gone. Go on from a checkpoint inside `with "
    "jax.debug_nans(True):`, which is slower, and stops at that step with its line."
)


def find_nan(state: TrainerState, batch: PyTree) -> NanReport:
    """Searches a batch, or else the last steps, and prints the report."""
    state.refuse_during_fit("find_nan")
    history = state.history if state.history is not None and state.history.steps else None
    if batch is None and history is None:
        reason = "no step has been taken" if state.history else "privacy= and donate= keep no batch"
        raise ValueError(f"find_nan: {reason}; pass a batch, as in trainer.find_nan(batch).")
    made = state.step_fns(state.planner, is_own=True)
    step = made.step
    with jax.debug_nans(False):
        if batch is not None:
            batch = step.place(as_arrays(rows_of(batch), state.say))
        present = _present(state, made)
        # A given batch is searched with the present weights, unless a NaN has destroyed them.
        if history is None or (batch is not None and not unsavable(present)):
            report = _at(
                f"with the weights of step {state.held.number}", NanSearch(step)(present, batch)
            )
        else:
            del present
            report = _in_history(state, made, history, batch)
    state.say(str(report))
    return report


def _present(state: TrainerState, made: Step) -> TrainState:
    if isinstance(state.held, HeldTrainState):
        state.held.check()
        return state.held.live().read()
    params, model_state = state.weights()
    return made.init(params, state.key, model_state)


def _in_history(state: TrainerState, made: Step, history: StepHistory, batch: PyTree) -> NanReport:
    step, number = made.step, state.held.number
    suspects, oldest = _suspects(history.steps), history.steps[0].number
    start, is_intact = history.copy, not unsavable(_present(state, made))
    if is_intact and (start is None or start.number < oldest):
        start = StateCopy(_present(state, made), number)  # after fit, that of the newest checkpoint
    search = NanSearch(step)
    if start is None:
        report = search(_present(state, made), suspects[-1].batch if batch is None else batch)
        return _at(f"with the weights of step {number}", report, _WITH_DEBUG_NANS)
    state.held.leave_devices()  # they may have no room for two states
    if oldest <= start.number <= suspects[:2][-1].number:
        steps = [x for x in history.steps if start.number <= x.number <= suspects[-1].number]
        return _replay(step, start, steps, suspects[0].number, batch)
    weights = step.unstacked(start.placed())
    for past in suspects:
        if report := search(weights, past.batch if batch is None else batch):
            break
    where = f"with the weights of step {start.number}"
    where += f" and the batch of step {past.number + 1}" * (batch is None)
    return _at(where, report, "" if report or start.number > past.number else _WITH_DEBUG_NANS)


def _suspects(steps: Sequence[PastStep]) -> list[PastStep]:
    """The last series of failed steps, after the step before it, whose update may be to blame."""
    of_processes = all_gather([x.has_failed_here() for x in steps], "the steps that have failed")
    failed = [i for i, each in enumerate(zip(*of_processes, strict=True)) if any(each)]
    if not failed:
        return [steps[-1]]
    first = max(set(failed) - {i + 1 for i in failed})
    return list(steps)[max(first - 1, 0) : failed[-1] + 1]


def _replay(
    step: TrainStep, start: StateCopy, steps: Sequence[PastStep], first: int, batch: PyTree
) -> NanReport:
    """Takes the steps again; from number ``first`` on it searches their batches, or ``batch``."""
    state, search = step.unstacked(start.placed()), NanSearch(step)
    for past in steps:
        where, is_suspect = f"in step {past.number + 1}", past.number >= first
        if is_suspect and (report := search(state, past.batch)):
            if batch is None:
                return _at(where, report)
            return _at(f"with the weights of step {past.number}", search(state, batch))
        state = step.unstacked(jax.block_until_ready(step(step.stacked(state), past.batch)[0]))
        if is_suspect and (paths := unsavable(state)):
            names = abridged([repr(path) for path in paths], 3)
            return NanReport(
                f"{where}, the loss and the gradients are finite, but the optimizer's update of "
                f"{names} is not. Check its learning rate and its epsilon."
            )
    # A hook or an island may have changed the state between the steps.
    has_failed = any(all_gather(steps[-1].has_failed_here()))
    return _at(f"{where}, taken again", report, _WITH_DEBUG_NANS * has_failed)


def _at(where: str, report: NanReport, advice: str = "") -> NanReport:
    return dataclasses.replace(report, text=f"{where}, {report}" + f"\n  {advice}" * bool(advice))
