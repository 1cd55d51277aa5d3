"""The residuals of consensus ADMM, its stopping criterion, and the balancing of the penalty ρ.

With ``adaptive=True`` ρ is adapted so that the primal and the dual residual decrease equally fast.
The primal residual has the unit of the parameters, and the dual residual that of their gradient.
Their ratio would therefore depend on the units of the data. To avoid this, each residual is divided
by the norm of its iterates, as in the stopping criterion.

The residuals depend on the new consensus, so they cannot be part of the exchange that computes it.
Each worker keeps its sums, and sends them with the next exchange. Only ``adaptive=True`` needs them
at once, and pays for a second all-reduce.

References: Boyd et al., "Distributed Optimization and Statistical Learning via the Alternating
Direction Method of Multipliers", 2011, sections 3.3.1 and 3.4.1; Wohlberg, "ADMM Penalty Parameter
Selection by Residual Balancing", 2017.
"""

import math
from typing import NamedTuple

import jax
import jax.numpy as jnp

from jdml._typing import PyTree
from jdml.aggregate.sums import sum_terms
from jdml.communicate.transport import Axis
from jdml.communicate.wire import claim_equal

RATIO = 10.0
"""The penalty changes if one relative residual is more than this many times the other one."""

METRICS = (
    "admm_primal",
    "admm_primal_tolerance",
    "admm_dual",
    "admm_dual_tolerance",
    "admm_rho",
    "admm_converged",
)


class RoundSums(NamedTuple):
    """Sums over all elements after a round, of one worker or of all. Only the first four differ.

    Attributes:
      primal, x, dual: ``|x - z|²``, ``|x|²`` and ``|u|²``.
      spread: ``|x - z|²``, without the elements of z that have not moved. Where a constraint holds
        z in place, even noise would seem to keep the workers apart.
      z, moved: ``|z|²`` and ``|z - z_old|²``.
      shift: The sum of ``z - z_old``. Its sign alternates if z oscillates.
      ended: The number of workers that have ended a round.
    """

    primal: jax.Array
    x: jax.Array
    dual: jax.Array
    spread: jax.Array
    z: jax.Array
    moved: jax.Array
    shift: jax.Array
    ended: jax.Array


def sum_round(x: PyTree, z: PyTree, dual: PyTree, z_old: PyTree) -> jax.Array:
    """Returns one worker's :class:`RoundSums`, as an f32 vector."""
    return jnp.append(sum_terms(_round_terms, len(RoundSums._fields) - 1, x, z, dual, z_old), 1)


def _round_terms(
    x: jax.Array, z: jax.Array, dual: jax.Array, z_old: jax.Array
) -> tuple[jax.Array, ...]:
    # XLA's CPU backend stores a difference that several kernels use, so the signs vary.
    spread = jnp.where(z == z_old, 0, _square_distance(x, z))
    own = _square_distance(z, x), _square_distance(x), _square_distance(dual), spread
    return *own, _square_distance(z), _square_distance(z_old, z), z - z_old


def get_totals(means: jax.Array, own: jax.Array, axis: Axis) -> RoundSums:
    """Returns the sums over all workers, given the means of the first ones of a worker's sums."""
    shared = claim_equal(own[len(means) :], axis)
    return RoundSums(*jax.lax.axis_size(axis) * jnp.append(means, shared))


def compute_residuals(
    totals: RoundSums, rho: jax.Array, num_elements: int, absolute: float, relative: float
) -> dict[str, jax.Array]:
    """Residual norms over all workers, and their tolerances (section 3.3.1 of the reference)."""
    primal = jnp.sqrt(totals.primal)
    dual = rho * jnp.sqrt(totals.moved)
    floor = math.sqrt(num_elements) * absolute
    primal_tolerance = floor + relative * jnp.sqrt(jnp.maximum(totals.x, totals.z))
    dual_tolerance = floor + relative * rho * jnp.sqrt(totals.dual)
    converged = (primal <= primal_tolerance) & (dual <= dual_tolerance)
    return {
        "admm_primal": primal,
        "admm_primal_tolerance": primal_tolerance,
        "admm_dual": dual,
        "admm_dual_tolerance": dual_tolerance,
        "admm_converged": converged.astype(jnp.float32),
    }


def _square_distance(a: jax.Array, b: jax.Array | float = 0.0) -> jax.Array:
    """``(a - b)²`` in f32; the difference of f64 arrays is taken before rounding."""
    return jnp.square((a.astype(jnp.promote_types(a.dtype, jnp.float32)) - b).astype(jnp.float32))


def penalty_factor(
    primal: jax.Array, moved: jax.Array, size: jax.Array, dual: jax.Array
) -> jax.Array:
    """The factor for ρ: 2, 1/2 or 1. The scaled dual variable must be divided by it.

    The residuals are ``r = x - z`` and ``s = ρ (z - z_before)``. The relative residuals are
    ``|r| / max(|x|, |z|)`` and ``|s| / |ρ u|``, in which ρ cancels. Norms are over all workers.

    Args:
      primal: ``|x - z|``.
      moved: ``|z - z_before|``.
      size: ``max(|x|, |z|)``.
      dual: ``|u|``, of the scaled dual variable.
    """
    # Comparing products instead of quotients avoids division by 0.
    primal_side, dual_side = primal * dual, moved * size
    factor = jnp.where(
        primal_side > RATIO * dual_side, 2.0, jnp.where(dual_side > RATIO * primal_side, 0.5, 1.0)
    )
    # After convergence both residuals are rounding errors, and their ratio is meaningless.
    rounding = 100 * jnp.finfo(primal.dtype).eps * size
    return jnp.where(primal > rounding, factor, 1.0).astype(primal.dtype)
