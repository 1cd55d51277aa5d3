"""Passes a training state from one call of a compiled step to the next as a list of arrays.

JAX flattens the arguments of each call, and rebuilds the tree of its results. For every variable of
an NNX model, and again for each of its moments, that runs Python code: together most of the host's
time in a short step. The tree is therefore only built when somebody reads the state.
"""

import dataclasses
from typing import Any

import jax

from jdml._internals.calls import with_state_as_list
from jdml.train.step.layers.stacked import AnyState
from jdml.train.step.loss.gradients import Metrics


@dataclasses.dataclass(frozen=True)
class FlatState:
    """The leaves of a state, of which the first is the number of its step, and its structure."""

    leaves: list[jax.Array]
    structure: Any

    def tree(self) -> AnyState:
        return self.structure.unflatten(self.leaves)


class FlatStep:
    """Calls a compiled step on a state in either form, and returns a flat one where it can."""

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
        fits = flat.structure is self._structure or flat.structure == self._structure
        if self._flat_call is None or not fits:  # JAX names the part of a state that does not fit
            return self._compiled(flat.tree(), *arguments)
        leaves, metrics = self._flat_call(flat.leaves, *arguments)
        return FlatState(leaves, self._structure), metrics
