"""Sparse rows that are read one after the other, without being packed."""

import jax
import numpy as np
import pytest
import scipy.sparse
from sklearn.svm import LinearSVC

from jdml.models.linear import LinearProblem, as_rows, hinge, l2, packed
from jdml.optimize import solve
from jdml.optimize.dual import sdca
from jdml.optimize.dual.sdca import RowAfterRow


def data(n=57, d=23):
    random = np.random.default_rng(0)
    x = random.standard_normal((n, d)) * (random.random((n, d)) < 0.2)
    x[5], x[9] = 0, random.standard_normal(d)
    return x


def test_products():
    x = data()
    n, d = x.shape
    rows = RowAfterRow(as_rows(scipy.sparse.csr_array(x)).in_turn(), d)
    w, v = np.arange(d) - 5.0, np.arange(n) - 20.0
    found = jax.jit(lambda r, w, v: (r.matvec(w), r.rmatvec(v), r.squared_norms()))(rows, w, v)
    for got, wanted in zip(found, (x @ w, v @ x, (x**2).sum(1)), strict=True):
        np.testing.assert_allclose(got, wanted, rtol=1e-12, atol=1e-12)
    assert rows.shape == x.shape
    assert rows.dtype == x.dtype


@pytest.mark.slow
def test_dual_coordinate_ascent_packs_nothing(monkeypatch):
    x = data()
    labels = np.where(x @ np.arange(x.shape[1]) > 0, 1.0, -1.0)
    peer = LinearSVC(
        loss="hinge",
        C=1 / (0.1 * len(x)),
        fit_intercept=False,
        tol=1e-10,
        max_iter=10**5,
        random_state=0,
    )
    monkeypatch.setattr(packed, "grouped", lambda rows: pytest.fail("the rows were packed"))
    sparse = solve(LinearProblem(scipy.sparse.csr_array(x), labels, hinge(), l2(0.1)), sdca(), 1e-9)
    np.testing.assert_allclose(sparse.params.w, peer.fit(x, labels).coef_[0], atol=1e-6)
