"""Distributes a linear problem over a mesh, or over simulated workers.

``problem.rows`` is the data matrix X, ``[n, d]``. It is split over a ``grid`` of S × F workers, S
along the samples and F along the features. Two index arrays describe the split: ``places[s]`` lists
the rows of sample shard s, and ``columns[f]`` the columns of feature shard f. In both, -1 stands
for padding with zeros.
"""

from collections.abc import Sequence
from typing import Any

import jax
import numpy as np
import numpy.typing as npt
import scipy.sparse
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from jdml.models.linear.divided import Divided
from jdml.models.linear.packed import pack_alike, unpack
from jdml.models.linear.problem import LinearProblem
from jdml.models.linear.rows import Dense, Sparse

CENTRED = ("l2", "l1", "elastic_net", "l1_ball")
"""Penalties with which the weight of a column of zeros stays 0."""


def shard_problem(
    problem: LinearProblem, mesh: Mesh, samples: str | None = None, features: str | None = None
) -> LinearProblem:
    """Shards the data of a problem over a mesh, for solvers that use all samples in each step.

    A dense X is a single array ``[n, d]`` with the sharding ``P(samples, features)``, and XLA
    inserts the all-reduces. With S workers along the samples and F along the features, ``X w``
    takes an all-reduce of n/S partial margins along the features' axis, ``Xᵀ v`` one of d/F partial
    gradients along the samples' axis, and a Hessian one of ``d²`` numbers. A sparse X is packed in
    blocks (:class:`Divided`), with the same all-reduces. In an all-reduce of x bytes each of K
    workers sends ``2 (K-1)/K x``.

    If n is not a multiple of S, rows of zeros with weight 0 are appended. If d is not a multiple of
    F, columns of zeros are appended. Their weights stay 0, and the solution is ``w[:d]``.

    Solvers that access single samples or columns (SGD, SAGA, SDCA, …) raise an error, because each
    access would need communication. Use :func:`divide` and the solvers of ``jdml.aggregate.linear``
    instead, in which workers only access their own data.

    Args:
      problem: A problem with dense or sparse data on one device.
      mesh: The mesh; it must not have other axes than the two below.
      samples: Mesh axis for the samples.
      features: Mesh axis for the columns; at least one of the two axes is required.

    Raises:
      ValueError: the mesh lacks an axis or has other ones, there are more workers than rows or
        columns, or columns of zeros are needed but the penalty does not keep their weights at 0.
    """
    grid = tuple(1 if axis is None else _size(mesh, axis) for axis in (samples, features))
    if samples is None and features is None:
        raise ValueError(
            "shard_problem: neither samples nor features is an axis of the mesh, "
            f"{mesh.axis_names}; expected at least one of them."
        )
    if samples == features:
        raise ValueError(
            f"shard_problem: samples and features are both {samples!r}; expected different axes."
        )
    idle = [a for a in mesh.axis_names if mesh.shape[a] > 1 and a not in (samples, features)]
    if idle:
        # Replicas of workers are not supported: L-BFGS deadlocked on 4 × 2 simulated devices.
        raise ValueError(
            f"shard_problem: the mesh's axes {idle} shard neither samples nor features; expected "
            "a mesh without other axes, such as make_mesh({'data': 4}, devices=jax.devices()[:4])."
        )
    places, columns = _layout("shard_problem", problem, grid, None, None)
    if isinstance(problem.rows, Sparse):
        rows: Any = _in_blocks(problem.rows, places, columns, mesh, (samples, features))
    else:
        rows = Dense(_put(_rearranged(problem.rows, places, columns), mesh, samples, features))
    return _with_rows(problem, rows, places, mesh, samples)


