"""Consensus ADMM for linear models, with Newton's method for the local problems."""

import dataclasses
import math
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax.flatten_util import ravel_pytree

from jdml._checks import check_number
from jdml.aggregate.admm_residuals import penalty_factor
from jdml.aggregate.linear.newton import Curvature, minimise, no_curvature
from jdml.optimize.base import Method, Params, divided_refusal, proximal_refusal


class ConsensusState(NamedTuple):
    """State of :func:`consensus` for p parameters; those of single workers are flattened.

    Attributes:
      z: The consensus parameters.
      x: ``[K, p]``, each worker's own parameters.
      dual: ``[K, p]``, the scaled dual variables u.
      rho: The current penalty.
      curvature: Each worker's Hessian, ``[K, p, p]``, and whether the next step may reuse it,
        ``[K]``.
    """

    z: Params
    x: jax.Array
    dual: jax.Array
    rho: jax.Array
    curvature: Curvature


@dataclasses.dataclass(frozen=True)
class ConsensusADMM(Method):
    rho: float | None
    over_relaxation: float
    adaptive: bool
    accuracy: float
    name = "consensus"
    order = "second"

    @classmethod
    def refusal(cls, problem):
        return proximal_refusal(problem) or divided_refusal(problem, "sample")

    def init(self, problem, params):
        flat, _ = ravel_pytree(params)
        num_workers = max(problem.rows.grid)
        if self.rho is None:
            # The default is the mean eigenvalue of the loss's Hessian, which also approximates the
            # curvature of each worker's f_k.
            if problem.loss.num_outputs is None:
                loss_curvature = problem.loss.curvature(problem.margins(params), problem.y)
            else:
                loss_curvature = problem.loss.smoothness / 2
            norms = problem.rows.squared_norms() + problem.intercept
            rho = jnp.mean(problem.sample_weight * loss_curvature * norms) / problem.rows.shape[1]
            rho = jnp.where(rho > 0, rho, 1.0)
        else:
            rho = jnp.asarray(self.rho)
        zeros = jnp.zeros((num_workers, flat.size), flat.dtype)
        curvature = jax.tree.map(
            lambda x: jnp.broadcast_to(x, (num_workers, *x.shape)), no_curvature(flat)
        )
        return ConsensusState(params, zeros + flat, zeros, rho.astype(flat.dtype), curvature)

    def step(self, problem, state):
        rows = problem.rows
        num_workers = max(rows.grid)
        old_z, unravel = ravel_pytree(state.z)

        def on_worker(block, y, weight, x, dual, curvature, old_z, rho, penalty):
            local_problem = problem.replace(rows=block, y=y, sample_weight=weight, penalty=penalty)
            # Up to a constant, ρ/2 |x - z + u|² = -ρ (z - u)·x + ρ/2 |x|².
            linear, quadratic = -rho * (old_z - dual), jnp.full_like(old_z, rho)
            return minimise(local_problem, x, unravel, linear, quadratic, self.accuracy, curvature)

        samples = rows.parts(problem.y), rows.parts(problem.sample_weight)
        x, curvature = rows.each(
            on_worker,
            (*samples, state.x, state.dual, state.curvature),
            (old_z, state.rho, problem.penalty),
        )
        relaxed = self.over_relaxation * x + (1 - self.over_relaxation) * old_z
        mean = jnp.sum(relaxed + state.dual, axis=0) / num_workers
        # The objective is the mean of the f_k plus R. In terms of their sum, the penalty is K R.
        z = problem.prox(unravel(mean), 1 / state.rho)
        new_z, _ = ravel_pytree(z)
        dual = state.dual + relaxed - new_z
        rho = state.rho
        if self.adaptive:
            norm, root_k = jnp.linalg.norm, math.sqrt(num_workers)
            size = jnp.maximum(norm(x), root_k * norm(new_z))
            factor = penalty_factor(norm(x - new_z), root_k * norm(new_z - old_z), size, norm(dual))
            rho, dual = rho * factor, dual / factor
        return ConsensusState(z, x, dual, rho, curvature)

    def params(self, problem, state):
        return state.z


def consensus(
    rho: float | None = None,
    over_relaxation: float = 1.6,
    adaptive: bool = True,
    accuracy: float = 1e-2,
) -> ConsensusADMM:
    """Consensus ADMM: each worker fits its own samples, with a penalty for leaving a common z.

    ``x_k <- argmin f_k(x) + ρ/2 |x - z + u_k|²``, ``x̂_k = a x_k + (1 - a) z``,
    ``z <- prox_{R/ρ}(mean_k(x̂_k + u_k))``, ``u_k <- u_k + x̂_k - z``. f_k is the mean loss of the
    worker's samples, weighted so that the mean of all f_k is the loss of the whole problem.
    Newton's method solves the local problem, starting from the worker's current parameters. It
    needs one or two steps, and can usually reuse a Hessian of an earlier round. ``consensus_admm``
    is the same algorithm for any model, with a few steps of any optimizer.

    Args:
      rho: ρ > 0; by default the mean eigenvalue of the loss's Hessian at the start.
      over_relaxation: a, in (0, 2).
      adaptive: Whether to adapt ρ. It doubles if the primal residual is over 10 times the dual one,
        and halves in the opposite case. The residuals are relative to the norms of the iterates, so
        the units of the data do not matter.
      accuracy: The local problem is solved until its gradient norm is this fraction of the norm at
        the start of the round.

    Supports differentiable losses and any penalty or constraint, with or without an intercept, on
    data partitioned by sample. Certificate: ``|∇P(z)|``, or the prox-gradient norm; it takes a pass
    over the data. State: p parameters, and ``2 p + p²`` numbers on each worker.

    Bytes a worker sends per round: an all-reduce of p elements, ``2 (K-1)/K · p`` times their size,
    and one of three scalars if adaptive. A certificate adds p elements and a few scalars.

    Reference: Boyd et al., "Distributed Optimization and Statistical Learning via the Alternating
    Direction Method of Multipliers", 2011, sections 3.4, 7.1 and 8.2; relative residuals: Wohlberg,
    "ADMM Penalty Parameter Selection by Residual Balancing", 2017.
    """
    check_number("consensus", "rho", rho, above=0, optional=True)
    check_number("consensus", "over_relaxation", over_relaxation, above=0, below=2)
    check_number("consensus", "accuracy", accuracy, above=0, below=1)
    return ConsensusADMM(
        None if rho is None else float(rho), float(over_relaxation), bool(adaptive), float(accuracy)
    )
