"""Objectives on generated data, dense and sparse, compared with the best solvers of
scikit-learn.

``benchmarks/linear_models/objectives.py`` does the same with large data.
"""

import functools

import numpy as np
import pytest

from benchmarks.linear_models.objectives import dense_rows, methods_of, run, sparse_rows
from benchmarks.linear_models.references import cases, reference
from jdml.models.linear import Weights


@functools.cache
def cases_of(kind):
    rows = dense_rows(600, 20) if kind == "dense" else sparse_rows(500, 300, 6)
    return cases(*rows, 0.01)


@functools.cache
def least(kind, loss):
    case = cases_of(kind)[loss]
    return float(case.problem().value(reference(case)[0]))


def objective(kind, loss, dtype, number):
    case = cases_of(kind)[loss]
    found, _ = run(case, methods_of(loss, case)[number], dtype)
    assert found.params.w.dtype == dtype
    params = Weights(*(p if p is None else p.astype(np.float64) for p in found.params))
    return float(case.problem().value(params))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("loss", "kind", "dtype", "solver"),
    [
        ("elastic net", "sparse", "float64", 1),
        ("multinomial", "sparse", "float64", 1),
        ("hinge", "sparse", "float64", 0),
        ("hinge", "dense", "float32", 0),
    ],
)
def test_objective(loss, kind, dtype, solver):
    """``test_scikit_learn.py`` has every smooth loss; sparse products do not depend on it."""
    rel = {"float64": 1e-8, "float32": 1e-5}[dtype]
    assert objective(kind, loss, dtype, solver) == pytest.approx(least(kind, loss), rel=rel)
