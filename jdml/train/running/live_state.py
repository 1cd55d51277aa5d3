"""A mutable holder of the training state, shared by the training loop and its caller.

Each step donates the state's arrays, so any other reference to them becomes invalid. The loop and
the ``Trainer`` therefore both access the current state through one ``LiveState``. The state may be
stored flattened, or with its layers stacked for a pipeline, and is converted on demand.
"""

import contextlib
from collections.abc import Callable
from typing import Any

import jax

from jdml._typing import Metrics, PyTree
from jdml.runtime.deferred_signals import deferring_signals
from jdml.runtime.exit_on_failure import DIVERGED
from jdml.runtime.messages import all_gather
from jdml.sharding.multihost.arrays import is_deleted
from jdml.sharding.platforms import platform
from jdml.train.running.flat_state import FlatState
from jdml.train.running.history import StepHistory
from jdml.train.running.nan_search import StepSearch
from jdml.train.state import TrainState
from jdml.train.step.layers.stacked import AnyState, get_unstacked_part
from jdml.train.step.train_step import TrainStep

StepCall = Callable[[Any, PyTree], tuple[AnyState | FlatState, Metrics]]


class LiveState:
    """The training state after the last completed step.

    Running a step and stacking layers both delete their input arrays. Signals are deferred until
    the new arrays are stored, so Ctrl-C never leaves the state deleted.

    Attributes:
      step: The step function that updates the state.
      number: The number of completed steps.
      position: Returns the data position to store in a checkpoint. All processes must call it.
      stop_signal: The signal that interrupted the last training loop, or 0.
      history: The recent steps, if they are recorded for debugging NaNs.
      seconds_waited: Time spent waiting for compilation before the next loop, which reports it.
      evaluates_training_weights: Whether :meth:`model` ignores a schedule-free optimizer, because
        a moving average continues from the training weights.
    """

    def __init__(self, step: TrainStep, state: TrainState, position: Any = None) -> None:
        self.step = step
        self._state: AnyState | FlatState = state
        self.number = int(state.step)
        self.position: Callable[[], Any] = lambda: position
        self.stop_signal = 0
        self.history: StepHistory | None = None
        self.seconds_waited = 0.0
        self.evaluates_training_weights = False

    @property
    def arrays(self) -> AnyState:
        """The state in the form in which it was last used; see ``TrainStep.stacked``."""
        if isinstance(self._state, FlatState):
            self._state = self._state.tree()
        return self._state

    @arrays.setter
    def arrays(self, state: AnyState) -> None:
        self._state = state

    @property
    def _leaves(self) -> list[Any]:
        held = self._state
        return held.leaves if isinstance(held, FlatState) else jax.tree.leaves(held)

    @property
    def _step_counter(self) -> Any:
        """The step counter: an array, or a host number if a hook has set one."""
        held = self._state
        return held.leaves[0] if isinstance(held, FlatState) else get_unstacked_part(held).step

    @property
    def is_deleted(self) -> bool:
        """Whether the arrays were donated to a program that did not return new ones."""
        return any(map(is_deleted, self._leaves))

    @property
    def _is_donated(self) -> bool:
        """A fast :attr:`is_deleted` that checks one array, for use in every step and signal."""
        return is_deleted(self._step_counter)

    def is_ready(self) -> bool:
        """Returns whether the devices have finished the last call."""
        step = self._step_counter
        return not hasattr(step, "is_ready") or step.is_deleted() or step.is_ready()

    def read(self) -> TrainState:
        """Returns the state with layers unstacked, as in the model. The next step donates it."""
        return self._convert(self.step.unstacked)

    def model(self) -> tuple[PyTree, PyTree]:
        """Returns the trainable parameters and the model state to evaluate, without worker dims."""
        state = self.read()
        params, model_state = self.step.consensus(state)
        if not self.evaluates_training_weights:
            params = self.step.with_evaluation_weights(params, state)
        return params, model_state

    def for_step(self) -> AnyState:
        """Returns the state with layers stacked, if the step runs faster in that form."""
        return self._convert(self.step.stacked)

    def _convert(self, convert: Callable[[AnyState], AnyState]) -> Any:
        if self.step.stacking is not None:
            with deferring_signals():
                self.arrays = convert(self.arrays)
        return self.arrays

    def advance(
        self,
        call: StepCall,
        batch: PyTree,
        advance_data: Callable[[], None],
        *,
        waits: bool = True,
        may_copy: bool = True,
        takes_flat: bool = False,
    ) -> Metrics:
        """Calls the step once, stores the new state, and returns the metrics.

        Args:
          call: A function ``(state, batch) -> (new_state, metrics)``.
          batch: The global batch.
          advance_data: Moves the data position past this batch.
          waits: If False, the caller must call :meth:`wait_on_cpus` before running another program.
          may_copy: Whether ``history`` may discard its steps and restart from a copy of this state.
          takes_flat: Whether ``call`` also accepts a ``FlatState``.

        Raises:
          FloatingPointError: ``jax.debug_nans`` is on and the step produces a NaN. The state is
            left unchanged.
        """
        number = self.number
        history = None if self._is_donated else self.history
        # JAX's NaN check cannot rerun a step with donated arguments, and would point to a line
        # inside jdml, so it is replaced by _check_step_for_nans.
        checks_nans = history is not None and jax.debug_nans.value
        with jax.debug_nans(False) if checks_nans else contextlib.nullcontext():
            if history is not None and checks_nans:
                self._check_step_for_nans(call, batch, history)
                history = None
            elif history is not None:
                history.before_step(self, lambda: self.arrays, number, may_copy)
            old_state = self._state if takes_flat else self.arrays
            # Compiling can take minutes, and may be interrupted: nothing is donated yet.
            with deferring_signals(
                unless=lambda: self._state is old_state and not self._is_donated
            ):
                self._state, metrics = call(old_state, batch)
                self.number += self.step.steps_per_call
                advance_data()
            if waits:
                self.wait_on_cpus(is_from_one_program=True)
        if history is not None:
            history.after_step(number, batch, metrics)
        return metrics

    def _check_step_for_nans(self, call: StepCall, batch: PyTree, history: StepHistory) -> None:
        """Runs the step and undoes it. Raises ``FloatingPointError`` if it produces a NaN."""
        history.reset(self, self.arrays, self.number, copy_state=True)
        assert history.copy is not None
        try:
            self._state, metrics = call(self.arrays, batch)
            jax.block_until_ready((self._leaves, metrics))
            history.after_step(self.number, batch, metrics)
            if any(
                all_gather(history.steps[-1].has_failed_locally(), "whether a step has made a NaN")
            ):
                state = self.step.unstacked(history.copy.to_devices())
                if report := StepSearch(self.step)(state, batch):
                    error = FloatingPointError(f"in step {self.number + 1}, {report}")
                    error.exit_status = DIVERGED  # type: ignore[attr-defined]
                    raise error
        finally:
            with deferring_signals():
                self.arrays = history.copy.to_devices()

    def replace(self, state: TrainState, number: int) -> None:
        """Replaces the state with one from a hook or a checkpoint."""
        self.arrays, self.number = state, number
        self.wait_on_cpus()

    def wait_on_cpus(self, is_from_one_program: bool = False) -> None:
        """Blocks until the last call finishes, if it runs on several CPU devices.

        Concurrent programs could deadlock: one can occupy the threads that another's collectives
        need, and processes may start their collectives in different orders.
        """
        if self.step.mesh.size > 1 and platform(self.step.mesh) == "cpu":
            # The results of one program, such as a flat state, all become ready together.
            is_from_one_program |= isinstance(self._state, FlatState)
            jax.block_until_ready(self._step_counter if is_from_one_program else self._leaves)
