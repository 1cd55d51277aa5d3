"""Properties of the estimators: solvers by name, weights, sparse rows, and invalid input."""

import subprocess
import sys

import jax
import numpy as np
import pytest
import scipy.sparse
from sklearn.datasets import load_diabetes, load_wine
from sklearn.exceptions import ConvergenceWarning

from jdml.estimators import (
    ElasticNet,
    Lasso,
    LinearRegression,
    LinearSVC,
    LogisticRegression,
    PoissonRegressor,
    Ridge,
)
from jdml.estimators.base import device_for
from jdml.models.linear import hinge, logistic, squared
from jdml.optimize import lbfgs, sdca
from jdml.optimize.solve import _advance


@pytest.fixture(scope="module")
def wine():
    x, y = load_wine(return_X_y=True)
    return (x - x.mean(0)) / x.std(0), np.array(["red", "rose", "white"])[y]


@pytest.fixture(scope="module")
def two(wine):
    x, y = wine
    return x[y != "rose"], y[y != "rose"]


@pytest.mark.slow
@pytest.mark.parametrize("solver", ["newton_cg", lbfgs(memory=5)], ids=str)
def test_solvers_agree(wine, solver):
    x, y = wine
    usual = LogisticRegression().fit(x, y)
    other = LogisticRegression(solver=solver, tol=1e-10).fit(x, y)
    np.testing.assert_allclose(other.coef_, usual.coef_, rtol=1e-6, atol=1e-7)
    np.testing.assert_allclose(other.intercept_, usual.intercept_, rtol=1e-6, atol=1e-7)
    assert other.certificate_ < 1e-8
    assert other.n_iter_ > 0


@pytest.mark.slow
@pytest.mark.parametrize("solver", ["sdca", "dual_newton"])
def test_dual_methods_fit_an_intercept_of_centred_columns(solver):
    x, y = load_diabetes(return_X_y=True)
    usual = Ridge(0.1).fit(x, y)
    dual = Ridge(0.1, solver=solver, tol=1e-13).fit(x, y)
    np.testing.assert_allclose(dual.coef_, usual.coef_, rtol=1e-4)
    assert dual.intercept_ == pytest.approx(usual.intercept_)


@pytest.mark.slow
@pytest.mark.parametrize("estimator", [Lasso(0.1), LinearSVC(loss="hinge", tol=1e-12)], ids=str)
def test_sparse_rows_give_the_same(two, estimator):
    x, y = two
    x = np.where(np.abs(x) > 1, x, 0)
    y = y if hasattr(estimator, "class_weight") else (y == "red") + 1e4  # a large mean
    dense = estimator.fit(x, y)
    margins = dense.coef_, np.atleast_1d(dense.intercept_)
    sparse = estimator.fit(scipy.sparse.csc_array(x), y)
    np.testing.assert_allclose(sparse.coef_, margins[0], rtol=1e-4, atol=1e-6)
    np.testing.assert_allclose(np.atleast_1d(sparse.intercept_), margins[1], rtol=1e-4, atol=1e-6)


@pytest.mark.slow
def test_small_sparse_folds_share_one_program():
    random = np.random.default_rng(0)
    x = scipy.sparse.random_array((300, 300), density=0.04, format="csr", rng=random)
    y = x @ random.standard_normal(300) > 0
    LogisticRegression().fit(x, y)
    num_programs = _advance._cache_size()
    fold = x[20:, 5:]
    model = LogisticRegression().fit(fold, y[20:])
    assert _advance._cache_size() == num_programs
    # At the minimum, w = C Xᵀ (y - p). The fit stops at a relative gradient of 1e-8.
    residuals = y[20:] - model.predict_proba(fold)[:, 1]
    np.testing.assert_allclose(model.coef_[0], fold.T @ residuals, atol=1e-5)


@pytest.mark.slow
def test_the_sessions_precision_is_left_alone(two):
    x, y = two
    assert not jax.config.jax_enable_x64
    assert LogisticRegression().fit(x, y).coef_.dtype == np.float64
    single = LogisticRegression().fit(x.astype(np.float32), y)
    assert single.coef_.dtype == single.predict_proba(x[:3].astype(np.float32)).dtype == np.float32
    assert not jax.config.jax_enable_x64


