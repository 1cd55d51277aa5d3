"""Lets a loss say how much it counted, so that the means of a batch's parts can be combined.

A loss is a mean over the tokens or samples of a part of the batch: a worker's share, a micro-batch,
or one batch of an evaluation. If parts count different numbers ``c_k``, the loss of the whole is
``sum_k c_k loss_k / sum_k c_k``, and not the mean of the parts' losses.
"""

from collections.abc import Mapping
from typing import Any

import jax
import jax.numpy as jnp

from jdml._typing import PyTree


class _CountKey(str):
    """A key that equals no string. It is a string itself because JAX sorts the keys of a dict."""

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _CountKey)

    def __ne__(self, other: object) -> bool:
        return not self == other

    def __hash__(self) -> int:
        return hash(_CountKey)


_COUNT = _CountKey("jdml.count")


def with_count(metrics: Mapping[str, Any], count: jax.Array | float) -> dict[str, Any]:
    """Adds to the metrics of a loss how many tokens or samples it is the mean of.

    ``make_step``, pipelines and ``make_evaluate`` then weigh loss, gradient and metrics of each
    worker, micro-batch and batch by its count, so that every counted token weighs the same::

        def loss_fn(params, batch, key):
            count = jnp.sum(batch["mask"])
            loss = jnp.sum(errors(params, batch) * batch["mask"]) / jnp.maximum(count, 1)
            return loss, with_count({}, count)

    The count is an entry whose key equals no string, so no metric can replace it, and copies such
    as ``{**metrics, "accuracy": accuracy}`` keep it. It is not logged.

    Args:
      metrics: The loss's metrics, means over the same tokens; may be empty.
      count: Scalar >= 0, the sum of the weights by which the loss was divided. It gets no gradient.
        The loss of a part that counts 0 should be finite.

    Raises:
      ValueError: the count is not a scalar.
    """
    if jnp.shape(count) != ():
        raise ValueError(
            f"with_count: the count has shape {jnp.shape(count)}; expected a scalar, such as "
            "jnp.sum(mask)."
        )
    return {**metrics, _COUNT: count}


def split_count(metrics: Any) -> tuple[Any, Any]:
    """``(metrics without the count, count)``; the count is None if the loss gave none."""
    if not isinstance(metrics, dict) or _COUNT not in metrics:
        return metrics, None
    return {name: x for name, x in metrics.items() if name != _COUNT}, metrics[_COUNT]


def multiply_by_weight(tree: PyTree, weight: jax.Array) -> PyTree:
    """Multiplies every leaf, in at least float32; where the weight is 0 even NaN becomes 0.

    Args:
      tree: Arrays whose leading dims are those of ``weight``.
      weight: float32, a scalar or one number for each part.
    """

    def one(x: jax.Array) -> jax.Array:
        factor = jnp.reshape(weight, jnp.shape(weight) + (1,) * (jnp.ndim(x) - jnp.ndim(weight)))
        return jnp.where(factor == 0, 0.0, x * factor)

    return jax.tree.map(one, tree)


def divide_by_count(tree: PyTree, total: jax.Array) -> PyTree:
    """Divides weighted sums by the total count; if nothing was counted, they stay 0."""
    return jax.tree.map(lambda x: x / jnp.where(total == 0, 1.0, total), tree)
