"""The penalty that ``consensus_admm`` chooses if it is given no ``rho``.

With H steps at the effective learning rate η, the penalty pulls a worker back by about ``ρ H η`` of
its distance from the consensus model. The rule sets that share to :data:`PULL`, for the largest η
so far. A rate that decays to 0 therefore leaves ρ finite, and a schedule may start again.

η is measured in the last step of each round, as the size of the inner optimizer's updates divided
by that of the gradients which it got. So schedules, clipping and Adam's normalization all count.
Sizes are sums of absolute values: for Adam, a few large gradients would decide a sum of squares,
and the other parameters would get too large a penalty. Momentum averages out noise, so that the
ratio is too small for a lasting force like the penalty. The updates then also point away from the
latest gradient, and dividing by the squared cosine of that angle corrects the ratio: for pure noise
and a momentum of 0.9, from 2.3 to about 10 times the learning rate, which is the true value.

If a round nearly solves the local problems, this ρ is too small: the workers stay apart while the
consensus model hardly moves. As in residual balancing, ρ then doubles, up to H times its value. The
noise of small batches moves both, so it does not have this effect.
"""

import math
from typing import NamedTuple

import jax
import jax.numpy as jnp

from jdml._typing import PyTree

PULL = 1 / 4
"""``ρ H η``. A larger value slows networks down, and a smaller one convex problems."""

MOST_CORRECTION = 5.0
"""Limits the correction for momentum, because the cosine passes 0 when the parameters overshoot."""

APART = 3.0
"""ρ doubles if the workers are so many times further apart than noise explains, and it halves again
below half of that."""


class ChosenPenaltyState(NamedTuple):
    """The state of the rule, the same on every worker.

    Attributes:
      is_used: bool; False in a run that began with a fixed ρ, which it keeps.
      sizes: f32 ``[3]``, the first three results of :func:`measure`, summed over the workers and
        with a decay over the rounds.
      factor: f32, a power of 2: how much larger ρ is than the rate asks for.
    """

    is_used: jax.Array
    sizes: jax.Array
    factor: jax.Array


def init_penalty() -> ChosenPenaltyState:
    """The state before the first measurement."""
    one = jnp.ones((), jnp.float32)
    return ChosenPenaltyState(jnp.ones((), bool), jnp.zeros(3, jnp.float32), one)


def measure(updates: PyTree, gradients: PyTree, x: PyTree, z: PyTree, z_old: PyTree) -> jax.Array:
    """What the rule needs to know of one worker at the end of a round.

    Args:
      updates: The inner optimizer's last updates.
      gradients: What it got for them.
      x: The worker's parameters.
      z: The new consensus model.
      z_old: The previous one.

    Returns:
      f32 ``[4]``: the sizes of the updates, of the gradients and of their part along which the
      updates descend; and ``|x - z|²``.
    """

    def of_leaf(
        update: jax.Array, gradient: jax.Array, x: jax.Array, z: jax.Array, z_old: jax.Array
    ) -> jax.Array:
        # It is 0 where the inner optimizer does not move: frozen parameters would lower the rate.
        descent = -jnp.sign(update) * gradient
        # Where a constraint holds z in place, even noise would seem to keep the workers apart.
        apart = jnp.where(z == z_old, 0, x - z).astype(jnp.float32)
        terms = jnp.abs(update), jnp.abs(descent), descent, jnp.square(apart)
        return jnp.stack([jnp.sum(term, dtype=jnp.float32) for term in terms])

    of_leaves = jax.tree.leaves(jax.tree.map(of_leaf, updates, gradients, x, z, z_old))
    return sum(of_leaves, start=jnp.zeros(4, jnp.float32))


def choose_penalty(
    state: ChosenPenaltyState,
    rho: jax.Array,
    measured: jax.Array,
    moved: jax.Array,
    every: int,
    num_workers: int,
) -> tuple[jax.Array, ChosenPenaltyState]:
    """The penalty of the next round, and the new state.

    Args:
      state: The state after the previous round.
      rho: The penalty so far; 0 until the inner optimizer has moved.
      measured: The sum of :func:`measure` over the workers.
      moved: ``√K |z - z_old|``.
      every: The steps of a round.
      num_workers: K.
    """
    # A step that the inner optimizer has skipped can have gradients that are not finite.
    measured = jnp.where(jnp.isfinite(measured).all(), measured, 0)
    # With momentum a single gradient can be near 0 while the update is not. The sums therefore
    # remember about ten steps, and at least two rounds.
    sizes = max(0.5, 0.9**every) * state.sizes + measured[:3]
    updates, gradients, descent = sizes
    cosine = jnp.maximum(descent / gradients, MOST_CORRECTION**-0.5)
    now, before = PULL * cosine**2 * gradients / (every * updates), rho / state.factor
    is_known = jnp.isfinite(now) & (now > 0)  # a rate of 0, or gradients of 0, say nothing
    least = jnp.where(is_known & ((before == 0) | (now < before)), now, before)

    # Independent noise takes the workers about √K times as far from their mean as it moves that.
    apart, limit = jnp.sqrt(measured[3]), APART * math.sqrt(num_workers) * moved
    change = jnp.where(apart > limit, 2.0, jnp.where(apart <= limit / 2, 0.5, 1.0))
    factor = jnp.clip(state.factor * change, 1, 2 ** (every.bit_length() - 1))
    return jnp.where(state.is_used, factor * least, rho), state._replace(sizes=sizes, factor=factor)
