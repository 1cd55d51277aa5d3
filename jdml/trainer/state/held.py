"""What a ``Trainer`` holds: its first weights until training begins, and then a training state.

Both can leave the devices while their replacement is made, and come back when they are next used.
So the devices never hold two states, and a replacement that fails has lost nothing.
"""

import functools
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp

from jdml._typing import PyTree
from jdml.runtime.garbage import collecting_rarely
from jdml.sharding.host_copy import HostCopy, offload_to_host, restore_to_devices
from jdml.sharding.paths import leaves_with_paths, path_str
from jdml.sharding.platforms import fast_compile_options
from jdml.train.privacy.guarantee import PrivacyGuarantee
from jdml.train.running.history import StepHistory
from jdml.train.running.live_state import LiveState
from jdml.train.running.positions import advance_position
from jdml.train.saving.record import Json
from jdml.train.step.compiled import TrainStep
from jdml.train.step.loss.gradients import Metrics
from jdml.train.step.offload import HOST
from jdml.trainer.fit.worker_means import WorkerMeans
from jdml.trainer.planning.planner import StepPlanner
from jdml.trainer.state.lineage import CheckpointLineage
from jdml.trainer.state.overflow import SkippedStepMonitor
from jdml.trainer.task.loss import Weights
from jdml.trainer.task.task import Task
from jdml.trainer.weights.initial import InitialWeights
from jdml.trainer.weights.loading.frozen import Digests


class HeldWeights:
    """The first weights, which are placed when a method needs them; or those of ``load``.

    Attributes:
      loaded_frozen: The frozen weights that do not come from the Trainer's first argument.
      guarantee: What is left of the privacy of the run that has made the weights.
      number: The steps behind the weights, which only ``fit(donate=True)`` leaves without a state.
    """

    is_donated = False
    """Whether the trained arrays are deleted when they leave the devices."""

    def __init__(
        self,
        weights: InitialWeights | Weights,
        planner: StepPlanner,
        loaded_frozen: Digests | None = None,
        guarantee: PrivacyGuarantee | None = None,
        step_number: int = 0,
    ) -> None:
        self._initial = weights if isinstance(weights, InitialWeights) else None
        self._placed = None if isinstance(weights, InitialWeights) else weights
        self.planner, self.loaded_frozen = planner, loaded_frozen or {}
        self.guarantee, self.step_number = guarantee or PrivacyGuarantee(), step_number

    @property
    def arrays(self) -> PyTree:
        """What this has on the devices."""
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
        """All parameters and the model's state, on the mesh."""
        if self._placed is None:
            assert self._initial is not None
            built = self.planner.current
            # Checkpoints lack the frozen weights, so every reader must create the very same bits.
            options = (
                fast_compile_options(built.mesh) if built.task.options.frozen is None else None
            )
            with collecting_rarely():
                params, state = self._initial.place(built.mesh, built.plan.specs.value, options)
            self._placed = params, self.planner.task.model_loss.initial_state(params, state)
            # A model that was given in JAX's arrays would also stay whole on one device.
            if self._initial.on_devices:
                self._initial.release()
                self._initial = None
        self._placed = placed = restore_to_devices(self._placed)
        return placed

    def leaves(self, indices: Sequence[int]) -> list[jax.Array]:
        """Some leaves of the model's ``(parameters, state)``; the others need not be created."""
        if self._initial is None:
            return _select_leaves(self, indices)
        built = self.planner.current
        return self._initial.place_leaves(built.mesh, built.plan.specs.value, indices)

    def digests(self) -> Json:
        """What identifies the weights without creating them, if anything does."""
        return {} if self._initial is None else self._initial.digests()

    def shard_user_arrays(self) -> None:
        """Shards a model that was given in JAX's arrays; these are then the user's alone."""
        if self._initial and self._initial.on_devices:
            self.weights()

    def offload(self) -> None:
        """Forgets weights that can be placed again, and moves others to the host."""
        if self._initial is None and self._placed is not None:
            leave = _delete_array if self.is_donated else offload_to_host
            self._placed = map_unfrozen(leave, self._placed, self.planner.task)
        else:
            self._placed = None


