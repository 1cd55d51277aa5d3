"""The base class of all linear estimators: input checks, the choice of a solver, and fits."""

import contextlib
import inspect
import warnings
from collections.abc import Callable, Sequence
from dataclasses import KW_ONLY, dataclass, field
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import scipy.sparse
from sklearn.base import BaseEstimator
from sklearn.exceptions import ConvergenceWarning
from sklearn.utils import check_random_state
from sklearn.utils.validation import check_is_fitted, validate_data

from jdml import optimize
from jdml._checks import check_int, check_number
from jdml.estimators import columns
from jdml.models.linear import Dense, LinearProblem, as_rows, elastic_net, l1, l2
from jdml.models.linear.losses import Loss
from jdml.models.linear.packed import next_power_of_two
from jdml.models.linear.penalties import Penalty, none
from jdml.models.linear.problem import Weights, checked_sample_weight
from jdml.models.linear.rows import as_ungrouped_rows, check_finite
from jdml.optimize import Method, Solution, solve

SLOPE_REACHED, GAP_REACHED = 16, 4
"""Smallest tolerances for gradients and duality gaps, in machine epsilons."""

DTYPES = [np.float64, np.float32]
_NAMES = (
    *("accelerated", "coordinate_descent", "cyclic_dual_ascent", "dual_newton"),
    *("gradient_descent", "lbfgs", "newton_cg", "newton_cholesky", "proximal", "quasi_newton"),
    *("saga", "sdca", "sdna", "svrg"),
)
SOLVERS: dict[str, Callable[..., Method]] = {name: getattr(optimize, name) for name in _NAMES}
"""Methods that can be chosen by name because they need no arguments."""

SMALL = 256
"""Largest number of parameters for which "auto" chooses Newton's method with a full Hessian."""

NEWTON_STEPS, OTHER_STEPS = 100, 10_000
"""Default values of ``max_iter``, for Newton's methods and for others."""

LEAST_ROWS, LEAST_COLUMNS = 512, 16
"""Minimum shape of a padded array; more rows are padded to the next power of two."""
MOST_PADDED = 1 << 18
"""Largest number of elements of an array that is padded."""
MOST_PADDED_SPARSE = 1 << 20
"""Largest number of non-zeros of a sparse matrix that is padded."""


