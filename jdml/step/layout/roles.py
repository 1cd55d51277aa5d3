"""A step's roles: which of its arguments are the weights, the other state and the batch.

The Trainer and ``make_step`` declare them, and ``jdml.jit`` discovers them in a trace.
"""

import dataclasses
from typing import Self

import jax

from jdml._typing import PyTree
from jdml.compiler.costs.compiled.program import count_device_bytes
from jdml.compiler.reports.memory import MemoryKind


@dataclasses.dataclass(frozen=True)
class Roles:
    """The role of each array among the flattened arguments of a program.

    Attributes:
      kinds: The role at each position.
      undonated: The positions of the state whose old and new values are both in memory.
    """

    kinds: tuple[MemoryKind, ...]
    undonated: tuple[int, ...] = ()

    @classmethod
    def declare(cls, kinds: PyTree, arguments: PyTree) -> Self:
        """Returns the roles of ``arguments``, given one kind for each of their subtrees."""
        return cls(tuple(jax.tree.leaves(jax.tree.broadcast(kinds, arguments))))

    def count_state_bytes(self, arguments: PyTree) -> int:
        """Returns the memory per device of all arguments but the batch, during a step."""
        leaves = jax.tree.leaves(arguments)
        held = [position for position, kind in enumerate(self.kinds) if kind != "batch"]
        return count_device_bytes([leaves[position] for position in (*held, *self.undonated)])
