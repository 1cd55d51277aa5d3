"""Solvers for linear models partitioned by feature: CoCoA, Jacobi and Gauss-Seidel.

Each worker holds some columns of X and optimizes their weights. The margins are replicated.
"""

import dataclasses
from typing import Any

import jax
import jax.numpy as jnp

from jdml._checks import check_number
from jdml.optimize.base import Method, Problem, coordinate_refusal, divided_refusal, stationarity
from jdml.optimize.descent import Point, objective, point


class FeatureMethod(Method):
    """Base class of the solvers for data partitioned by feature.

    A state has ``params``, of which each worker holds its own weights, and all ``margins``.
    """

    @classmethod
    def refusal(cls, problem):
        return coordinate_refusal(problem) or divided_refusal(problem, "feature")

    def init(self, problem, params):
        return point(problem, params)

    def measure(self, problem, state):
        """Uses the known margins, and so exchanges only a few scalars."""
        gradient = problem.pull(problem.slopes(state.margins))
        return objective(problem, state), stationarity(problem, state.params, gradient)


def curvature_bounds(problem: Problem) -> jax.Array:
    """``s_i sup φ'' / n``, ``[n]``: bounds on the curvature of the loss in each margin."""
    return problem.loss.smoothness * problem.sample_weight / problem.num_samples


def shifted(problem: Problem, state: Point) -> Point:
    """Updates the intercept; every worker does so from the margins, without communication."""
    params, margins = state
    if params.b is None:
        return state
    change = -jnp.sum(problem.slopes(margins)) / jnp.sum(curvature_bounds(problem))
    return Point(params._replace(b=params.b + change), margins + change)


def updated_at_once(rows: Any, state: Point, share: float, local_step: Any, shared: Any) -> Point:
    """Updates all blocks in parallel, with each update scaled by ``share``.

    ``local_step(block, w, *shared)`` returns ``(Δ_k, X_k Δ_k)``, the changes of one worker's
    weights and of the margins.
    """
    weights = rows.parts(state.params.w)
    weight_changes, margin_changes = rows.each(local_step, (weights,), shared)
    params = state.params._replace(w=(weights + share * weight_changes).ravel())
    return Point(params, state.margins + share * jnp.sum(margin_changes, axis=0))


@dataclasses.dataclass(frozen=True)
class FeatureCoCoA(FeatureMethod):
    gamma: float | None
    sigma: float | None
    passes: int
    name = "feature_cocoa"

    def step(self, problem, state):
        num_workers = max(problem.rows.grid)
        gamma = 1 / num_workers if self.gamma is None else self.gamma
        sigma = gamma * num_workers if self.sigma is None else self.sigma

        # Cyclic coordinate descent on the subproblem of ``feature_cocoa``. ``slopes`` is ∇ℓ(a), and
        # ``curved`` is the diagonal of σ' C.
        def local_step(block, w, slopes, curved, penalty):
            columns, dim = block.T, w.shape[0]
            hessian_diag = block.square().rmatvec(curved)
            hessian_diag = jnp.where(hessian_diag > 0, hessian_diag, 1.0)

            def move(iteration, carry):
                w, margin_change = carry
                j = iteration % dim
                # The derivative of the subproblem at X_k Δ; ``curved`` includes the factor σ'.
                slope = columns.dot_of(j, lambda v, c, r: v + c * r, slopes, curved, margin_change)
                new_weight = penalty.prox(w[j] - slope / hessian_diag[j], 1 / hessian_diag[j])
                return w.at[j].set(new_weight), columns.add(margin_change, j, new_weight - w[j])

            new, change = jax.lax.fori_loop(0, self.passes * dim, move, (w, jnp.zeros_like(slopes)))
            return new - w, change

        state = shifted(problem, state)
        shared = problem.slopes(state.margins), sigma * curvature_bounds(problem), problem.penalty
        return updated_at_once(problem.rows, state, gamma, local_step, shared)


def feature_cocoa(
    gamma: float | None = 1.0, sigma: float | None = None, passes: int = 1
) -> FeatureCoCoA:
    """CoCoA by feature: ``w_k <- w_k + γ Δ_k`` on K workers, ``a <- a + γ Σ_k X_k Δ_k``.

    ``Δ_k`` approximately minimizes ``<∇ℓ(a), X_k Δ> + σ'/2 |X_k Δ|²_C + R(w_k + Δ)``, by passes of
    coordinate descent. ``ℓ`` is the mean loss as a function of the margins a, and
    ``C = diag(s_i sup φ'' / n)`` bounds its curvature. The factor σ' accounts for the simultaneous
    updates of the other workers. Every round decreases the objective if ``σ' >= γK``.

    Args:
      gamma: In (0, 1]; None for 1/K.
      sigma: σ' > 0; by default γ K, which is safe.
      passes: Number of passes over the worker's columns in a round.

    Supports differentiable losses with bounded curvature and one margin per sample, and penalties
    and constraints that are sums over coordinates, with or without an intercept, on data
    partitioned by feature. Certificate: ``|∇P|``, or the prox-gradient norm. State: d numbers over
    all workers, and n on each.

    Bytes a worker sends per round: an all-reduce of n margins, ``2 (K-1)/K · n`` times their size.
    A certificate adds a few scalars.

    Reference: Smith et al., "CoCoA: A General Framework for Communication-Efficient Distributed
    Optimization", JMLR 2018 (the primal form, for lasso and similar problems).
    """
    check_number("feature_cocoa", "gamma", gamma, above=0, most=1, optional=True)
    check_number("feature_cocoa", "sigma", sigma, above=0, optional=True)
    check_number("feature_cocoa", "passes", passes, least=1)
    return FeatureCoCoA(
        None if gamma is None else float(gamma),
        None if sigma is None else float(sigma),
        int(passes),
    )


