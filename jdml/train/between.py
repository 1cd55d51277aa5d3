"""The interface of a function that ``fit`` calls between steps, and that may change the run."""

from collections.abc import Callable, Mapping
from types import MappingProxyType
from typing import Any, NamedTuple

from jdml.train.state import TrainState


class Turn(NamedTuple):
    """How a run continues; the same in all processes, except for ``row``.

    Attributes:
      state: The state, with the shapes and shardings that it had before.
      step: The number of steps that the run has behind it, equal to ``state.step``. It may jump, in
        multiples of the steps per call. The run is finished when it reaches ``num_steps``.
      row: Additional entries for the last step's row of the log.
      bytes_sent: Bytes that were sent outside the compiled step since the last call.
      stop: Whether the run is saved and ends unfinished, as after Ctrl-C.
    """

    state: TrainState
    step: int
    row: Mapping[str, Any] = MappingProxyType({})
    bytes_sent: int = 0
    stop: bool = False


Between = Callable[[TrainState, int, Mapping[str, Any] | None, Callable[[], int]], Turn]
"""``(state, step, metrics, stopping) -> Turn``, called by every process after each call of a step.

``metrics`` are those of the call, as the step returns them; the devices may still be computing
them. They are None when the state is not the result of a step: before the first batch is drawn, and
after a return to a checkpoint. Only ``state`` and ``step`` of that turn are used, and ``step`` must
leave a call to do.

A function that waits should return when ``stopping()`` gives the number of a signal. All processes
must call it equally often.
"""
