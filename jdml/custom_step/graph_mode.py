"""Resolves NNX's ``graph=`` and ``graph_updates=`` for ``jdml.jit`` and the gradient functions."""

from typing import NamedTuple

from flax import nnx

from jdml._checks import check_choice


class GraphMode(NamedTuple):
    """How a transformation treats NNX objects. Their variables change in place in every mode.

    Attributes:
      is_graph: Whether objects may share variables. Otherwise they are pytrees (*tree mode*).
      updates_graphs: Whether changes to their attributes reach the caller too. A gradient is then
        an ``nnx.State`` of the parameters, and otherwise a module with a value for each array.
      shares_bare_variables: Whether variables in plain containers keep their identity, as under
        NNX's transformations. JAX's copy them, so this holds only if the user passes NNX's options.
      is_explicit: Whether the user has passed either option, and so has chosen NNX's behavior where
        it differs from JAX's.
    """

    is_graph: bool = True
    updates_graphs: bool = True
    shares_bare_variables: bool = False
    is_explicit: bool = False


def resolve_graph_mode(caller: str, graph: bool | None, graph_updates: bool | None) -> GraphMode:
    """Returns the mode for these options, where None stands for Flax's current setting."""
    check_choice(caller, "graph", graph, (None, True, False))
    check_choice(caller, "graph_updates", graph_updates, (None, True, False))
    is_requested = bool(graph or graph_updates)
    is_explicit = (graph, graph_updates) != (None, None)
    if graph is None:
        graph = nnx.set_graph_mode.current_value()
    if graph_updates is None:
        graph_updates = nnx.set_graph_updates.current_value()
    return GraphMode(graph, graph and graph_updates, graph and is_requested, is_explicit)
