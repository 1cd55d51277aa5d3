"""Lets pickles of fitted estimators open, which up to jdml 0.3 name ``jdml.train.estimators``."""

import importlib
import sys

_MODULES = {
    "logistic": "jdml.estimators.classification",
    "svm": "jdml.estimators.classification",
    "classification": "jdml.estimators.classification",
    "regression": "jdml.estimators.regression",
}


def register_pickled_modules() -> None:
    """Makes the modules that such a pickle imports resolve to those that have its classes."""
    for name, module in _MODULES.items():
        sys.modules[f"jdml.train.estimators.{name}"] = importlib.import_module(module)
