"""Newton's method, with conjugate gradients or a Cholesky factorization for the linear system."""

import dataclasses
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import scipy.linalg
from jax.flatten_util import ravel_pytree

from jdml._checks import abridged, check_number
from jdml.optimize.base import Params, Problem, add, dot, norm
from jdml.optimize.descent import DescentMethod, backtrack, hessian_product

MOST = 16384
"""Largest number of parameters; their Hessian takes 2.1 GB in f64."""


class _CG(NamedTuple):
    """State of the conjugate gradient method: solution x, residual r and search direction p.

    ``squared`` is ``|r|²``, and ``flat`` is whether the last direction had no curvature.
    """

    x: Params
    r: Params
    p: Params
    squared: jax.Array
    num_products: jax.Array
    flat: jax.Array


@dataclasses.dataclass(frozen=True)
class NewtonCG(DescentMethod):
    """Newton-CG; ``state.memory`` holds ``|∇P|`` at the starting point."""

    max_products: int
    name = "newton_cg"
    order = "second"

    def init(self, problem, params):
        start = super().init(problem, params)
        return start._replace(memory=norm(start.gradient))

    def step(self, problem, state):
        return backtrack(problem, state, self._direction(problem, state))

    def _direction(self, problem, state) -> Params:
        """Approximates ``-H⁻¹ g``, up to the residual that :func:`newton_cg` states."""
        gradient_norm = norm(state.gradient)
        relative_norm = gradient_norm / jnp.where(state.memory > 0, state.memory, 1.0)
        tolerance = jnp.minimum(0.5, jnp.sqrt(relative_norm)) * gradient_norm

        def unfinished(cg: _CG) -> jax.Array:
            return (cg.squared > tolerance**2) & (cg.num_products < self.max_products) & ~cg.flat

        def more(cg: _CG) -> _CG:
            hp = hessian_product(problem, state.point.margins, cg.p)
            curvature = dot(cg.p, hp)
            # There is no curvature along p, up to rounding: stop with the current solution.
            flat = ~(curvature > 4 * jnp.finfo(curvature.dtype).eps * norm(cg.p) * norm(hp))
            length = jnp.where(flat, 0.0, cg.squared / curvature)
            x, r = add(cg.x, length, cg.p), add(cg.r, -length, hp)
            squared = dot(r, r)
            return _CG(x, r, add(r, squared / cg.squared, cg.p), squared, cg.num_products + 1, flat)

        zero = jax.tree.map(jnp.zeros_like, state.gradient)
        r = add(zero, -1.0, state.gradient)
        start = _CG(zero, r, r, dot(r, r), jnp.zeros((), jnp.int32), jnp.zeros((), bool))
        result = jax.lax.while_loop(unfinished, more, start)
        # If even the first direction has no curvature, use the negative gradient.
        return jax.tree.map(
            lambda x, g: jnp.where(result.flat & (result.num_products == 1), -g, x),
            result.x,
            state.gradient,
        )


def newton_cg(max_products: int = 200) -> NewtonCG:
    """Newton-CG: ``p <- p + t d``, where conjugate gradients solve ``∇²P d = -∇P``.

    t is found by backtracking. The system is solved to a residual of ``min(1/2, √r) |∇P|``, where r
    is the ratio of ``|∇P|`` to its initial value. Convergence is then superlinear (order 3/2). The
    reference uses ``√|∇P|`` instead of ``√r``, which makes the steps depend on the units of the
    data. A product with the Hessian costs one matmul with X and one with Xᵀ; the Hessian itself is
    not stored.

    Args:
      max_products: Largest number of products with the Hessian in a step.

    Supports differentiable losses and smooth penalties. Certificate: ``|∇P|``.

    Reference: Nocedal & Wright, "Numerical Optimization", 2006, algorithm 7.1.
    """
    check_number("newton_cg", "max_products", max_products, least=1)
    return NewtonCG(int(max_products))


@dataclasses.dataclass(frozen=True)
class NewtonCholesky(DescentMethod):
    name = "newton_cholesky"
    order = "second"

    @classmethod
    def refusal(cls, problem):
        size = problem.rows.shape[1] * (problem.loss.num_outputs or 1)
        if size > MOST:
            return (
                f"{size} parameters need a Hessian of {size} × {size}; at most {MOST} parameters "
                "are supported"
            )
        if getattr(problem.rows, "grid", (1, 1))[1] > 1:
            return (
                "the features are divided over workers, so no worker has the columns of two parts"
            )
        return super().refusal(problem)

    def check(self, problem):
        super().check(problem)
        if not np.any(problem.penalty.strong_convexity):
            _refuse_dependent_columns(problem)

    def step(self, problem, state):
        gradient, unravel = ravel_pytree(state.gradient)
        matrix = _whole_hessian(problem, state.point.margins)
        direction = unravel(_solve(matrix, -gradient, jnp.linalg.norm(gradient)))
        return backtrack(problem, state, direction)


