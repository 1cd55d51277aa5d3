"""A training state that changes in place, so that a loop and its owner see the same one."""

from collections.abc import Callable
from typing import Any

import jax

from jdml.runtime.deferred_signals import deferring_signals
from jdml.sharding.jit_arguments import is_deleted
from jdml.sharding.platforms import platform
from jdml.train.compiled_step import TrainStep
from jdml.train.state import TrainState
from jdml.train.step_parts.gradients import Metrics
from jdml.train.step_parts.stacked import AnyState


class LiveState:
    """The state after the last whole step.

    A step, and a conversion for a pipeline's stages, deletes the arrays that it takes. Their
    successors are stored before any signal is handled, so Ctrl-C never finds the state deleted.

    Attributes:
      step: The step that trains it.
      arrays: The state in the form in which it was last used; see ``TrainStep.stacked``.
      number: The number of steps behind it.
      position: Gives the position in the data, as a checkpoint stores it. Every process must call
        it.
      stop_signal: The signal that has stopped its last loop before the end, or 0.
    """

    def __init__(self, step: TrainStep, state: TrainState, position: Any = None) -> None:
        self.step = step
        self.arrays: AnyState = state
        self.number = int(state.step)
        self.position: Callable[[], Any] = lambda: position
        self.stop_signal = 0

    @property
    def is_deleted(self) -> bool:
        """Whether a program has taken the arrays and has not returned others."""
        return any(map(is_deleted, jax.tree.leaves(self.arrays)))

    def read(self) -> TrainState:
        """The state with the model's own tree; the next step deletes these arrays."""
        return self._converted(self.step.unstacked)

    def for_step(self) -> AnyState:
        """The state in the form in which the step runs best."""
        return self._converted(self.step.stacked)

    def _converted(self, convert: Callable[[AnyState], AnyState]) -> Any:
        if self.step.stacking is not None:
            with deferring_signals():
                self.arrays = convert(self.arrays)
        return self.arrays

    def advance(
        self, call: Callable[[Any], tuple[AnyState, Metrics]], move_data: Callable[[], None]
    ) -> Metrics:
        """Takes a call of the step, and returns its metrics.

        Args:
          call: From the arrays to their successors and the metrics.
          move_data: Moves the position in the data behind the call's batch.
        """
        before = self.arrays
        # Tracing and compiling can take minutes, and may be interrupted: nothing is donated yet.
        with deferring_signals(unless=lambda: self.arrays is before and not self.is_deleted):
            self.arrays, metrics = call(before)
            self.number += self.step.steps_per_call
            move_data()
        self._wait_on_cpus()
        return metrics

    def replace(self, state: TrainState, number: int) -> None:
        """Takes a state that a hook or a checkpoint has given."""
        self.arrays, self.number = state, number
        self._wait_on_cpus()

    def _wait_on_cpus(self) -> None:
        # Programs that run at once can take the threads that each other's collectives need.
        if platform(self.step.mesh) == "cpu":
            jax.block_until_ready(self.arrays)
