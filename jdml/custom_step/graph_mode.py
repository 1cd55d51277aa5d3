"""Resolves NNX's ``graph=`` and ``graph_updates=`` for ``jdml.jit`` and the gradient functions."""

import enum

from flax import nnx

from jdml._checks import check_choice


class GraphMode(enum.Enum):
    """How a transformation treats NNX objects. Their variables change in place in every mode.

    Attributes:
      TREE: They are pytrees. A gradient has the type of its module, and covers all of its arrays.
      GRAPH: The same, but they may share variables.
      GRAPH_UPDATES: Changes to their attributes also reach the caller. A gradient is an
        ``nnx.State`` of the parameters.
    """

    TREE = enum.auto()
    GRAPH = enum.auto()
    GRAPH_UPDATES = enum.auto()


def resolve_graph_mode(caller: str, graph: bool | None, graph_updates: bool | None) -> GraphMode:
    """Returns the mode for these options, where None stands for Flax's current setting."""
    check_choice(caller, "graph", graph, (None, True, False))
    check_choice(caller, "graph_updates", graph_updates, (None, True, False))
    if graph is None:
        graph = nnx.set_graph_mode.current_value()
    if graph_updates is None:
        graph_updates = nnx.set_graph_updates.current_value()
    if not graph:
        return GraphMode.TREE
    return GraphMode.GRAPH_UPDATES if graph_updates else GraphMode.GRAPH