def _whole_hessian(problem: Problem, margins: jax.Array) -> jax.Array:
    """The Hessian of the objective, made positive definite for multinomial losses."""
    matrix = problem.hessian(margins)
    outputs = problem.loss.num_outputs
    strength = jnp.full_like(problem.init().w, problem.penalty.strong_convexity).ravel()
    matrix = matrix + jnp.diag(jnp.pad(strength, (0, len(matrix) - len(strength))))
    if outputs is None:
        return matrix
    # Adding the same number to a feature's weights of all classes changes no probability, so the
    # Hessian is singular in this direction. The gradient is 0 in this direction, so that adding
    # curvature to it does not change the Newton step.
    class_average = jnp.full((outputs, outputs), 1 / outputs, matrix.dtype)
    scale = jnp.trace(matrix) / len(matrix)
    free = jnp.ones(len(matrix) // outputs, matrix.dtype)
    return matrix + scale * jnp.kron(jnp.diag(free), class_average)


def _solve(matrix: jax.Array, right: jax.Array, least: jax.Array) -> jax.Array:
    """Solves ``matrix x = right`` by Cholesky, with a ridge if the matrix is singular.

    It is singular, for example, if a hinge loss has no curvature at any sample. Then ``least`` is
    added to the diagonal, and ten times more in each further attempt, until the factorization
    succeeds. Callers pass the gradient norm as ``least``: the step is then no longer than 1, and
    the ridge is small near the minimum.
    """
    mean_diagonal = jnp.trace(matrix) / len(matrix)
    eye = jnp.eye(len(matrix), dtype=matrix.dtype)
    min_pivot = len(matrix) * jnp.finfo(matrix.dtype).eps * mean_diagonal

    def factorised(ridge: jax.Array) -> tuple[jax.Array, jax.Array]:
        return jnp.linalg.cholesky(matrix + ridge * eye), ridge

    def fails(carry: tuple[jax.Array, jax.Array]) -> jax.Array:
        factor, ridge = carry
        is_factorized = jnp.min(jnp.diag(factor)) ** 2 > min_pivot  # False for NaN
        return ~is_factorized & (ridge < mean_diagonal + least)

    def more(carry: tuple[jax.Array, jax.Array]) -> tuple[jax.Array, jax.Array]:
        return factorised(jnp.maximum(10 * carry[1], least))

    factor, _ = jax.lax.while_loop(fails, more, factorised(jnp.zeros_like(mean_diagonal)))
    return jax.scipy.linalg.cho_solve((factor, True), right)


def _refuse_dependent_columns(problem: Problem) -> None:
    """Raises ``ValueError`` if the columns of X and the intercept are linearly dependent."""
    gram = np.asarray(_second_moments(problem), np.float64)
    scale = np.sqrt(np.diag(gram))
    scale[scale == 0] = 1
    triangle, order = scipy.linalg.qr(gram / np.outer(scale, scale), mode="r", pivoting=True)
    sizes = np.abs(np.diag(triangle))
    rank = int((sizes > len(gram) * np.finfo(problem.dtype).eps * sizes[0]).sum())
    if rank == len(gram):
        return
    d = problem.rows.shape[1]
    names = ["the intercept" if j == d else str(j) for j in sorted(order[rank:])]
    shown = abridged(names, 10)
    raise ValueError(
        f"newton_cholesky: X has rank {rank}, but {len(gram)} "
        f"columns{', including the intercept' if problem.intercept else ''}: columns {shown} "
        "depend linearly on the others, so the minimum without a penalty is not unique. Use a "
        "penalty l2(strength > 0), remove these columns, or use lbfgs or newton_cg."
    )


@jax.jit
def _second_moments(problem: Problem) -> jax.Array:
    weights = problem.sample_weight / problem.num_samples
    block = problem.rows.gram(weights)
    if not problem.intercept:
        return block
    edge = problem.rows.rmatvec(weights)[:, None]
    return jnp.block([[block, edge], [edge.T, jnp.sum(weights)[None, None]]])


def newton_cholesky() -> NewtonCholesky:
    """Newton's method: ``p <- p - t (∇²P)⁻¹ ∇P``, with t by backtracking.

    Convergence is quadratic near the minimum. A step costs ``n d²`` operations for the Hessian,
    ``d³/3`` for its factorization, and memory for ``d²`` numbers. For a multinomial loss, d is the
    number of features times the number of outputs. Sparse rows are converted to dense ones in
    blocks of a thousand.

    Supports smooth penalties, and losses that are twice differentiable, or have a curvature that
    jumps (the squared and smoothed hinges). If the penalty is not strongly convex, the columns of X
    and the intercept must be linearly independent; otherwise the error lists the dependent columns.
    Certificate: ``|∇P|``.

    Reference: Boyd & Vandenberghe, "Convex Optimization", 2004, section 9.5.
    """
    return NewtonCholesky()