class HeldTrainState:
    """A training state, where it comes from, and the planner of its step.

    Attributes:
      guarantee: What is left of its privacy, also after the steps that this task adds.
      own_steps: Follows the steps of the user's own loop.
    """

    def __init__(
        self,
        live: LiveState,
        lineage: CheckpointLineage,
        planner: StepPlanner,
        loaded_frozen: Digests,
        guarantee: PrivacyGuarantee,
    ) -> None:
        self._live, self.lineage, self.planner = live, lineage, planner
        self.loaded_frozen = loaded_frozen
        self.guarantee = guarantee.continue_from(live.number, planner.task.options.privacy)
        self.skip_monitor = SkippedStepMonitor(live.step)
        self._is_on_host = False
        self._is_shared = False

    @property
    def step_number(self) -> int:
        """The number of steps behind it."""
        return self._live.number

    @property
    def arrays(self) -> PyTree:
        """What this has on the devices."""
        return self._live.arrays, self._live.step.frozen

    @property
    def model_metadata(self) -> Json:
        """What a reader of its checkpoints needs besides their arrays."""
        task = self.planner.task
        about = {
            "ema": task.average and float(task.average.decay),
            "adapters": task.model_loss.structure.adapters,
            "plan": self.planner.record,
            "stage_layers": task.stage_layers,
            "layout": {"mesh": dict(self.step.mesh.shape), "processes": jax.process_count()},
        }
        given = {name: x for name, x in about.items() if x}
        return given | self.guarantee.to_record(task.options.privacy)

    @property
    def step(self) -> TrainStep:
        """The step that trains it, which holds its frozen weights."""
        return self._live.step

    @property
    def is_privacy_void(self) -> bool:
        """Whether the weights have lost the guarantee of a private run."""
        return self.guarantee.is_void(self.step_number)

    @property
    def is_lost(self) -> bool:
        """Whether a program has failed after it had taken the arrays."""
        return self._live.is_deleted

    def live(self) -> LiveState:
        """The state on the devices."""
        if self._is_on_host:
            self._live.arrays, self._is_on_host = restore_to_devices(self._live.arrays), False
        return self._live

    def check_not_lost(self) -> None:
        """Raises ``RuntimeError`` if the state is lost."""
        if self.is_lost:
            raise RuntimeError(
                f"Trainer: a program failed on the devices after step {self.step_number}, and had "
                "already reused the memory of the weights. Go back to a checkpoint with restore()."
            )

    def weights(self) -> Weights:
        """All parameters and the model's state; the next step deletes the trained ones."""
        self.check_not_lost()
        live = self.live()
        params, model_state = live.step.consensus(live.read())
        return live.step.with_frozen(params), model_state

    def leaves(self, indices: Sequence[int]) -> list[jax.Array]:
        """Some leaves of the model's ``(parameters, state)``."""
        return _select_leaves(self, indices)

    def share_weights(self, weights: Weights | None = None) -> Weights:
        """Like :meth:`weights`, but they last: the state copies them when training goes on.

        A caller that has them already passes them, because the workers' mean crosses the network.
        """
        self._is_shared = True
        return weights or self.weights()

    def for_training(self, history: StepHistory | None) -> LiveState:
        """The state, with arrays that a step may delete; ``history`` gets its steps."""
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
        """A step on a batch of the user's own loop; returns the metrics of all workers."""
        live = self.for_training(history)

        def move_data() -> None:
            live.position = _PositionAfterSteps(live.position)

        live.for_step()
        with live.step.placer.allow_waiting():  # for the means of the metrics
            placed = live.step.place(batch)
        metrics = live.advance(live.step.on_global_batch, placed, move_data)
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
            self._live.arrays, self._is_on_host = offload_to_host(self._live.arrays), True


def _delete_array(x: Any) -> Any:
    if isinstance(x, jax.Array):
        x.delete()
    return x


def _select_leaves(held: HeldWeights | HeldTrainState, indices: Sequence[int]) -> list[jax.Array]:
    if not indices:
        return []
    params, model_state = held.weights()
    leaves = jax.tree.leaves((params, held.planner.task.model_loss.unwrap_state(model_state)))
    return [leaves[number] for number in indices]


class _PositionAfterSteps:
    """Gives the position of ``before``, one step of the user's own loop later."""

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


def copy_with_sharding(x: jax.Array) -> jax.Array:
    """A copy with the very same sharding, so that the step is not compiled again."""
    if x.sharding.memory_kind == HOST:  # on CPUs, JAX cannot copy what a step has offloaded
        return HostCopy(x).to_array()
    return jax.device_put(jnp.copy(x), x.sharding)
