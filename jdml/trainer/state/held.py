"""The two kinds of state that a ``Trainer`` can hold.

Before training starts, it holds only weights (``HeldWeights``). Afterwards it holds a full training
state, including the optimizer state (``HeldTrainState``). ``TrainerState`` switches between them.

Both can be offloaded to the host while a replacement is built, and return to the devices on their
next use. The devices therefore never hold two states, and a failed replacement loses nothing.

Both kinds refer to their planner. If the task has workers, each may have its own weights.
"""

import functools
from collections.abc import Callable, Sequence
from typing import Any

import jax

from jdml._typing import Metrics, PyTree
from jdml.runtime.warn import warn_once_per_job
from jdml.runtime.warning_categories import ResultWarning
from jdml.sharding.mesh import WORKERS
from jdml.sharding.paths import leaves_with_paths, path_str
from jdml.sharding.trees.host_copy import offload_to_host, restore_to_devices
from jdml.step.layout.offload import copy_with_sharding
from jdml.train.privacy.guarantee import PrivacyGuarantee
from jdml.train.running.history import StepHistory
from jdml.train.running.live_state import LiveState
from jdml.train.running.positions import advance_position
from jdml.train.saving.record import Json
from jdml.train.step.train_step import TrainStep
from jdml.train.task.model_state import Weights
from jdml.train.task.planner import TaskPlanner
from jdml.train.task.task import Task
from jdml.trainer.fit.worker_means import WorkerMeans
from jdml.trainer.state.lineage import CheckpointLineage
from jdml.trainer.state.objectives import describe_objective
from jdml.trainer.state.overflow import SkippedStepMonitor
from jdml.weights.initial import InitialWeights
from jdml.weights.loading.frozen import Digests

_AVERAGE_WITH_SCHEDULE_FREE = (
    "Trainer: ema= averages the training weights of the schedule-free optimizer. Evaluations and "
    "exports use that average instead of its evaluation weights, which best= and donate= do not "
    "keep. The optimizer averages by itself, so leave out ema=."
)


class HeldWeights:
    """Weights without an optimizer state: initial weights, created lazily, or loaded ones.

    Attributes:
      loaded_frozen: The digests of frozen weights that were loaded, instead of coming from the
        Trainer's ``model`` argument.
      guarantee: The differential privacy guarantee of the run that produced the weights.
      step_number: The number of steps trained. It is nonzero only after ``fit(donate=True)``.
    """

    is_donated = False
    """Whether :meth:`offload` deletes the trained arrays instead of copying them to the host."""

    def __init__(
        self,
        weights: InitialWeights | Weights,
        planner: TaskPlanner,
        loaded_frozen: Digests | None = None,
        guarantee: PrivacyGuarantee | None = None,
        step_number: int = 0,
    ) -> None:
        # Creates the weights on demand. None if they cannot be recreated, because they were passed
        # in directly or the user's device arrays have been released.
        self._initial = weights if isinstance(weights, InitialWeights) else None
        # The weights on the mesh; None until they are created. offload() resets this to None if
        # _initial can recreate them, and otherwise leaves host copies (or deleted arrays) in it.
        self._placed = None if isinstance(weights, InitialWeights) else weights
        self.planner, self.loaded_frozen = planner, loaded_frozen or {}
        self.guarantee, self.step_number = guarantee or PrivacyGuarantee(), step_number

    @property
    def arrays(self) -> PyTree:
        """The arrays that this object holds on the devices."""
        return self._placed, self._initial and self._initial.on_devices

    @property
    def is_privacy_void(self) -> bool:
        """Whether the weights have lost the guarantee of a private run."""
        return self.guarantee.is_void(self.step_number)

    @property
    def is_placed(self) -> bool:
        """Whether the weights have been created, or put on the mesh."""
        return self._placed is not None

    def weights(self) -> Weights:
        """Returns ``(params, model_state)`` on the mesh, creating them on first use."""
        if self._placed is None:
            assert self._initial is not None
            params, state = self.planner.create_weights(self._initial.place)
            self._placed = params, self.planner.task.model_loss.initial_state(params, state)
            # Release a model that was passed as JAX arrays, or its unsharded copy would stay on one
            # device.
            if self._initial.on_devices:
                self._initial.release()
                self._initial = None
        self._placed = placed = restore_to_devices(self._placed)
        return placed

    def leaves(self, indices: Sequence[int]) -> list[jax.Array]:
        """Returns some leaves of the model's ``(params, state)``, without creating the others."""
        if self._initial is None:
            return _select_leaves(self, indices)
        return self._initial.place_leaves(self.planner.mesh, self.planner.weight_specs, indices)

    def digests(self) -> Json:
        """Returns digests that identify the initial weights without creating them, if available."""
        return {} if self._initial is None else self._initial.digests()

    def shard_user_arrays(self) -> None:
        """Shards a model that was passed as JAX arrays, and drops the references to them."""
        if self._initial and self._initial.on_devices:
            self.planner.settle_mesh(self.arrays)
            self.weights()

    def offload(self) -> None:
        """Frees device memory: drops weights that can be recreated, and offloads the others."""
        if self._initial is None and self._placed is not None:
            release = _delete_array if self.is_donated else offload_to_host
            self._placed = map_unfrozen(release, self._placed, self.planner.task)
        else:
            self._placed = None


