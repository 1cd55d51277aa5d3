"""The residuals of consensus ADMM, its stopping criterion, and the balancing of the penalty ρ.

With ``adaptive=True`` ρ is adapted so that the primal and the dual residual decrease equally fast.
The primal residual has the unit of the parameters, and the dual residual that of their gradient.
Their ratio would therefore depend on the units of the data. To avoid this, each residual is divided
by the norm of its iterates, as in the stopping criterion.

References: Boyd et al., "Distributed Optimization and Statistical Learning via the Alternating
Direction Method of Multipliers", 2011, sections 3.3.1 and 3.4.1; Wohlberg, "ADMM Penalty Parameter
Selection by Residual Balancing", 2017.
"""

import math

import jax
import jax.numpy as jnp

from jdml._typing import PyTree
from jdml.aggregate.sums import sum_terms
from jdml.communicate.transport import Axis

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


def residual_terms(x: jax.Array, z: jax.Array, dual: jax.Array) -> tuple[jax.Array, ...]:
    """The elements of one worker's ``|x - z|²``, ``|x|²`` and ``|u|²``, for one leaf."""
    return _square_distance(x, z), _square_distance(x), _square_distance(dual)


def compute_residuals(
    totals: jax.Array,
    z: PyTree,
    z_old: PyTree,
    rho: jax.Array,
    axis: Axis,
    absolute: float,
    relative: float,
) -> tuple[dict[str, jax.Array], tuple[jax.Array, ...]]:
    """Residual norms over all workers, and their tolerances (section 3.3.1 of the reference).

    ``totals`` are the sums over the workers of ``residual_terms``.

    Returns:
      The metrics, and the arguments of ``penalty_factor``.
    """
    num_workers = jax.lax.axis_size(axis)
    primal, norm_x, norm_u = jnp.sqrt(totals)
    root_k = math.sqrt(num_workers)
    of_z = sum_terms(lambda z, old: (_square_distance(z, old), _square_distance(z)), 2, z, z_old)
    distance, norm_z = root_k * jnp.sqrt(of_z)
    dual_residual = rho * distance
    norm = jnp.maximum(norm_x, norm_z)
    size = sum(leaf.size for leaf in jax.tree.leaves(z))
    floor = math.sqrt(num_workers * size) * absolute
    primal_tolerance = floor + relative * norm
    dual_tolerance = floor + relative * rho * norm_u
    converged = (primal <= primal_tolerance) & (dual_residual <= dual_tolerance)
    metrics = {
        "admm_primal": primal,
        "admm_primal_tolerance": primal_tolerance,
        "admm_dual": dual_residual,
        "admm_dual_tolerance": dual_tolerance,
        "admm_converged": converged.astype(jnp.float32),
    }
    return metrics, (primal, distance, norm, norm_u)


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
