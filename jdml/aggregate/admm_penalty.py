"""Chooses the penalty ρ and the over-relaxation of ``consensus_admm`` when no ``rho`` is given.

In each round, every worker takes H steps of an inner optimizer from the consensus model. At an
effective learning rate η, these steps stay as close to their start as a penalty of ``1 / (H η)``
would keep them. A further penalty would only slow the workers' common progress. The local problem
therefore gets just the part of ρ that exceeds ``1 / (H η)``, as in linearized ADMM.

ρ is also the step size of the dual variable, which cancels a fraction ``ρ H η`` of a worker's drift
in each round. That fraction is:

- :data:`PULL` if the workers differ only by noise, which a larger fraction would amplify;
- 1 if their data differ, which shows in duals that are far larger than noise would make them;
- doubled, up to about H / 4, while the workers stay apart and the consensus hardly moves. This
  happens if a round nearly solves the local problems.

Only the second case uses the current η. The others use the largest η so far, so that the penalty
stays finite when the learning rate decays to 0, and a schedule can safely restart.

η is measured in the last step of each round, as the norm of the inner optimizer's updates divided
by the norm of its input gradients. This accounts for schedules, clipping and Adam's normalization.
The norms are L1 norms: with Adam, a few large gradients would dominate an L2 norm, and the other
parameters would get too large a penalty.

Momentum averages out noise, so the ratio underestimates the response to a persistent force such as
the penalty. In that case the updates are also poorly aligned with the latest gradient, and dividing
by the squared cosine of their angle corrects the ratio. For pure noise and a momentum of 0.9, this
raises it from 2.3 to about 10 times the learning rate, which is the true value.
"""

from typing import NamedTuple

import jax
import jax.numpy as jnp

from jdml.aggregate.admm_residuals import RoundSums

PULL = 1 / 4
"""The smallest value of ``ρ H η``."""

MOST_BOOST = 16.0
"""ρ follows a falling learning rate by at most this factor."""

MOST_RELAXATION = 0.3
"""The over-relaxation is at most 1 plus this."""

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
      factor: f32, a power of 2: the ratio of ρ to the base value for the largest learning rate.
      boost: f32, a further factor of ρ, which makes up for a lower learning rate.
      extra_relaxation: f32, the over-relaxation minus 1.
      shift: f32, the last ``RoundSums.shift``.
    """

    sizes: jax.Array
    factor: jax.Array
    boost: jax.Array
    extra_relaxation: jax.Array
    shift: jax.Array

    def explicit_share(self, has_trace: bool) -> jax.Array:
        """The part of ρ that the local problem gets as a penalty."""
        # SGD's momentum delays the response to the duals, which then need damping. Adam's
        # normalization bounds that response.
        if has_trace:
            return (self.factor > 1) / self.boost
        return jnp.maximum(1 - 1 / (PULL * self.factor), 0) / self.boost


def init_penalty() -> ChosenPenaltyState:
    """The state before the first measurement."""
    return ChosenPenaltyState(jnp.zeros(3, jnp.float32), *map(jnp.float32, (1, 1, 0, 0)))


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


def choose_penalty(
    state: ChosenPenaltyState,
    rho: jax.Array,
    rate_sums: jax.Array,
    totals: RoundSums,
    every: int,
    num_workers: int,
) -> tuple[jax.Array, ChosenPenaltyState]:
    """Returns the penalty for the next round, and the new state.

    Args:
      state: The state after the previous round.
      rho: The current penalty; 0 until the inner optimizer has made a nonzero update.
      rate_sums: f32 ``[3]``, the sums of :func:`rate_terms` over all parameters and workers.
      totals: The sums of the round before, over all workers.
      every: H, the number of steps per round.
      num_workers: K, the number of workers.
    """
    # A step that the inner optimizer has skipped can have gradients that are not finite.
    rate_sums = jnp.where(jnp.isfinite(rate_sums).all(), rate_sums, 0)
    # With momentum a single gradient can be near 0 while the update is not. The sums therefore
    # remember about ten steps, and at least two rounds.
    sizes = max(0.5, 0.9**every) * state.sizes + rate_sums
    updates, gradients, descent = sizes
    cosine = jnp.maximum(descent / gradients, MOST_CORRECTION**-0.5)
    # Solve ρ H η = PULL for ρ, with η = updates / (gradients cosine²).
    estimate = PULL * cosine**2 * gradients / (every * updates)
    old_base = rho / (state.factor * state.boost)
    # Zero updates or gradients give no estimate.
    is_known = jnp.isfinite(estimate) & (estimate > 0)
    # Keep the smallest estimate so far, which belongs to the largest η.
    base = jnp.where(is_known & ((old_base == 0) | (estimate < old_base)), estimate, old_base)

    # Under independent noise, the spread is about K - 1 times the movement of the mean.
    limit = APART**2 * num_workers * totals.moved
    change = jnp.where(totals.spread > limit, 2.0, jnp.where(totals.spread <= limit / 4, 0.5, 1.0))
    # The duals move the workers by ρ H η |u| in a round. Noise explains at most half of the spread.
    has_drift = (PULL * rho / estimate) ** 2 * totals.dual > totals.spread
    largest_power_of_2 = 2 ** (every.bit_length() - 1)
    factor = jnp.minimum(state.factor * change, largest_power_of_2)
    factor = jnp.maximum(factor, jnp.where(has_drift, 1 / PULL, 1))
    boost = jnp.clip(estimate / (PULL * factor * base), 1, MOST_BOOST)
    boost = jnp.where(has_drift & is_known, boost, 1)

    # Over-relax while the workers move together and the consensus does not oscillate.
    noise_share = totals.spread / ((num_workers - 1) * totals.moved)
    may_relax = (noise_share < 1 / 2) & (totals.shift * state.shift > 0) & (factor == 1)
    extra_relaxation = jnp.where(may_relax, MOST_RELAXATION * (1 - 2 * noise_share), 0)
    new = ChosenPenaltyState(sizes, factor, boost, extra_relaxation, totals.shift)
    return factor * boost * base, new
