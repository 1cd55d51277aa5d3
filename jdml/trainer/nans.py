"""Implements ``Trainer.find_nan``: recovers the weights and the batch of the step that failed.

By the time a NaN is noticed, it has often destroyed the weights. ``StepHistory`` therefore retains
recent batches and an earlier copy of the state, from which this module replays the steps.
``StepSearch`` then analyzes each suspect step; its report is truthy if it found the failure.
"""

import dataclasses
from collections.abc import Sequence

import jax

from jdml._checks import abridged
from jdml._typing import PyTree
from jdml.runtime.messages import all_gather
from jdml.step.call.nans import NanReport
from jdml.train import Step, TrainState, TrainStep
from jdml.train.running.batch_arrays import as_arrays
from jdml.train.running.history import PastStep, StateCopy, StepHistory
from jdml.train.running.nan_search import StepSearch
from jdml.train.running.recovery import find_non_finite_paths
from jdml.train.task.batches import unwrap_batch
from jdml.trainer.state.held import HeldTrainState
from jdml.trainer.state.trainer_state import TrainerState

_WITH_DEBUG_NANS = (
    "The weights of the failed step are gone. Go on from a checkpoint inside `with "
    "jax.debug_nans(True):`, which is slower, and stops at that step with its line."
)


def find_nan(state: TrainerState, batch: PyTree) -> NanReport:
    """Searches a batch, or else the last steps, and prints the report."""
    state.check_not_fitting("find_nan")
    history = state.history if state.history is not None and state.history.steps else None
    if batch is None and history is None:
        reason = "no step has been taken" if state.history else "privacy= and donate= keep no batch"
        raise ValueError(f"find_nan: {reason}; pass a batch, as in trainer.find_nan(batch).")
    step_fns = state.step_fns(state.planner, reuse_current=True)
    step = step_fns.step
    with jax.debug_nans(False):
        if batch is not None:
            batch = step.place(as_arrays(unwrap_batch(batch), state.log))
        current = _get_current_state(state, step_fns)
        # A given batch is searched with the current weights, unless a NaN has destroyed them.
        if history is None or (batch is not None and not find_non_finite_paths(current)):
            report = _with_context(
                f"with the weights of step {state.held.step_number}",
                StepSearch(step)(current, batch),
            )
        else:
            del current
            report = _search_history(state, step_fns, history, batch)
    state.log(str(report))
    return report


def _get_current_state(state: TrainerState, step_fns: Step) -> TrainState:
    if isinstance(state.held, HeldTrainState):
        state.held.check_not_lost()
        return state.held.live().read()
    params, model_state = state.weights()
    return step_fns.init(params, state.key, model_state)


def _search_history(
    state: TrainerState, step_fns: Step, history: StepHistory, batch: PyTree
) -> NanReport:
    """Searches the recent steps, replaying them if an intact state from before them exists.

    The search starts from the history's copy of the state. If that is missing or predates the
    recorded batches, the current state replaces it, provided that it is finite. Then:

    1. Without a starting state, the last suspect batch is tried with the current weights.
    2. If the recorded batches lead from the starting state to the failure, they are replayed.
    3. Otherwise each suspect batch is tried with the starting state.

    ``batch``, if given, is searched in place of the suspect batches. In cases 2 and 3 the
    Trainer's state is offloaded from the devices.
    """
    step, number = step_fns.step, state.held.step_number
    suspects = _find_suspect_steps(history.steps)
    oldest = history.steps[0].number
    start = history.copy
    is_intact = not find_non_finite_paths(_get_current_state(state, step_fns))
    if is_intact and (start is None or start.number < oldest):
        # After a failed fit, the current state is the newest checkpoint.
        start = StateCopy(_get_current_state(state, step_fns), number)
    search = StepSearch(step)
    if start is None:
        report = search(
            _get_current_state(state, step_fns), suspects[-1].batch if batch is None else batch
        )
        return _with_context(f"with the weights of step {number}", report, _WITH_DEBUG_NANS)
    state.held.offload()  # The devices may lack the memory for two states.
    # The first suspect normally precedes the failure, so a replay may also start at the second.
    latest_start = suspects[1] if len(suspects) > 1 else suspects[0]
    if oldest <= start.number <= latest_start.number:
        steps = [x for x in history.steps if start.number <= x.number <= suspects[-1].number]
        return _replay(step, start, steps, suspects[0].number, batch)
    weights = step.unstacked(start.to_devices())
    for past in suspects:
        if report := search(weights, past.batch if batch is None else batch):
            break
    where = f"with the weights of step {start.number}"
    where += f" and the batch of step {past.number + 1}" if batch is None else ""
    return _with_context(
        where, report, "" if report or start.number > past.number else _WITH_DEBUG_NANS
    )


def _find_suspect_steps(steps: Sequence[PastStep]) -> list[PastStep]:
    """Returns the last streak of failed steps and the step before, whose update may be to blame."""
    per_process = all_gather([x.has_failed_locally() for x in steps], "the steps that have failed")
    failed = [i for i, flags in enumerate(zip(*per_process, strict=True)) if any(flags)]
    if not failed:
        return [steps[-1]]
    # The last streak starts at the latest failed step whose predecessor did not fail.
    first = max(set(failed) - {i + 1 for i in failed})
    return list(steps)[max(first - 1, 0) : failed[-1] + 1]


def _replay(
    step: TrainStep, start: StateCopy, steps: Sequence[PastStep], first: int, batch: PyTree
) -> NanReport:
    """Replays ``steps`` from ``start``, and searches every step from number ``first`` on.

    If ``batch`` is given, it is searched with the weights of the first step that fails.
    """
    # With a pipeline, the step runs on a state whose layers are `stacked` on their stages. The
    # search needs the model's own structure, which `unstacked` restores.
    state, search = step.unstacked(start.to_devices()), StepSearch(step)
    for past in steps:
        where, is_suspect = f"in step {past.number + 1}", past.number >= first
        if is_suspect and (report := search(state, past.batch)):
            if batch is None:
                return _with_context(where, report)
            return _with_context(f"with the weights of step {past.number}", search(state, batch))
        state = step.unstacked(jax.block_until_ready(step(step.stacked(state), past.batch)[0]))
        if is_suspect and (paths := find_non_finite_paths(state)):
            names = abridged([repr(path) for path in paths], 3)
            return NanReport(
                f"{where}, the loss and the gradients are finite, but the optimizer's update of "
                f"{names} is not. Check its learning rate and its epsilon."
            )
    # The replay has not failed. A hook, or an exchange with other jobs (`island=`), may have
    # changed the state between the original steps.
    has_failed = any(all_gather(steps[-1].has_failed_locally()))
    return _with_context(f"{where}, taken again", report, _WITH_DEBUG_NANS if has_failed else "")


def _with_context(where: str, report: NanReport, advice: str = "") -> NanReport:
    return dataclasses.replace(
        report, text=f"{where}, {report}" + (f"\n  {advice}" if advice else "")
    )