@pytest.mark.slow
def test_least_squares_of_dependent_columns_has_the_least_weights():
    x, y = load_diabetes(return_X_y=True)
    x, y = np.hstack([x, x[:, :2]])[:60], y[:60]
    found = LinearRegression(tol=1e-12).fit(x, y)
    centred = x - x.mean(0)
    least = np.linalg.lstsq(centred, y - y.mean(), rcond=1e-10)[0]
    np.testing.assert_allclose(found.coef_, least, rtol=1e-6)
    with pytest.raises(ValueError, match="rank 10, but 12"):
        LinearRegression(solver="newton_cholesky").fit(x, y)


@pytest.mark.slow
def test_a_constant_column_weighs_nothing():
    x, y = load_diabetes(return_X_y=True)
    x = np.column_stack([x, np.full(len(x), 0.1)])
    assert LinearRegression().fit(x, y).coef_[-1] == 0


def test_probabilities_and_classes(wine):
    x, y = wine
    model = LogisticRegression().fit(x, y)
    assert model.classes_.tolist() == ["red", "rose", "white"]
    assert model.coef_.shape == (3, 13)
    np.testing.assert_allclose(model.predict_proba(x).sum(axis=1), 1)
    np.testing.assert_allclose(np.exp(model.predict_log_proba(x)), model.predict_proba(x))
    assert model.score(x, y) > 0.98
    assert model.decision_function(x).shape == (178, 3)


def test_class_weights_are_sample_weights(wine):
    x, y = wine
    weight = np.where(y == "red", 3.0, 1.0)
    named = LogisticRegression(class_weight={"red": 3, "rose": 1, "white": 1}).fit(x, y)
    given = LogisticRegression().fit(x, y, sample_weight=weight)
    np.testing.assert_allclose(named.coef_, given.coef_)
    _, number, counts = np.unique(y, return_inverse=True, return_counts=True)
    balanced = LinearSVC(class_weight="balanced").fit(x, y)
    given = LinearSVC().fit(x, y, sample_weight=(len(y) / 3 / counts)[number])
    np.testing.assert_allclose(balanced.coef_, given.coef_, rtol=1e-6)


@pytest.mark.slow
def test_penalties_of_two_spellings(two):
    x, y = two
    for name, ratio in (("l1", 1.0), ("l2", 0.0)):
        by_name = LogisticRegression(name, C=0.1).fit(x, y)
        by_ratio = LogisticRegression(l1_ratio=ratio, C=0.1).fit(x, y)
        np.testing.assert_array_equal(by_name.coef_, by_ratio.coef_)
        by_alpha = LogisticRegression(l1_ratio=ratio, alpha=10).fit(x, y)
        np.testing.assert_array_equal(by_alpha.coef_, by_ratio.coef_)
    assert (LogisticRegression("l1", alpha=10).fit(x, y).coef_ == 0).any()


@pytest.mark.slow
def test_the_smoothed_hinge_nears_the_hinge(two):
    x, y = two
    hinge = LinearSVC(loss="hinge", fit_intercept=False, tol=1e-12).fit(x, y)
    near = LinearSVC(loss="smoothed_hinge", smoothing=1e-3, fit_intercept=False).fit(x, y)
    np.testing.assert_allclose(near.coef_, hinge.coef_, atol=2e-3)


def test_steps_that_run_out_are_told(two):
    with pytest.warns(ConvergenceWarning, match=r"lbfgs stopped after 1 steps.*Increase max_iter"):
        assert LogisticRegression(solver="lbfgs", max_iter=1).fit(*two).n_iter_ == 1


def numbers(y):
    return (y == "red") * 1.0


