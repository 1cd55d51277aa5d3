"""Builds a Trainer's next state from weights, from a checkpoint, or from an external source.

Each ``from_*`` function takes the current state, ``held``, and returns a new one. The current state
may be offloaded to the host to free device memory, but stays intact. The caller, ``TrainerState``,
installs the result, so a failure leaves the Trainer unchanged.
"""

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import NamedSharding

from jdml._checks import abridged
from jdml.migrations.checkpoints import migrate_trainer_state
from jdml.runtime.garbage import collecting_rarely
from jdml.runtime.messages import all_gather
from jdml.sharding.multihost.arrays import put_local_shards
from jdml.sharding.paths import leaves_with_paths, path_str, replace_leaves
from jdml.sharding.trees.optimizer import specs_like
from jdml.train import Checkpointer, Step, TrainState
from jdml.train.privacy.guarantee import PrivacyGuarantee, inherit_guarantee
from jdml.train.running import recovery
from jdml.train.running.live_state import LiveState
from jdml.train.saving.chain import ROOT
from jdml.train.saving.digest import digest_inputs
from jdml.train.saving.leaves import by_path
from jdml.train.saving.optimizer_match import list_entries_by_optimizer
from jdml.train.saving.reading import newest_record
from jdml.train.saving.record import Json
from jdml.train.saving.residuals import ResidualPolicy
from jdml.train.task.model_state import Weights
from jdml.train.task.planner import TaskPlanner
from jdml.trainer.state import rewinding
from jdml.trainer.state.held import HeldTrainState, HeldWeights, select_leaves
from jdml.trainer.state.lineage import CheckpointLineage
from jdml.trainer.state.resumable import check_stage_boundaries
from jdml.weights.loading import frozen
from jdml.weights.loading.loader import LoadOptions, WeightLoader

HeldState = HeldWeights | HeldTrainState


def convert_weights(planner: TaskPlanner, held: HeldState, weights: Weights) -> Weights:
    """Converts weights of ``held`` to the mesh and the ``model_state`` of another planner."""
    if planner is held.planner:
        return weights
    weights = _move_to_mesh(planner, held, weights)
    # A retraced loss usually has the same state layout.
    new, old = (jax.tree.flatten(x.task.model_state) for x in (planner, held.planner))
    if new == old:
        return weights
    params, model_state = weights
    state = held.planner.task.model_loss.unwrap_state(model_state)
    return params, planner.task.model_loss.initial_state(params, state)


def _move_to_mesh(planner: TaskPlanner, held: HeldState, weights: Weights) -> Weights:
    """Reshards weights of ``held``, if the planner has another number of workers."""
    if planner.mesh == held.planner.mesh:
        return weights
    params, model_state = weights
    param_specs = planner.plan.specs.value
    specs = param_specs, specs_like(model_state, params, param_specs)
    shardings = [NamedSharding(planner.mesh, spec) for spec in jax.tree.leaves(specs)]
    leaves, structure = jax.tree.flatten(weights)
    return jax.tree.unflatten(structure, jax.device_put(leaves, shardings))


@collecting_rarely()
def from_weights(
    held: HeldState,
    planner: TaskPlanner,
    step_fns: Step,
    weights: Weights,
    key: Any,
    lineage: CheckpointLineage,
) -> HeldTrainState:
    """Returns a state at step 0, with copies of these weights and a fresh optimizer state."""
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
    """Returns a state with a run's best weights, which have step ``number`` and this ``record``.

    The optimizer state is reset. The run's last one may contain copies of the last weights, such as
    master weights or those of local SGD's last exchange, which would overwrite the best weights.
    """
    lineage = CheckpointLineage(best_step=number)
    lineage.add(record)
    best = from_weights(held, held.planner, step_fns, weights, key, lineage)
    best.guarantee = held.guarantee.continue_from(number, held.planner.task.options.privacy)
    live, position = best.live(), (record["data"] or {}).get("position") or {"step": number}
    live.replace(_set_step_counters(live.read(), number), number)
    live.position = lambda: position
    return best


def _set_step_counters(state: TrainState, number: int) -> TrainState:
    """Sets the state's step, and the counters of the optimizer's schedules, to ``number``."""
    entries = list_entries_by_optimizer(state, ())[ROOT]
    paths = {"step", *(path for entry in entries if entry.counts_steps for path in entry.leaves)}
    counters = {}
    for path, old in leaves_with_paths(state):
        if path in paths:
            counters[path] = put_local_shards(np.full(old.shape, number, old.dtype), old.sharding)
    return replace_leaves(state, counters)


