"""Makes the successor of a Trainer's state: a new one, a checkpoint's, or loaded weights.

The present state leaves the devices meanwhile, but stays whole. Only ``TrainerState`` replaces it.
"""

from typing import Any

import jax
import numpy as np

from jdml._checks import abridged
from jdml.runtime.garbage import collecting_rarely
from jdml.runtime.messages import all_gather
from jdml.sharding.host_arrays import put_local_shards
from jdml.sharding.paths import leaves_with_paths, path_str
from jdml.train import Checkpointer, TrainState
from jdml.train.privacy.guarantee import PrivacyGuarantee, inherit_guarantee
from jdml.train.running import recovery
from jdml.train.running.live_state import LiveState
from jdml.train.saving.chain import find_schedule_counts
from jdml.train.saving.digest import digest_inputs
from jdml.train.saving.reading import newest_record
from jdml.train.saving.record import Json
from jdml.train.saving.residuals import ResidualPolicy
from jdml.train.step.compiled import Step
from jdml.trainer.planning.pipeline import check_stage_boundaries
from jdml.trainer.planning.planner import StepPlanner
from jdml.trainer.state import rewinding
from jdml.trainer.state.held import HeldTrainState, HeldWeights
from jdml.trainer.state.lineage import CheckpointLineage
from jdml.trainer.task.loss import Weights
from jdml.trainer.weights.loading import frozen
from jdml.trainer.weights.loading.loader import LoadOptions, WeightLoader

HeldState = HeldWeights | HeldTrainState


def convert_weights(planner: StepPlanner, held: HeldState, weights: Weights) -> Weights:
    """Weights of the held state, with the model's state as this planner's task stores it."""
    if planner is held.planner:
        return weights
    # The planner of a changed loss has the same rules, and usually the same state.
    tasks = planner.task, held.planner.task
    new, old = ((x.behavior, jax.tree.flatten(x.model_state)) for x in tasks)
    if new == old:
        return weights
    params, model_state = weights
    state = held.planner.task.model_loss.unwrap_state(model_state)
    return params, planner.task.model_loss.initial_state(params, state)


@collecting_rarely()
def from_weights(
    held: HeldState,
    planner: StepPlanner,
    step_fns: Step,
    weights: Weights,
    key: Any,
    lineage: CheckpointLineage,
) -> HeldTrainState:
    """A state at step 0 with copies of these weights, and a new state of the optimizer."""
    params, model_state = weights
    if isinstance(held, HeldTrainState):
        held.offload()
    live = LiveState(
        step_fns.step, jax.block_until_ready(step_fns.init(params, key, model_state)), {"step": 0}
    )
    return HeldTrainState(
        live, lineage, planner, held.loaded_frozen, inherit_guarantee(held.is_privacy_void)
    )


def from_best(
    held: HeldState, step_fns: Step, weights: Weights, key: Any, number: int, record: Json
) -> HeldTrainState:
    """A state with the best weights of a run, which are those of this step and this record.

    The last state of the optimizer does not belong to them: an anchor, a consensus or a master copy
    in it would bring the last weights back.
    """
    past = CheckpointLineage(best_step=number)
    past.add(record)
    best = from_weights(held, held.planner, step_fns, weights, key, past)
    best.guarantee = held.guarantee.continue_from(number, held.planner.task.options.privacy)
    live, position = best.live(), (record["data"] or {}).get("position") or {"step": number}
    live.replace(_set_step_counters(live.read(), number), number)
    live.position = lambda: position
    return best


def _set_step_counters(state: TrainState, number: int) -> TrainState:
    """A new state with its step, and the schedules of its optimizer, at this number."""
    counts = {"step", *find_schedule_counts(state.opt_state, state.params)}

    def moved(path: Any, x: jax.Array) -> jax.Array:
        sharding: Any = x.sharding
        return (
            put_local_shards(np.full(x.shape, number, x.dtype), sharding)
            if path_str(path) in counts
            else x
        )

    return jax.tree.map_with_path(moved, state)


