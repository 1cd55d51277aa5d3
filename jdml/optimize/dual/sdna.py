"""Stochastic dual Newton ascent (SDNA): maximizes the dual over one block of samples at a time.

Each of the n samples has a dual variable ``α_i`` and a weight ``s_i``. With the l2 strength λ, they
determine ``u = (1/λn) Σ_i s_i α_i x_i``, from which the model's weights w follow. P is the primal
objective, D the dual objective, and φ* the convex conjugate of the loss.
"""

import dataclasses
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax import lax

from jdml._checks import check_int, check_number
from jdml.optimize.base import Stochastic
from jdml.optimize.dual.ascent import Samples, samples_of, soft
from jdml.optimize.dual.gap import DualBounds, DualMethod, dual_to_primal, first_alpha_inside
from jdml.optimize.stochastic.batch import check_batch

ROUNDS = 20
"""Largest number of Newton steps in a block; squared losses need one."""
RIDGES = (1e-5, 1e-3, 0.1, 1.0)
"""Ridges, as shares of the kernel matrix's diagonal, for losses whose conjugates are not curved."""
SIZES = tuple(0.5**power for power in range(12))
"""Step sizes that each Newton step tries; it takes the best one."""


class SDNAState(NamedTuple):
    """State of :func:`sdna`.

    Attributes:
      alpha: ``[n]``.
      u: ``[d]``.
      num_passes: int32.
      key: Random key.
    """

    alpha: jax.Array
    u: jax.Array
    num_passes: jax.Array
    key: jax.Array


