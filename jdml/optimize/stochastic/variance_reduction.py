"""Variance reduction, from a table of past gradients (SAGA) or from a snapshot (SVRG).

*Slopes* are derivatives of the loss with respect to the margins. To *pull* them is to multiply by
Xᵀ, which gives a gradient of the parameters.
"""

import dataclasses
from typing import NamedTuple

import jax
import jax.numpy as jnp

from jdml._checks import check_number
from jdml.optimize.base import Params, stationarity
from jdml.optimize.descent import objective, point
from jdml.optimize.first_order.gradient_descent import checked_step
from jdml.optimize.stochastic.batch import MiniBatchMethod, margins, mean_pull, step_or, take, times

PASSES = 2
"""Number of samples drawn between two snapshots, as a multiple of n."""


class SagaState(NamedTuple):
    """State of :func:`saga`.

    Attributes:
      params: The parameters.
      slopes: The table: the loss derivative φ' of each sample when it was last drawn, in the shape
        of the margins.
      step_size: η.
      num_steps: Number of epochs; the samples drawn in an epoch depend on it and the key.
      key: Random key.
    """

    params: Params
    slopes: jax.Array
    step_size: jax.Array
    num_steps: jax.Array
    key: jax.Array


@dataclasses.dataclass(frozen=True)
class Saga(MiniBatchMethod):
    step_size: float | None
    batch_size: int
    seed: int = dataclasses.field(compare=False)
    name = "saga"

    def init(self, problem, params):
        initial_margins = problem.margins(params)
        return SagaState(
            params,
            problem.loss.derivative(initial_margins, problem.y),
            step_or(problem, self.step_size, 1 / 3, self.batch_size),
            jnp.zeros((), jnp.int32),
            jax.random.key(0),
        )

    def step(self, problem, state):
        n, size = problem.num_samples, self.batch_size
        key = jax.random.fold_in(state.key, state.num_steps)
        partition_key, draw_key = jax.random.split(key)
        # The samples of a batch are distinct, because each has one entry in the table.
        batches = jax.random.permutation(partition_key, n)[: n // size * size].reshape(-1, size)
        draws = jax.random.randint(draw_key, (len(batches),), 0, len(batches))

        def move(carry, draw):
            params, slopes, mean_gradient = carry
            chosen = batches[draw]
            batch = take(problem, chosen)
            new_slopes = problem.loss.derivative(margins(batch, params), batch.y)
            # The barrier makes XLA read the table before writing to it; otherwise XLA copies the
            # whole table in each update.
            old_slopes, slopes = jax.lax.optimization_barrier((slopes[chosen], slopes))
            change = mean_pull(batch, new_slopes - old_slopes, params)
            moved = jax.tree.map(
                lambda p, c, m: p - state.step_size * (c + m), params, change, mean_gradient
            )
            mean_gradient = jax.tree.map(lambda m, c: m + size / n * c, mean_gradient, change)
            slopes = slopes.at[chosen].set(new_slopes)
            return (problem.prox(moved, state.step_size), slopes, mean_gradient), None

        # The mean is recomputed from the table in each epoch, to remove accumulated rounding
        # errors.
        scale = problem.sample_weight / n
        start = (state.params, state.slopes, problem.pull(times(scale, state.slopes)))
        (params, slopes, _), _ = jax.lax.scan(move, start, draws)
        return SagaState(params, slopes, state.step_size, state.num_steps + 1, state.key)


def saga(step_size: float | None = None, batch_size: int = 1, seed: int = 0) -> Saga:
    """SAGA: ``p <- prox_{ηR}(p - η(∇f_B(p) - g_B + mean g))``.

    f is the mean loss, and ``g_i`` is the gradient of sample i when it was last drawn. For a linear
    model, storing ``g_i`` takes one number per sample and output. A step of ``solve`` is an epoch
    of n/b updates, whose mini-batches are drawn with replacement from a random partition of the
    samples. Each update costs d operations even if X is sparse, because the mean gradient is dense.
    With b = 1 and ``η = 1/3L_max``, each update reduces ``E |p - p*|²`` by the factor
    ``1 - min(1/4n, μ/3L_max)``.

    Args:
      step_size: η > 0; by default ``1/3L(b)``, see ``batch_curvature``.
      batch_size: b, the number of samples in a mini-batch.
      seed: Seed of the random samples.

    Supports differentiable losses with bounded curvature, and any penalty or constraint.
    Certificate: ``|∇P|``, or the prox-gradient norm if the penalty is not smooth, from a pass over
    all samples after each epoch.

    Reference: Defazio, Bach & Lacoste-Julien, "SAGA: A Fast Incremental Gradient Method With
    Support for Non-Strongly Convex Composite Objectives", 2014.
    """
    check_number("saga", "batch_size", batch_size, least=1)
    return Saga(checked_step("saga", step_size), int(batch_size), int(seed))


class SvrgState(NamedTuple):
    """State of :func:`svrg`.

    Attributes:
      params, margins: The snapshot.
      value: The objective at the snapshot.
      gradient: The gradient of the mean loss at the snapshot.
      step_size: η.
      num_steps: Number of snapshots; the samples drawn after a snapshot depend on it and the key.
      key: Random key.
    """

    params: Params
    margins: jax.Array
    value: jax.Array
    gradient: Params
    step_size: jax.Array
    num_steps: jax.Array
    key: jax.Array


@dataclasses.dataclass(frozen=True)
class Svrg(MiniBatchMethod):
    step_size: float | None
    batch_size: int
    seed: int = dataclasses.field(compare=False)
    name = "svrg"

    def init(self, problem, params):
        step_size = step_or(problem, self.step_size, 0.25, self.batch_size)
        return self._at(problem, params, step_size, jnp.zeros((), jnp.int32), jax.random.key(0))

    def _at(self, problem, params, step_size, count, key) -> SvrgState:
        """Returns the state with a new snapshot at ``params``."""
        snapshot = point(problem, params)
        gradient = problem.pull(problem.slopes(snapshot.margins))
        return SvrgState(*snapshot, objective(problem, snapshot), gradient, step_size, count, key)

    def step(self, problem, state):
        n, size = problem.num_samples, self.batch_size
        num_updates = PASSES * n // size
        key = jax.random.fold_in(state.key, state.num_steps)
        samples = jax.random.randint(key, (num_updates, size), 0, n)
        snapshot_slopes = problem.loss.derivative(state.margins, problem.y)

        def move(params, chosen):
            batch = take(problem, chosen)
            slopes = problem.loss.derivative(margins(batch, params), batch.y)
            change = mean_pull(batch, slopes - snapshot_slopes[chosen], params)
            moved = jax.tree.map(
                lambda p, c, g: p - state.step_size * (c + g), params, change, state.gradient
            )
            return problem.prox(moved, state.step_size), None

        params, _ = jax.lax.scan(move, state.params, samples)
        return self._at(problem, params, state.step_size, state.num_steps + 1, state.key)

    def measure(self, problem, state):
        return state.value, stationarity(problem, state.params, state.gradient)


def svrg(step_size: float | None = None, batch_size: int = 1, seed: int = 0) -> Svrg:
    """SVRG: ``p <- prox_{ηR}(p - η(∇f_B(p) - ∇f_B(p̃) + ∇f(p̃)))``, with a snapshot p̃.

    f is the mean loss and f_B that of a mini-batch B. A step of ``solve`` draws 2n samples with
    replacement, then takes a new snapshot and computes ∇f(p̃) in a pass over all samples. Each
    update costs d operations even if X is sparse, because the mean gradient is dense; larger
    batches need fewer updates.

    The new snapshot is the last p, as in the papers' experiments (option I). The papers' bound is
    for a snapshot that is the mean of the m iterates: on a μ-strongly convex objective, with
    ``η < 1/4L`` and b = 1, each step reduces ``P - P*`` in expectation by the factor
    ``1/(μη(1-4Lη)m) + 4Lη(m+1)/((1-4Lη)m)``.

    Args:
      step_size: η > 0; by default ``1/4L(b)``, see ``batch_curvature``.
      batch_size: b, the number of samples in a mini-batch.
      seed: Seed of the random samples.

    Supports differentiable losses with bounded curvature, and any penalty or constraint.
    Certificate: ``|∇P|`` at the snapshot, or the prox-gradient norm if the penalty is not smooth.

    References: Johnson & Zhang, "Accelerating Stochastic Gradient Descent using Predictive Variance
    Reduction", 2013; Xiao & Zhang 2014 (the proximal step).
    """
    check_number("svrg", "batch_size", batch_size, least=1)
    return Svrg(checked_step("svrg", step_size), int(batch_size), int(seed))
