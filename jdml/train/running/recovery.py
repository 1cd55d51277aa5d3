"""Detects non-finite training states, and restores a checkpoint after a restart or a failure.

A state with a NaN or an infinite parameter is never saved, so that it cannot replace a good
checkpoint. To skip such steps instead, use ``make_step(..., skip_not_finite=True)``.
"""

from typing import Any, Literal

import jax
import jax.numpy as jnp
import numpy as np
from rich.console import Console

from jdml._checks import abridged
from jdml._typing import PyTree
from jdml.runtime.exit_on_failure import DIVERGED as DIVERGED
from jdml.runtime.messages import all_gather
from jdml.runtime.optimizing import SWITCH, is_optimizing
from jdml.sharding.multihost.arrays import is_whole_on_cpu
from jdml.sharding.paths import drop_paths, leaves_with_paths
from jdml.step.call.nans import FLOAT16_ADVICE
from jdml.step.layout.offload import HOST
from jdml.train.running.live_state import LiveState
from jdml.train.saving import residuals
from jdml.train.saving.checkpointer import Checkpointer
from jdml.train.saving.finite import has_invalid_values
from jdml.train.saving.inputs import AbstractStepCounter
from jdml.train.state import TrainState
from jdml.train.step.make import TrainStep

IfNotFinite = Literal["stop", "back"]

MAX_ROLLBACKS = 3
"""Maximum number of times that a run returns to the same checkpoint."""


class NotFiniteError(ArithmeticError):
    """The loss or a parameter is not finite, or the state holds a NaN; it was not saved.

    A script that does not catch it ends with the status ``DIVERGED``.
    """

    exit_status = DIVERGED


def check_params(name: str, number: int, state: TrainState) -> None:
    """Raises ``NotFiniteError`` if the state of the run ``name`` must not be saved."""
    if paths := find_non_finite_paths(state):
        named = abridged([repr(path) for path in paths], 3)
        what = "some parameters are not finite" if _is_param(paths[0]) else "the state holds a NaN"
        raise NotFiniteError(f"{name}: after step {number}, {what} ({named})")


def find_non_finite_paths(state: PyTree) -> list[str]:
    """Returns the paths of non-finite ``params``, and of other leaves that contain a NaN.

    Outside the parameters an infinity may be intended, for example as the initial value of a
    running minimum. All processes must call this function, and get the same result.
    """
    floats = {p: x for p, x in leaves_with_paths(state) if jnp.issubdtype(x.dtype, jnp.inexact)}
    # A program for thousands of leaves compiles for seconds, which a preempted job may not have.
    if jax.default_backend() == "cpu" and jax.process_count() == 1:
        return [path for path, x in floats.items() if _is_invalid_locally(path, x)]
    offloaded = {path: x for path, x in floats.items() if x.sharding.memory_kind == HOST}
    with jax.set_mesh(None):  # the caller's mesh may have other axis types
        is_bad = jax.device_get(_flag_invalid_arrays(drop_paths(floats, offloaded)))
    if offloaded:  # these are checked on the host, because they may not fit on the devices
        local_paths = [path for path, x in offloaded.items() if _is_invalid_locally(path, x)]
        is_bad |= {path: True for paths in all_gather(local_paths) for path in paths}
    return [path for path in floats if is_bad.get(path)]


def _is_invalid_locally(path: str, x: jax.Array) -> bool:
    """Checks this process's shards of a leaf on the host, skipping replicas."""
    if is_whole_on_cpu(x):
        shards = [x]
    else:
        shards = [shard.data for shard in x.addressable_shards if shard.replica_id == 0]
    return any(has_invalid_values(np.asarray(shard), _is_param(path)) for shard in shards)


@jax.jit
def _flag_invalid_arrays(arrays: dict[str, jax.Array]) -> dict[str, jax.Array]:
    return {
        p: jnp.any(~jnp.isfinite(x) if _is_param(p) else jnp.isnan(x)) for p, x in arrays.items()
    }


def _is_param(path: str) -> bool:
    return path.split("/")[0] == "params"


