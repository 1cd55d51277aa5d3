"""Randomized coordinate descent on the columns of X, or on its Gram matrix for squared losses."""

import dataclasses
import functools
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax.flatten_util import ravel_pytree

from jdml.optimize.base import Params, Problem, Stochastic, coordinate_refusal, one_by_one_refusal
from jdml.optimize.one_kernel import element, one_kernel, put
from jdml.sharding.platforms import on_gpus

MOST_COLUMNS = 2048
"""Largest number of columns for which a Gram matrix is used; it then takes 34 MB in f64."""
PASSES = 10
"""Number of epochs between certificates if the Gram matrix is used. A certificate reads X twice,
while such an epoch does not read X at all."""
SWEEPS = 4
"""Number of sweeps over the columns between certificates, each of which costs about a sweep."""


class CoordinateDescentState(NamedTuple):
    """State of :func:`coordinate_descent`.

    Attributes:
      params: The parameters.
      num_steps: Number of epochs; the coordinates drawn in an epoch depend on it and the key.
      key: Random key.
      bounds: Curvature bound ``L_j`` of each weight, ``[d]``, a constant of the problem.
      quadratic: ``(H, g)`` of the mean loss ``<p, H p>/2 - <g, p>`` plus a constant, with the
        intercept last in p, if the Gram matrix is used; None if columns of X are used.
      means: The weighted mean of each column, ``[d]``, if updates center the columns; else None.
    """

    params: Params
    num_steps: jax.Array
    key: jax.Array
    bounds: jax.Array
    quadratic: tuple[jax.Array, jax.Array] | None
    means: jax.Array | None


@dataclasses.dataclass(frozen=True)
class CoordinateDescent(Stochastic):
    seed: int = dataclasses.field(compare=False)
    sweep: bool = False
    name = "coordinate_descent"

    @classmethod
    def refusal(cls, problem):
        return coordinate_refusal(problem) or one_by_one_refusal(problem, "columns")

    def check_every(self, problem):
        if has_gram(problem):
            return PASSES
        return SWEEPS if self.sweep else 1

    def init(self, problem, params):
        d = problem.rows.shape[1]
        quadratic = None
        means = None
        if has_gram(problem):
            # g is the negative gradient of the mean loss at p = 0.
            zero_margins = jnp.zeros_like(problem.y)
            linear_term, _ = ravel_pytree(problem.pull(-problem.slopes(zero_margins)))
            quadratic = problem.hessian(zero_margins), linear_term
            bounds = jnp.diag(quadratic[0])[:d]
        else:
            scale = problem.loss.smoothness * problem.sample_weight / problem.num_samples
            bounds = problem.rows.square().rmatvec(scale)
            if self.sweep and problem.intercept and problem.loss.quadratic:
                means = problem.rows.rmatvec(problem.sample_weight / problem.num_samples)
                centered = bounds - problem.loss.smoothness * means**2
                # For a nearly constant column, this difference is mostly rounding error.
                bounds = jnp.maximum(centered, jnp.finfo(problem.dtype).eps ** 0.5 * bounds)
        bounds = jnp.where(bounds > 0, bounds, 1.0).astype(problem.dtype)
        zero = jnp.zeros((), jnp.int32)
        return CoordinateDescentState(params, zero, jax.random.key(0), bounds, quadratic, means)

    def step(self, problem, state):
        # If there is an intercept, it is the last coordinate.
        count = problem.rows.shape[1] + problem.intercept
        if self.sweep:
            # Updates of centered columns require an optimal intercept, so it comes first.
            drawn = jnp.roll(jnp.arange(count), int(problem.intercept))
        else:
            key = jax.random.fold_in(state.key, state.num_steps)
            drawn = jax.random.randint(key, (count,), 0, count)
        if state.quadratic is not None:
            params = on_gram(problem, state, drawn)
        else:
            for_gpus = functools.partial(by_columns, branch=False)
            for_other_devices = in_one_kernel if hasattr(problem.rows, "by_column") else by_columns
            params = on_gpus(for_gpus, problem, state, drawn, elsewhere=for_other_devices)
        return state._replace(params=params, num_steps=state.num_steps + 1)