@dataclasses.dataclass(frozen=True)
class SDNA(DualMethod, Stochastic):
    block: int
    seed: int = dataclasses.field(compare=False)
    name = "sdna"
    order = "second"

    def check(self, problem):
        super().check(problem)
        check_batch(self.name, "block", self.block, problem)

    def init(self, problem, params):
        alpha = first_alpha_inside(problem, params)
        u = dual_to_primal(problem, alpha)
        return SDNAState(alpha, u, jnp.zeros((), jnp.int32), jax.random.key(0))

    def step(self, problem, state):
        samples = samples_of(problem)
        n, size = problem.num_samples, self.block
        order = jax.random.permutation(jax.random.fold_in(state.key, state.num_passes), n)
        # The last block is padded with samples of the first one, so that all have equal sizes.
        order = jnp.resize(order, (-(-n // size), size))
        u = dual_to_primal(problem, state.alpha)
        weight = problem.sample_weight
        alpha, u = ascend_blocks(problem.loss, samples, weight, state.alpha, u, order)
        return SDNAState(alpha, u, state.num_passes + 1, state.key)


def ascend_blocks(
    loss: Any, samples: Samples, weight: jax.Array, alpha: jax.Array, u: jax.Array, order: jax.Array
) -> tuple[jax.Array, jax.Array]:
    """Maximizes the dual over each block of ``order``, ``[blocks, τ]``; returns α and u."""

    def update_block(carry, chosen):
        alpha, u = carry
        rows = samples.rows.take(chosen)
        block = samples._replace(
            rows=rows, y=samples.y[chosen], scale=samples.scale[chosen], q=samples.q[chosen]
        )
        new = maximise_block(loss, block, weight[chosen], alpha[chosen], u)
        u = u + rows.rmatvec(block.scale * (new - alpha[chosen]))
        return (alpha.at[chosen].set(new), u), None

    return lax.scan(update_block, (alpha, u), order)[0]


def maximise_block(
    loss: Any, block: Samples, weight: jax.Array, alpha: jax.Array, u: jax.Array
) -> jax.Array:
    """Maximizes the dual over the α of one block, ``[τ]``, by projected Newton steps.

    The variables of all other samples are fixed. It minimizes
    ``Σ s φ*(-α) + aᵀ(s Δ) + (s Δ)ᵀ X Xᵀ (s Δ) / 2λn``. For an l2 penalty this is the block's
    contribution to ``-nD``, and for an elastic net an upper bound of it. Here Δ is the change of α,
    and ``a = X w`` are the block's margins.

    Each iteration fixes the variables that the gradient presses against a bound, and solves the
    Newton system of the others once per ridge. It tries every step size along each direction, and
    keeps the best point.
    """
    box = DualBounds(loss, block.y)
    margins = block.rows.matvec(soft(u, block.kappa))
    # For hinge losses all curvature comes from the kernel matrix. If the block has more samples
    # than columns, this matrix is singular, and without a ridge the Newton step would move far
    # along its null space, to a corner of the box.
    min_ridge = float(jnp.finfo(alpha.dtype).eps) ** 0.5
    ridges = (min_ridge,) if loss.differentiable else (min_ridge, *RIDGES)
    # s² / λn = s · scale
    kernel = weight[:, None] * block.rows.products() * block.scale

    def times_kernel(change):
        return jnp.matmul(kernel, change, precision="highest")

    def gradient(new):
        return weight * (margins - loss.dual_slope(new, block.y)) + times_kernel(new - alpha)

    def objective(new):
        change = new - alpha
        terms = jnp.where(weight > 0, weight * loss.conjugate(new, block.y), 0)
        return jnp.sum(terms + weight * margins * change + change * times_kernel(change) / 2)

    def unfinished(carry):
        _, distance, iteration = carry
        return (distance > 8 * jnp.finfo(alpha.dtype).eps) & (iteration < ROUNDS)

    def improve(carry):
        new, _, iteration = carry
        slope = gradient(new)
        is_free = box.free(new, slope)
        curvature = weight * loss.dual_curvature(new, block.y)
        ridge_scale = 1e-8 + jnp.diag(kernel)
        both_free = is_free[:, None] & is_free
        free_kernel = jnp.where(both_free, kernel, 0)

        def candidates_for(ridge):
            hessian = free_kernel + jnp.diag(jnp.where(is_free, curvature + ridge * ridge_scale, 1))
            change = jnp.linalg.solve(hessian, jnp.where(is_free, -slope, 0))
            sizes = jnp.asarray(SIZES, alpha.dtype)
            return jax.vmap(lambda t: box.moved(new, t * change))(sizes)

        candidates = jnp.concatenate([new[None], *map(candidates_for, ridges)])
        best = candidates[jnp.argmin(jax.vmap(objective)(candidates))]
        remaining_distance = box.distance(best, gradient(best))
        # If no step improves the objective, only rounding errors are left, and the loop ends.
        return best, jnp.where(jnp.all(best == new), 0.0, remaining_distance), iteration + 1

    first = alpha, jnp.full((), jnp.inf, alpha.dtype), jnp.zeros((), jnp.int32)
    return lax.while_loop(unfinished, improve, first)[0]


def sdna(block: int = 32, seed: int = 0) -> SDNA:
    """SDNA: ``α_S <- argmax D`` over one block S of τ samples after the other.

    The variables outside S are fixed. The method uses the exact curvature within a block,
    ``diag(s φ*'') + S X_S X_Sᵀ S / λn``, and therefore needs far fewer passes than ``sdca`` if
    samples are similar to each other. A step of ``solve`` is a pass over all samples, a random
    permutation split into blocks. A block costs ``O(τ² d + τ³)`` operations.

    Args:
      block: τ, from 1 (which is SDCA) to n.
      seed: Seed of the permutations.

    Supports the losses and penalties of ``sdca``. For an elastic net, the conjugate of the penalty
    is bounded from above by that of its l2 part. Certificate: the duality gap. State: ``n + d``
    numbers.

    Reference: Qu, Richtárik, Takáč & Fercoq, "SDNA: Stochastic Dual Newton Ascent for Empirical
    Risk Minimization", ICML 2016.
    """
    check_number("sdna", "block", block, least=1)
    check_int("sdna", "seed", seed, 0, 2**32 - 1)
    return SDNA(int(block), int(seed))
