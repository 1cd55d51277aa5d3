"""Records recent steps, so that ``Trainer.find_nan`` can replay them after a NaN.

A step donates its state, so the weights that led to a NaN are gone by the time it is detected. They
can be recomputed from an earlier state and the batches since. The batches are referenced, not
copied. The earlier state is a checkpoint or, for a small model, an occasional copy in host memory.
Nothing here communicates, and all processes make the same decisions.
"""

import collections
import weakref
from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jdml._typing import Metrics, PyTree
from jdml.sharding.batches.samples import tree_nbytes
from jdml.sharding.multihost.arrays import is_key
from jdml.sharding.trees.host_copy import HostCopy
from jdml.train.step.diagnostics import GRAD_NORM, WORKER_GRAD_NORM
from jdml.train.step.layers.stacked import AnyState

MAX_BYTES = 100_000_000
"""The size limit for a copied state, and for all retained batches. Two batches always stay."""

MAX_STEPS = 1_000
"""The maximum number of retained batches, and the copy interval for a state of ``MAX_BYTES``."""

MIN_COPY_INTERVAL = 100
"""The number of steps between copies of a small state."""


class PastStep(NamedTuple):
    """A recorded step. ``number`` counts the steps that were completed before it."""

    number: int
    batch: PyTree
    metrics: Metrics

    def has_failed_locally(self) -> bool:
        """Returns whether the loss or the gradient norm is non-finite on this process's devices."""
        shards = (x.data for array in self.metrics.values() for x in array.addressable_shards)
        return not all(np.isfinite(jax.device_get(x)).all() for x in shards)

    def has_failed(self) -> bool:
        """Returns whether the step failed in a way that every process can see.

        After a step without communication, each process sees only its own workers' losses, so the
        result is False.
        """
        loss = self.metrics["loss"]
        return (loss.is_fully_replicated or loss.is_fully_addressable) and self.has_failed_locally()


class StateCopy:
    """A copy in host memory of the training state after ``number`` steps."""

    def __init__(self, state: AnyState, number: int) -> None:
        self.number = number
        self._leaves = jax.tree.map(
            lambda x: _copy_on_device(x) if is_key(x) else HostCopy(x), state
        )

    def to_devices(self) -> AnyState:
        """Returns the state in new device arrays, which may be donated."""
        return jax.tree.map(
            lambda x: x.to_array() if isinstance(x, HostCopy) else _copy_on_device(x), self._leaves
        )


class StepHistory:
    """The most recent steps of a training state. They survive a rollback to a checkpoint.

    :meth:`before_step` and :meth:`after_step` surround every step. A step has *failed* if its loss
    or gradient norm is not finite.

    Attributes:
      steps: Consecutive steps, oldest first.
      copy: The state before ``steps[0]``, or before an older step that was evicted. None if the
        state is too large to copy.
    """

    def __init__(self) -> None:
        self.steps = collections.deque[PastStep]()
        self.copy: StateCopy | None = None
        # A weak reference to the ``LiveState`` whose steps are recorded.
        self._owner: Callable[[], object] = lambda: None
        # The newest step, even if it was left out of ``steps``.
        self._last: PastStep | None = None
        self._bytes = 0  # the total size of the batches in ``steps``
        self._next_copy = 0  # the step number at which ``copy`` is renewed

    def before_step(
        self, owner: object, read_state: Callable[[], AnyState], number: int, may_copy: bool
    ) -> None:
        """Resets the history if this step does not follow the last one, or if a new copy is due.

        Args:
          owner: The ``LiveState`` that is being trained.
          read_state: Returns the current state. It is only called for a reset.
          number: The number of completed steps.
          may_copy: Whether a periodic copy may be made now.
        """
        last = self._last
        is_consecutive = self._owner() is owner and last is not None and last.number + 1 == number
        is_copy_due = may_copy and self.copy is not None and number >= self._next_copy
        # Training may continue long after a NaN, which must not evict the steps that led to it.
        if not is_consecutive or (is_copy_due and last is not None and not last.has_failed()):
            state = read_state()
            self.reset(owner, state, number, copy_state=tree_nbytes(state) <= MAX_BYTES)

    def reset(self, owner: object, state: AnyState, number: int, copy_state: bool) -> None:
        """Discards all recorded steps, and optionally copies ``state`` to the host."""
        self.steps.clear()
        self._owner, self._last, self._bytes, self.copy = weakref.ref(owner), None, 0, None
        if copy_state:
            self.copy = StateCopy(state, number)
            self._next_copy = number + max(
                MIN_COPY_INTERVAL, MAX_STEPS * tree_nbytes(state) // MAX_BYTES
            )

    def after_step(self, number: int, batch: PyTree, metrics: Metrics) -> None:
        """Records a step and its global batch, without blocking on it while losses are finite."""
        # With dynamic loss scaling, occasional gradient overflows are expected.
        names = ("loss",) if "loss_scale" in metrics else ("loss", GRAD_NORM, WORKER_GRAD_NORM)
        checked = {x: metrics[x] for x in names if isinstance(metrics.get(x), jax.Array)}
        steps, new = self.steps, PastStep(number, batch, checked)
        self._last, size = new, tree_nbytes(batch)
        # Evict the oldest steps to make space. If steps keep failing, leave out the new one
        # instead, so that those that led to the failure remain.
        while len(steps) > 1 and (self._bytes + size > MAX_BYTES or len(steps) >= MAX_STEPS):
            if steps[-2].has_failed() and new.has_failed():
                return
            self._bytes -= tree_nbytes(steps.popleft().batch)
        if steps and steps[-1].number + 1 != number:  # failed steps were left out
            if new.has_failed():
                return
            steps.clear()
            self._bytes = 0
        steps.append(new)
        self._bytes += size


def _copy_on_device(x: jax.Array) -> jax.Array:
    with jax.set_mesh(None):  # the caller's mesh may have other axis types
        return jax.device_put(jnp.copy(x), x.sharding)