class HeldTrainState:
    """A full training state, with the planner of its step.

    Attributes:
      lineage: The checkpoints that the state was restored from or saved to.
      guarantee: The differential privacy guarantee, allowing for the steps that this task adds.
      skip_monitor: Tracks skipped steps in a custom training loop.
    """

    def __init__(
        self,
        live: LiveState,
        lineage: CheckpointLineage,
        planner: TaskPlanner,
        loaded_frozen: Digests,
        guarantee: PrivacyGuarantee,
    ) -> None:
        self._live, self.lineage, self.planner = live, lineage, planner
        self.loaded_frozen = loaded_frozen
        self.guarantee = guarantee.continue_from(live.number, planner.task.options.privacy)
        self.skip_monitor = SkippedStepMonitor(live.step)
        if planner.task.average is not None and live.step.schedule_free.paths:
            live.evaluates_training_weights = True
            warn_once_per_job(_AVERAGE_WITH_SCHEDULE_FREE, ResultWarning)
        self._is_on_host = False  # True from offload() until the next live()
        # True from share_weights() until for_training() copies the weights that the caller holds.
        self._is_shared = False

    @property
    def step_number(self) -> int:
        """The number of completed steps."""
        return self._live.number

    @property
    def arrays(self) -> PyTree:
        """The arrays that this object holds on the devices."""
        return self._live.arrays, self._live.step.frozen

    @functools.cached_property
    def objective(self) -> Json:
        """Identifies the loss and the optimizer that train this state."""
        return describe_objective(self.planner.task, self.step.mesh.shape.get(WORKERS, 1))

    @property
    def model_metadata(self) -> Json:
        """The metadata that a checkpoint's readers need in addition to its arrays."""
        task = self.planner.task
        earlier = [x for x in self.lineage.objectives if x != self.objective]
        metadata = {
            "objectives": [*earlier, self.objective],
            "ema": task.average and float(task.average.decay),
            "adapters": task.model_loss.structure.adapters,
            "plan": self.planner.record,
            "stage_layers": task.stage_layers,
            "layout": {"mesh": dict(self.step.mesh.shape), "processes": jax.process_count()},
        }
        non_empty = {name: x for name, x in metadata.items() if x}
        return non_empty | self.guarantee.to_record(task.options.privacy)

    @property
    def step(self) -> TrainStep:
        """The training step, which also holds the frozen weights."""
        return self._live.step

    @property
    def is_privacy_void(self) -> bool:
        """Whether the weights have lost the guarantee of a private run."""
        return self.guarantee.is_void(self.step_number)

    @property
    def has_converted_model(self) -> bool:
        """Whether ``Trainer.model`` has the evaluation weights of a schedule-free optimizer."""
        # With ema=, evaluations use the average, but the model is still converted.
        has_average = self.planner.task.average is not None
        is_converted = has_average or not self._live.evaluates_training_weights
        return is_converted and bool(self.step.schedule_free.paths)

    @property
    def is_lost(self) -> bool:
        """Whether the arrays were donated to a program that then failed."""
        return self._live.is_deleted

    def live(self) -> LiveState:
        """Returns the state, after moving it back to the devices if it was offloaded."""
        if self._is_on_host:
            self._live.arrays = restore_to_devices(self._live.arrays)
            self._is_on_host = False
        return self._live

    def check_not_lost(self) -> None:
        """Raises ``RuntimeError`` if the state is lost."""
        if self.is_lost:
            raise RuntimeError(
                f"Trainer: a program failed on the devices after step {self.step_number}, and had "
                "already reused the memory of the weights. Go back to a checkpoint with restore()."
            )

    def weights(self) -> Weights:
        """Returns ``(params, model_state)`` to evaluate. The next step donates trained arrays."""
        self.check_not_lost()
        params, model_state = self.live().model()
        return self.step.with_frozen(params), model_state

    def training_weights(self) -> Weights:
        """Like :meth:`weights`, but those at which a schedule-free optimizer takes gradients."""
        self.check_not_lost()
        # `consensus` merges the workers' copies, if any, into one model.
        params, model_state = self.step.consensus(self.live().read())
        return self.step.with_frozen(params), model_state

    def leaves(self, indices: Sequence[int]) -> list[jax.Array]:
        """Returns the leaves of the model's ``(params, state)`` at these indices."""
        return _select_leaves(self, indices)

    def share_weights(self, weights: Weights | None = None) -> Weights:
        """Returns weights that stay valid, because the state copies them before the next step.

        Pass ``weights`` if they are available, to avoid averaging over the workers again.
        """
        self._is_shared = True
        return weights or self.weights()

    def for_training(self, history: StepHistory | None) -> LiveState:
        """Returns the state with arrays that are safe to donate; ``history`` records its steps."""
        live = self.live()
        live.history = history
        if self._is_shared:
            state = live.read()
            params, model_state = jax.tree.map(
                copy_with_sharding, (state.params, state.model_state)
            )
            live.replace(state._replace(params=params, model_state=model_state), live.number)
            self._is_shared = False
        return live

    def take_step(self, batch: PyTree, history: StepHistory | None) -> Metrics:
        """Takes a step for ``Trainer.step``, and returns the metrics averaged over all workers."""
        live = self.for_training(history)

        def advance_data() -> None:
            live.position = _PositionAfterSteps(live.position)

        live.for_step()  # Stacks the state's layers, if the step runs faster that way.
        with live.step.placer.allow_waiting():  # Averaging the metrics synchronizes the workers.
            placed = live.step.place(batch)
        metrics = live.advance(live.step.on_global_batch, placed, advance_data)
        # With local steps, the step does not communicate its metrics, and returns each worker's.
        if self.planner.task.has_auto_local_steps:
            metrics = self._means.metrics(metrics)
        elif live.step.local_steps:
            metrics = live.step.mean_metrics([metrics])[0]
        self.skip_monitor.add(live.number, metrics)
        return metrics

    @functools.cached_property
    def _means(self) -> WorkerMeans:
        return WorkerMeans(self.step)

    def offload(self) -> None:
        """Moves the state to the host; frozen weights are not part of it."""
        if not self.is_lost:
            self._live.arrays = offload_to_host(self._live.arrays)
            self._is_on_host = True


