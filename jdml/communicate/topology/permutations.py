"""Decomposes a graph into permutations: in each, a worker sends and receives at most once.

Gossip averaging (``mix``) sends along the edges of a graph with one ``ppermute`` per permutation.
"""

from typing import NamedTuple

import numpy as np
import numpy.typing as npt

Matrix = npt.NDArray[np.float64]
Edge = tuple[int, int]


class Permutation(NamedTuple):
    """One ``ppermute`` of a round.

    Attributes:
      pairs: ``(source, target)``; each worker is the source of at most one pair, and the target of
        at most one.
      weights: f64 ``[n]``, each worker's weight for the received value; 0 if it receives nothing.
    """

    pairs: tuple[Edge, ...]
    weights: Matrix


def decompose(matrix: Matrix, shape: tuple[int, ...]) -> tuple[Permutation, ...]:
    """Covers the edges of one round with the smallest number of permutations.

    This number is the largest in- or out-degree of a worker. If possible, the permutations are
    shifts, in which all workers send by the same distance on the circle or grid of ``shape``. They
    run in parallel on the links of a matching physical network. Otherwise the permutations come
    from an edge coloring.

    Args:
      matrix: The averaging weights ``[n, n]``, indexed by ``[target, source]``.
      shape: The workers' positions, row-major.

    Reference: König 1916 (a bipartite graph has an edge coloring with as many colors as its
    greatest degree).
    """
    targets, sources = np.nonzero(matrix - np.diag(np.diag(matrix)))
    edges = list(zip(sources.tolist(), targets.tolist(), strict=True))
    if not edges:
        return ()
    degree = int(max(np.max(np.bincount(sources)), np.max(np.bincount(targets))))
    groups: dict[tuple[int, ...], list[Edge]] = {}
    # The distance of each edge in every dim of ``shape``, with wrap-around.
    shifts = np.subtract(np.unravel_index(targets, shape), np.unravel_index(sources, shape)).T
    for edge, shift in zip(edges, (shifts % shape).tolist(), strict=True):
        groups.setdefault(tuple(shift), []).append(edge)
    classes = [groups[s] for s in sorted(groups)] if len(groups) <= degree else _colour(edges)
    assert len(classes) == degree
    return tuple(_permutation(sorted(pairs), matrix) for pairs in classes)


def _permutation(pairs: list[Edge], matrix: Matrix) -> Permutation:
    weights = np.zeros(len(matrix))
    for source, target in pairs:
        weights[target] = matrix[target, source]
    weights.flags.writeable = False
    return Permutation(tuple(pairs), weights)


def _colour(edges: list[Edge]) -> list[list[Edge]]:
    """Colors the edges so that no source and no target has two edges of the same color."""
    sends: dict[int, dict[int, int]] = {}  # source -> color -> target
    receives: dict[int, dict[int, int]] = {}  # target -> color -> source
    for source, target in edges:
        out, into = sends.setdefault(source, {}), receives.setdefault(target, {})
        a, b = _free(out), _free(into)
        if a != b:
            # Color a is free at the source, and color b at the target. The path with alternating
            # colors a, b, a, … from the target cannot end at the source. Swapping the two colors
            # along this path makes a free at the target as well.
            path, side, node, colour = [], receives, target, a
            # Collect the path's edges as (source, target, color).
            while colour in side.get(node, {}):
                neighbor = side[node][colour]
                path.append(
                    (neighbor, node, colour) if side is receives else (node, neighbor, colour)
                )
                side, node = (sends if side is receives else receives), neighbor
                colour = b if colour == a else a
            for s, t, old in path:
                del sends[s][old], receives[t][old]
            for s, t, old in path:
                new = b if old == a else a
                sends[s][new], receives[t][new] = t, s
        out[a], into[a] = target, source
    classes: dict[int, list[Edge]] = {}
    for source, colours in sends.items():
        for colour, target in colours.items():
            classes.setdefault(colour, []).append((source, target))
    return [classes[c] for c in sorted(classes)]


def _free(taken: dict[int, int]) -> int:
    """The lowest color that is not in ``taken``."""
    return next(c for c in range(len(taken) + 1) if c not in taken)