@collecting_rarely()
def from_checkpoint(
    held: HeldState,
    planner: TaskPlanner,
    step_fns: Step,
    checkpointer: Checkpointer,
    key: Any,
    residual: ResidualPolicy = "mean",
    compares_initial: bool = False,
    number: int | None = None,
) -> tuple[HeldTrainState, list[str]]:
    """Restores a training state.

    Args:
      held: The current state, which supplies the frozen weights.
      planner, step_fns: The run's planner, and its ``(init_state, step)``.
      checkpointer: Reads the run's checkpoints.
      key: The run's random key.
      residual: The policy for restoring error-feedback residuals; see ``jdml.train.run``.
      compares_initial: Whether to compare the ``held`` weights with the run's initial ones.
      number: The step to restore; None selects the newest intact checkpoint.

    Returns:
      The state, and messages on how the script differs from the saved run.
    """
    init_state, step = step_fns
    abstract = planner.state.abstract
    # Maps the path of each frozen weight that was loaded to its digest (checksum).
    loaded_digests = held.loaded_frozen
    params = model_state = None
    target_record = (
        newest_record(checkpointer.folder)
        if number is None
        else frozen.OpenedCheckpoint.open(checkpointer.folder, number).record
    )
    compares_initial &= not (isinstance(held, HeldTrainState) and held.is_lost)
    initial_digests = held.digests() if compares_initial and isinstance(held, HeldWeights) else {}
    # If the model's function is unchanged, reuse the recorded digests instead of creating the
    # weights to compare them.
    recorded = target_record.get("inputs", {}).get("initial", {})
    if initial_digests and all(
        all_gather(initial_digests.items() <= recorded.items(), "comparing the models")
    ):
        initial_digests, compares_initial = recorded, False
    # Checkpoints omit frozen weights. Use the current ones, except where the run has saved loaded
    # weights in its frozen/ folder.
    saved_frozen = frozen.find(checkpointer.folder.parent, target_record)
    saved_digests = saved_frozen.record["digests"] if saved_frozen else {}
    differing_paths = [
        path for path, digest in saved_digests.items() if loaded_digests.get(path) != digest
    ]
    needs_frozen = step.frozen_shapes and (differing_paths or not step.frozen)
    # A checkpoint of an older format may lack some weights, which then come from the current model.
    added_paths = migrate_trainer_state(target_record, by_path(abstract)).get("from_script", ())
    if compares_initial or needs_frozen or added_paths:
        params, model_state = convert_weights(planner, held, held.weights())
        if saved_frozen and differing_paths:
            params = frozen.restore(saved_frozen, params)
        abstract = init_state.abstract(params, key, model_state)
    added = jax.tree.map(jnp.copy, frozen.select(params, added_paths)) if added_paths else {}
    if not compares_initial:
        params = model_state = None
    # The restore compares these inputs with the saved run's, and reports the differences.
    checkpointer.track(step, params, key, model_state, digests=initial_digests)
    # Free device memory before the checkpoint is read.
    del params, model_state
    held.offload()
    state, position, notes = recovery.resume(checkpointer, abstract, step, residual, number)
    state = _with_leaves(state, added)
    lineage = CheckpointLineage(damaged={checkpointer.folder: checkpointer.damaged})
    position = position or {"step": int(state.step)}
    # This is not target_record if that checkpoint is damaged, or another job has saved a newer one.
    record = checkpointer.restored_record
    if number is not None:  # A later fit branches a new run from this checkpoint.
        lineage.origin = rewinding.RewindOrigin.from_record(checkpointer.folder.parent, record)
        position = lineage.origin.mark_position(position)
    live = LiveState(step, state, position)
    lineage.add(record)
    if overruled := [
        path.removeprefix("params/") for path in differing_paths if path in loaded_digests
    ]:
        notes.append(
            f"the run's frozen weights overrule the loaded ones in {abridged(overruled, 3)}"
        )
    return HeldTrainState(
        live,
        lineage,
        planner,
        {**loaded_digests, **saved_digests},
        PrivacyGuarantee.from_record(record),
    ), notes


def _with_leaves(state: TrainState, arrays: dict[str, jax.Array]) -> TrainState:
    """Replaces the leaves at these paths, with a copy for each worker where they have one."""

    def replace(path: Any, old: jax.Array) -> jax.Array:
        if (new := arrays.get(path_str(path))) is None:
            return old
        return jax.device_put(jnp.broadcast_to(new, old.shape), old.sharding)

    return jax.tree.map_with_path(replace, state) if arrays else state


def from_source(
    held: HeldState, planner: TaskPlanner, options: LoadOptions
) -> tuple[HeldWeights, list[str]]:
    """Loads weights for ``Trainer.load``; returns them at step 0, with messages to log."""
    task = planner.task
    loss = task.model_loss
    shapes = task.params, jax.eval_shape(loss.unwrap_state, task.model_state)
    loader = WeightLoader(options, loss.structure, shapes, planner.mesh, planner.weight_specs)
    check_stage_boundaries(task, loader.source.stage_layers, loader.source.description)

    def take_current_leaves(indices: list[int]) -> list[jax.Array]:
        """Returns the current leaves that the source does not replace, and offloads the rest."""
        if not indices or planner.mesh == held.planner.mesh:
            leaves = held.leaves(indices)
        else:  # The state belongs to a resumed run with another number of workers.
            leaves = select_leaves(planner, convert_weights(planner, held, held.weights()), indices)
        held.offload()
        return leaves

    params, state = loader.read(take_current_leaves)
    trained = {f"params/{path}" for path, _ in leaves_with_paths(task.trained)}
    digests = digest_inputs(frozen.select(params, loader.loaded_params - trained))
    weights = params, loss.initial_state(params, state)
    guarantee = inherit_guarantee(
        loader.source.is_privacy_void or (held.is_privacy_void and loader.keeps_some_params)
    )
    lines = list(loader.get_messages())
    if isinstance(held, HeldTrainState):
        lines.append(
            f"training starts again at step 0, not {held.step_number}, with a new optimizer state"
        )
    return HeldWeights(weights, planner, {**held.loaded_frozen, **digests}, guarantee), lines
