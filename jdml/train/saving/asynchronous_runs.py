"""Saves and resumes runs with asynchronous workers and a parameter server.

The state of the server and of all workers, including clocks, residuals of error feedback and states
of tasks, becomes one checkpoint of a :class:`Checkpointer`, which is written atomically in the
background and verified when it is read.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

import jax.numpy as jnp
import numpy as np

from jdml.train.saving.checkpointer import Checkpointer
from jdml.train.saving.pack import pack, unpack

if TYPE_CHECKING:  # importing this at run time would take a quarter of jdml.train's import time
    from jdml.communicate.pace.sharded import AnyServer
    from jdml.communicate.pace.workers.base import Worker

_ARRAYS = "pace"


def save_run(
    checkpointer: Checkpointer, server: AnyServer, workers: Sequence[Worker], *, wait: bool = False
) -> int:
    """Saves a run between two calls of ``simulate`` or ``run_threads``.

    Returns the step number of the checkpoint, which is the version of the server's parameters.

    The checkpoint contains:

    - for the server: parameters, version, clocks, members, pending updates and the state of its
      update rule;
    - for each worker: counters (which determine its samples), the optimizer's state, the
      parameters, updates that it has not sent yet, and the residual of error feedback;
    - the virtual time.

    Args:
      checkpointer: A checkpointer that is used for this run only.
      server: The server. Its version must have increased since the last save.
      workers: The workers of the run.
      wait: Whether to return only when the checkpoint is on disk.

    Raises:
      ValueError: nothing has changed since the last save, or a task's state is not made of arrays.
      OSError: see ``Checkpointer.save``.
    """
    from jdml.communicate.pace.run_state import whole_state

    outline, data = pack(whole_state(server, workers))
    version = server.version
    checkpointer.save(version, {_ARRAYS: jnp.asarray(data)}, outline, wait=wait)
    return version


def load_run(
    checkpointer: Checkpointer,
    server: AnyServer,
    workers: Sequence[Worker],
    step: int | None = None,
) -> int:
    """Restores a run from a checkpoint, and returns the version at which it was saved.

    With the same workers, the restored state is bit for bit the saved one. In synchronous runs
    without a simulated network the run then continues exactly as if it had not been interrupted. In
    other runs, computations and messages that were in progress are lost: a worker that was
    computing with an older version of the parameters starts again with the newest.
    :func:`load_whole_state` describes what happens with other workers.

    Args:
      checkpointer: The checkpointer of the run.
      server: A new server with the same model and update rule.
      workers: New workers of the same kind.
      step: The version to restore; by default the newest intact one.

    Raises:
      ValueError: the checkpoint has another model, update rule or kind of worker.
      OSError: there is no such checkpoint, or none is intact.
    """
    from jdml.communicate.pace.run_state import load_whole_state

    restored = checkpointer.restore(None, step)
    if set(restored.state) != {_ARRAYS}:
        raise ValueError(
            f"{checkpointer.folder} contains checkpoints of another type, with leaves "
            f"{sorted(restored.state)[:8]}; expected checkpoints of save_run."
        )
    state = unpack(restored.data, np.asarray(restored.state[_ARRAYS]))
    load_whole_state(server, workers, state)
    return restored.step
