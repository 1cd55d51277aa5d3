"""The liblinear process of ``benchmarks.sdca``, which fits on request and measures its time."""

import time
import warnings
from typing import Any

from sklearn.svm import LinearSVC

from benchmarks.harness.crew import serve
from benchmarks.linear_models.sdca import CASES, data

_given: dict[str, Any] = {}


def prepare(case: str) -> None:
    """Generates the data of a case."""
    _given["c"], (_given["x"], _given["y"]) = CASES[case].c, data(CASES[case])


def fit(loss: str, tol: float) -> dict[str, Any]:
    """Fits a model; returns seconds, weights and passes."""
    model = LinearSVC(
        loss=loss, dual=True, C=_given["c"], tol=tol, fit_intercept=False, max_iter=5000,
        random_state=0,
    )  # fmt: skip
    began = time.process_time()
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        model.fit(_given["x"], _given["y"])
    seconds = time.process_time() - began
    return {"seconds": seconds, "w": model.coef_[0].tolist(), "passes": int(model.n_iter_)}


if __name__ == "__main__":
    serve({"prepare": prepare, "fit": fit})