def has_gram(problem: Problem) -> bool:
    """Whether to use the Gram matrix: for squared losses and dense X with few columns."""
    n, d = problem.rows.shape
    return problem.loss.quadratic and hasattr(problem.rows, "x") and d < min(n, MOST_COLUMNS + 1)


def on_gram(problem: Problem, state: CoordinateDescentState, drawn: jax.Array) -> Params:
    """An epoch on the Gram matrix.

    Each update reads one row of the Gram matrix and keeps the gradient up to date.
    """
    d = problem.rows.shape[1]
    curvature, linear_term = state.quadratic  # type: ignore[misc]
    flat, unravel = ravel_pytree(state.params)
    bounds = jnp.append(state.bounds, jnp.diag(curvature)[d:])

    def move(carry, j):
        v, slopes = carry
        before_prox = v[j] - slopes[j] / bounds[j]
        penalty = problem.penalty.of_weight(jnp.minimum(j, d - 1))
        after = jnp.where(j < d, penalty.prox(before_prox, 1 / bounds[j]), before_prox)
        return (v.at[j].set(after), slopes + (after - v[j]) * curvature[j]), None

    slopes = jnp.matmul(curvature, flat, precision="highest") - linear_term
    (flat, _), _ = jax.lax.scan(move, (flat, slopes), drawn)
    return unravel(flat)


def by_columns(
    problem: Problem, state: CoordinateDescentState, drawn: jax.Array, branch: bool = True
) -> Params:
    """An epoch on the columns of X; each update reads one column and keeps margins up to date.

    Without ``branch``, it computes the updates of a weight and of the intercept, and selects one.
    """
    n, d = problem.rows.shape
    loss, bounds, params = problem.loss, state.bounds, state.params
    scale = problem.sample_weight / n
    columns = problem.rows.T

    def slopes(margins, y, scale):
        return scale * loss.derivative(margins, y)

    def weight(j, params, margins):
        slope = columns.dot_of(j, slopes, margins, problem.y, scale)
        before = params.w[j]
        after = problem.penalty.of_weight(j).prox(before - slope / bounds[j], 1 / bounds[j])
        margins = columns.add(margins, j, after - before)
        if state.means is not None:
            offset = state.means[j] * (after - before)
            params = params._replace(b=params.b - offset)
            margins = margins - offset
        return params._replace(w=params.w.at[j].set(after)), margins

    def shift(j, params, margins):
        slope = jnp.sum(slopes(margins, problem.y, scale))
        change = -slope / (loss.smoothness * jnp.sum(scale))
        return params._replace(b=params.b + change), margins + change

    def move(carry, j):
        if params.b is None:
            return weight(j, *carry), None
        if branch:
            return jax.lax.cond(j < d, weight, shift, j, *carry), None
        both = weight(jnp.minimum(j, d - 1), *carry), shift(j, *carry)
        return jax.tree.map(functools.partial(jnp.where, j < d), *both), None

    (params, _), _ = jax.lax.scan(move, (params, problem.margins(params)), drawn)
    return params


def in_one_kernel(problem: Problem, state: CoordinateDescentState, drawn: jax.Array) -> Params:
    """``by_columns`` for sparse X, where an update reads and writes only a column's non-zeros."""
    params, d = state.params, problem.rows.shape[1]
    scale = problem.sample_weight / problem.num_samples
    bounds = jnp.append(state.bounds, problem.loss.smoothness * jnp.sum(scale))
    updated = one_kernel(_epoch, problem.loss)(
        problem.rows.T.in_turn(),
        problem.y,
        scale,
        bounds if problem.intercept else bounds[:d],
        state.means,
        problem.penalty,
        params,
        problem.rows.matvec(params.w),
        drawn.astype(jnp.uint32),
    )
    return params._replace(w=updated[0], b=updated[1] if problem.intercept else None)


