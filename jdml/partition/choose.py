"""Chooses the partitioning of a linear model's data that minimizes communication.

The data matrix X can be partitioned by sample (rows), by feature (columns), or both. The *margins*
are the model's raw predictions ``X w``, one per sample.
"""

import dataclasses
from typing import Any

import numpy as np


@dataclasses.dataclass(frozen=True)
class DataSplit:
    """A partitioning of the data, with the per-worker cost of one pass (``X w`` and ``Xᵀ v``).

    Attributes:
      by: ``"sample"``, ``"feature"`` or ``"both"``.
      grid: ``(S, F)``: the number of shards of the samples and of the columns.
      margin_bytes: Bytes sent to sum the partial margins ``X_sf w_f`` over the F column shards.
      parameter_bytes: Bytes sent to sum the partial gradients ``X_sfᵀ v_s`` over the S row shards.
      work: Multiplications of one worker, ``2 nnz / K`` where non-zeros are balanced.
    """

    by: str
    grid: tuple[int, int]
    margin_bytes: int
    parameter_bytes: int
    work: int

    @property
    def sent_bytes(self) -> int:
        """``margin_bytes + parameter_bytes``."""
        return self.margin_bytes + self.parameter_bytes


@dataclasses.dataclass(frozen=True)
class Choice:
    """The result of :func:`choose_partition`.

    Attributes:
      best: The partitioning that sends the fewest bytes. Ties go to the simpler one.
      candidates: The best partitioning of each possible kind, sorted by bytes.
      reasons: Sentences that explain the choice, with the figures.
    """

    best: DataSplit
    candidates: tuple[DataSplit, ...]
    reasons: tuple[str, ...]

    @property
    def by(self) -> str:
        return self.best.by

    @property
    def grid(self) -> tuple[int, int]:
        return self.best.grid

    def __str__(self) -> str:
        return "\n".join(self.reasons)


def choose_partition(n: int, d: int, nnz: int, workers: int, *, dtype: Any = np.float64) -> Choice:
    """Finds the partitioning of ``X [n, d]`` over K workers that sends the fewest bytes per pass.

    A pass is one matmul with X and one with Xᵀ, the cost of a gradient. On an ``S × F`` grid each
    worker takes part in an all-reduce of ``n/S`` margins among F workers, and in an all-reduce of
    ``d/F`` parameters among S workers:

        bytes = 2 (F-1)/F · n/S · size + 2 (S-1)/S · d/F · size.

    ``F = 1`` partitions by sample and sends only parameters. ``S = 1`` partitions by feature and
    sends only margins. The sums are dense even if the rows are sparse, so the number of non-zeros
    changes the computation but not the bytes.

    Args:
      n: Number of samples.
      d: Number of columns.
      nnz: Number of non-zeros, at most n d; ``n d`` for dense rows.
      workers: K, the number of workers.
      dtype: The dtype of margins and parameters.

    Raises:
      ValueError: no grid of K workers has at least one row and one column for each worker, or a
        number is out of range.

    Reference: the all-reduce is the bandwidth-optimal one of Thakur, Rabenseifner & Gropp 2005.
    """
    if min(n, d, workers) < 1 or not 0 <= nnz <= n * d:
        raise ValueError(
            f"choose_partition(n={n}, d={d}, nnz={nnz}, workers={workers}): expected at least one "
            "sample, column and worker, and 0 <= nnz <= n d."
        )
    itemsize = np.dtype(dtype).itemsize
    grids = [(s, workers // s) for s in range(1, workers + 1) if workers % s == 0]
    splits = [
        _make_split(n, d, nnz, grid, itemsize) for grid in grids if grid[0] <= n and grid[1] <= d
    ]
    if not splits:
        raise ValueError(
            f"choose_partition: {workers} workers cannot form a grid with at most {n} parts of the "
            f"samples and {d} parts of the columns, and each worker needs at least one sample and "
            "one column. Use fewer workers."
        )
    complexity = {"sample": 0, "feature": 1, "both": 2}
    splits.sort(key=lambda split: (split.sent_bytes, complexity[split.by]))
    best_by_kind: dict[str, DataSplit] = {}
    for split in splits:
        best_by_kind.setdefault(split.by, split)
    candidates = tuple(best_by_kind.values())
    return Choice(candidates[0], candidates, tuple(_explain_choice(n, d, nnz, workers, candidates)))


def _make_split(n: int, d: int, nnz: int, grid: tuple[int, int], size: int) -> DataSplit:
    """Computes the costs of one grid, for elements of ``size`` bytes."""
    s, f = grid
    by = "sample" if f == 1 else "feature" if s == 1 else "both"
    # -(-a // b) is a / b rounded up. The formula for the bytes is in choose_partition.
    margins, parameters = -(-n // s), -(-d // f)
    return DataSplit(
        by,
        grid,
        -(-2 * (f - 1) * margins * size // f),
        -(-2 * (s - 1) * parameters * size // s),
        -(-2 * nnz // (s * f)),
    )


def _explain_choice(n, d, nnz, workers, candidates):
    """Yields the sentences of ``Choice.reasons``."""
    if workers == 1:
        yield "One worker sends nothing."
        return
    for split in candidates:
        s, f = split.grid
        clauses = []
        if s > 1:
            clauses.append(
                f"{split.parameter_bytes:,} for summing {-(-d // f):,} parameters over {s} workers"
            )
        if f > 1:
            clauses.append(
                f"{split.margin_bytes:,} for summing {-(-n // s):,} margins over {f} workers"
            )
        yield (
            f"Division by {split.by} ({s} × {f}): a worker sends {split.sent_bytes:,} bytes "
            f"per pass, {' and '.join(clauses)}."
        )
    best = candidates[0]
    if best.by == "both":
        yield (
            "A grid sends less than a division by samples or features alone, because each sum has "
            "fewer elements and fewer workers."
        )
    else:
        less, more = ("columns", "samples") if best.by == "sample" else ("samples", "columns")
        yield (
            f"There are {min(n, d):,} {less} and {max(n, d):,} {more}, and a division by {best.by} "
            f"sends one number for each of the {less}."
            if n != d
            else f"There are as many columns as samples; a division by {best.by} is the simplest."
        )
    bytes_per_multiplication = best.sent_bytes / max(best.work, 1)
    yield (
        f"A worker computes {best.work:,} multiplications per pass ({nnz / (n * d):.2g} of X is "
        f"not 0) and sends {bytes_per_multiplication:.2g} bytes for each."
    )
