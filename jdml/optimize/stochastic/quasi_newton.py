"""Stochastic quasi-Newton method: SGD preconditioned by an L-BFGS approximation."""

import dataclasses
import math
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax.flatten_util import ravel_pytree

from jdml._checks import check_number
from jdml.optimize.base import Method, Params, dot
from jdml.optimize.stochastic.batch import (
    MiniBatchMethod,
    batch_curvature,
    check_batch,
    gradient,
    margins,
    mean_pull,
    take,
)


class QuasiNewtonState(NamedTuple):
    """State of :func:`quasi_newton`.

    Attributes:
      params: The parameters.
      mean: Mean of the parameters over the last cycle, flattened.
      moves: ``s`` of the L-BFGS pairs, ``[memory, p]``, oldest first.
      bends: ``y`` of the L-BFGS pairs, ``[memory, p]``.
      pairs: Number of pairs stored so far.
      cycle: Number of cycles done; the samples of a cycle depend on it and the key.
      first: 1/L, the scale of the gradient while there are no pairs.
      key: Random key.
    """

    params: Params
    mean: jax.Array
    moves: jax.Array
    bends: jax.Array
    pairs: jax.Array
    cycle: jax.Array
    first: jax.Array
    key: jax.Array


@dataclasses.dataclass(frozen=True)
class QuasiNewton(MiniBatchMethod):
    """The method that :func:`quasi_newton` creates and documents."""

    batch_size: int
    hessian_batch: int
    cycle: int
    memory: int
    scale: float
    offset: float
    seed: int = dataclasses.field(compare=False)
    name = "quasi_newton"
    order = "second"

    @classmethod
    def refusal(cls, problem):
        return Method.refusal(problem) or super().refusal(problem)

    def check(self, problem):
        super().check(problem)
        check_batch(self.name, "hessian_batch", self.hessian_batch, problem)

    def check_every(self, problem):
        # The number of cycles per epoch, rounded up.
        return -(-problem.num_samples // (self.batch_size * self.cycle))

    def init(self, problem, params):
        flat, _ = ravel_pytree(params)
        empty = jnp.zeros((self.memory, flat.size), flat.dtype)
        zero = jnp.zeros((), jnp.int32)
        penalty_curvature = jnp.max(jnp.asarray(problem.penalty.strong_convexity))
        curvature = batch_curvature(problem, self.batch_size) + penalty_curvature
        return QuasiNewtonState(
            params, flat, empty, empty, zero, zero, 1 / curvature, jax.random.key(0)
        )

    def step(self, problem, state):
        """Runs one cycle of preconditioned SGD updates, then adds an L-BFGS pair ``(s, y)``."""
        n = problem.num_samples
        flat, unravel = ravel_pytree(state.params)
        key = jax.random.fold_in(state.key, state.cycle)
        for_gradients, for_hessian = jax.random.split(key)
        samples = jax.random.randint(for_gradients, (self.cycle, self.batch_size), 0, n)
        updates_done = state.cycle.astype(flat.dtype) * self.cycle
        rates = self.scale / (1 + (updates_done + jnp.arange(self.cycle)) / self.offset)

        def move(carry, draw):
            flat, total = carry
            chosen, rate = draw
            grad, _ = ravel_pytree(gradient(problem, chosen, unravel(flat)))
            flat = flat - rate * _precondition(state, grad)
            return (flat, total + flat), None

        (flat, total), _ = jax.lax.scan(
            move, (flat, jnp.zeros_like(flat)), (samples, rates.astype(flat.dtype))
        )
        mean = total / self.cycle
        chosen = jax.random.randint(for_hessian, (self.hessian_batch,), 0, n)
        s = mean - state.mean
        y, _ = ravel_pytree(self._product(problem, chosen, unravel(mean), unravel(s)))
        # The first cycle has no previous mean. A pair without curvature would make H indefinite.
        min_curvature = jnp.finfo(flat.dtype).eps * dot(y, y)
        keep_pair = (state.cycle > 0) & (dot(s, y) > min_curvature)

        def pushed(memory, new):
            return jnp.where(keep_pair, jnp.concatenate([memory[1:], new[None]]), memory)

        return state._replace(
            params=unravel(flat),
            mean=mean,
            moves=pushed(state.moves, s),
            bends=pushed(state.bends, y),
            pairs=jnp.minimum(state.pairs + keep_pair, self.memory),
            cycle=state.cycle + 1,
        )

    def _product(self, problem, chosen, params, change) -> Params:
        """Returns the Hessian-vector product with ``change`` on the samples ``chosen``."""
        batch = take(problem, chosen)
        bend = problem.loss.curvature_product(
            margins(batch, params), batch.y, margins(batch, change)
        )
        loss_product = mean_pull(batch, bend, params)
        return loss_product._replace(w=loss_product.w + problem.penalty.strong_convexity * change.w)


def _precondition(state: QuasiNewtonState, gradient: jax.Array) -> jax.Array:
    """H times a gradient, by the L-BFGS two-loop recursion; ``gradient / L`` without pairs."""
    memory = len(state.moves)
    # The memory fills from the end. Empty slots get rho = 0, so both loops ignore them.
    is_filled = jnp.arange(memory) >= memory - state.pairs
    s_dot_y = jnp.sum(state.moves * state.bends, axis=1)
    rho = jnp.where(is_filled, 1 / jnp.where(is_filled, s_dot_y, 1.0), 0.0)

    def back(v, pair):
        s, y, rho = pair
        alpha = rho * dot(s, v)
        return v - alpha * y, alpha

    def forth(v, pair):
        s, y, rho, alpha = pair
        return v + (alpha - rho * dot(y, v)) * s, None

    pairs = (state.moves, state.bends, rho)
    v, alphas = jax.lax.scan(back, gradient, pairs, reverse=True)
    y_dot_y = dot(state.bends[-1], state.bends[-1])
    scale = jnp.where(
        state.pairs > 0, s_dot_y[-1] / jnp.where(y_dot_y > 0, y_dot_y, 1.0), state.first
    )
    v, _ = jax.lax.scan(forth, scale * v, (*pairs, alphas))
    return v


def quasi_newton(
    batch_size: int = 32,
    hessian_batch: int = 256,
    cycle: int = 10,
    memory: int = 10,
    scale: float = 0.1,
    offset: float = 100.0,
    seed: int = 0,
) -> QuasiNewton:
    """Stochastic quasi-Newton: ``p <- p - α_k H ∇P_B(p)``, with an L-BFGS approximation H.

    A step of ``solve`` is a cycle of ``cycle`` updates on mini-batches B. After it, a new L-BFGS
    pair is computed: ``s`` is the change of the mean parameters p̄ since the last cycle, and
    ``y = ∇²P_C(p̄) s`` is a Hessian product on a separate mini-batch C. H therefore does not depend
    on differences of noisy gradients. Until the first pair exists, H is 1/L, where L bounds the
    curvature.

    The learning rate is ``α_k = scale / (1 + k/offset)``. Convergence is sublinear:
    ``E P - P* = O(1/k)`` for strongly convex P, if ``scale · offset`` is large enough.

    Args:
      batch_size: Number of samples per update, drawn with replacement.
      hessian_batch: Number of samples for a Hessian product.
      cycle: Number of updates in a cycle.
      memory: Number of stored pairs.
      scale: The initial learning rate α.
      offset: Number of updates after which α has halved.
      seed: Seed of the random samples.

    Supports differentiable losses with bounded curvature, and smooth penalties. Certificate:
    ``|∇P|``, from a pass over all samples about once per epoch.

    Reference: Byrd, Hansen, Nocedal & Singer, "A Stochastic Quasi-Newton Method for Large-Scale
    Optimization", 2016.
    """
    sizes = dict(batch_size=batch_size, hessian_batch=hessian_batch, cycle=cycle, memory=memory)
    for name, size in sizes.items():
        check_number("quasi_newton", name, size, least=1)
    check_number("quasi_newton", "scale", scale, above=0)
    check_number("quasi_newton", "offset", offset, above=0, most=math.inf)
    whole = {name: int(size) for name, size in sizes.items()}
    return QuasiNewton(**whole, scale=float(scale), offset=float(offset), seed=int(seed))
