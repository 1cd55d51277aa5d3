"""A communication graph with its mixing matrix, or with a periodic sequence of matrices."""

import dataclasses
import functools
import math
from collections.abc import Sequence

import numpy as np
import numpy.typing as npt

from jdml._checks import abridged
from jdml.communicate.topology.permutations import Permutation, decompose

Matrix = npt.NDArray[np.float64]

TOLERANCE = 1e-9
"""Largest allowed difference of a sum from 1, for rounding errors of thousands of f64 weights."""


@dataclasses.dataclass(frozen=True, eq=False, repr=False)
class Graph:
    """A communication graph; in every round the workers compute ``x_i <- sum_j W_ij x_j``.

    If the graph changes from round to round, it has a periodic sequence of matrices. Its ``period``
    is then above 1, ``at(step)`` is the matrix of one round, and ``weights`` and ``spectral_gap``
    are those of a whole period. Graphs with equal matrices are equal and have the same hash.

    Args:
      matrices: Mixing matrices ``[n, n]``, one per round of the period. ``W[i, j]`` is the weight
        that worker ``i`` gives to the value of worker ``j``. Columns sum to 1, so that a round
        preserves the sum over all workers.
      directed: ``False`` requires symmetric matrices. Matrices of a directed graph may be only
        column-stochastic; use push-sum to compute the mean with them.
      name: Name in messages and plots.
      shape: The workers' positions, row-major: ``(n,)`` on a circle, ``(rows, columns)`` on a grid.

    Raises:
      ValueError: a matrix is not square, finite and non-negative; a column (undirected: a row) does
        not sum to 1; or repeated rounds do not converge, because the graph is not connected over a
        period or is periodic. The message names the entry, row, column or component.
    """

    matrices: Sequence[Matrix]
    directed: bool = False
    name: str = "graph"
    shape: tuple[int, ...] = ()

    def __post_init__(self) -> None:
        copies = tuple(np.array(m, dtype=np.float64) for m in self.matrices)
        for number, matrix in enumerate(copies):
            label = self.name if len(copies) == 1 else f"{self.name}, round {number}"
            check_stochastic(matrix, self.directed, label)
            matrix.flags.writeable = False
        if not copies or len({m.shape for m in copies}) > 1:
            raise ValueError(
                f"{self.name}: expected one or more mixing matrices of one size, got shapes "
                f"{[m.shape for m in copies]}."
            )
        object.__setattr__(self, "matrices", copies)
        object.__setattr__(self, "shape", tuple(self.shape) or (self.num_workers,))
        if np.prod(self.shape) != self.num_workers:
            raise ValueError(
                f"{self.name}: shape={self.shape} has {np.prod(self.shape)} positions for "
                f"{self.num_workers} workers."
            )
        check_mixes(self.weights, self.directed, self.name)

    @property
    def num_workers(self) -> int:
        """n, the number of workers."""
        return int(self.matrices[0].shape[0])

    @property
    def period(self) -> int:
        """Number of rounds after which the matrices repeat; 1 for a constant graph."""
        return len(self.matrices)

    def at(self, step: int) -> Matrix:
        """The mixing matrix of round ``step``, f64 ``[n, n]``, read-only.

        This is not a :class:`Graph`, because a single round need not connect all workers.
        """
        return self.matrices[step % self.period]

    @functools.cached_property
    def weights(self) -> Matrix:
        """The mixing matrix of a whole period, f64 ``[n, n]``, read-only.

        It is the product of the matrices of rounds 0 to ``period - 1``, with the last one on the
        left.
        """
        product = functools.reduce(lambda done, w: w @ done, self.matrices)
        product.flags.writeable = False
        return product

    @functools.cached_property
    def spectral_gap(self) -> float:
        """The spectral gap ``1 - |lambda_2|`` of ``weights``, which determines the mixing speed.

        With a gap of 1 one period gives the exact mean. Near 0, mixing takes about ``1 / gap``
        periods. ``lambda_2`` is the eigenvalue with the second largest modulus. For symmetric and
        circulant matrices, every period reduces the distance of the workers from their mean at
        least by the factor ``|lambda_2|``. For other matrices this holds asymptotically. The gap is
        1 for a single worker.
        """
        if self.num_workers == 1:
            return 1.0
        symmetric = is_symmetric(self.weights)
        moduli = np.abs(
            np.linalg.eigvalsh(self.weights) if symmetric else np.linalg.eigvals(self.weights)
        )
        return float(1 - np.sort(moduli)[-2])

    @property
    def symmetric(self) -> bool:
        """Whether the matrices of all rounds are symmetric."""
        return all(map(is_symmetric, self.matrices))

    @property
    def doubly_stochastic(self) -> bool:
        """Whether rows and columns sum to 1, so that mixing converges to the mean."""
        return all(bool(np.all(np.abs(m.sum(1) - 1) <= TOLERANCE)) for m in self.matrices)

    @property
    def edges(self) -> tuple[tuple[int, int], ...]:
        """The edges of all rounds, ascending: ``(i, j)`` with i < j, or ``(source, target)``."""
        linked = np.any([m > 0 for m in self.matrices], axis=0)
        sources, targets = np.nonzero(linked.T)  # W[i, j] > 0: j sends to i
        return tuple(
            (int(i), int(j))
            for i, j in zip(sources, targets, strict=True)
            if (i != j if self.directed else i < j)
        )

    @functools.cached_property
    def permutations(self) -> tuple[tuple[Permutation, ...], ...]:
        """For each round the smallest number of ``ppermute`` calls that cover its edges."""
        return tuple(decompose(matrix, self.shape) for matrix in self.matrices)

    @functools.cached_property
    def _bytes(self) -> tuple[bool, tuple[bytes, ...]]:
        return self.directed, tuple(m.tobytes() for m in self.matrices)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Graph) and self._bytes == other._bytes

    def __hash__(self) -> int:
        return hash(self._bytes)

    def __repr__(self) -> str:
        period = f", period={self.period}" if self.period > 1 else ""
        return (
            f"Graph({self.name}, num_workers={self.num_workers}{period}, "
            f"spectral_gap={self.spectral_gap:.4g})"
        )


