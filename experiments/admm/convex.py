"""Three convex problems on scikit-learn's bundled data, with their exact solutions.

The objective is ``sum_k f_k(x) + g(x)``, where worker k's loss f_k is the mean over its samples.
All workers have the same number of rows. If the number of samples is not divisible, rows of weight
0 are added and the weights of the others increase, so that ``sum_k f_k`` is exactly K times the
mean over all samples. A seed shuffles the samples. Without one they are sorted by their targets, so
that the workers have unlike data.
"""

import sys
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jdml.aggregate import prox_l1, prox_l2, prox_non_negative
from jdml.aggregate.proximal import Proximal
from jdml.models.linear import LinearProblem, losses, penalties
from jdml.partition.samples import permutation
from jdml.runtime.extras import install_command

Params = dict[str, Any]


class Problem(NamedTuple):
    """One convex problem over K workers, f64.

    Attributes:
      name: For tables and pictures.
      batch: Arrays with equal parts for K workers.
      start: Initial parameters of all workers.
      loss_fn: f_k, in the form that ``make_step`` takes.
      prox: Proximal operator of g.
      objective: ``params -> sum_k f_k + g``, in NumPy.
      best: The objective at the solution of a solver with all samples.
      solver: The name of this solver.
      weights: Its solution, without an intercept.
      as_linear: For a dtype, the objective divided by K, as ``jdml.optimize`` takes it.
    """

    name: str
    batch: dict[str, np.ndarray]
    start: Params
    loss_fn: Callable[..., Any]
    prox: Proximal
    objective: Callable[[Params], float]
    best: float
    solver: str
    weights: np.ndarray
    as_linear: Callable[[Any], LinearProblem]


def logistic(num_workers: int, ridge: float, seed: int | None) -> Problem:
    """Breast cancer (569 samples, 30 features): ``log(1 + exp(-s (w.x + b)))``, a ridge on w."""
    from sklearn.linear_model import LogisticRegression

    x, label = _load("load_breast_cancer")
    s = np.where(label == 1, 1.0, -1.0)

    def loss_fn(params: Params, batch: Any, key: Any) -> Any:
        del key
        margins = batch["y"] * (batch["x"] @ params["w"] + params["b"])
        return jnp.mean(batch["weight"] * jax.nn.softplus(-margins)), {}

    def objective(params: Params) -> float:
        loss = np.logaddexp(0, -s * (x @ params["w"] + params["b"])).mean()
        return num_workers * loss + ridge / 2 * np.sum(params["w"] ** 2)

    def as_linear(dtype: Any) -> LinearProblem:
        penalty = penalties.l2(ridge / num_workers)
        return LinearProblem(x.astype(dtype), s, losses.logistic(), penalty, intercept=True)

    # C Σ φ + |w|²/2, with C in the samples' weights, because scikit-learn 1.10 deprecates the
    # argument.
    model = LogisticRegression(solver="newton-cholesky", tol=1e-12, max_iter=1000)
    model.fit(x, s, np.full(len(x), num_workers / (len(x) * ridge)))
    return Problem(
        "logistic regression",
        _share(x, s, num_workers, seed),
        {"w": np.zeros(x.shape[1]), "b": np.zeros(())},
        loss_fn,
        prox_l2(ridge, lambda params: {"w": True, "b": False}),
        objective,
        objective({"w": model.coef_[0], "b": model.intercept_[0]}),
        "Newton's method (LogisticRegression)",
        model.coef_[0],
        as_linear,
    )


def lasso(num_workers: int, sparsity: float, seed: int | None) -> Problem:
    """Diabetes (442 samples, 10 features, all standardized): ``(w.x - y)^2 / 2``, ``|w|_1``."""
    from sklearn.linear_model import Lasso

    model = Lasso(sparsity, fit_intercept=False, tol=1e-14, max_iter=100_000)
    prox, solver = prox_l1(num_workers * sparsity), "coordinate descent (Lasso)"
    penalty = penalties.l1(sparsity)
    return _least_squares("lasso", num_workers, sparsity, seed, prox, penalty, model, solver)


def non_negative(num_workers: int, seed: int | None) -> Problem:
    """Diabetes, as for the lasso: ``(w.x - y)^2 / 2`` with the constraint ``w >= 0``."""
    from sklearn.linear_model import LinearRegression

    model = LinearRegression(fit_intercept=False, positive=True)
    prox, solver = prox_non_negative(), "an active set (LinearRegression)"
    penalty = penalties.non_negative()
    return _least_squares("weights ≥ 0", num_workers, 0.0, seed, prox, penalty, model, solver)


def _least_squares(
    name: str,
    num_workers: int,
    sparsity: float,
    seed: int | None,
    prox: Proximal,
    penalty: penalties.Penalty,
    model: Any,
    solver: str,
) -> Problem:
    x, target = _load("load_diabetes")
    y = (target - target.mean()) / target.std()

    def loss_fn(params: Params, batch: Any, key: Any) -> Any:
        del key
        errors = batch["x"] @ params["w"] - batch["y"]
        return jnp.mean(batch["weight"] * errors**2) / 2, {}

    def objective(params: Params) -> float:
        errors = x @ params["w"] - y
        return num_workers * (np.mean(errors**2) / 2 + sparsity * np.sum(np.abs(params["w"])))

    def as_linear(dtype: Any) -> LinearProblem:
        scale = 0.5**0.5  # because jdml's squared loss lacks the factor 1/2
        return LinearProblem((scale * x).astype(dtype), scale * y, losses.squared(), penalty)

    exact, start = model.fit(x, y).coef_, {"w": np.zeros(x.shape[1])}
    batch, best = _share(x, y, num_workers, seed), objective({"w": exact})
    return Problem(name, batch, start, loss_fn, prox, objective, best, solver, exact, as_linear)


def _load(name: str) -> tuple[np.ndarray, np.ndarray]:
    """Features with mean 0 and standard deviation 1, and the targets."""
    try:
        from sklearn import datasets
    except ImportError:
        sys.exit(f"This experiment needs the data of scikit-learn: {install_command('estimators')}")
    x, y = getattr(datasets, name)(return_X_y=True)
    return (x - x.mean(axis=0)) / x.std(axis=0), y


def _share(
    x: np.ndarray, y: np.ndarray, num_workers: int, seed: int | None
) -> dict[str, np.ndarray]:
    """Distributes shuffled samples in turn, or sorted ones in consecutive parts."""
    num_rows = -(-len(x) // num_workers)
    places, order = np.arange(num_workers * num_rows), np.argsort(y, kind="stable")
    if seed is not None:
        places = places.reshape(num_rows, num_workers).T.reshape(-1)
        order = permutation(len(x), seed, 0)
    rows = order[np.minimum(places, len(x) - 1)]
    weight = np.where(places < len(x), num_workers * num_rows / len(x), 0.0)
    return {"x": x[rows], "y": y[rows], "weight": weight}
