"""The arrays that ``verify`` compares, and the measures of their errors.

``actual`` comes from the distributed step, and ``expected`` from the user's own program.
"""

from collections.abc import Collection
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from jdml.communicate.codecs.base import finite
from jdml.sharding.multihost.arrays import is_key

_MIN_GRADIENT_SCALE = 0.01
"""The floor on a gradient's norm in relative errors, as a fraction of a typical gradient.

Some gradients are zero except for rounding, such as that of a bias before a normalization.
"""

ABSOLUTE_TOLERANCE = 1e-6
"""The allowed absolute error of a loss, metric or statistic, such as the mean of centered data."""

LOSS = "the loss"

Gradients = dict[str, jax.Array]

_PREFIX_BY_FIELD = {
    "metrics": "the metric",
    "state": "the state",
    "weights": "the update of",
    "results": "the result",
}


class StepOutcome(NamedTuple):
    """The results of one step, or their errors. The dicts are keyed by path.

    ``state`` is the new state other than the ``weights``. Only a step of ``jdml.jit`` has
    ``results``, the arrays that it returns besides its state.
    """

    loss: Any
    metrics: dict[str, Any]
    gradients: dict[str, Any]
    state: dict[str, Any]
    weights: dict[str, Any]
    results: dict[str, Any] = {}  # noqa: RUF012, because it is never changed

    def non_gradients(self) -> dict[str, Any]:
        """Returns all entries but the gradients, under names such as "the metric accuracy"."""
        named = {LOSS: self.loss}
        for field, prefix in _PREFIX_BY_FIELD.items():
            named |= {f"{prefix} {path}": array for path, array in getattr(self, field).items()}
        return named

    def select(self, names: Collection[str]) -> StepOutcome:
        """Returns the loss, the gradients, and the :meth:`non_gradients` with these names."""
        kept = {}
        for field, prefix in _PREFIX_BY_FIELD.items():
            arrays = getattr(self, field)
            kept[field] = {path: arrays[path] for path in arrays if f"{prefix} {path}" in names}
        return self._replace(**kept)

    def merge(self, other: StepOutcome) -> StepOutcome:
        """Adds the arrays of another outcome, except its loss and its gradients."""
        merged = {field: getattr(self, field) | getattr(other, field) for field in _PREFIX_BY_FIELD}
        return self._replace(**merged)

    def by_name(self) -> dict[str, Any]:
        """Returns the gradients by path, merged with :meth:`non_gradients`."""
        return self.gradients | self.non_gradients()


@jax.jit
def relative_errors(actual: StepOutcome, expected: StepOutcome, before: StepOutcome) -> StepOutcome:
    """Returns the norm of each array's error, relative to the norm of its expected value.

    For state and weights, the error is relative to the expected change from ``before``.
    """
    gradients = expected.gradients
    typical = _mean_square(*gradients.values())

    def gradient_error(x: jax.Array, y: jax.Array) -> jax.Array:
        size = jnp.maximum(_squared_norm(y), _MIN_GRADIENT_SCALE**2 * typical * float(y.size))
        return jnp.sqrt(_squared_norm(_upcast(x) - _upcast(y)) / jnp.where(size == 0, 1, size))

    def field_errors(name: str, slack: float) -> dict[str, jax.Array]:
        xs, ys, olds = (getattr(outcome, name) for outcome in (actual, expected, before))
        return {
            path: _relative_error(xs.get(path), y, olds.get(path), slack) for path, y in ys.items()
        }

    return StepOutcome(
        _relative_error(actual.loss, expected.loss, None, ABSOLUTE_TOLERANCE),
        field_errors("metrics", ABSOLUTE_TOLERANCE),
        {path: gradient_error(actual.gradients[path], y) for path, y in gradients.items()},
        field_errors("state", ABSOLUTE_TOLERANCE),
        field_errors("weights", 0.0),
        field_errors("results", ABSOLUTE_TOLERANCE),
    )


def average_workers(arrays: dict[Any, jax.Array]) -> dict[Any, jax.Array]:
    """Returns the means over the leading dim, which has one slice for each worker."""
    return jax.block_until_ready(_mean_over_dim_0(arrays))


@jax.jit
def _mean_over_dim_0(arrays: dict[Any, jax.Array]) -> dict[Any, jax.Array]:
    return {key: array.mean(0) for key, array in arrays.items()}


class ArrayDistance(NamedTuple):
    """The root mean squares of an expected array and of its error."""

    size: Any
    error: Any


@jax.jit
def compute_distances(actual: StepOutcome, expected: StepOutcome) -> dict[str, ArrayDistance]:
    """Returns the distance of each float array except the weights, by name.

    Unlike a relative error, it is meaningful for an array that is zero except for rounding.
    Gradients are measured in units of the root mean square of all gradients.
    """
    typical, xs = _mean_square(*expected.gradients.values()), actual.by_name()

    def distance(name: str, y: jax.Array) -> ArrayDistance:
        unit = typical if name in expected.gradients else 1
        return ArrayDistance(
            *(jnp.sqrt(_mean_square(z) / unit) for z in (y, _upcast(xs[name]) - y))
        )

    return {
        name: distance(name, y)
        for name, y in expected._replace(weights={}).by_name().items()
        if jnp.issubdtype(y.dtype, jnp.inexact) and name in xs and xs[name].shape == y.shape
    }


def _relative_error(
    x: jax.Array | None, y: jax.Array, old: jax.Array | None, slack: float
) -> jax.Array:
    """Returns the error of ``x`` beyond ``slack``, relative to ``y`` or to ``y - old``."""
    if x is None or x.shape != y.shape:
        return jnp.float32(jnp.inf)
    if is_key(y):
        return jnp.where(jnp.all(jax.random.key_data(x) == jax.random.key_data(y)), 0.0, jnp.inf)
    # A small change of a large value is known only up to that value's last bit.
    epsilon = float(jnp.finfo(y.dtype).eps) if jnp.issubdtype(y.dtype, jnp.inexact) else 0.0
    x, y = _upcast(x), _upcast(y)
    excess = jnp.maximum(jnp.abs(x - y) - slack - epsilon * jnp.abs(y), 0)
    error = _squared_norm(jnp.where((x == y) | (jnp.isnan(x) & jnp.isnan(y)), 0, excess))
    change = y if old is None else y - finite(_upcast(old))
    return jnp.where(error == 0, 0, jnp.sqrt(error / _squared_norm(finite(change))))


def _upcast(x: jax.Array) -> jax.Array:
    return x if jnp.iscomplexobj(x) else x.astype(jnp.result_type(float))


def _squared_norm(x: jax.Array) -> jax.Array:
    return jnp.sum(jnp.square(jnp.abs(_upcast(x))))


def _mean_square(*arrays: jax.Array) -> jax.Array:
    return jnp.asarray(sum(map(_squared_norm, arrays), 0.0)) / float(
        sum(x.size for x in arrays) or 1
    )
