"""Automatic choice of the penalty ρ for ``consensus_admm`` when no ``rho`` is given.

In each round of consensus ADMM, every worker takes H steps of an inner optimizer, with a quadratic
penalty on its distance from the shared consensus model. At an effective learning rate η, the
penalty removes a fraction of about ``ρ H η`` of that distance. This module chooses ρ so that the
fraction equals :data:`PULL` for the largest η seen so far. ρ therefore stays finite when the
learning rate decays to 0, and a schedule can safely restart.

η is measured in the last step of each round, as the norm of the inner optimizer's updates divided
by the norm of its input gradients. This accounts for schedules, clipping and Adam's normalization.
The norms are L1 norms: with Adam, a few large gradients would dominate an L2 norm, and the other
parameters would get too large a penalty.

Momentum averages out noise, so the ratio underestimates the response to a persistent force such as
the penalty. In that case the updates are also poorly aligned with the latest gradient, and dividing
by the squared cosine of their angle corrects the ratio. For pure noise and a momentum of 0.9, this
raises it from 2.3 to about 10 times the learning rate, which is the true value.

If a round nearly solves the local problems, this ρ is too small: the workers stay apart while the
consensus model hardly moves. As in residual balancing, ρ then doubles, up to H times its base
value. Mini-batch noise moves both the workers and the consensus model, so it does not trigger this.
"""

import math
from typing import NamedTuple

import jax
import jax.numpy as jnp

PULL = 1 / 4
"""Target for ``ρ H η``. Larger values slow neural networks, smaller ones convex problems."""

MOST_CORRECTION = 5.0
"""Limits the correction for momentum, because the cosine passes 0 when the parameters overshoot."""

APART = 3.0
"""Threshold for the ratio of the workers' spread to the spread that noise would explain.

ρ doubles above this ratio, and halves again below half of it.
"""


class ChosenPenaltyState(NamedTuple):
    """State of the automatic penalty, the same on every worker.

    Attributes:
      sizes: f32 ``[3]``, the sums of :func:`rate_terms` over all workers, accumulated over the
        rounds with exponential decay.
      factor: f32, a power of 2: the ratio of ρ to the base value derived from the learning rate.
    """

    sizes: jax.Array
    factor: jax.Array


def init_penalty() -> ChosenPenaltyState:
    """The state before the first measurement."""
    one = jnp.ones((), jnp.float32)
    return ChosenPenaltyState(jnp.zeros(3, jnp.float32), one)


def rate_terms(update: jax.Array, gradient: jax.Array) -> tuple[jax.Array, ...]:
    """The elements of three sums from which :func:`choose_penalty` estimates the learning rate.

    They are the L1 norm of the updates; the L1 norm of the gradients where the update is nonzero;
    and ``sum(-sign(update) * gradient)``, which measures their alignment.

    Args:
      update: The inner optimizer's last update of one parameter in a round.
      gradient: The gradient from which it computed this update.
    """
    # Elements with a zero update are excluded, because frozen parameters would lower the estimate.
    descent = -jnp.sign(update) * gradient
    return jnp.abs(update), jnp.abs(descent), descent


def spread_term(x: jax.Array, z: jax.Array, z_old: jax.Array) -> jax.Array:
    """The elements of ``|x - z|²``, for a worker's parameter x and the new and old consensus."""
    # Where a constraint holds z in place, even noise would seem to keep the workers apart.
    return jnp.square(jnp.where(z == z_old, 0, x - z).astype(jnp.float32))


def choose_penalty(
    state: ChosenPenaltyState,
    rho: jax.Array,
    rate_sums: jax.Array,
    spread: jax.Array,
    moved: jax.Array,
    every: int,
    num_workers: int,
) -> tuple[jax.Array, ChosenPenaltyState]:
    """Returns the penalty for the next round, and the new state.

    Args:
      state: The state after the previous round.
      rho: The current penalty; 0 until the inner optimizer has made a nonzero update.
      rate_sums: f32 ``[3]``, the sums of :func:`rate_terms` over all parameters and workers.
      spread: The same sum of :func:`spread_term`.
      moved: ``√K |z - z_old|``.
      every: H, the number of steps per round.
      num_workers: K, the number of workers.
    """
    # A step that the inner optimizer has skipped can have gradients that are not finite.
    is_finite = jnp.isfinite(rate_sums).all() & jnp.isfinite(spread)
    rate_sums, spread = jnp.where(is_finite, rate_sums, 0), jnp.where(is_finite, spread, 0)
    # With momentum a single gradient can be near 0 while the update is not. The sums therefore
    # remember about ten steps, and at least two rounds.
    sizes = max(0.5, 0.9**every) * state.sizes + rate_sums
    updates, gradients, descent = sizes
    cosine = jnp.maximum(descent / gradients, MOST_CORRECTION**-0.5)
    # Solve ρ H η = PULL for ρ, with η = updates / (gradients cosine²).
    estimate = PULL * cosine**2 * gradients / (every * updates)
    old_base = rho / state.factor
    # Zero updates or gradients give no estimate.
    is_known = jnp.isfinite(estimate) & (estimate > 0)
    # Keep the smallest estimate so far, which belongs to the largest η.
    base = jnp.where(is_known & ((old_base == 0) | (estimate < old_base)), estimate, old_base)

    # Under independent noise, the distance of the workers from their mean is about √K times the
    # movement of the mean.
    apart, limit = jnp.sqrt(spread), APART * math.sqrt(num_workers) * moved
    change = jnp.where(apart > limit, 2.0, jnp.where(apart <= limit / 2, 0.5, 1.0))
    # The upper limit is the largest power of 2 that is at most H.
    factor = jnp.clip(state.factor * change, 1, 2 ** (every.bit_length() - 1))
    return factor * base, ChosenPenaltyState(sizes, factor)
