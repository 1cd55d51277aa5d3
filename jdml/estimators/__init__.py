"""Linear models with scikit-learn's interface, fitted by the solvers of ``jdml.optimize``.

Parameters have the same meaning as in scikit-learn, and the estimators pass its estimator checks.
Each docstring gives the objective that is minimized. The package needs the extra ``estimators``.
"""

from jdml.runtime import extras as _extras

try:
    import sklearn as _sklearn  # noqa: F401
except ImportError as error:
    raise ImportError(
        "jdml.estimators needs scikit-learn 1.6 or newer: "
        f"{_extras.install_command('estimators')}. "
        "jdml.models.linear and jdml.optimize work without it."
    ) from error

from jdml.estimators.classification import LinearSVC, LogisticRegression
from jdml.estimators.regression import ElasticNet, Lasso, LinearRegression, PoissonRegressor, Ridge

__all__ = [
    "LogisticRegression",
    "LinearSVC",
    "LinearRegression",
    "Ridge",
    "Lasso",
    "ElasticNet",
    "PoissonRegressor",
]
