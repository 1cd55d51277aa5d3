"""Common communication graphs, and graphs from a list of edges.

In a *round* of gossip, worker i replaces its value by ``sum_j W_ij x_j``; W is the mixing matrix.

Undirected graphs have Metropolis weights. These only depend on the degrees of neighbors, and give
a symmetric, doubly stochastic matrix for every connected graph (Xiao & Boyd, "Fast Linear
Iterations for Distributed Averaging", 2004; Xiao, Boyd & Lall 2005)::

    W_ij = 1 / (1 + max(d_i, d_j)) for neighbors,  W_ii = 1 - sum_j W_ij

In directed graphs, a worker divides its value equally among its receivers and itself,
``W_ij = 1 / (1 + outdegree(j))``, as push-sum requires (Assran et al. 2019).

In each round, every worker sends one payload to each neighbor (for directed graphs, to each
receiver).

The "gap" of a graph is its spectral gap: the larger it is, the faster the workers reach consensus.
"""

from collections.abc import Sequence

import numpy as np
import numpy.typing as npt

from jdml._checks import check_int, is_int
from jdml.communicate.topology.graph import Graph, Matrix, reachable

Edge = tuple[int, int]


def ring(n: int) -> Graph:
    """A ring: each worker exchanges with the previous and the next one; 2 payloads per round.

    Weights 1/3 (n >= 3); gap ``1 - (1/3 + 2/3 cos(2 pi / n))``, about ``13 / n^2`` for large n
    (n = 3: 1, it is complete).
    """
    check_int("ring", "n", n)
    return _metropolis(n, [(i, (i + 1) % n) for i in range(n)], f"ring({n})")


def torus(rows: int, cols: int) -> Graph:
    """A two-dimensional torus: each worker has four neighbors; 4 payloads per round.

    Worker ``i`` is at row ``i // cols`` and column ``i % cols``, like the devices of two mesh axes.
    Weights 1/5 (rows, cols >= 3); eigenvalues ``(1 + 2 cos(2 pi a / rows) + 2 cos(2 pi b /
    cols)) / 5``.
    """
    for name, size in (("rows", rows), ("cols", cols)):
        check_int("torus", name, size)
    grid = np.arange(rows * cols).reshape(rows, cols)
    before = [np.roll(grid, 1, dim).ravel().tolist() for dim in (0, 1)]  # above, and to the left
    edges = [edge for neighbors in before for edge in enumerate(neighbors)]
    return _metropolis(rows * cols, edges, f"torus({rows}, {cols})", (rows, cols))


def exponential(n: int) -> Graph:
    """Exponential graph: worker i sends to i + 1, i + 2, …; ``ceil(log2 n)`` payloads per round.

    The distances are the powers of two below n.

    It is directed but doubly stochastic: with ``t = ceil(log2 n)`` all weights are ``1 / (1 + t)``.
    The gap is ``2 / (1 + t)`` for even n, and larger for odd n. This is much larger than that of a
    ring, with only a few more neighbors.

    Reference: Assran et al., "Stochastic Gradient Push", ICML 2019; Ying et al., "Exponential Graph
    is Provably Efficient for Decentralized Deep Training", NeurIPS 2021 (the gap, proposition 1).
    """
    check_int("exponential", "n", n)
    hops = _powers(n)
    edges = [(i, (i + hop) % n) for hop in hops for i in range(n)]
    return _push_sum_graph(n, edges, f"exponential({n})")


def one_peer_exponential(n: int) -> Graph:
    """One-peer exponential graph: each worker sends to a single worker; 1 payload per round.

    In round t worker i sends to ``i + 2^(t mod ceil(log2 n))``, so that ``W(t) = (I + shift by
    2^t) / 2``. If n is a power of two, a period of ``log2 n`` rounds gives the exact mean (gap 1);
    otherwise it gives an approximation.

    Reference: Assran et al. 2019; Ying et al. 2021 (lemma 1: exact after ``log2 n`` rounds).
    """
    check_int("one_peer_exponential", "n", n)
    matrices = [(np.eye(n) + np.roll(np.eye(n), hop, axis=0)) / 2 for hop in _powers(n)]
    return Graph(matrices or [np.eye(n)], directed=True, name=f"one_peer_exponential({n})")