def is_symmetric(matrix: Matrix) -> bool:
    """Whether the matrix is symmetric, up to rounding errors."""
    return bool(np.all(np.abs(matrix - matrix.T) <= TOLERANCE))


def check_stochastic(matrix: Matrix, directed: bool, name: str) -> None:
    """Raises unless columns sum to 1 and, for an undirected graph, the matrix is symmetric."""
    if matrix.ndim != 2 or matrix.shape[0] != matrix.shape[1] or not matrix.size:
        raise ValueError(
            f"{name}: expected a mixing matrix [n, n] with n >= 1, got shape {matrix.shape}."
        )
    wrong = np.argwhere(~(np.isfinite(matrix) & (matrix >= 0)))
    if len(wrong):
        i, j = wrong[0]
        raise ValueError(
            f"{name}: W[{i}, {j}] = {matrix[i, j]:.6g}; expected finite weights >= 0. (A negative "
            "weight of a worker for itself means that its edges' weights sum to more than 1.)"
        )
    dims = [(0, "column", "the weights with which worker {k} sends its values, also to itself")]
    if not directed:
        dims.insert(0, (1, "row", "the weights by which worker {k} averages"))
    for dim, word, meaning in dims:
        sums = matrix.sum(axis=dim)
        k = int(np.argmax(np.abs(sums - 1)))
        if abs(sums[k] - 1) > TOLERANCE:
            raise ValueError(
                f"{name}: {word} {k} of the mixing matrix sums to {sums[k]:.6g}; expected 1: "
                f"{meaning.format(k=k)}. Scale the weights, or leave them out to use Metropolis "
                "weights."
            )
    if not directed and not is_symmetric(matrix):
        i, j = np.argwhere(np.abs(matrix - matrix.T) > TOLERANCE)[0]
        raise ValueError(
            f"{name}: W[{i}, {j}] = {matrix[i, j]} but W[{j}, {i}] = {matrix[j, i]}; an undirected "
            "graph has a symmetric matrix. Pass directed=True for one that is not."
        )


def check_mixes(matrix: Matrix, directed: bool, name: str) -> None:
    """Raises unless repeated mixing with ``matrix`` converges to equal values on all workers."""
    num_workers = len(matrix)
    everyone = set(range(num_workers))
    if not directed:
        components = []
        while everyone:
            components.append(reachable(matrix, min(everyone)).keys())
            everyone -= components[-1]
        if len(components) > 1:
            sets = [f"{{{abridged(sorted(workers), 8)}}}" for workers in components]
            raise ValueError(
                f"{name}: the graph is not connected. It has {len(components)} components that "
                f"never exchange data: {abridged(sets, 4, '; ')}. Add an edge between them."
            )
    else:
        for reach, problem in (
            (reachable(matrix.T, 0), "nothing sent by worker 0 reaches {rest}"),
            (reachable(matrix, 0), "nothing sent by {rest} reaches worker 0"),
        ):
            rest = everyone - reach.keys()
            if rest:
                text = problem.format(rest=f"workers {{{abridged(sorted(rest), 8)}}}")
                raise ValueError(
                    f"{name}: the graph is not strongly connected: {text}. Add a directed edge "
                    "(source, target) in this direction."
                )
    # A connected graph still oscillates if its cycle lengths have a common divisor above 1, which
    # any self-loop rules out. That divisor is the gcd, over all edges, of the detour that the edge
    # makes compared with a shortest path.
    if num_workers > 1 and not np.any(np.diag(matrix)):
        distance = reachable(matrix, 0)
        edges = np.argwhere(matrix).tolist()
        divisor = math.gcd(*(distance[i] + 1 - distance[j] for i, j in edges))
        if divisor != 1:
            raise ValueError(
                f"{name}: mixing does not converge (spectral gap 0), because no worker has a "
                f"weight for itself and the length of every cycle is a multiple of {divisor}. Give "
                "every worker a weight for itself."
            )


def reachable(matrix: Matrix, start: int) -> dict[int, int]:
    """All workers whose values reach ``start`` in repeated rounds, with their distances."""
    distance, frontier = {start: 0}, [start]
    for i in frontier:  # the loop appends to this list
        for j in np.flatnonzero(matrix[i]).tolist():
            if j not in distance:
                distance[j] = distance[i] + 1
                frontier.append(j)
    return distance
