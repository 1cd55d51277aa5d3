"""A training state that changes in place, so that a loop and its owner see the same one."""

import contextlib
from collections.abc import Callable
from typing import Any

import jax

from jdml._typing import PyTree
from jdml.runtime.deferred_signals import deferring_signals
from jdml.runtime.exit_on_failure import DIVERGED
from jdml.runtime.messages import all_gather
from jdml.sharding.jit_arguments import is_deleted
from jdml.sharding.platforms import platform
from jdml.train.running.flat_state import FlatState
from jdml.train.running.history import StepHistory
from jdml.train.state import TrainState
from jdml.train.step.compiled import TrainStep
from jdml.train.step.layers.stacked import AnyState, get_unstacked_part
from jdml.train.step.loss.gradients import Metrics

StepCall = Callable[[Any, PyTree], tuple[AnyState | FlatState, Metrics]]


class LiveState:
    """The state after the last whole step.

    A step, and a conversion for a pipeline's stages, deletes the arrays that it takes. Their
    successors are stored before any signal is handled, so Ctrl-C never finds the state deleted.

    Attributes:
      step: The step that trains it.
      number: The number of steps behind it.
      position: Gives the position in the data, as a checkpoint stores it. Every process must call
        it.
      stop_signal: The signal that has stopped its last loop before the end, or 0.
      history: Its last steps, if its owner keeps them.
      seconds_waited: For a compilation before its next loop, which that loop shows.
    """

    def __init__(self, step: TrainStep, state: TrainState, position: Any = None) -> None:
        self.step = step
        self._state: AnyState | FlatState = state
        self.number = int(state.step)
        self.position: Callable[[], Any] = lambda: position
        self.stop_signal = 0
        self.history: StepHistory | None = None
        self.seconds_waited = 0.0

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
        """The array that counts the steps; a hook may have given a host's number."""
        held = self._state
        return held.leaves[0] if isinstance(held, FlatState) else get_unstacked_part(held).step

    @property
    def is_deleted(self) -> bool:
        """Whether a program has taken the arrays and has not returned others."""
        return any(map(is_deleted, self._leaves))

    @property
    def _is_donated(self) -> bool:
        """Like :attr:`is_deleted`, but looks at one array, for every step and every signal."""
        return is_deleted(self._step_counter)

    def is_ready(self) -> bool:
        """Whether the devices have finished the last call."""
        step = self._step_counter
        return not hasattr(step, "is_ready") or step.is_deleted() or step.is_ready()

    def read(self) -> TrainState:
        """The state with the model's own tree; the next step deletes these arrays."""
        return self._convert(self.step.unstacked)

    def for_step(self) -> AnyState:
        """The state in the form in which the step runs best."""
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
        """Takes a call of the step, and returns its metrics.

        Args:
          call: From the arrays and the batch to the new arrays and the metrics.
          batch: The global batch.
          move_data: Moves the position in the data behind it.
          waits: If False, the caller calls :meth:`wait_on_cpus` before any other program.
          may_copy: Whether the history may forget its steps for a new copy of this state.
          takes_flat: Whether ``call`` also takes a ``FlatState``, as it may have returned one.

        Raises:
          FloatingPointError: under ``jax.debug_nans``, the step would make a NaN, and is not taken.
        """
        number = self.number
        history = None if self._is_donated else self.history
        # JAX cannot repeat a step whose arguments are donated, and would blame a line of jdml.
        finds_nans = history is not None and jax.debug_nans.value
        with jax.debug_nans(False) if finds_nans else contextlib.nullcontext():
            if history is not None and finds_nans:
                self._check_step_for_nans(call, batch, history)
                history = None
            elif history is not None:
                history.before_step(self, lambda: self.arrays, number, may_copy)
            before = self._state if takes_flat else self.arrays
            # Compiling can take minutes, and may be interrupted: nothing is donated yet.
            with deferring_signals(unless=lambda: self._state is before and not self._is_donated):
                self._state, metrics = call(before, batch)
                self.number += self.step.steps_per_call
                advance_data()
            if waits:
                self.wait_on_cpus()
        if history is not None:
            history.after_step(number, batch, metrics)
        return metrics

    def _check_step_for_nans(self, call: StepCall, batch: PyTree, history: StepHistory) -> None:
        """Takes the step and undoes it; raises ``FloatingPointError`` if it makes a NaN."""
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
                if report := history.explain(self.step, state, batch):
                    error = FloatingPointError(f"in step {self.number + 1}, {report}")
                    error.exit_status = DIVERGED  # type: ignore[attr-defined]
                    raise error
        finally:
            with deferring_signals():
                self.arrays = history.copy.to_devices()

    def replace(self, state: TrainState, number: int) -> None:
        """Takes a state that a hook or a checkpoint has given."""
        self.arrays, self.number = state, number
        self.wait_on_cpus()

    def wait_on_cpus(self) -> None:
        """Waits for the last call, if several CPU devices compute it.

        Programs that run at once can take the threads that each other's collectives need, and
        processes may start their collectives in different orders.
        """
        if self.step.mesh.size > 1 and platform(self.step.mesh) == "cpu":
            jax.block_until_ready(self._leaves)