def complete(n: int) -> Graph:
    """Complete graph: one round gives the exact mean (gap 1); n - 1 payloads per round."""
    check_int("complete", "n", n)
    edges = [(i, j) for i in range(n) for j in range(i + 1, n)]
    return _metropolis(n, edges, f"complete({n})")


def star(n: int) -> Graph:
    """Star: all workers exchange only with worker 0; weights 1/n, gap 1/n (n >= 3).

    In a round worker 0 sends n - 1 payloads and each other worker sends one. A round takes n - 1
    permutations.
    """
    check_int("star", "n", n)
    return _metropolis(n, [(0, i) for i in range(1, n)], f"star({n})")


def random_pairs(n: int, period: int, seed: int) -> Graph:
    """Randomized gossip: in every round workers exchange in random pairs; 1 payload per round.

    ``W(t) = (I + P_t) / 2``, where ``P_t`` swaps the workers of each pair. The pairs are a
    uniformly random perfect matching; for odd n, one random worker has no partner. The graph has
    ``period`` random rounds, which repeat; each is a branch of the compiled program. If they do not
    connect all workers, they are drawn again. Equal seeds give equal graphs.

    A round with new random pairs reduces the sum of squared differences from the mean, in
    expectation, by the factor ``lambda = (n - 2) / (2 (n - 1))`` for even n, and 1/2 for odd n > 1.
    This holds for any values: ``W(t)`` is a projection, so ``E[W^T W] = E[W]``, and lambda is the
    only eigenvalue of this matrix besides 1. In Boyd's algorithm only one pair exchanges at a time,
    and the factor for one pair is ``1 - 1 / (n - 1)``.

    :func:`one_peer_exponential` sends as much, and gives the exact mean after ``log2 n`` rounds if
    n is a power of two. Random pairs need no order of the workers, and exchange in both directions.

    Raises:
      ValueError: ``period`` is below 1, or too short to connect all workers; for n > 2 at least 2
        rounds are needed.

    Reference: Boyd, Ghosh, Prabhakar & Shah, "Randomized Gossip Algorithms", IEEE Transactions on
    Information Theory 52(6), 2006 (section II: ``E[W^T W]`` determines the convergence rate).
    """
    check_int("random_pairs", "n", n)
    name = f"random_pairs({n}, {period}, {seed})"
    check_int("random_pairs", "period", period)
    check_int("random_pairs", "seed", seed, 0, 2**64 - 1)
    rng = np.random.Generator(np.random.Philox(key=np.array([seed, period], np.uint64)))
    # A single round of pairs cannot connect more than two workers, so no draw is tried then.
    for _ in range(1000 if n <= 2 or period > 1 else 0):
        orders = [rng.permutation(n).tolist() for _ in range(period)]
        rounds = [list(zip(order[0::2], order[1::2], strict=False)) for order in orders]
        if _connected(n, [pair for pairs in rounds for pair in pairs]):
            return Graph(
                [_with_self_weights(_matrix(n, pairs, 1 / 2)) for pairs in rounds], name=name
            )
    raise ValueError(
        f"{name}: in 1000 random draws, the pairs of {period} rounds did not connect {n} workers. "
        "Use a longer period."
    )


