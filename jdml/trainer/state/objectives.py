"""Detects that a script has changed its loss or optimizer, but reuses a finished run's folder.

``fit`` has no step left to take there, and would silently return the weights of the old settings.
An *objective* is a loss with an optimizer. A checkpoint's record lists all that the run has had,
with None for an unknown one. The loss and the optimizer each have a digest of their jaxpr, and one
of the *circumstances*, such as library versions and device counts, that may change the jaxpr of an
unchanged script. Jaxprs are compared only under equal circumstances.
"""

import sys
from collections.abc import Mapping, Sequence
from typing import Any

import jax
import numpy as np
from jax.extend.core import Jaxpr

from jdml.runtime.plan_store import digest
from jdml.tracing.dataflow import find_needed_equations
from jdml.tracing.signature import digest_constant, fingerprint
from jdml.train.saving.record import Json
from jdml.train.task.task import Task

_LIBRARIES = ("jdml", "jax", "flax", "optax")
_HASHED_ELEMENTS = 2**24  # of the constants; the largest, such as a teacher's, may go unread


def describe_objective(task: Task, num_workers: int) -> Json:
    """Returns ``[circumstances, digest]`` for the ``"loss"``, ``"optimizer"`` and ``"ema"``."""
    versions = [getattr(sys.modules.get(name), "__version__", None) for name in _LIBRARIES]
    # A script may scale its learning rate or its loss by these numbers.
    job = (
        versions,
        _HASHED_ELEMENTS,
        jax.default_backend(),
        jax.device_count(),
        jax.process_count(),
        num_workers,
    )
    batch = [(x.shape, x.dtype) for x in jax.tree.leaves(task.batch)]
    # The metrics follow the loss. Changing one does not change training.
    outputs = task.effects.trace.results
    jaxpr = task.effects.trace.jaxpr
    loss_index = len(jax.tree.leaves((outputs.params, outputs.state)))
    objective = {"loss": [digest(job, batch), _digest_results(jaxpr, slice(loss_index + 1))]}
    objective["ema"] = ["", str(task.average and float(task.average.decay))]
    if (updates := _trace_optimizer(task, num_workers)) is not None:
        objective["optimizer"] = [digest(job), _digest_results(updates, slice(None))]
    return objective


def _trace_optimizer(task: Task, num_workers: int) -> Jaxpr | None:
    """Returns the jaxpr of the optimizer's ``init`` and first ``update``, or None if that fails."""
    call = task.masks.used
    if call.ignores_paths:  # One weight of each type stands for all, which is faster to trace.
        leaves = jax.tree.leaves(task.optimized)
        types = dict.fromkeys(jax.ShapeDtypeStruct(x.shape, x.dtype) for x in leaves)
        return call.trace(list(types))
    if call.paths == "full" and call.full_paths_jaxpr is not None:
        return call.full_paths_jaxpr
    try:
        view = call.optimizer_view(task.optimized)
        return call.trace(view, num_workers if task.has_workers else None)
    except Exception:  # An optimizer that communicates may need the step's real mesh.
        return None


def _digest_results(closed: Jaxpr, results: slice) -> str:
    """Hashes the equations that these results need, and the constants that they read."""
    outvars = closed.jaxpr.outvars[results]
    equations = find_needed_equations(closed.jaxpr.eqns, outvars)
    read = {id(x) for equation in equations for x in equation.invars}
    pairs = zip(closed.jaxpr.constvars, closed.consts, strict=True)
    constants = {var: value for var, value in pairs if id(var) in read}
    needed = closed.jaxpr.replace(constvars=list(constants), eqns=equations, outvars=outvars)
    readable = [x for x in constants.values() if getattr(x, "is_fully_addressable", True)]
    hashed, num_elements = [], 0
    for constant in sorted(readable, key=np.size):
        num_elements += np.size(constant)
        if num_elements <= _HASHED_ELEMENTS:
            hashed.append(digest_constant(constant))
    return digest(fingerprint(needed, with_consts=False), hashed)


def get_objectives(record: Mapping[str, Any]) -> list[Json | None]:
    """Returns the losses and optimizers that have trained a checkpoint."""
    return list(record.get("objectives", [None]))


def find_changes(saved: Sequence[Json | None], current: Json) -> list[str]:
    """Names what differs from the last saved objective, if ``current`` is provably none of them."""
    changes: list[str] = []
    for objective in saved:
        changes = []
        for name, (circumstances, saved_digest) in (objective or {}).items():
            if name in current and current[name][0] == circumstances:
                changes += [name] if current[name][1] != saved_digest else []
        if not changes:
            break
    return changes
