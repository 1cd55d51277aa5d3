"""Centers and scales the columns of X, as a change of variables that keeps the objective.

Most solvers stop at a gradient norm that is small relative to the size of X. A single large column,
such as a year or a timestamp, would set that size, and the other weights would stay unfitted.

With means m and scales c, ``X w + b`` equals ``((X - 1 mᵀ) / c) (c w) + (b + mᵀw)``. Solvers find
``c w`` and ``b + mᵀw``, with the penalty that ``Penalty.rescaled`` returns.

In this module ``x`` is ``[n, d]``, float32 or float64, dense or CSR without duplicate entries, and
``weight`` holds the sample weights ``[n]``.
"""

from typing import Any

import numpy as np
import scipy.sparse

USUAL_SIZES = 1 / 16, 4
"""Range of root mean squares in which a column is not scaled; the intercept's column has 1."""

CENTERED_DEVIATIONS = 4
"""A sparse column is centered if its mean is more standard deviations from 0 than this. Over 94 %
of it, by weight, is then non-zero already, so the matrix stays sparse."""

OFFSET_DEVIATIONS = 30
"""A column has an offset if its mean is more standard deviations from 0 than this."""


def center(x: Any, weight: np.ndarray) -> tuple[Any, np.ndarray]:
    """Returns X with centered columns, and the means ``[d]`` that were subtracted, in float64.

    Of a sparse matrix, only the columns with a large mean are centered.
    """
    if not scipy.sparse.issparse(x):
        return _center_dense(x, weight)
    is_full = _has_large_mean(x, weight, CENTERED_DEVIATIONS)
    means = np.zeros(x.shape[1])
    if not is_full.any():
        return x, means
    full_columns = np.flatnonzero(is_full)
    other_columns = np.flatnonzero(~is_full)
    centered, means[full_columns] = _center_dense(x[:, full_columns].toarray(), weight)
    joined = scipy.sparse.hstack([scipy.sparse.csr_array(centered), x[:, other_columns]], "csr")
    original_order = np.argsort(np.concatenate([full_columns, other_columns]))
    return joined[:, original_order].sorted_indices(), means


def _center_dense(x: np.ndarray, weight: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    means = weighted_mean(x, weight).astype(x.dtype)
    centered = x - means
    # Removes the rounding error of the first mean; in a constant column it would look like data.
    rest = weighted_mean(centered, weight).astype(x.dtype)
    centered -= rest
    rounding_error = np.finfo(x.dtype).eps * np.abs(means)
    weighted_rows = centered if weight.all() else centered[weight > 0]
    is_constant = np.abs(weighted_rows).max(axis=0) <= rounding_error
    centered[:, is_constant] = 0
    return centered, means.astype(np.float64) + rest


def has_offset(x: Any, weight: np.ndarray) -> bool:
    """Whether a column is nearly constant, but not exactly.

    Unless it is centered, the condition number of the Hessian can grow with the square of its mean
    in standard deviations.
    """
    candidates = x[:, np.flatnonzero(_has_large_mean(x, weight, OFFSET_DEVIATIONS))]
    if scipy.sparse.issparse(candidates):
        candidates = candidates.toarray()
    return bool(np.ptp(candidates[weight > 0], axis=0).any())


def _has_large_mean(x: Any, weight: np.ndarray, deviations: float) -> np.ndarray:
    squared_means = weighted_mean(x, weight) ** 2
    variances = _mean_squares(x, weight) - squared_means
    return squared_means > deviations**2 * np.maximum(variances, 0)


def find_scales(x: Any, weight: np.ndarray, strength_l2: float) -> np.ndarray:
    """The scale of each column, ``[d]``: 1, or a power of two near its root mean square.

    Only the non-zeros of a sparse column count, so that a rare category has the scale 1. The l2
    penalty adds to the curvature along a weight as the mean square does, and so it counts too.
    """
    squares = _mean_squares(x, weight)
    if scipy.sparse.issparse(x):
        densities = weighted_mean(_with_values(x, x.data != 0), weight)
        squares = squares / np.where(densities > 0, densities, 1)
    sizes = np.sqrt(np.where(squares > 0, squares + strength_l2, 1))
    least, most = USUAL_SIZES
    sizes[(least <= sizes) & (sizes <= most)] = 1
    return np.exp2(np.round(np.log2(sizes)))


def divide_columns(x: Any, scales: np.ndarray) -> Any:
    """``X / scales``; it is exact for powers of two."""
    if scipy.sparse.issparse(x):
        return _with_values(x, (x.data / scales[x.indices]).astype(x.dtype))
    return np.divide(x, scales, out=np.empty_like(x))


def weighted_mean(x: Any, weight: np.ndarray) -> Any:
    """Weighted mean over the rows, summed in float64."""
    return weight / weight.sum() @ x.astype(np.float64, copy=False)


def _mean_squares(x: Any, weight: np.ndarray) -> np.ndarray:
    if scipy.sparse.issparse(x):
        return weighted_mean(_with_values(x, np.square(x.data, dtype=np.float64)), weight)
    return np.einsum("i,ij,ij->j", weight / weight.sum(), x, x)


def _with_values(x: Any, values: np.ndarray) -> scipy.sparse.csr_array:
    return scipy.sparse.csr_array((values, x.indices, x.indptr), shape=x.shape)
