"""Rules out the large errors of a codec that do not harm training.

For ``verify``, :mod:`.exchange_errors` finds the gradients with a large error, or with many *lost*
entries, whose error is as large as they are. Three kinds are harmless. They are recognized by
running the reference with other inputs:

- A gradient or an entry may be zero except for rounding, like that of a bias before a
  normalization. It then changes completely if the weights change in their last bits.
- A gradient may be small by chance, as if the residuals of this batch happen to sum to zero. It is
  then much larger for a batch that is drawn from the same examples with replacement.
- An entry may be small because the loss has nothing to gain from it, like that of an improbable
  class in a softmax, and not because of its units. Dividing an input by s divides both its
  gradient's variance and the loss's curvature along its weights by s². Their ratio is thus the same
  in all units, whereas for a class of probability p it is about p times smaller. For saturated
  units, even a Newton step would not change the loss.
"""

import functools
from collections.abc import Collection
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jdml._typing import PyTree
from jdml.sharding.batches.samples import map_with_dims
from jdml.sharding.multihost.arrays import to_host
from jdml.step.verify.exchange_errors import Entries, ExchangeCheck
from jdml.step.verify.layout import move
from jdml.step.verify.outcome import Gradients, StepOutcome, average_workers
from jdml.step.verify.reference import Reference
from jdml.step.verify.result import ExchangeError

_ROUNDING_MARGIN = 4
"""A value counts as zero up to this multiple of its largest change in a *probe* of rounding.

A probe runs the reference with weights that differ in their last bits.
"""

_SEEDS = range(1, 5)
"""One seed for each probe of rounding, and for each resampled batch."""

_NEGLIGIBLE = 0.01
"""Lost entries do not count if their variance per curvature is below this part of the others'."""

_MAX_CURVATURE_PROBES = 8
"""The number of step sizes to try for one curvature. Two or three are usually enough."""


class _PerCurvature(NamedTuple):
    """The mean variance and mean square of some entries of a gradient, over their mean curvature.

    Both have the units of the loss. ``square`` is about what a Newton step gains from one entry.
    """

    variance: float
    square: float


def drop_harmless_errors(
    exchange: ExchangeCheck, reference: Reference, expected: StepOutcome
) -> None:
    """Sets those of a codec's large errors to zero, in place, that do not harm training."""
    harm = _HarmFilter(reference, expected, exchange.suspects)
    for path, entries in exchange.suspects.items():
        exchange.errors[path] = harm.apply(path, exchange.errors[path], entries)


class _HarmFilter:
    """Sets the harmless parts of a codec's errors to zero, for the weights at ``paths``."""

    def __init__(self, reference: Reference, expected: StepOutcome, paths: Collection[str]) -> None:
        self._reference = reference
        self._paths = paths
        self._gradients = gradients = self._read_gradients(expected)
        # With an offset for every path, all of them share one compiled program.
        self._no_offsets = {path: jnp.zeros_like(expected.gradients[path]) for path in paths}
        loss = float(to_host(expected.loss).mean()) * reference.loss_scale
        self._last_bit = abs(loss) * 2.0**-24  # A smaller gain would not change a float32 loss.
        # For each entry, its largest change in a probe of rounding.
        self._rounding: dict[str, Any] = dict.fromkeys(paths, np.float32(0))
        norms = [to_host(_norms(gradients))]
        for seed in _SEEDS:
            probed = self._read_gradients(reference.probe(seed)[0])
            self._rounding = _keep_largest_change(self._rounding, gradients, probed)
            batch = _resample(reference.inputs.batch, reference.step.sample_dims, seed)
            norms.append(to_host(_norms(self._read_gradients(reference.run(batch=batch)))))
        # The norm of each gradient, followed by its norms for the resampled batches.
        self._norms = {path: [float(x[path]) for x in norms] for path in paths}

    def _read_gradients(self, outcome: StepOutcome) -> Gradients:
        """Returns the gradients of the whole batch."""
        gradients = {path: outcome.gradients[path] for path in self._paths}
        return average_workers(gradients) if self._reference.step.has_worker_dim else gradients

    def _differentiate_with_offset(self, path: str, offset: jax.Array) -> jax.Array:
        """Returns the gradient of a weight after ``offset`` has been added to it."""
        zeros = self._no_offsets[path]  # They have the worker dim, if there is one.
        offset = jnp.broadcast_to(offset.astype(zeros.dtype), zeros.shape)
        offsets = self._no_offsets | {path: move(offset, zeros.sharding)}
        return self._read_gradients(self._reference.run(offsets=offsets))[path]

    def apply(self, path: str, error: ExchangeError, entries: Entries) -> ExchangeError:
        """Returns what remains of the error of the gradient at ``path``."""
        sharding = self._gradients[path].sharding
        entries = jax.tree.map(functools.partial(move, sharding=sharding), entries)
        is_lost, *numbers = _without_rounding(self._gradients[path], self._rounding[path], entries)
        is_zero, num_lost, lost = to_host(numbers)
        if is_zero:
            return error._replace(error=0.0, lost=0.0)
        size, *resampled = self._norms[path]
        # The gradient is small by chance if its absolute error is normal for resampled batches.
        # Their gradients may be infinite, if repeated examples affect each other.
        if error.error * size <= error.max_error * np.mean(resampled) < np.inf:
            error = error._replace(error=0.0) if error.error > error.max_error else error
        if lost > error.max_lost:
            of_lost = self._per_curvature(path, is_lost, entries.variance)
            of_others = self._per_curvature(path, ~entries.is_lost, entries.variance)
            # Each comparison is false if a curvature could not be measured.
            is_saturated = any(x.square * num_lost < self._last_bit for x in (of_lost, of_others))
            if is_saturated or of_lost.variance < _NEGLIGIBLE * of_others.variance:
                lost = 0.0
        return error._replace(lost=float(lost))

    def _per_curvature(self, path: str, mask: jax.Array, variance: jax.Array) -> _PerCurvature:
        """Measures the loss's curvature along some entries; the result is NaN if that fails.

        The entries move with random signs, so that the terms outside the Hessian's diagonal cancel
        (Hutchinson's estimator). The step must change their gradient by about its own size: less
        could be rounding, and more would leave the range in which the loss is quadratic.
        """
        size = 1e-3
        direction = _with_random_signs(mask)
        for _ in range(_MAX_CURVATURE_PROBES):
            new = self._differentiate_with_offset(path, size * direction)
            response = _measure_response(direction, self._gradients[path], new, variance)
            change, *ratios = to_host(response)
            if 0.1 < change < 1:
                return _PerCurvature(*(size * float(x) for x in ratios))
            # A change that is not finite means that the step was too large.
            size *= 0.3 / float(np.clip(np.nan_to_num(change, nan=np.inf), 0.01, 30))
        return _PerCurvature(np.nan, np.nan)


