"""The complete state of an asynchronous run, for checkpoints: server, clock and workers.

It can be saved between two runs, when no worker is running and no message is being sent.
"""

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from jdml.communicate.pace.payload import Leaves
from jdml.communicate.pace.sharded import AnyServer
from jdml.communicate.pace.virtual.clock import VirtualClock, VirtualSeconds
from jdml.communicate.pace.workers.base import Worker


def whole_state(server: AnyServer, workers: Sequence[Worker]) -> dict[str, Any]:
    """The state of server and workers as plain data, for :func:`load_whole_state`."""
    now = server.now
    return {
        "server": server.snapshot(),
        "virtual_seconds": float(now.virtual_seconds) if isinstance(now, VirtualClock) else None,
        "workers": {worker.number: worker.state() for worker in workers},
    }


def load_whole_state(
    server: AnyServer, workers: Sequence[Worker], state: Mapping[str, Any]
) -> None:
    """Restores server and workers from a result of :func:`whole_state`.

    With the same workers, the run continues bit for bit. If the workers differ, they are matched by
    their numbers:

    - A worker that is in the saved state continues from its own state and clock.
    - A new worker starts without state, at the smallest clock of the others.
    - A worker that does not exist any more is evicted. Its pushes are kept; updates that it had not
      pushed are lost.
    - Residuals of error feedback are redistributed. With both sets of workers sorted by number, the
      j-th of M new workers gets the sum of the residuals of all k-th old workers with
      ``k mod M = j``.

    Args:
      server: A server with the same parameters and rule; its number of workers may differ.
      workers: The workers of the next run.
      state: From :func:`whole_state`.

    Raises:
      ValueError: the parameters, the rule or the kind of worker differ; the message names which.
    """
    saved: dict[int, dict[str, Any]] = state["workers"]
    server.restore(state["server"])
    if isinstance(server.now, VirtualClock) and state["virtual_seconds"] is not None:
        server.now.virtual_seconds = VirtualSeconds(state["virtual_seconds"])
    params = server.params
    for worker in workers:
        if worker.number in saved:
            worker.load_state(saved[worker.number], params)
    numbers = sorted(worker.number for worker in workers)
    if numbers == sorted(saved):
        return
    for number in sorted(set(saved) - set(numbers)):
        server.evict(number, "it is not among the workers that the run was resumed with")
    residuals = [saved[number]["residual"] for number in sorted(saved)]
    for j, worker in enumerate(sorted(workers, key=lambda worker: worker.number)):
        worker.residual = _sum(residuals[j :: len(numbers)])


def _sum(residuals: Sequence[Leaves | None]) -> Leaves | None:
    """Sums residuals leaf by leaf, in f32 or wider."""
    present = [r for r in residuals if r is not None]
    if len(present) < 2:
        return present[0] if present else None
    out = []
    for leaves in zip(*present, strict=True):
        wide = np.result_type(leaves[0].dtype, np.float32)
        out.append(np.sum([x.astype(wide) for x in leaves], axis=0).astype(leaves[0].dtype))
    return tuple(out)