@pytest.mark.parametrize(
    ("estimator", "labels", "message"),
    [
        (Ridge(-1), numbers, r"Ridge\(alpha=-1\): expected a number >= 0"),
        (Lasso("much"), numbers, r"alpha='much'\): expected a number"),
        (ElasticNet(l1_ratio=2), numbers, r"l1_ratio=2\): expected a number >= 0 and <= 1"),
        (LogisticRegression(C=0), None, r"C=0\): expected a number > 0, or infinity"),
        (LogisticRegression(alpha=-1), None, r"alpha=-1\): expected a number >= 0"),
        (LogisticRegression(alpha=2, C=0.5), None, "expected only one of them, because C is"),
        (LogisticRegression(penalty="l3"), None, "'elasticnet', 'l2', 'l1', None"),
        (LogisticRegression(penalty="l2", l1_ratio=0.5), None, "contradict each other"),
        (LogisticRegression(max_iter=0), None, r"max_iter=0\): expected an int >= 1"),
        (LogisticRegression(tol=-1), None, r"tol=-1\): expected a number >= 0"),
        (LogisticRegression(class_weight={"red": -1}), None, "expected numbers >= 0"),
        (LogisticRegression(), np.full_like, "one class"),
        (LinearSVC(loss="huber"), None, "one of .'squared_hinge', 'hinge'"),
        (LinearSVC("l1", "hinge"), None, "this combination is not supported"),
        (LinearSVC(loss="smoothed_hinge", smoothing=0), None, r"smoothing=0\): expected"),
        (PoissonRegressor(), lambda y: numbers(y) - 1, "expected counts >= 0"),
        (LogisticRegression(solver="liblinear"), None, "or the name of one: accelerated, coord"),
        (
            LogisticRegression(solver="sdca"), None,
            r"sdca does not support the logistic loss .* intercept .* Methods that do: .*newton_cg",
        ),
        (LinearSVC(loss="hinge", solver="lbfgs"), None, "hinge loss is not diff.* do: .*sdca"),
        (Lasso(solver="newton_cg"), numbers, "penalty l1 is not differentiable.* do: .*proximal"),
    ],
)  # fmt: skip
def test_bad_input_is_refused(two, estimator, labels, message):
    x, y = two
    if labels is np.full_like:
        y = np.full_like(y, "red")
    elif labels is not None:
        y = labels(y)
    with pytest.raises(ValueError, match=message):
        estimator.fit(x, y)


@pytest.mark.parametrize("sparse", [False, True], ids=["dense", "sparse"])
def test_rows_without_a_number_are_named(two, sparse):
    x = two[0].copy()
    x[3, 0], x[50] = np.nan, np.inf
    x = scipy.sparse.csr_array(x) if sparse else x
    with pytest.raises(ValueError, match="NaN or infinity in 2 rows: 3, 50"):
        LogisticRegression().fit(x, two[1])


@pytest.mark.parametrize(
    ("weight", "message"),
    [
        (-np.ones(107), "is not a number >= 0"),
        (np.ones(3), "expected .107,"),
        (np.zeros(107), "zero"),
    ],
)
def test_bad_weights_are_refused(two, weight, message):
    with pytest.raises(ValueError, match=message):
        LogisticRegression().fit(*two, sample_weight=weight)


@pytest.mark.slow
def test_without_scikit_learn_it_says_what_to_install():
    script = "import sys; sys.modules['sklearn'] = None; import jdml.estimators"
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True)
    assert done.returncode == 1
    assert "ImportError" in done.stderr
    assert "'scikit-learn>=1.6'" in done.stderr


def test_probabilities_meet_the_optimality_condition(two):
    """At the minimum, ``w = C Xᵀ (y - p)``."""
    x, y = two
    model = LogisticRegression(C=0.1, solver="lbfgs", tol=1e-8).fit(x, y)
    residuals = (y[:, None] == model.classes_) - model.predict_proba(x)
    w = model.coef_[0]
    np.testing.assert_allclose(0.1 * residuals.T @ x, [-w, w], atol=1e-5)


def test_sequential_solvers_run_on_the_host_unless_a_device_was_chosen(monkeypatch):
    host, chosen = jax.devices()[:2]
    monkeypatch.setattr(jax, "default_backend", lambda: "gpu")

    def device_of(solver, loss, **kind):
        with device_for(solver, loss, **kind):
            return jax.default_device.value

    assert device_of("auto", hinge()) == device_of(sdca(), logistic()) == host
    assert device_of("auto", squared(), is_sparse_lasso=True) == host
    assert device_of("auto", logistic()) is device_of("dual_newton", hinge()) is None
    with jax.default_device(chosen):
        assert device_of("auto", hinge()) == chosen