def _resample(batch: PyTree, sample_dims: PyTree, seed: int) -> PyTree:
    """Draws a batch of the same shapes from the examples, with replacement."""

    def resample(x: jax.Array, dim: int | None) -> jax.Array:
        if dim is None:
            return x
        rows = np.random.default_rng(seed).integers(x.shape[dim], size=x.shape[dim], dtype=np.int32)
        return jax.block_until_ready(jax.device_put(_take(x, rows, axis=dim), x.sharding))

    return map_with_dims(resample, batch, sample_dims)


_take = jax.jit(jnp.take, static_argnames="axis")


@jax.jit
def _norms(gradients: Gradients) -> Gradients:
    return {path: _norm(x.astype(jnp.float32)) for path, x in gradients.items()}


@jax.jit
def _keep_largest_change(largest: Gradients, expected: Gradients, probe: Gradients) -> Gradients:
    def widen(x: jax.Array, old: jax.Array, new: jax.Array) -> jax.Array:
        return jnp.maximum(x, jnp.abs(new - old).astype(jnp.float32))

    return jax.tree.map(widen, largest, expected, probe)


@jax.jit
def _without_rounding(
    gradient: jax.Array, rounding: jax.Array, entries: Entries
) -> tuple[Any, ...]:
    """Returns ``(lost entries beyond rounding, whether all is rounding, their number, share)``."""
    gradient, margin = jnp.abs(gradient.astype(jnp.float32)), _ROUNDING_MARGIN * rounding
    is_lost = entries.is_lost & (gradient > margin)
    count = jnp.sum(is_lost, dtype=float)
    share = count / jnp.maximum(jnp.sum(gradient > 0, dtype=float), 1)
    return is_lost, _norm(gradient) <= _norm(margin), count, share


@jax.jit
def _with_random_signs(mask: jax.Array) -> jax.Array:
    return jnp.where(mask, jax.random.rademacher(jax.random.key(0), mask.shape, jnp.float32), 0)


@jax.jit
def _measure_response(
    direction: jax.Array, old: jax.Array, new: jax.Array, variance: jax.Array
) -> tuple[jax.Array, ...]:
    """Returns the moved entries' relative change, and a ``_PerCurvature`` for a step of size 1."""
    old, new, variance = (
        jnp.where(direction != 0, x.astype(jnp.float32), 0) for x in (old, new, variance)
    )
    spread, curvature = jnp.sum(variance), jnp.abs(jnp.sum(direction * (new - old)))
    square = spread + _norm(old) ** 2
    return _norm(new - old) / jnp.sqrt(square), spread / curvature, square / curvature


def _norm(x: jax.Array) -> jax.Array:
    return jnp.sqrt(jnp.sum(jnp.square(x)))