@dataclass(eq=False, repr=False)
class LinearEstimator(BaseEstimator):
    """Base class with the parameters that all linear estimators have.

    Estimators are dataclasses, whose constructors only store their arguments, as scikit-learn
    requires. They keep its ``repr``, and are compared by identity.
    """

    _: KW_ONLY
    fit_intercept: bool = True
    solver: Any = "auto"
    tol: float = 1e-8
    max_iter: int | None = None
    random_state: Any = 0
    verbose: int = 0

    coef_: np.ndarray = field(init=False)
    intercept_: Any = field(init=False)

    def __sklearn_tags__(self):
        tags = super().__sklearn_tags__()
        tags.input_tags.sparse = True
        return tags

    def _checked(self, X: Any, y: Any, sample_weight: Any, **how: Any) -> tuple[Any, Any, Any]:
        """Validates ``tol``, ``max_iter`` and the data; returns ``(X, y, sample_weight)``."""
        self._number("tol")
        if self.max_iter is not None:
            check_int(type(self).__name__, "max_iter", self.max_iter)
        X, y = validate_data(
            self, X, y, accept_sparse="csr", dtype=DTYPES, ensure_all_finite=False, **how
        )
        if scipy.sparse.issparse(X) and not X.has_canonical_format:
            X = X.copy()
            X.sum_duplicates()
        check_finite(X)
        return X, y, checked_sample_weight(sample_weight, X.shape[0])

    def _margins(self, X: Any) -> np.ndarray:
        """The linear predictions ``Xw + b``, ``[n]`` or ``[n, outputs]``, on the host."""
        check_is_fitted(self)
        X = validate_data(
            self, X, accept_sparse="csr", dtype=DTYPES, ensure_all_finite=False, reset=False
        )
        check_finite(X)  # its message names the rows, unlike scikit-learn's
        # The intercept may cancel a large term, such as a timestamp's, which float32 would round.
        margins = np.asarray(X @ self.coef_.T.astype(np.float64)) + self.intercept_
        return margins.astype(np.result_type(X.dtype, self.coef_.dtype), copy=False)

    def _fit(
        self,
        x: Any,
        targets: Sequence[np.ndarray],
        weight: np.ndarray,
        loss: Loss,
        penalty: Penalty,
        penalised_intercept: float = 0.0,
    ) -> tuple[np.ndarray, np.ndarray]:
        """Fits one set of weights for each array of targets ``[n]``, all for the same rows.

        If ``penalised_intercept`` is not 0, the intercept is the weight of an additional column of
        X with that value. The solver gets centered and scaled columns; see ``columns``.

        Sets ``n_iter_`` and ``certificate_`` to the largest of all fits. Returns the weights
        ``[outputs, d]`` and the intercepts ``[outputs]`` of all fits together.
        """
        seed = check_random_state(self.random_state).randint(2**31 - 1)
        constant_feature = penalised_intercept if self.fit_intercept else 0.0
        has_free_intercept = bool(self.fit_intercept) and not constant_feature
        dense = not scipy.sparse.issparse(x)
        if constant_feature:
            parts = [x, np.full((x.shape[0], 1), constant_feature, x.dtype)]
            x = np.hstack(parts) if dense else scipy.sparse.csr_array(scipy.sparse.hstack(parts))
        solver = self.solver
        is_lasso = loss.name == "squared" and not penalty.smooth
        means = np.zeros(x.shape[1])
        if has_free_intercept:
            x, means = columns.center(x, weight)
        elif columns.has_offset(x, weight):
            # The problem is ill-conditioned: float32 would hide the variation of that column.
            x = x.astype(np.float64, copy=False)
            if solver == "auto" and is_lasso:
                # It needs about √κ steps for a condition number κ; coordinate descent needs κ.
                solver = "proximal"
        padded = _pad(x, fill_columns=penalty.name != "none")
        padding = (0, padded.shape[0] - x.shape[0])
        padded_weight = np.pad(weight, padding)
        scales = np.ones(padded.shape[1])
        # A duality gap does not depend on the scales, and dual methods need a single l2 strength.
        if not _is_dual(solver, loss):
            scales = columns.find_scales(padded, padded_weight, float(penalty.strong_convexity))
        # The tolerance is relative to the start, so a large mean of the labels would loosen it.
        centers_labels = has_free_intercept and loss.name == "squared"
        # With centered columns, that mean is also the optimal intercept.
        is_intercept_known = centers_labels and dense
        fits = []
        # float64 data is fitted in float64, whatever JAX's default precision is.
        precision = jax.enable_x64(True) if x.dtype == np.float64 else contextlib.nullcontext()
        with precision, device_for(solver, loss, is_lasso and not dense):
            to_rows = as_ungrouped_rows if _is_small_sparse(x) else as_rows
            is_scaled = (scales != 1).any()
            features = to_rows(columns.divide_columns(padded, scales) if is_scaled else padded)
            weight_scales = (scales[:, None] if loss.num_outputs else scales).astype(x.dtype)
            if is_scaled:
                penalty = penalty.rescaled(weight_scales)
            for y in targets:
                label_mean = columns.weighted_mean(y, weight) if centers_labels else 0.0
                labels = y - label_mean if centers_labels else y
                labels = np.pad(labels, padding, constant_values=labels[0])
                problem = LinearProblem(
                    features,
                    labels,
                    loss,
                    penalty,
                    padded_weight,
                    has_free_intercept and not is_intercept_known,
                )
                method = method_for(solver, problem, seed)
                start = None
                if is_scaled and penalty.name == "none" and method.name == "newton_cg":
                    # Of several minima, it finds the one nearest to its start, in the units of its
                    # columns. A fit with one scale for all gives a start with the smallest |w|.
                    uniform = columns.divide_columns(padded, np.full_like(scales, scales.max()))
                    first, _ = self._solve(problem.replace(rows=to_rows(uniform)), method)
                    ratios = weight_scales / weight_scales.max()
                    start = first.params._replace(w=first.params.w * ratios)
                solution, tol = self._solve(problem, method, start)
                self._warn_unless_converged(method, solution, tol)
                params = solution.params
                w = (np.asarray(params.w) / weight_scales)[: x.shape[1]]
                b = label_mean if params.b is None else label_mean + np.asarray(params.b)
                if constant_feature:
                    w, b = w[:-1], constant_feature * w[-1]
                # Undo the centering: (X - means) w + b = X w + (b - means w).
                b = b - means[: len(w)] @ w
                fits.append((w.T, b, solution.num_steps, solution.certificate))
        weights, intercepts, steps, certificates = zip(*fits, strict=True)
        self.n_iter_, self.certificate_ = max(steps), max(certificates)
        return np.vstack(weights), np.hstack(intercepts)

    def _solve(
        self, problem: LinearProblem, method: Method, start: Weights | None = None
    ) -> tuple[Solution, float]:
        """Returns the solution, and the absolute tolerance for its certificate.

        The certificate is the convergence measure: a gradient norm or a duality gap.
        """
        value, gradient_bound = map(float, _at_start(problem))
        uses_gap = method.certificate == "duality gap"
        scale, min_epsilons = (value, GAP_REACHED) if uses_gap else (gradient_bound, SLOPE_REACHED)
        tol = max(self.tol, min_epsilons * float(jnp.finfo(problem.dtype).eps)) * scale
        is_newton = "newton" in method.name and method.order == "second"
        max_steps = self.max_iter or (NEWTON_STEPS if is_newton else OTHER_STEPS)
        solution = solve(problem, method, tol, max_steps, params=start, progress=bool(self.verbose))
        return solution, tol

    def _warn_unless_converged(self, method: Method, solution: Solution, tol: float) -> None:
        if not solution.converged:
            warnings.warn(
                f"{type(self).__name__}: {method.name} stopped after {solution.num_steps} steps "
                f"with a {method.certificate} of {solution.certificate:.2e}; expected at most "
                f"{tol:.2e}. Increase max_iter or tol, standardize the columns of X, or use "
                "another solver, such as 'proximal' for an l1 penalty on correlated columns.",
                ConvergenceWarning,
                stacklevel=4,
            )

    def _number(self, name: str, **limits: Any) -> float:
        """Returns the parameter ``name`` as a float, validated by ``check_number(**limits)``."""
        check_number(type(self).__name__, name, getattr(self, name), **limits)
        return float(getattr(self, name))