def from_edges(
    n: int,
    edges: Sequence[Edge],
    weights: Sequence[float] | npt.ArrayLike | None = None,
    directed: bool = False,
) -> Graph:
    """Creates a graph from its edges.

    Args:
      n: Number of workers.
      edges: Pairs of workers; in a directed graph ``(source, target)``. Do not include ``(i, i)``:
        a worker always has a weight for itself.
      weights: ``None`` for Metropolis weights (directed: ``1 / (1 + outdegree)``). Or one weight
        per edge, which the target gives to the source; the weight for the worker itself is 1 minus
        the weights of its outgoing edges. Or the whole mixing matrix ``[n, n]``, which is positive
        on ``edges`` and zero elsewhere, except on the diagonal.
      directed: Whether edges have a direction. The matrix is then in general only
        column-stochastic, which requires push-sum; see ``Graph.doubly_stochastic``.

    Raises:
      ValueError: an edge is repeated or is not a pair of two workers; the weights do not match the
        edges, are negative or do not sum to 1 (names the row or column); or the graph is not
        connected (names the components).
    """
    check_int("from_edges", "n", n)
    name = f"from_edges({n}, {len(edges)} edges)"
    pairs = _checked_edges(n, edges, directed, name)
    if weights is None:
        return _push_sum_graph(n, pairs, name) if directed else _metropolis(n, pairs, name)
    given = np.asarray(weights, dtype=np.float64)
    if given.shape == (n, n):
        _check_support(given, pairs, directed, name)
        return Graph([given], directed, name)
    if given.shape != (len(pairs),):
        raise ValueError(
            f"{name}: weights has shape {given.shape}; expected one per edge ({len(pairs)},) or "
            f"the mixing matrix ({n}, {n})."
        )
    return Graph([_with_self_weights(_matrix(n, pairs, given, directed))], directed, name)


def _matrix(
    n: int, edges: Sequence[Edge], weights: npt.ArrayLike = 1, directed: bool = False
) -> Matrix:
    """The weights of the edges as ``W[target, source]``; those from a worker to itself are 0."""
    matrix, (sources, targets) = np.zeros((n, n)), np.array(edges, int).reshape(-1, 2).T
    matrix[targets, sources] = weights
    if not directed:
        matrix[sources, targets] = weights
    np.fill_diagonal(matrix, 0)
    return matrix


def _metropolis(n: int, edges: Sequence[Edge], name: str, shape: tuple[int, ...] = ()) -> Graph:
    linked = _matrix(n, edges)
    degree = linked.sum(axis=0)
    matrix = linked / (1 + np.maximum.outer(degree, degree))
    return Graph([_with_self_weights(matrix)], name=name, shape=shape)


def _push_sum_graph(n: int, edges: Sequence[Edge], name: str) -> Graph:
    """A directed graph in which each worker divides its value equally."""
    linked = _matrix(n, edges, directed=True)
    return Graph([_with_self_weights(linked / (1 + linked.sum(axis=0)))], directed=True, name=name)


def _with_self_weights(matrix: Matrix) -> Matrix:
    """Sets the diagonal so that every column sums to 1."""
    return matrix + np.diag(1 - matrix.sum(axis=0))


def _powers(n: int) -> list[int]:
    return [2**k for k in range((n - 1).bit_length())]


def _ascending(i: int, j: int) -> Edge:
    return (i, j) if i < j else (j, i)


def _connected(n: int, edges: Sequence[Edge]) -> bool:
    return len(reachable(_matrix(n, edges), 0)) == n


def _checked_edges(n: int, edges: Sequence[Edge], directed: bool, name: str) -> list[Edge]:
    checked: dict[Edge, Edge] = {}
    for edge in edges:
        if len(edge) != 2 or not all(is_int(i) and 0 <= i < n for i in edge):
            raise ValueError(f"{name}: edge {edge!r}; expected two workers in 0 .. {n - 1}.")
        i, j = map(int, edge)
        if i == j:
            raise ValueError(
                f"{name}: edge {edge!r} leads from a worker to itself; leave it out. The weight of "
                "a worker for itself is 1 minus the weights of its edges."
            )
        key = (i, j) if directed else _ascending(i, j)
        if key in checked:
            raise ValueError(f"{name}: edge {edge!r} was already given, as {checked[key]!r}.")
        checked[key] = (i, j)
    return list(checked.values())


def _check_support(matrix: Matrix, edges: list[Edge], directed: bool, name: str) -> None:
    linked = _matrix(len(matrix), edges, directed=directed) + np.eye(len(matrix))
    if len(unlinked := np.argwhere((matrix != 0) & (linked == 0))):
        i, j = unlinked[0]
        raise ValueError(
            f"{name}: W[{i}, {j}] = {matrix[i, j]} but there is no edge ({j}, {i}); add it, or set "
            "the weight to 0."
        )
    for source, target in edges:
        if not matrix[target, source]:
            raise ValueError(
                f"{name}: edge ({source}, {target}) has weight W[{target}, {source}] = 0; leave "
                "the edge out, or give it a weight."
            )
