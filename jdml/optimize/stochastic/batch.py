"""Mini-batches, their gradients, and curvature bounds for the stochastic methods.

``s_i`` are the sample weights.
"""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from jdml.optimize.base import Params, Problem, Stochastic, bounded_refusal, one_by_one_refusal
from jdml.optimize.descent import largest_eigenvalue


class MiniBatchMethod(Stochastic):
    """Base class of the methods that draw ``batch_size`` samples for an update."""

    batch_size: int

    @classmethod
    def refusal(cls, problem):
        return bounded_refusal(problem) or one_by_one_refusal(problem, "samples")

    def check(self, problem):
        super().check(problem)
        check_batch(self.name, "batch_size", self.batch_size, problem)


class Batch(NamedTuple):
    """A mini-batch: rows, labels and sample weights ``[b]``."""

    rows: Any
    y: jax.Array
    weight: jax.Array


def take(problem: Problem, samples: jax.Array) -> Batch:
    """The mini-batch of the samples with these indices, ``[b]``."""
    return Batch(problem.rows.take(samples), problem.y[samples], problem.sample_weight[samples])


def margins(batch: Batch, params: Params) -> jax.Array:
    products = batch.rows.matvec(params.w)
    return products if params.b is None else products + params.b


def mean_pull(batch: Batch, v: jax.Array, like: Params) -> Params:
    """Pulls per-sample derivatives v back to the parameters: ``(1/b) Σ s_i v_i [x_i; 1]``.

    The result has the structure of ``like``.
    """
    v = times(batch.weight / batch.weight.size, v)
    b = None if like.b is None else jnp.sum(v, axis=0)
    return like._replace(w=batch.rows.rmatvec(v), b=b)


def gradient(problem: Problem, samples: jax.Array, params: Params) -> Params:
    """Gradient of the mean loss of these samples, plus that of the penalty if it is smooth."""
    batch = take(problem, samples)
    pulled = mean_pull(batch, problem.loss.derivative(margins(batch, params), batch.y), params)
    if not problem.penalty.smooth:
        return pulled
    return pulled._replace(w=pulled.w + problem.penalty.gradient(params.w))


def times(weight: jax.Array, v: jax.Array) -> jax.Array:
    """Multiplies each sample's entries of v, ``[b]`` or ``[b, outputs]``, by its weight."""
    return weight.reshape(weight.shape + (1,) * (v.ndim - 1)) * v


def largest_curvatures(problem: Problem) -> tuple[jax.Array, jax.Array]:
    """``(L, L_max)``: curvature bounds for the mean loss and for the loss of a single sample.

    L is the smaller of two estimates: the mean of the samples' bounds, and 1.2 times the result of
    six steps of the power method.
    """
    # An intercept acts as a feature that is always 1, which adds 1 to each squared norm.
    extra = 1.0 if problem.intercept else 0.0
    bounds = (
        problem.loss.smoothness * problem.sample_weight * (problem.rows.squared_norms() + extra)
    )
    scale = problem.loss.smoothness * problem.sample_weight / problem.num_samples

    start = jax.tree.map(jnp.ones_like, problem.init())
    eigenvalue = largest_eigenvalue(lambda v: problem.pull(times(scale, problem.margins(v))), start)
    return jnp.minimum(jnp.mean(bounds), 1.2 * eigenvalue), jnp.max(bounds)


def batch_curvature(problem: Problem, size: int) -> jax.Array:
    """Curvature bound for a batch of b samples.

    ``L(b) = n(b-1)/(b(n-1)) L + (n-b)/(b(n-1)) L_max``, which is L_max for b = 1 and L for b = n.

    Reference: Gazagnadou et al., "Optimal Mini-Batch and Step Sizes for SAGA", ICML 2019.
    """
    mean, largest = largest_curvatures(problem)
    n = max(problem.num_samples, 2)
    bound = n * (size - 1) / (size * (n - 1)) * mean + (n - size) / (size * (n - 1)) * largest
    return jnp.where(bound > 0, bound, 1.0).astype(problem.dtype)


def step_or(problem: Problem, step_size: float | None, share: float, size: int) -> jax.Array:
    """``step_size`` if it is given, else ``share / L(b)``."""
    if step_size is not None:
        return jnp.asarray(step_size, problem.dtype)
    return share / batch_curvature(problem, size)


def check_batch(name: str, argument: str, size: int, problem: Problem) -> None:
    """Raises ``ValueError`` if a batch or block has more samples than the problem."""
    if size > problem.num_samples:
        raise ValueError(
            f"{name}({argument}={size}): the problem has {problem.num_samples} samples; "
            "expected at most as many."
        )
