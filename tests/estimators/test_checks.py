"""scikit-learn's own checks of estimators.

They fit many tiny problems. Padding to a few sizes limits the number of compiled programs.
"""

import pytest
from sklearn.utils.estimator_checks import (
    check_class_weight_balanced_linear_classifier,
    check_estimator,
    parametrize_with_checks,
)

from jdml.estimators import (
    ElasticNet,
    Lasso,
    LinearRegression,
    LinearSVC,
    LogisticRegression,
    PoissonRegressor,
    Ridge,
)


@pytest.mark.slow
@parametrize_with_checks([Ridge()])
def test_scikit_learns_checks(estimator, check):
    check(estimator)


@pytest.mark.slow
@parametrize_with_checks([LogisticRegression()])
def test_scikit_learns_checks_of_a_classifier(estimator, check):
    check(estimator)


@pytest.mark.slow
@pytest.mark.parametrize(
    "estimator",
    [LinearRegression(), Lasso(alpha=0.1), ElasticNet(alpha=0.1), LinearSVC(), PoissonRegressor()],
    ids=str,
)
def test_the_others_follow_scikit_learns_interface(estimator):
    """They share the handling of inputs, weights and labels with the two above."""
    check_estimator(estimator, legacy=False)


@pytest.mark.slow
@pytest.mark.parametrize("classifier", [LogisticRegression(), LinearSVC()], ids=str)
def test_class_weights(classifier):
    check_class_weight_balanced_linear_classifier(type(classifier).__name__, classifier)
