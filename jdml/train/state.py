"""The training state of ``make_step`` and the Trainer."""

from typing import Any, NamedTuple

from jdml._typing import PyTree


class TrainState(NamedTuple):
    """The complete state of a run, as a pytree of arrays.

    Attributes:
      step: int32 ``[]``, number of steps taken.
      params: The trained parameters; a leaf that differs between workers has a leading worker dim.
      opt_state: The Optax state (such as moments and residuals), also with worker dims.
      model_state: Model state that is updated without gradients (batch statistics); ``()`` if none.
      key: Typed PRNG key ``[]`` from which each step's keys are derived.
    """

    step: Any
    params: PyTree
    opt_state: PyTree
    model_state: PyTree
    key: Any
