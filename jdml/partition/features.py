"""Partitions features across workers: worker k has the columns X_k and the coordinates w_k.

This is model parallelism for linear models. The predictions ``X w`` are called *margins*. Workers
exchange partial margins ``X_k w_k [n]`` and sum them. Contiguous blocks of columns are slices of X.
All dense columns cost the same; the cost of a sparse column is its non-zeros.

For block coordinate descent, Gauss-Seidel updates one block after the other. Jacobi updates all
blocks in parallel from the same margins, and must damp the sum of the updates. The damping factor
depends on the largest number of blocks in which one sample has non-zeros.
"""

import heapq
from typing import Any

import numpy as np
import numpy.typing as npt

from jdml.partition.divisions import Indices, check_partition_args, contiguous, validate_weights
from jdml.partition.samples import permutation


def contiguous_features(
    num_features: int, num_workers: int, nonzeros: npt.ArrayLike | None = None
) -> list[Indices]:
    """Gives each worker a block of consecutive columns, optionally balanced by non-zeros.

    The counterpart for features of :func:`contiguous`.

    Args:
      num_features: d.
      num_workers: 1 <= K <= d.
      nonzeros: ``[num_features]``, from :func:`nonzeros_of_columns`. With it, blocks have about the
        same number of non-zeros: at most the mean plus those of the densest column. Without it, the
        numbers of columns differ by at most one.

    Raises:
      ValueError: there are more workers than features, or ``nonzeros`` is invalid.
    """
    check_partition_args("contiguous_features", "features", num_features, num_workers)
    if nonzeros is not None:
        nonzeros = validate_weights("contiguous_features", "features", nonzeros, num_features)
    return contiguous(num_features, num_workers, nonzeros)


def balanced_features(nonzeros: npt.ArrayLike, num_workers: int) -> list[Indices]:
    """Partitions columns so that all workers have nearly the same number of non-zeros.

    Columns are assigned from the densest to the sparsest, each to the worker that has the fewest
    non-zeros so far. The largest load is then at most ``4/3 - 1/(3K)`` times that of the best
    partition, and exceeds any other worker's load by at most one column. Empty columns are assigned
    last, to the workers with the fewest columns.

    Args:
      nonzeros: ``[num_features]``, the non-zeros of each column (:func:`nonzeros_of_columns`) or
        any other cost >= 0.
      num_workers: 1 <= K <= num_features.

    Returns:
      For each worker the indices of its columns, int64, ascending, at least one.

    Raises:
      ValueError: there are more workers than features, or ``nonzeros`` is invalid.

    Reference: Graham, "Bounds on multiprocessing timing anomalies", 1969 (largest first).
    """
    costs = np.asarray(nonzeros)
    if costs.ndim != 1:
        raise ValueError(
            f"balanced_features: counts of shape {costs.shape}; expected [num_features]."
        )
    check_partition_args("balanced_features", "features", len(costs), num_workers)
    costs = validate_weights("balanced_features", "features", costs, len(costs))
    order = np.argsort(-costs, kind="stable")
    num_nonempty = int(np.count_nonzero(costs))
    owner = np.empty(len(costs), np.int64)
    # Each entry is (total cost, number of columns, worker).
    load_heap = [(0.0, 0, k) for k in range(num_workers)]
    for column in order[:num_nonempty].tolist():
        load, count, k = load_heap[0]
        owner[column] = k
        heapq.heapreplace(load_heap, (load + float(costs[column]), count + 1, k))
    count_heap = [(count, k) for _, count, k in load_heap]
    heapq.heapify(count_heap)
    for column in order[num_nonempty:].tolist():
        count, k = count_heap[0]
        owner[column] = k
        heapq.heapreplace(count_heap, (count + 1, k))
    # A stable sort by owner leaves each worker's columns ascending.
    ends = np.cumsum(np.bincount(owner, minlength=num_workers))[:-1]
    return np.split(np.argsort(owner, kind="stable").astype(np.int64), ends)


def nonzeros_of_columns(rows: Any) -> Indices:
    """Counts the non-zeros of each column of a SciPy sparse matrix or an array.

    Explicit zeros of a sparse matrix are counted too, because they are stored and multiplied.

    Returns:
      int64 ``[num_features]``.
    """
    import scipy.sparse  # Imported lazily, because it takes longer to import than all of jdml.

    if scipy.sparse.issparse(rows):
        csr = scipy.sparse.csr_array(rows)
        return np.bincount(csr.indices, minlength=csr.shape[1]).astype(np.int64)
    array = np.asarray(rows)
    if array.ndim != 2:
        raise ValueError(
            f"nonzeros_of_columns: shape {array.shape}; expected [samples, num_features]."
        )
    return np.count_nonzero(array, axis=0).astype(np.int64)