@dataclasses.dataclass(frozen=True)
class BlockDescent(FeatureMethod):
    damping: float | None
    local_steps: int

    def _local_step(self, problem):
        """Returns a function that updates one block with the others fixed, and its shared inputs.

        The function returns ``(Δ_k [d_k], X_k Δ_k [n])``.
        """
        loss = problem.loss

        def local_step(block, w, margins, y, scale, curved, penalty):
            # An upper bound of |X_kᵀ C X_k|: the smaller of its largest row sum and its trace.
            bound = jnp.maximum(_norm_bound(block, curved), jnp.finfo(w.dtype).tiny)

            def improve(_, carry):
                w, change = carry
                slope = block.rmatvec(scale * loss.derivative(margins + change, y))
                after = penalty.prox(w - slope / bound, 1 / bound)
                return after, change + block.matvec(after - w)

            zero = jnp.zeros_like(margins)
            after, change = jax.lax.fori_loop(0, self.local_steps, improve, (w, zero))
            return after - w, change

        scale = problem.sample_weight / problem.num_samples
        return local_step, (problem.y, scale, curvature_bounds(problem), problem.penalty)


class Jacobi(BlockDescent):
    name = "jacobi"

    def step(self, problem, state):
        beta = 1 / max(problem.rows.grid) if self.damping is None else self.damping
        state = shifted(problem, state)
        local_step, shared = self._local_step(problem)
        return updated_at_once(problem.rows, state, beta, local_step, (state.margins, *shared))


class GaussSeidel(BlockDescent):
    name = "gauss_seidel"

    def step(self, problem, state):
        rows = problem.rows
        num_workers = max(rows.grid)
        params, margins = shifted(problem, state)
        local_step, shared = self._local_step(problem)

        def in_turn(block, worker, w, active, margins, *shared):
            zeros = jnp.zeros_like(w), jnp.zeros_like(margins)
            return jax.lax.cond(
                worker == active, lambda: local_step(block, w, margins, *shared), lambda: zeros
            )

        def visit(active, carry):
            weights, margins = carry
            parts = (jnp.arange(num_workers), weights)
            weight_changes, margin_changes = rows.each(in_turn, parts, (active, margins, *shared))
            return weights + weight_changes, margins + jnp.sum(margin_changes, axis=0)

        weights, margins = jax.lax.fori_loop(0, num_workers, visit, (rows.parts(params.w), margins))
        return Point(params._replace(w=weights.ravel()), margins)


def _norm_bound(block, curved):
    """Bounds ``|X_kᵀ C X_k|_2`` by ``max_j Σ_i c_i |x_ij| Σ_l |x_il|`` and by its trace."""
    absolute = jax.tree.map(jnp.abs, block)  # columns and counts are >= 0 already
    sums = absolute.matvec(jnp.ones(block.shape[1], block.dtype))
    largest = jnp.max(absolute.rmatvec(curved * sums))
    return jnp.minimum(largest, jnp.sum(curved * block.squared_norms()))


def jacobi(damping: float | None = None, local_steps: int = 1) -> Jacobi:
    """Parallel block coordinate descent (Jacobi): ``w_k <- w_k + β h_k`` for all blocks k at once.

    ``h_k`` is the update that block k would make alone, with all other blocks fixed. It consists of
    proximal gradient steps, whose size comes from a bound on ``|X_kᵀ C X_k|`` with
    ``C = diag(s_i sup φ'' / n)``. The sum of all updates can be too large, and is therefore damped
    by β. With ``β = 1/ω`` every round decreases the objective, where ω is the largest number of
    blocks in which one sample has non-zeros.

    Args:
      damping: β in (0, 1]; by default 1/K, which is safe for any X. For sparse X,
        ``jdml.partition.safe_damping(separability(X, blocks), K)`` may be larger.
      local_steps: Number of steps of a block in a round.

    Losses, penalties, certificate, state and bytes are those of ``feature_cocoa``.

    References: Richtárik & Takáč, "Parallel Coordinate Descent Methods for Big Data Optimization",
    2016; Bertsekas & Tsitsiklis, "Parallel and Distributed Computation", 1989, section 3.2.
    """
    check_number("jacobi", "damping", damping, above=0, most=1, optional=True)
    check_number("jacobi", "local_steps", local_steps, least=1)
    return Jacobi(None if damping is None else float(damping), int(local_steps))


def gauss_seidel(local_steps: int = 1) -> GaussSeidel:
    """Sequential block coordinate descent (Gauss-Seidel): ``w_k <- w_k + h_k``, block by block.

    ``h_k`` is the update of ``jacobi`` without damping, and each block uses the results of the
    previous ones. Every update decreases the objective. Only one worker computes at a time, so
    several workers save memory but no time.

    Args:
      local_steps: Number of steps of a block in a round.

    Losses, penalties, certificate and state are those of ``feature_cocoa``. In a round, which
    updates each of the K blocks once, a worker sends K times as many bytes.

    Reference: Tseng, "Convergence of a Block Coordinate Descent Method for Nondifferentiable
    Minimization", 2001; Beck & Tetruashvili, "On the Convergence of Block Coordinate Descent Type
    Methods", 2013.
    """
    check_number("gauss_seidel", "local_steps", local_steps, least=1)
    return GaussSeidel(None, int(local_steps))