def _delete_array(x: Any) -> Any:
    if isinstance(x, jax.Array):
        x.delete()
    return x


def _select_leaves(held: HeldWeights | HeldTrainState, indices: Sequence[int]) -> list[jax.Array]:
    if not indices:
        return []
    return select_leaves(held.planner, held.weights(), indices)


def select_leaves(
    planner: TaskPlanner, weights: Weights, indices: Sequence[int]
) -> list[jax.Array]:
    """Returns the leaves of the model's ``(params, state)`` at these indices."""
    params, model_state = weights
    leaves = jax.tree.leaves((params, planner.task.model_loss.unwrap_state(model_state)))
    return [leaves[index] for index in indices]


class _PositionAfterSteps:
    """A callable that lazily returns the data position one step after ``before()``.

    Nested instances collapse into a step count, so that a long loop builds no chain of calls.
    """

    def __init__(self, before: Callable[[], Any]) -> None:
        self.first: Callable[[], Any] = before
        self.num_steps: int = 1
        if isinstance(before, _PositionAfterSteps):
            self.first, self.num_steps = before.first, before.num_steps + 1

    def __call__(self) -> Any:
        return advance_position(self.first(), self.num_steps)


def map_unfrozen(function: Callable[[Any], Any], weights: Weights, task: Task) -> Weights:
    """Applies a function to the trained parameters and to the model's state."""
    trained = {path for path, _ in leaves_with_paths(task.trained)}
    params, model_state = weights
    params = jax.tree.map_with_path(
        lambda path, x: function(x) if path_str(path) in trained else x, params
    )
    return params, jax.tree.map(function, model_state)
