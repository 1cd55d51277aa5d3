"""Counts the memory of a comparison, and says what to do if it does not fit.

With Adam, let W be the size of the weights, so that the state takes 3 W. An *outcome*, which is a
new state with its gradients, takes 4 W. Beside the user's state, a device holds in turn:

1. the step's outcome;
2. the outcomes of the step and of the reference: 8 W;
3. for a probe, the gradients of both, perturbed weights and gradients, and a new outcome: 8 W.

A reference with other shardings than the step's also needs its own copy of the state.
"""

import contextlib
from typing import NamedTuple

import jax

from jdml._typing import PyTree
from jdml.compiler.costs.compiled.program import count_device_bytes
from jdml.runtime.out_of_memory import needing_memory

REMEDY = "fewer or shorter examples, or verify a model with fewer layers on the same mesh"
"""What to pass instead, if a comparison does not fit."""


class ComparisonMemory(NamedTuple):
    """The bytes on the fullest device.

    Attributes:
      state: The user's state and batch.
      step: The most that the step allocates beside them, until its outcome has been moved.
      inputs: The copies of the state and the batch for the reference.
      actual, expected: The outcomes of the step and of the reference, in the reference's layout.
      probe: The gradients that stay alive during a probe, and its perturbed arguments.
      largest: The largest array of an outcome, other than a gradient.
      temporaries: Those of the reference's compiled program.
    """

    state: float
    step: float
    inputs: float
    actual: float
    expected: float
    probe: float
    largest: float
    temporaries: float = 0

    @property
    def peak(self) -> float:
        """The most that is alive at once, if probes are needed for one array at a time."""
        comparing = self._during_reference + self.actual
        return max(self.state + self.step, comparing, self._during_probe + self.largest)

    def count_room(self, available: float) -> float:
        """Returns the bytes that the reference's new state may keep during a probe."""
        return available - self._during_probe

    @property
    def _during_reference(self) -> float:
        return self.state + self.inputs + self.expected + self.temporaries

    @property
    def _during_probe(self) -> float:
        return self._during_reference + self.probe


def count_copied_bytes(arrays: PyTree, placed: PyTree) -> int:
    """Returns the bytes per device that moving ``arrays`` allocates; both are trees of types."""
    copies = []
    for old, new in zip(jax.tree.leaves(arrays), jax.tree.leaves(placed), strict=True):
        is_replica = old.sharding.is_fully_replicated and new.sharding.is_fully_replicated
        if not (is_replica or old.sharding.is_equivalent_to(new.sharding, old.ndim)):
            copies.append(new)
    return count_device_bytes(copies)


def explaining_lack_of_memory() -> contextlib.AbstractContextManager[None]:
    """Returns a context that adds the remedy to a failed allocation."""
    return needing_memory("verify", f"pass {REMEDY}")
