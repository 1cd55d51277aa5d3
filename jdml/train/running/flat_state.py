"""Passes a training state from one call of a compiled step to the next as a list of arrays.

JAX flattens the arguments of each call and unflattens its results. This runs Python code for every
variable of an NNX model, and again for each optimizer moment, which dominates the host time of a
short step. The training loop therefore rebuilds the pytree only when the state is read.
"""

import dataclasses
from typing import Any

import jax

from jdml._internals.calls import with_state_as_list
from jdml._typing import Metrics
from jdml.train.step.layers.stacked import AnyState


@dataclasses.dataclass(frozen=True)
class FlatState:
    """A flattened training state: its leaves and its treedef. Leaf 0 is the step counter."""

    leaves: list[jax.Array]
    structure: Any

    def tree(self) -> AnyState:
        return self.structure.unflatten(self.leaves)


class FlatStateCall:
    """A compiled step that takes a pytree or a ``FlatState``, and returns a flat one if it can."""

    def __init__(self, compiled: jax.stages.Compiled) -> None:
        self._compiled = compiled
        self._structure = jax.tree.structure(compiled.args_info[0][0])
        results: Any = compiled.out_tree
        keeps_structure = results.children()[0] == self._structure
        self._flat_call = with_state_as_list(compiled) if keeps_structure else None

    def __call__(
        self, state: AnyState | FlatState, *arguments: Any
    ) -> tuple[AnyState | FlatState, Metrics]:
        flat = state if isinstance(state, FlatState) else FlatState(*jax.tree.flatten(state))
        # A comparison of equal structures visits each variable, so identity is tried first.
        matches = flat.structure is self._structure or flat.structure == self._structure
        # On a mismatch, the regular call lets JAX report which subtree differs.
        if self._flat_call is None or not matches:
            return self._compiled(flat.tree(), *arguments)
        leaves, metrics = self._flat_call(flat.leaves, *arguments)
        return FlatState(leaves, self._structure), metrics