def divide(
    problem: LinearProblem,
    samples: str | int = 1,
    features: str | int = 1,
    *,
    mesh: Mesh | None = None,
    parts: Sequence[npt.ArrayLike] | None = None,
    feature_parts: Sequence[npt.ArrayLike] | None = None,
) -> LinearProblem:
    """Splits a problem into one block per worker, for the solvers of ``jdml.aggregate.linear``.

    Args:
      problem: A problem with dense or sparse data on one device.
      samples: A mesh axis over which the samples are sharded; or a number of simulated workers, on
        one device and without a mesh. With 1 the samples are not sharded.
      features: Like ``samples``, but for the columns.
      mesh: The mesh that has these axes.
      parts: The sample indices of each worker, from a function of ``jdml.partition``; by default
        consecutive samples. Smaller parts are padded with rows of zeros with weight 0.
      feature_parts: The column indices of each worker; by default consecutive columns. For sparse
        data use ``jdml.partition.balanced_features``, which balances the non-zeros. Smaller parts
        are padded with columns of zeros.

    Returns:
      The problem with a :class:`Divided` data matrix. Samples and columns are in the order of the
      parts, with padding. ``divided.rows.in_order(w)`` returns the weights of the original columns.

    Raises:
      ValueError: as for ``shard_problem``; or workers are simulated although there is a mesh, or
        the parts do not contain each sample or column exactly once.
    """
    named = [part for part in (samples, features) if isinstance(part, str)]
    if named and mesh is None:
        raise ValueError(
            f"divide: {named} are mesh axes; pass the mesh too, or numbers of workers."
        )
    if mesh is not None and (not named or {samples, features} - {*named, 1}):
        raise ValueError(
            f"divide(samples={samples!r}, features={features!r}): with a mesh, expected its axes "
            f"{mesh.axis_names}, or 1 for what is not divided."
        )
    if samples == features and named:
        raise ValueError(
            f"divide: samples and features are both {samples!r}; expected different axes."
        )
    grid = tuple(_size(mesh, p) if isinstance(p, str) else p for p in (samples, features))
    axes: Any = tuple(part if isinstance(part, str) else None for part in (samples, features))
    places, columns = _layout("divide", problem, grid, parts, feature_parts)
    rows = _in_blocks(problem.rows, places, columns, mesh, axes)
    return _with_rows(problem, rows, places, mesh, axes[0])


def _in_blocks(
    rows: Dense | Sparse, places: np.ndarray, columns: np.ndarray, mesh: Mesh | None, axes: Any
) -> Divided:
    """Splits a data matrix into the blocks of :func:`_layout`; ``axes`` as in ``Divided``."""
    grid = len(places), len(columns)
    if isinstance(rows, Dense):
        x = _rearranged(rows, places, columns).reshape(*places.shape, *columns.shape)
        blocks: Any = Dense(np.ascontiguousarray(x.transpose(0, 2, 1, 3)))  # type: ignore[arg-type]
    else:
        n, d = rows.shape
        matrix = unpack(rows.in_turn(), d)
        matrix.resize((n + 1, d + 1))  # an empty row and column, which index -1 selects
        row_shards = [matrix[indices] for indices in np.where(places < 0, n, places)]
        sparse_blocks = [
            shard[:, indices]
            for shard in row_shards
            for indices in np.where(columns < 0, d, columns)
        ]
        by_row = pack_alike([scipy.sparse.csr_array(block) for block in sparse_blocks])
        by_column = pack_alike([scipy.sparse.csr_array(block.T) for block in sparse_blocks])
        stacked = Sparse(by_row, by_column, (places.shape[1], columns.shape[1]))
        blocks = jax.tree.map(lambda x: x.reshape(*grid, *x.shape[1:]), stacked)
    column_indices = _put(columns.astype(np.int32), mesh, axes[1])
    return Divided(
        _put(blocks, mesh, *axes), column_indices, (places.size, columns.size), grid, mesh, axes
    )


def _rearranged(rows: Dense, places: np.ndarray, columns: np.ndarray) -> np.ndarray:
    """Returns the dense matrix with its rows and columns in shard order, including padding."""
    x = np.pad(np.asarray(rows.x), ((0, 1), (0, 1)))  # index -1 selects the added zeros
    return x[np.ix_(places.ravel(), columns.ravel())]