@jax.jit
def _at_start(problem: LinearProblem) -> tuple[jax.Array, jax.Array]:
    """The objective at 0 and a bound on its gradient's norm; tolerances are relative to them.

    The bound is ``√(Σ s φ'²/n) √(Σ s (|x|² + 1)/n)``, which is positive even if the gradient itself
    happens to be 0. The sums run over the n examples x, with weights s and loss derivatives φ'.
    """
    margins = problem.margins(problem.init())
    slopes = problem.loss.derivative(margins, problem.y)
    slopes = jnp.sum(slopes.reshape(problem.num_samples, -1) ** 2, axis=1)
    sizes = problem.rows.squared_norms() + problem.intercept
    weight = problem.sample_weight
    return problem.loss_at(margins), jnp.sqrt(jnp.mean(weight * slopes) * jnp.mean(weight * sizes))


def penalty_of(strength_l1: float, strength_l2: float) -> Penalty:
    """The simplest penalty object that equals ``strength_l1 |w|_1 + strength_l2/2 |w|²``."""
    if strength_l1 == 0:
        return l2(strength_l2) if strength_l2 else none()
    return elastic_net(strength_l1, strength_l2) if strength_l2 else l1(strength_l1)


def method_for(solver: str | Method, problem: LinearProblem, seed: int) -> Method:
    """The method given by ``solver``; for "auto", one that suits the problem.

    "auto" chooses:

    - for the hinge loss ``sdca``;
    - for a non-smooth penalty (l1, elastic net) ``coordinate_descent`` if the loss is squared,
      with sweeps if the rows are sparse; otherwise ``proximal``, which the estimators also use if
      a column has an offset and there is no intercept (``columns.has_offset``);
    - for all other problems ``newton_cholesky`` if there are at most ``SMALL`` parameters and the
      columns are linearly independent or penalized; otherwise ``newton_cg``, which starts at 0 and
      therefore finds the minimum with the smallest norm.

    Raises:
      ValueError: there is no such solver. Whether it supports the problem is checked by ``solve``.
    """
    return _auto(problem, seed) if solver == "auto" else _given_method(solver, seed)


