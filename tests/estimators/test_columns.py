"""Columns with a large mean or scale, beside one-hot columns: the fit must reach the minimum."""

import functools

import numpy as np
import pytest
import scipy.optimize
import scipy.sparse
import scipy.special
from sklearn.exceptions import ConvergenceWarning

from jdml.estimators import (
    ElasticNet,
    Lasso,
    LinearRegression,
    LinearSVC,
    LogisticRegression,
    PoissonRegressor,
    Ridge,
    columns,
)

NUM_ROWS = 400
WEIGHTS = np.random.default_rng(1).integers(0, 4, NUM_ROWS).astype(float)
# The means and the scales of three numeric columns.
KINDS = {
    "timestamp": ([1.7e9, 2010, 0], [1e5, 8, 1]),
    "scales": ([0, 0, 0], [1e8, 1e-6, 1e5]),
}


@functools.cache
def make_data(kind, num_categories=12):
    """X in float64, with values that float32 holds exactly, and noisy margins."""
    random = np.random.default_rng(0)
    one_hot = np.eye(num_categories)[random.integers(0, num_categories, NUM_ROWS)]
    numbers = random.standard_normal((NUM_ROWS, 3))
    numbers[:, 2] *= random.random(NUM_ROWS) < 0.3
    margins = one_hot @ random.normal(size=num_categories) + numbers @ [0.5, -0.4, 0.6]
    means, scales = KINDS[kind]
    x = np.column_stack([numbers * scales + means, one_hot]).astype(np.float32)
    return x.astype(np.float64), margins + 0.5 * random.normal(size=NUM_ROWS)


def squared(margins, y):
    """Like the other losses, returns the values ``[n]`` and the slopes ``[n, outputs]``."""
    errors = margins - y[:, None]
    return errors[:, 0] ** 2 / 2, errors


def poisson(margins, y):
    means = np.exp(margins)
    return means[:, 0] - y * margins[:, 0] + 2, means - y[:, None]  # 2 makes the minimum positive


def logistic(margins, y):
    signs = y[:, None]
    return np.logaddexp(0, -y * margins[:, 0]), -signs * scipy.special.expit(-signs * margins)


def multinomial(margins, y):
    values = scipy.special.logsumexp(margins, axis=1) - margins[np.arange(len(y)), y]
    return values, scipy.special.softmax(margins, axis=1) - np.eye(3)[y]


def squared_hinge(margins, y):
    short = np.maximum(0, 1 - y[:, None] * margins)
    return short[:, 0] ** 2, -2 * y[:, None] * short


LABELS = {
    squared: lambda margins: margins,
    poisson: lambda margins: np.floor(np.exp(margins / 2)),
    logistic: np.sign,
    multinomial: lambda margins: np.digitize(margins, [-0.7, 0.7]),
    squared_hinge: np.sign,
}

# The estimator for a total sample weight, and its objective: a mean loss, and l1 and l2 strengths.
CASES = {
    "least squares": (lambda total: LinearRegression(), squared, 0, 0),
    "ridge": (lambda total: Ridge(0.002 * total), squared, 0, 0.002),
    "lasso": (lambda total: Lasso(0.002), squared, 0.002, 0),
    "elastic net": (lambda total: ElasticNet(0.002), squared, 0.001, 0.001),
    "poisson": (lambda total: PoissonRegressor(0.01), poisson, 0, 0.01),
    "logistic": (lambda total: LogisticRegression(C=500 / total), logistic, 0, 0.002),
    "logistic l1": (lambda total: LogisticRegression("l1", C=500 / total), logistic, 0.002, 0),
    "multinomial": (lambda total: LogisticRegression(C=500 / total), multinomial, 0, 0.002),
    "squared hinge": (lambda total: LinearSVC(C=500 / total), squared_hinge, 0, 0.002),
}


def objective(case, x, y, weight, w, b):
    _, loss, l1, l2 = CASES[case]
    values, _ = loss(x @ w + b, y)
    return np.average(values, weights=weight) + l1 * np.abs(w).sum() + l2 / 2 * np.sum(w**2)


def find_minimum(case, x, y, weight, fit_intercept):
    """SciPy's BFGS in float64, on whitened columns and with a less and less smoothed l1 norm."""
    _, loss, l1, l2 = CASES[case]
    shares = weight / weight.sum()
    d = x.shape[1]
    design = np.column_stack([x, np.ones(len(x))]) if fit_intercept else x
    damping = np.sqrt(l1 + l2 + 1e-8) * np.eye(d, design.shape[1])
    whiten = np.linalg.inv(
        np.linalg.qr(np.vstack([np.sqrt(shares)[:, None] * design, damping]), "r")
    )
    whitened = design @ whiten

    def value_and_gradient(flat, smoothing):
        params = flat.reshape(len(whiten), -1)
        w = whiten[:d] @ params
        values, slopes = loss(whitened @ params, y)
        sizes = np.hypot(w, smoothing)
        value = shares @ values + l1 * sizes.sum() + l2 / 2 * np.sum(w**2)
        gradient = whitened.T @ (shares[:, None] * slopes)
        gradient += whiten[:d].T @ (l1 * w / sizes + l2 * w)
        return value, gradient.ravel()

    flat = np.zeros(len(whiten) * (3 if loss is multinomial else 1))
    for smoothing in (1e-2, 1e-4, 1e-6) if l1 else (1,):
        flat = scipy.optimize.minimize(value_and_gradient, flat, smoothing, jac=True, tol=1e-9).x
    params = whiten @ flat.reshape(len(whiten), -1)
    return objective(case, x, y, weight, params[:d], params[d] if fit_intercept else 0)