def _with_rows(
    problem: LinearProblem, rows: Any, places: np.ndarray, mesh: Mesh | None, samples: str | None
) -> LinearProblem:
    """Replaces the data matrix, and reorders labels and weights by the row indices ``places``."""
    order = places.ravel()
    weight = np.asarray(problem.sample_weight)
    # Normalize the weights so that their mean over all rows, including padding, is 1.
    weight = np.where(order >= 0, weight[order], 0) * (order.size / problem.num_samples)
    y, s = _put([np.asarray(problem.y)[order], weight], mesh, samples)
    return problem.replace(rows=rows, y=y, sample_weight=s.astype(problem.dtype))


def _put(tree: Any, mesh: Mesh | None, *axes: str | None) -> Any:
    return jax.device_put(tree, None if mesh is None else NamedSharding(mesh, P(*axes)))


def _layout(
    caller: str,
    problem: LinearProblem,
    grid: tuple[int, ...],
    parts: Sequence[npt.ArrayLike] | None,
    feature_parts: Sequence[npt.ArrayLike] | None,
) -> tuple[np.ndarray, np.ndarray]:
    """The row indices, ``[S, n_s]``, and column indices, ``[F, d_f]``, of the parts; -1 pads."""
    if not isinstance(problem.rows, (Dense, Sparse)):
        raise ValueError(
            f"{caller}: rows of type {type(problem.rows).__name__}; expected Dense or Sparse rows "
            "in memory that are not divided yet."
        )
    n, d = problem.rows.shape
    for num, what, size in ((n, "rows", grid[0]), (d, "columns", grid[1])):
        if size < 1:
            raise ValueError(f"{caller}: {size} workers; expected at least one.")
        if size > num:
            raise ValueError(
                f"{caller}: {size} workers for {num} {what}, but every worker needs at least one. "
                f"Use at most {num} workers, or divide along the other dim."
            )
    if parts is None:
        parts = np.array_split(np.arange(n), grid[0])
    places = _padded_parts(caller, parts, grid[0], n, "rows")
    if feature_parts is None:
        # All padding is after the last column, so that the solution is w[:d] also without
        # ``in_order``.
        columns_per_worker = -(-d // grid[1])  # rounded up
        indices = np.arange(columns_per_worker * grid[1]).reshape(grid[1], columns_per_worker)
        columns = np.where(indices < d, indices, -1)
    else:
        columns = _padded_parts(caller, feature_parts, grid[1], d, "columns")
    if columns.size > d and problem.penalty.name not in CENTRED:
        raise ValueError(
            f"{caller}: {d} columns cannot be divided equally over {grid[1]} workers, and only the "
            f"penalties {', '.join(CENTRED)} allow padding with columns of zeros, not "
            f"{problem.penalty.name}. Use a number of workers that divides {d}, or one of these "
            "penalties."
        )
    return places, columns


def _padded_parts(
    caller: str, parts: Sequence[npt.ArrayLike], num_parts: int, size: int, what: str
) -> np.ndarray:
    """Checks index sets, and pads them with -1 to a common length: ``[num_parts, length]``."""
    arrays = [np.asarray(part, np.int64).ravel() for part in parts]
    all_indices = np.concatenate(arrays) if arrays else np.zeros(0, np.int64)
    if len(arrays) != num_parts or not np.array_equal(np.sort(all_indices), np.arange(size)):
        raise ValueError(
            f"{caller}: got {len(arrays)} parts; expected {num_parts}, which together contain each "
            f"of the {size} {what} once."
        )
    max_length = max(map(len, arrays))
    return np.stack([np.pad(p, (0, max_length - len(p)), constant_values=-1) for p in arrays])


def _size(mesh: Any, axis: str) -> int:
    if axis not in mesh.shape:
        raise ValueError(f"the mesh has no axis {axis!r}; its axes are {tuple(mesh.shape)}.")
    return mesh.shape[axis]