def _is_dual(solver: str | Method, loss: Loss) -> bool:
    if solver == "auto":
        return not loss.differentiable
    return _given_method(solver, seed=0).space == "dual"


def _given_method(solver: str | Method, seed: int) -> Method:
    if isinstance(solver, Method):
        return solver
    if not isinstance(solver, str) or solver not in SOLVERS:
        raise ValueError(
            f'solver={solver!r}; expected "auto", a method of jdml.optimize, or the name of one: '
            f"{', '.join(SOLVERS)}."
        )
    factory = SOLVERS[solver]
    return factory(seed=seed) if "seed" in inspect.signature(factory).parameters else factory()


def device_for(
    solver: str | Method, loss: Loss, is_sparse_lasso: bool = False
) -> contextlib.AbstractContextManager[Any]:
    """Returns a context that runs dual coordinate ascent, or a sparse Lasso, on the host's CPU.

    A pass is a single kernel on a CPU, but several kernels per sample or column on a GPU.
    The context does nothing for other solvers, or if the user has set ``jax.default_device``.
    """
    name = solver.name if isinstance(solver, Method) else solver
    if name == "auto":
        is_sequential = is_sparse_lasso or not loss.differentiable
    else:
        is_sequential = name in ("sdca", "cyclic_dual_ascent")
    if is_sequential and jax.default_backend() != "cpu" and jax.default_device.value is None:
        with contextlib.suppress(RuntimeError):  # JAX_PLATFORMS leaves out the CPU
            return jax.default_device(jax.local_devices(backend="cpu")[0])
    return contextlib.nullcontext()


def _auto(problem: LinearProblem, seed: int) -> Method:
    if not problem.loss.differentiable:
        return optimize.sdca(seed=seed)
    if not problem.penalty.smooth:
        if problem.loss.name != "squared":
            return optimize.proximal()
        return optimize.coordinate_descent(seed, sweep=not isinstance(problem.rows, Dense))
    if problem.rows.shape[1] * (problem.loss.num_outputs or 1) > SMALL:
        return optimize.newton_cg()
    try:
        optimize.newton_cholesky().check(problem)
    except ValueError:  # columns are linearly dependent and not penalized
        return optimize.newton_cg()
    return optimize.newton_cholesky()


def _pad(x: Any, *, fill_columns: bool) -> Any:
    """Pads a small X with zeros, so that fits of similar size use the same compiled program.

    An example are the folds of a cross-validation. The added rows must get the weight 0.

    Args:
      x: ``[n, d]``, dense or CSR.
      fill_columns: Whether to add columns of zeros, for problems whose solution they do not change.
    """
    n, d = x.shape
    rows = max(LEAST_ROWS, next_power_of_two(n))
    if _is_small_sparse(x):
        # If each fold builds its own vocabulary, the number of columns differs too.
        width = _round_up_columns(d) if fill_columns else d
        starts = np.pad(x.indptr, (0, rows - n), mode="edge")
        return scipy.sparse.csr_array((x.data, x.indices, starts), shape=(rows, width))
    width = max(d, LEAST_COLUMNS) if fill_columns else d
    if scipy.sparse.issparse(x) or rows * width > MOST_PADDED:
        return x
    return np.pad(x, ((0, rows - n), (0, width - d)))


def _is_small_sparse(x: Any) -> bool:
    return scipy.sparse.issparse(x) and x.nnz <= MOST_PADDED_SPARSE


def _round_up_columns(d: int) -> int:
    """Adds at most a quarter, because the cost of a Hessian grows with the square of ``d``."""
    step = max(1, next_power_of_two(d) // 8)
    return step * -(-d // step)
