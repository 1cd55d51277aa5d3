"""Communication graphs and mixing matrices for decentralized training."""

from jdml.communicate.topology.graph import Graph
from jdml.communicate.topology.graphs import (
    complete,
    exponential,
    from_edges,
    one_peer_exponential,
    random_pairs,
    ring,
    star,
    torus,
)
from jdml.communicate.topology.mix import mix, neighbour_sum
from jdml.communicate.topology.permutations import Permutation
from jdml.communicate.topology.picture import draw

__all__ = [
    # Graphs
    "ring",
    "torus",
    "exponential",
    "one_peer_exponential",
    "random_pairs",
    "complete",
    "star",
    "from_edges",
    # Using a graph
    "Graph",
    "mix",
    "draw",
    # Not in the reference: types of arguments and results, errors, and what pages mention
    "neighbour_sum",
    "Permutation",
]
