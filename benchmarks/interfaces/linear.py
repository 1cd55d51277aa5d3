"""Estimators beside those of scikit-learn, which must reach the same weights."""

import functools
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import scipy.sparse
import threadpoolctl  # type: ignore[import-untyped]
from sklearn import linear_model, model_selection, preprocessing, svm

from benchmarks.interfaces.comparison import ROUNDS, Comparison, Pair
from jdml import estimators

TOLERANCE = 1e-8  # jdml's default
PRECISE = {"tol": TOLERANCE, "max_iter": 10_000}
NUM_COLUMNS = 50


def make_dense(num_rows: int) -> np.ndarray:
    return np.random.default_rng(0).standard_normal((num_rows, NUM_COLUMNS))


def make_sparse(size: int) -> scipy.sparse.csr_array:
    """A square matrix with 40 draws per row, whose columns differ in frequency, as words do."""
    rows = np.repeat(np.arange(size, dtype=np.int32), 40)
    columns = (size * np.random.default_rng(0).random(rows.size) ** 3).astype(np.int32)
    counts = scipy.sparse.csr_array((np.ones(rows.size), (rows, columns)), shape=(size, size))
    return preprocessing.normalize(counts)


def make_numbers(x: Any) -> np.ndarray:
    """Noisy labels that depend on a fifth of the columns."""
    random = np.random.default_rng(1)
    weights = random.normal(size=x.shape[1]) * (random.random(x.shape[1]) < 0.2)
    return x @ weights + 0.1 * random.normal(size=x.shape[0])


def make_classes(x: Any) -> np.ndarray:
    numbers = make_numbers(x)
    return numbers + numbers.std() * np.random.default_rng(2).normal(size=len(numbers)) > 0


def make_counts(x: Any) -> np.ndarray:
    numbers = make_numbers(x)
    return np.random.default_rng(2).poisson(np.exp(numbers / numbers.std() / 2))


def fit_on_one_thread(model: Any, x: Any, y: np.ndarray) -> np.ndarray:
    """Returns the weights. BLAS threads that wait for work would add processor time."""
    with _get_thread_pools().limit(limits=1):
        return model.fit(x, y).coef_.ravel()


_get_thread_pools = functools.cache(threadpoolctl.ThreadpoolController)


def compare_fits(ours: Any, peer: Any, x: Any, y: np.ndarray) -> Pair:
    pair = Pair(lambda: fit_on_one_thread(ours, x, y), lambda: fit_on_one_thread(peer, x, y))
    expected = pair.peer()
    np.testing.assert_allclose(pair.ours(), expected, atol=1e-3 * np.abs(expected).max())
    return pair


def dense(
    ours: Any, peer: Any, make_labels: Callable[[Any], np.ndarray], num_rows: int, folder: Path
) -> Pair:
    x = make_dense(num_rows)
    return compare_fits(ours, peer, x, make_labels(x))


def sparse_lasso(size: int, folder: Path) -> Pair:
    x = make_sparse(size)
    alpha = 0.4 / size
    peer = linear_model.Lasso(alpha, **PRECISE)
    return compare_fits(estimators.Lasso(alpha), peer, x, make_numbers(x))


def sparse_folds(size: int, folder: Path) -> Pair:
    """Each call fits a new fold, so that a program that depends on the data is compiled again."""
    x = make_sparse(size)
    y = make_classes(x)
    folds = [rows for rows, _ in model_selection.KFold(1 + ROUNDS).split(x)]

    def fit_next_fold(model: Any) -> Callable[[], np.ndarray]:
        remaining = iter([(x[rows], y[rows]) for rows in folds])
        return lambda: fit_on_one_thread(model, *next(remaining))

    peer = linear_model.LogisticRegression(**PRECISE)
    return Pair(fit_next_fold(estimators.LogisticRegression()), fit_next_fold(peer))


def on_dense(ours: Any, peer: Any, make_labels: Callable[[Any], np.ndarray]) -> Comparison:
    name = f"estimators/{type(ours).__name__}"
    prepare = functools.partial(dense, ours, peer, make_labels)
    return Comparison(name, "scikit-learn", prepare, (500, 50_000), f"rows of {NUM_COLUMNS}")


COMPARISONS = [
    on_dense(estimators.Ridge(), linear_model.Ridge(), make_numbers),
    on_dense(estimators.Lasso(0.01), linear_model.Lasso(0.01, **PRECISE), make_numbers),
    on_dense(estimators.LinearSVC(), svm.LinearSVC(**PRECISE), make_classes),
    on_dense(
        estimators.LogisticRegression(), linear_model.LogisticRegression(**PRECISE), make_classes
    ),
    on_dense(estimators.PoissonRegressor(), linear_model.PoissonRegressor(**PRECISE), make_counts),
    Comparison("estimators/sparse-lasso", "scikit-learn", sparse_lasso, (5000, 20_000), "rows"),
    Comparison("estimators/sparse-folds", "scikit-learn", sparse_folds, (3000, 20_000), "rows"),
]