def assert_reaches_minimum(case, data, layout, dtype, weight, **options):
    make_estimator, loss, *_ = CASES[case]
    x, margins = data
    y = LABELS[loss](margins)
    model = make_estimator(weight.sum()).set_params(**options)
    model.fit(layout(x.astype(dtype)), y, sample_weight=weight)
    w = np.atleast_2d(model.coef_).T.astype(np.float64)
    ours = objective(case, x, y, weight, w, model.intercept_)
    rel = 1e-5 if dtype == np.float32 else 1e-7
    assert ours == pytest.approx(find_minimum(case, x, y, weight, model.fit_intercept), rel=rel)


LAYOUTS = {"sparse": scipy.sparse.csr_array, "dense": np.asarray}


@pytest.mark.slow
@pytest.mark.parametrize("fit_intercept", [True, False], ids=["intercept", "origin"])
@pytest.mark.parametrize("case", CASES)
def test_the_default_solver_reaches_the_minimum(case, fit_intercept):
    check = functools.partial(assert_reaches_minimum, case, fit_intercept=fit_intercept)
    for kind in KINDS:
        check(make_data(kind), scipy.sparse.csr_array, np.float32, np.ones(NUM_ROWS))
        check(make_data(kind), np.asarray, np.float64, WEIGHTS)


@pytest.mark.slow
@pytest.mark.parametrize("case", ["ridge", "logistic"])
def test_many_columns(case):
    data = make_data("timestamp", num_categories=260)
    assert_reaches_minimum(case, data, scipy.sparse.csr_array, np.float32, WEIGHTS)


@pytest.mark.slow
@pytest.mark.parametrize("solver", ["lbfgs", "saga", "coordinate_descent"])
def test_other_solvers(solver):
    data = make_data("scales")
    assert_reaches_minimum("logistic", data, np.asarray, np.float64, WEIGHTS, solver=solver)


@pytest.mark.slow
def test_the_hinge_loss_warns():
    x, margins = make_data("timestamp")
    with pytest.warns(ConvergenceWarning, match="standardize the columns"):
        LinearSVC(loss="hinge").fit(x, margins > 0)


@pytest.mark.slow
def test_scaling_keeps_the_smallest_of_several_minima():
    random = np.random.default_rng(0)
    x = random.standard_normal((10, 20)) * np.logspace(0, 2, 20)
    y = random.standard_normal(10)
    model = LinearRegression(fit_intercept=False).fit(x, y)
    np.testing.assert_allclose(model.coef_, np.linalg.lstsq(x, y)[0], atol=1e-7)


@pytest.mark.parametrize("layout", LAYOUTS)
def test_centering_and_scaling_keep_the_margins(layout):
    x, _ = make_data("timestamp")
    centered, means = columns.center(LAYOUTS[layout](x.astype(np.float32)), WEIGHTS)
    scales = columns.find_scales(centered, WEIGHTS, strength_l2=0)
    scaled = columns.divide_columns(centered, scales)
    assert scaled.dtype == np.float32
    assert scales.tolist() == [2**17, 8] + [1] * 13
    if layout == "sparse":
        assert np.flatnonzero(means).tolist() == [0, 1]
        assert scaled.nnz == np.count_nonzero(x)
    w = 1 / x.std(axis=0)
    np.testing.assert_allclose(scaled @ (scales * w) + means @ w, x @ w, rtol=0, atol=1e-5)


@pytest.mark.parametrize("layout", LAYOUTS)
def test_only_a_column_that_varies_has_an_offset(layout):
    weight = np.array([1.0, 1, 0])
    assert columns.has_offset(LAYOUTS[layout]([[2010.0], [2011], [0]]), weight)
    assert not columns.has_offset(LAYOUTS[layout]([[1.0, 0], [1, 2], [0, 2]]), weight)


def test_a_few_units_in_the_last_place_are_data_and_one_is_rounding():
    x = np.array([[2**24, 2**24], [2**24 + 2, 2**24 + 8]], np.float32)
    centered, _ = columns.center(x, np.ones(2))
    assert centered.tolist() == [[0, -4], [0, 4]]


@pytest.mark.slow
@pytest.mark.parametrize("layout", LAYOUTS.values(), ids=LAYOUTS)
def test_float32_predicts_from_the_timestamps_of_one_hour(layout):
    random = np.random.default_rng(0)
    stamps = (1.7e9 + random.uniform(0, 3600, (NUM_ROWS, 1))).astype(np.float32)
    hours = (stamps.astype(np.float64) - 1.7e9) / 3600
    y = hours[:, 0] + random.normal(0, 0.3, NUM_ROWS)
    predictions = Ridge().fit(layout(stamps), y).predict(layout(stamps))
    assert predictions.dtype == np.float32
    np.testing.assert_allclose(predictions, Ridge(0).fit(hours, y).predict(hours), atol=1e-4)
    classifier = LogisticRegression().fit(layout(stamps), y > 0.5)
    expected = LogisticRegression(C=1e9).fit(hours, y > 0.5).predict_proba(hours)
    np.testing.assert_allclose(classifier.predict_proba(layout(stamps)), expected, atol=1e-3)