def _epoch(loss, columns, y, scale, bounds, means, penalty, params, products, drawn):
    """An epoch that keeps ``products = X w`` up to date.

    The intercept is stored separately, so that updating it changes one number and not all margins.
    """
    d = params.w.shape[0]

    def move(at, carry):
        # b is [intercept], or empty. Coordinate d is the intercept, so the index into w is clamped.
        w, products, *b = carry
        j = element(drawn, at)
        weight_index = jnp.minimum(j, jnp.uint32(d - 1))
        intercept = b[0] if b else jnp.zeros((), w.dtype)

        def slope_of(product, y, scale):
            return scale * loss.derivative(product + intercept, y)

        def of_weight(products):
            return columns.dot_of(weight_index, slope_of, products, y, scale)

        def of_shift(products):
            # Not jnp.sum: for many samples XLA would compile it to a separate kernel.
            def add(i, total):
                return total + slope_of(*(element(v, i) for v in (products, y, scale)))

            samples = jnp.uint32(products.shape[0])
            return jax.lax.fori_loop(jnp.uint32(0), samples, add, jnp.zeros((), w.dtype))

        is_weight, bound = j < d, element(bounds, j)
        slope = jax.lax.cond(is_weight, of_weight, of_shift, products) if b else of_weight(products)
        before = element(w, weight_index)
        change = penalty.of_weight(weight_index).prox(before - slope / bound, 1 / bound) - before

        def update(w, products):
            return put(w, weight_index, before + change), columns.add(
                products, weight_index, change
            )

        moves = is_weight & (change != 0)
        w, products = jax.lax.cond(moves, update, lambda *same: same, w, products)
        offset = 0 if means is None else element(means, weight_index) * change
        return w, products, *(v - jnp.where(is_weight, offset, slope / bound) for v in b)

    first = params.w, products, *(() if params.b is None else (params.b,))
    w, _, *b = jax.lax.fori_loop(jnp.uint32(0), jnp.uint32(drawn.shape[0]), move, first)
    return w, *b


def coordinate_descent(seed: int = 0, *, sweep: bool = False) -> CoordinateDescent:
    """Randomized coordinate descent: ``w_j <- prox_{R_j/L_j}(w_j - ∂_j f(w)/L_j)``.

    j is drawn uniformly, f is the mean loss, and ``L_j = sup ∂²_j f``. A step of ``solve`` is an
    epoch with as many updates as there are coordinates, including the intercept. An update reads
    the non-zeros of one column and keeps the margins up to date. For sparse X, an epoch is a single
    kernel on a CPU.

    For a squared loss and dense X with fewer columns than rows and at most ``MOST_COLUMNS``
    columns, ``XᵀX`` is computed once (``n d²`` operations), and each update reads only d numbers
    of it. For 200,000 × 200 rows in f64, an epoch then reads 0.6 MB instead of 4.5 GB.

    If the objective is μ-strongly convex in the norm ``Σ L_j w_j²``, each update reduces
    ``E P - P*`` by the factor ``1 - μ/d``.

    Args:
      seed: Seed of the random coordinates.
      sweep: Whether an epoch instead updates the intercept and then each weight in order, as in
        scikit-learn. This often needs fewer epochs, but the rate above does not hold. For a squared
        loss without the Gram matrix, each update then also keeps the intercept optimal, which has
        the effect of centering X without filling a sparse matrix.

    Supports differentiable losses with bounded curvature and one margin per sample, and penalties
    and constraints that are sums over coordinates. Certificate: ``|∇P|``, or the prox-gradient norm
    if the penalty is not smooth. It takes a pass over all samples, after each random epoch, after
    four sweeps or, with the Gram matrix, after ten epochs.

    References: Nesterov, "Efficiency of Coordinate Descent Methods on Huge-Scale Optimization
    Problems", 2012; Richtárik & Takáč 2014 (with a prox); Friedman et al., "Regularization Paths
    for Generalized Linear Models via Coordinate Descent", 2010 (the Gram matrix, and sweeps).
    """
    return CoordinateDescent(int(seed), bool(sweep))
