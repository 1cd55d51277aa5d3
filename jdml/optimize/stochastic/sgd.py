"""Stochastic gradient descent with any Optax optimizer."""

import dataclasses
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jdml._checks import check_number
from jdml.optimize.base import Params, one_by_one_refusal
from jdml.optimize.stochastic.batch import MiniBatchMethod, gradient


class SgdState(NamedTuple):
    """State of :func:`sgd`.

    Attributes:
      params: The parameters.
      average: The averaged parameters.
      chain: The state of the Optax transformation.
      num_steps: Number of steps taken; the samples of a step depend on it and the key.
      key: Random key.
    """

    params: Params
    average: Params
    chain: Any
    num_steps: jax.Array
    key: jax.Array


@dataclasses.dataclass(frozen=True)
class Sgd(MiniBatchMethod):
    chain: optax.GradientTransformation
    batch_size: int
    average: bool
    seed: int = dataclasses.field(compare=False)
    name = "sgd"

    @classmethod
    def refusal(cls, problem):
        penalty = problem.penalty
        if not (penalty.smooth or penalty.constraint):
            return f"the penalty {penalty.name} is not differentiable"
        return one_by_one_refusal(problem, "samples")

    def check_every(self, problem):
        return -(-problem.num_samples // self.batch_size)  # steps per epoch, rounded up

    def init(self, problem, params):
        # The key is a placeholder, which `seeded` replaces.
        return SgdState(
            params, params, self.chain.init(params), jnp.zeros((), jnp.int32), jax.random.key(0)
        )

    def step(self, problem, state):
        key = jax.random.fold_in(state.key, state.num_steps)
        samples = jax.random.randint(key, (self.batch_size,), 0, problem.num_samples)
        slope = gradient(problem, samples, state.params)
        updates, chain = self.chain.update(slope, state.chain, state.params)
        params = optax.apply_updates(state.params, updates)
        if problem.penalty.constraint:
            params = params._replace(w=problem.penalty.project(params.w))
        count = state.num_steps + 1
        # This running average weights the parameters of step t in proportion to t.
        share = 2 / (count + 1).astype(problem.dtype)
        average = jax.tree.map(lambda a, p: a + share * (p - a), state.average, params)
        return SgdState(params, average, chain, count, state.key)

    def params(self, problem, state):
        return state.average if self.average else state.params


def sgd(
    chain: optax.GradientTransformation, batch_size: int = 1, average: bool = False, seed: int = 0
) -> Sgd:
    """Stochastic gradient descent: ``p <- p + chain(∇P_B(p))`` on random mini-batches B.

    The samples of B are drawn uniformly with replacement. For a μ-strongly convex P, with
    ``optax.sgd`` at the learning rate ``2 / μ(t + 1)`` and with ``average``,
    ``E P - P* <= 2 G² / μ(t + 1)``, where ``G²`` bounds the mean square of the stochastic
    gradients.

    Args:
      chain: Any Optax transformation; a learning-rate schedule counts steps, not epochs.
      batch_size: Number of samples in a mini-batch.
      average: Whether the result is the average ``2/(T(T+1)) Σ_t t w_t`` instead of the last w.
      seed: Seed of the random samples.

    Supports all losses (with a subgradient where the hinge is not differentiable), with a smooth
    penalty or with a constraint, onto which each step is projected. Certificate: ``|∇P|``, or the
    prox-gradient norm under a constraint, from a pass over all samples after each epoch. For the
    hinge loss the certificate may never reach 0, so that ``solve`` ends at ``max_steps``.

    Reference: Robbins & Monro 1951; Lacoste-Julien, Schmidt & Bach, "A Simpler Approach to
    Obtaining an O(1/t) Convergence Rate for the Projected Stochastic Subgradient Method", 2012.
    """
    check_number("sgd", "batch_size", batch_size, least=1)
    return Sgd(chain, int(batch_size), bool(average), int(seed))
