"""Hides the step builder's frames, so that an error in a user's loss has a short traceback."""

import functools
import traceback
from collections.abc import Callable
from pathlib import Path

from jdml._internals.debugging import hide_frames, remove_hidden_frames
from jdml.tracing.walk import is_user_file

_PACKAGE = Path(__file__).parents[2]
# The code between the call of a step and the user's functions. Models and methods stay visible.
_HIDDEN = (
    "compiler/costs",
    "compiler/drivers/forward.py",
    "compiler/drivers/loss.py",
    "compiler/planning",
    "compiler/task.py",
    "custom_step",
    "step",
    "sharding/constrain.py",
    "sharding/user_mesh",
    "tracing/call.py",
    "tracing/rule_results.py",
    "train/step",
    "train/task/user_mesh",
)


@functools.cache
def hide_own_frames() -> None:
    """Makes JAX treat the frames that trace a step like its own.

    ``jax.debug.breakpoint`` needs this: it captures the tracers of all visible frames, and jdml's
    differ from one trace of the step to the next.
    """
    for path in _HIDDEN:
        hide_frames(_PACKAGE / path)


def with_short_tracebacks[**Parameters, Result](
    function: Callable[Parameters, Result],
) -> Callable[Parameters, Result]:
    """Removes the hidden frames from errors in the user's code. Other errors keep them."""

    @functools.wraps(function)
    def call(*args: Parameters.args, **kwargs: Parameters.kwargs) -> Result:
        hide_own_frames()
        try:
            return function(*args, **kwargs)
        except Exception as error:
            frames = traceback.extract_tb(error.__traceback__)
            if any(is_user_file(frame.filename) for frame in frames):
                remove_hidden_frames(error)
            raise

    return call