@collecting_rarely()
def from_checkpoint(
    held: HeldState,
    planner: StepPlanner,
    step_fns: Step,
    checkpointer: Checkpointer,
    key: Any,
    residual: ResidualPolicy = "mean",
    compares_initial: bool = False,
    number: int | None = None,
) -> tuple[HeldTrainState, list[str]]:
    """The state of step ``number`` or the newest intact one; notes on what the script changes."""
    (init_state, step), abstract, loaded = step_fns, planner.current.abstract, held.loaded_frozen
    params = model_state = None
    wanted = (
        newest_record(checkpointer.folder)
        if number is None
        else frozen.SavedStep.open(checkpointer.folder, number).record
    )
    compares_initial &= isinstance(held, HeldWeights)
    initial = held.digests() if compares_initial and isinstance(held, HeldWeights) else {}
    # The same function creates the same weights, whose digests the run has recorded.
    recorded = wanted.get("inputs", {}).get("initial", {})
    if initial and all(all_gather(initial.items() <= recorded.items(), "comparing the models")):
        initial, compares_initial = recorded, False
    # Checkpoints leave out the frozen weights, so the step gets the present ones, apart from those
    # that the run has loaded.
    of_run = frozen.find(checkpointer.folder.parent, wanted)
    digests = of_run.record["digests"] if of_run else {}
    other = [path for path, digest in digests.items() if loaded.get(path) != digest]
    if compares_initial or (step.frozen_shapes and (other or not step.frozen)):
        params, model_state = convert_weights(planner, held, held.weights())
        if of_run and other:
            params = frozen.restore(of_run, params)
        abstract = init_state.abstract(params, key, model_state)
    if not compares_initial:
        params = model_state = None
    checkpointer.track(step, params, key, model_state, digests=initial)
    del params, model_state
    held.offload()
    state, position, notes = recovery.resume(checkpointer, abstract, step, residual, number)
    past = CheckpointLineage(damaged={checkpointer.folder: checkpointer.damaged})
    position, record = position or {"step": int(state.step)}, wanted
    if number is None:
        record = checkpointer.metadata(max(set(checkpointer.steps()) - checkpointer.damaged))
    else:
        past.origin = rewinding.RewindOrigin.from_record(checkpointer.folder.parent, record)
        position = past.origin.mark_position(position)
    live = LiveState(step, state, position)
    past.add(record)
    if overruled := [path.removeprefix("params/") for path in other if path in loaded]:
        notes.append(
            f"the run's frozen weights overrule the loaded ones in {abridged(overruled, 3)}"
        )
    return HeldTrainState(
        live, past, planner, {**loaded, **digests}, PrivacyGuarantee.from_record(record)
    ), notes


def from_source(
    held: HeldState, planner: StepPlanner, options: LoadOptions
) -> tuple[HeldWeights, list[str]]:
    """The weights of a source, at step 0, and lines on what was read."""
    task, built = planner.task, planner.current
    loss = task.model_loss
    shapes = task.params, jax.eval_shape(loss.unwrap_state, task.model_state)
    loader = WeightLoader(options, loss.structure, shapes, built.mesh, built.plan.specs.value)
    check_stage_boundaries(task, loader.source.stage_layers, loader.source.description)

    def present(numbers: list[int]) -> list[jax.Array]:
        kept = held.leaves(numbers)
        held.offload()
        return kept

    params, state = loader.read(present)
    trained = {f"params/{path}" for path, _ in leaves_with_paths(task.trained)}
    digests = digest_inputs(frozen.select(params, loader.loaded_params - trained))
    weights = params, loss.initial_state(params, state)
    keeps_some = len(loader.loaded_params) < len(jax.tree.leaves(task.params))
    guarantee = inherit_guarantee(loader.source.is_void or (held.is_privacy_void and keeps_some))
    lines = list(loader.get_messages())
    if isinstance(held, HeldTrainState):
        lines.append(
            f"training starts again at step 0, not {held.step_number}, with a new optimizer state"
        )
    return HeldWeights(weights, planner, {**held.loaded_frozen, **digests}, guarantee), lines
