"""A training state that changes in place, so that a loop and its owner see the same one."""

from collections.abc import Callable
from typing import Any

import jax

from jdml.runtime.deferred_signals import deferring_signals
from jdml.runtime.exit_on_failure import DIVERGED
from jdml.runtime.messages import all_gather
from jdml.sharding.jit_arguments import is_deleted
from jdml.sharding.platforms import platform
from jdml.train.running.history import History
from jdml.train.state import TrainState
from jdml.train.step.compiled import TrainStep
from jdml.train.step.layers.stacked import AnyState, outside_stacks
from jdml.train.step.loss.gradients import Metrics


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

    @property
    def _is_donated(self) -> bool:
        """Like :attr:`is_deleted`, but looks at one array, for every step and every signal."""
        return is_deleted(outside_stacks(self.arrays).step)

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

        Raises:
          FloatingPointError: under ``jax.debug_nans``, the step would make a NaN, and is not taken.
        """
        if (history := self.step.history) is None or self._is_donated:
            return self._advance(call, move_data)
        if jax.debug_nans.value:
            # JAX cannot repeat a step whose arguments are donated, and would blame a line of jdml.
            with jax.debug_nans(False):
                self._try_out(call, history)
                return self._advance(call, move_data)
        number = self.number
        history.before_step(self, self.arrays, number)
        metrics = self._advance(call, move_data)
        history.after_step(number, metrics)
        return metrics

    def _try_out(self, call: Callable[[Any], tuple[AnyState, Metrics]], history: History) -> None:
        """Takes the step and undoes it; raises ``FloatingPointError`` if it makes a NaN."""
        history.begin(self, self.arrays, self.number, copies=True)
        assert history.copy is not None
        try:
            history.after_step(self.number, jax.block_until_ready(call(self.arrays))[1])
            tried = history.steps[-1]
            if any(all_gather(tried.has_failed_here(), "whether a step has made a NaN")):
                report = history.explain(self.step.unstacked(history.copy.placed()), tried.batch)
                if report:
                    error = FloatingPointError(f"in step {self.number + 1}, {report}")
                    error.exit_status = DIVERGED  # type: ignore[attr-defined]
                    raise error
        finally:
            with deferring_signals():
                self.arrays = history.copy.placed()

    def _advance(
        self, call: Callable[[Any], tuple[AnyState, Metrics]], move_data: Callable[[], None]
    ) -> Metrics:
        before = self.arrays
        # Tracing and compiling can take minutes, and may be interrupted: nothing is donated yet.
        with deferring_signals(unless=lambda: self.arrays is before and not self._is_donated):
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
        if self.step.mesh.size > 1 and platform(self.step.mesh) == "cpu":
            jax.block_until_ready(self.arrays)
