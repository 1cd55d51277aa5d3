"""Keeps what is needed to take the last steps again, after a NaN has destroyed the weights.

A step reuses the memory of its state, so the weights that led to a NaN are gone when it is seen.
But they follow from an earlier state and the batches since. The batches are only referenced. The
earlier state is a checkpoint, or for a small model a rare copy on the host. No process waits for
another here, and all decide alike.
"""

import collections
import weakref
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jdml._typing import PyTree
from jdml.sharding.host_arrays import is_key
from jdml.sharding.host_copy import HostCopy
from jdml.train.state import TrainState
from jdml.train.step.compiled import TrainStep
from jdml.train.step.diagnostics import GRAD_NORM, WORKER_GRAD_NORM
from jdml.train.step.layers.stacked import AnyState
from jdml.train.step.loss.gradients import Metrics

MAX_BYTES = 100_000_000
"""The limit for the batches together, though two are always kept; and that for a copied state."""

MAX_STEPS = 1_000
"""The limit for the number of batches, and the steps between two copies of the largest state."""

MIN_COPY_INTERVAL = 100
"""The steps between two copies of a small state."""


class PastStep(NamedTuple):
    """A step that began with ``number`` steps behind it."""

    number: int
    batch: PyTree
    metrics: Metrics

    def has_failed_locally(self) -> bool:
        """Whether the loss or the norm is not finite, on the workers of this process."""
        shards = (x.data for array in self.metrics.values() for x in array.addressable_shards)
        return not all(np.isfinite(jax.device_get(x)).all() for x in shards)

    def has_failed(self) -> bool:
        """Whether all processes know that; after local steps they do not."""
        loss = self.metrics["loss"]
        return (loss.is_fully_replicated or loss.is_fully_addressable) and self.has_failed_locally()


class StateCopy:
    """A training state with ``number`` steps behind it, on the host."""

    def __init__(self, state: AnyState, number: int) -> None:
        self.number = number
        self._leaves = jax.tree.map(
            lambda x: _copy_on_device(x) if is_key(x) else HostCopy(x), state
        )

    def to_devices(self) -> AnyState:
        """The state in new arrays, which a step may delete."""
        return jax.tree.map(
            lambda x: x.to_array() if isinstance(x, HostCopy) else _copy_on_device(x), self._leaves
        )


class StepHistory:
    """The last steps that a training state has taken; they outlast its return to a checkpoint.

    Attributes:
      explain: Says what makes a NaN in a step from a state on a batch; false if nothing does.
      steps: Consecutive steps, the oldest first.
      copy: The state before the first of them or before a forgotten one, unless it is too large.
    """

    def __init__(self, explain: Callable[[TrainStep, TrainState, PyTree], Any]) -> None:
        self.explain = explain
        self.steps = collections.deque[PastStep]()
        self.copy: StateCopy | None = None
        self._owner: Callable[[], object] = lambda: None
        self._last: PastStep | None = None
        self._bytes = self._next_copy = 0

    def before_step(
        self, owner: object, read_state: Callable[[], AnyState], number: int, may_copy: bool
    ) -> None:
        """Begins anew if another state trains now, or if a copy is due and may be made now."""
        last = self._last
        goes_on = self._owner() is owner and last is not None and last.number + 1 == number
        is_due = may_copy and self.copy is not None and number >= self._next_copy
        # A loop may go on for long after a NaN, and must not push out the steps that led to it.
        if not goes_on or (is_due and last is not None and not last.has_failed()):
            state = read_state()
            self.reset(owner, state, number, copy_state=tree_nbytes(state) <= MAX_BYTES)

    def reset(self, owner: object, state: AnyState, number: int, copy_state: bool) -> None:
        """Forgets all steps before this state."""
        self.steps.clear()
        self._owner, self._last, self._bytes, self.copy = weakref.ref(owner), None, 0, None
        if copy_state:
            self.copy = StateCopy(state, number)
            self._next_copy = number + max(
                MIN_COPY_INTERVAL, MAX_STEPS * tree_nbytes(state) // MAX_BYTES
            )

    def after_step(self, number: int, batch: PyTree, metrics: Metrics) -> None:
        """Notes the step on a global batch, without waiting for it while all is finite."""
        # Under a loss scale, gradients are meant to overflow now and then.
        names = ("loss",) if "loss_scale" in metrics else ("loss", GRAD_NORM, WORKER_GRAD_NORM)
        checked = {x: metrics[x] for x in names if isinstance(metrics.get(x), jax.Array)}
        steps, new = self.steps, PastStep(number, batch, checked)
        self._last, size = new, tree_nbytes(batch)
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


def tree_nbytes(tree: PyTree) -> int:
    """The size of the whole arrays, which is the same in all processes."""
    return sum(x.size * x.dtype.itemsize for x in jax.tree.leaves(tree) if hasattr(x, "dtype"))
