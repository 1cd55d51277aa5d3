"""Shows NNX parameters to an optimizer in the tree from which the user has built its masks.

A mask must have the pytree structure of the parameters. The Trainer's tree differs in two ways from
the result of ``nnx.state`` in the user's script:

- The Trainer creates a model without eager sharding. NNX stores that setting in each variable's
  metadata, which is part of the structure.
- Frozen parameters are None, whereas a filter such as ``nnx.Optimizer``'s ``wrt`` leaves them out.

A view changes neither the leaves nor their paths, so checkpoints do not depend on it.
"""

import dataclasses
import itertools
from collections.abc import Iterator
from typing import Any, Literal, get_args

import jax
from flax import nnx

from jdml._typing import PyTree

EagerVariables = Literal["unchanged", "all", "unannotated"]


@dataclasses.dataclass(frozen=True)
class VariableView:
    """A variant of the parameters' tree; the default is the Trainer's own.

    Attributes:
      eager: The variables that get ``eager_sharding=True``. Some models, such as jdml's decoder,
        turn it off themselves for the variables with a sharding annotation.
      omits_frozen: Whether variables without arrays are left out.
    """

    eager: EagerVariables = "unchanged"
    omits_frozen: bool = False

    def apply(self, params: PyTree) -> PyTree:
        """Converts parameters or gradients from the Trainer's tree."""
        if self.omits_frozen and isinstance(params, nnx.State):
            params = nnx.filter_state(params, lambda _, variable: bool(jax.tree.leaves(variable)))
        if self.eager == "unchanged":
            return params
        return jax.tree.map(self._as_eager, params, is_leaf=lambda x: isinstance(x, nnx.Variable))

    def _as_eager(self, node: Any) -> Any:
        if not isinstance(node, nnx.Variable):
            return node
        if self.eager == "unannotated" and "out_sharding" in node.get_metadata():
            return node
        variable = jax.tree.map(lambda x: x, node)  # a copy that needs no mesh
        variable.set_metadata(eager_sharding=True)
        return variable


def find_distinct_views(params: PyTree) -> Iterator[VariableView]:
    """Yields one view for each structure that ``params`` can take, starting with its own."""
    structures = []
    for omits_frozen, eager in itertools.product((False, True), get_args(EagerVariables)):
        view = VariableView(eager, omits_frozen)
        structure = jax.tree.structure(view.apply(params))
        if structure not in structures:
            structures.append(structure)
            yield view