def coordinate_blocks(
    num_coordinates: int, num_blocks: int, seed: int | None = None
) -> list[Indices]:
    """Splits coordinates into blocks of equal size (within one), consecutive or random.

    Random blocks separate correlated columns that are next to each other. If the columns have very
    different numbers of non-zeros, ``balanced_features`` gives blocks of equal cost.

    Args:
      num_coordinates: d.
      num_blocks: 1 <= B <= d.
      seed: ``0 <= seed < 2**64`` for random blocks; ``None`` for consecutive coordinates.

    Returns:
      For each block the indices of its coordinates, int64, ascending.

    Raises:
      ValueError: there are more blocks than coordinates.
    """
    check_partition_args(
        "coordinate_blocks", "coordinates", num_coordinates, num_blocks, 0 if seed is None else seed
    )
    if seed is None:
        return np.array_split(np.arange(num_coordinates, dtype=np.int64), num_blocks)
    parts = np.array_split(permutation(num_coordinates, seed, 0), num_blocks)
    return [np.sort(part) for part in parts]


def separability(rows: Any, blocks: list[Indices]) -> int:
    """Computes ω, the largest number of blocks in which one sample has non-zeros.

    ``1 <= ω <= B``, and 0 for an empty matrix. With ω = 1 no sample couples two blocks, and Jacobi
    updates need no damping. A dense matrix has ω = B.

    Args:
      rows: ``[num_samples, num_features]``, a SciPy sparse matrix or an array.
      blocks: Disjoint index sets of all columns.

    Raises:
      ValueError: the blocks do not contain each column exactly once.
    """
    import scipy.sparse  # Imported lazily, because it takes longer to import than all of jdml.

    csr = scipy.sparse.csr_array(rows)
    num_columns = csr.shape[1]
    owner = np.full(num_columns, -1, np.int64)
    for k, block in enumerate(blocks):
        owner[block] = k
    if sum(map(len, blocks)) != num_columns or np.any(owner < 0):
        raise ValueError(
            f"separability: expected blocks that contain each of {num_columns} columns once; they "
            f"have {sum(map(len, blocks))} columns, {len(np.unique(np.concatenate(blocks)))} of "
            "them different."
        )
    row = np.repeat(np.arange(csr.shape[0]), np.diff(csr.indptr))
    is_nonzero = csr.data != 0
    # Encode each (row, block) pair as one integer, to count the distinct blocks of each row.
    row_block_pairs = np.unique(row[is_nonzero] * len(blocks) + owner[csr.indices[is_nonzero]])
    touched = row_block_pairs // len(blocks)
    return int(np.max(np.bincount(touched, minlength=1)))


def safe_damping(omega: int, num_blocks: int, num_parallel: int | None = None) -> float:
    """Returns the damping factor β for updating τ blocks in parallel, ``w += β Σ_b h_b``.

    ``β = 1 / (1 + (ω - 1)(τ - 1) / max(1, B - 1))``, where h_b is the update of block b alone, and
    the τ blocks are drawn uniformly. With this β the objective does not increase in expectation.
    With τ = B (all blocks) β is ``1/ω``, and the objective never increases. With τ = 1, β is 1.

    Args:
      omega: :func:`separability`.
      num_blocks: B.
      num_parallel: τ, 1 .. B; by default B.

    Raises:
      ValueError: an argument is out of range.

    Reference: Richtárik & Takáč, "Parallel coordinate descent methods for big data optimization",
    2016, theorem 12 (the expected separable overapproximation of τ-nice sampling).
    """
    parallel = num_blocks if num_parallel is None else num_parallel
    if not 1 <= omega <= num_blocks or not 1 <= parallel <= num_blocks:
        raise ValueError(
            f"safe_damping(omega={omega}, num_blocks={num_blocks}, num_parallel={num_parallel}): "
            "expected 1 <= omega <= num_blocks and 1 <= num_parallel <= num_blocks."
        )
    return 1.0 / (1.0 + (omega - 1) * (parallel - 1) / max(1, num_blocks - 1))