class Rollback:
    """The handler for a non-finite loss, which stops the run or restores its newest checkpoint."""

    def __init__(self, policy: str, checkpointer: Checkpointer | None, console: Console) -> None:
        if policy == "back" and checkpointer is None:
            raise ValueError('fit: if_not_finite="back" needs a checkpointer to go back to.')
        self._policy, self._checkpointer, self._console = policy, checkpointer, console
        self._num_rollbacks: dict[int, int] = {}  # by the step of the checkpoint

    def roll_back_or_raise(
        self, error: NotFiniteError, live: LiveState, is_stopping: bool, advice: str = ""
    ) -> None:
        """Restores the newest checkpoint without rewinding the data, so that new batches follow.

        Raises:
          NotFiniteError: the policy or a signal stops the run, there is no checkpoint, or it was
            restored too often. The message ends with ``advice``, or with the usual remedies for a
            NaN.
        """
        latest, hint = None, advice or _HINT
        if live.history is not None:
            hint = _FIND_NAN_HINT + hint
        if jax.default_backend() != "cpu" and is_optimizing():
            hint += f" To rule out jdml's XLA options and kernels, run again with {SWITCH}=0."
        if self._checkpointer is not None:
            self._checkpointer.wait()
            latest = self._checkpointer.latest_step()
        if self._checkpointer is None or latest is None:
            raise NotFiniteError(f"{error}; the run was stopped. {hint}") from None
        if self._policy == "stop" or is_stopping:
            raise NotFiniteError(
                f"{error}; the run was stopped. The newest checkpoint, of step {latest}, was saved "
                f"before. {hint}"
            ) from None
        self._num_rollbacks[latest] = self._num_rollbacks.get(latest, 0) + 1
        if self._num_rollbacks[latest] > MAX_ROLLBACKS:
            raise NotFiniteError(
                f"{error}, {MAX_ROLLBACKS + 1} times since the checkpoint of step {latest}. {hint}"
            ) from None
        message = f"{error}; returning to step {latest} and continuing with the next batches"
        self._console.print(message, markup=False)
        reload(self._checkpointer, live)


def reload(checkpointer: Checkpointer, live: LiveState, number: int | None = None) -> None:
    """Replaces the state with that of a checkpoint, by default the newest intact one."""
    current = live.read()
    shapes = jax.tree.map(
        lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=x.sharding), current
    )
    for array in jax.tree.leaves(current):  # frees memory for the checkpoint
        array.delete()
    # The checkpoint may have another number of workers. Redistribute their error-feedback residuals
    # by the same policy as in the first restore.
    residual = checkpointer.restored_with.get(number or checkpointer.latest_step() or 0, "mean")
    state = resume(checkpointer, shapes, live.step, residual, number)[0]
    live.replace(state, int(state.step))


_FIND_NAN_HINT = "trainer.find_nan() names the line that is to blame. "
_HINT = (
    "Lower the learning rate, clip the gradients or check the data; or skip such steps "
    "(skip_not_finite=True in Trainer or make_step), or continue with other batches "
    '(fit(..., if_not_finite="back")).'
)


def with_advice(error: NotFiniteError, advice: str, dtype: str = "--dtype") -> NotFiniteError:
    """Rewords the error for a command-line tool, whose dtype option is named ``dtype``."""
    text = str(error).replace(_FIND_NAN_HINT, "").replace(_HINT, advice)
    return NotFiniteError(text.replace(FLOAT16_ADVICE, f"{FLOAT16_ADVICE} The option is {dtype}."))


def resume(
    checkpointer: Checkpointer,
    abstract: TrainState,
    step: TrainStep,
    residual: residuals.ResidualPolicy = "mean",
    number: int | None = None,
) -> tuple[TrainState, Any, list[str]]:
    """Reads the checkpoint of step ``number``, or else the newest intact one.

    Returns:
      The state, the position in the data, and messages about changes to the training script.
    """
    notes: list[str] = []
    abstract = abstract._replace(step=AbstractStepCounter(abstract.step, step))
    state, position, _ = checkpointer.restore(abstract, number, residual, say=notes.append)
    return state, position, notes
