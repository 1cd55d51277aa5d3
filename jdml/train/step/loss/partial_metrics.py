"""Keeps the loss and the metrics of workers that share a loss as terms, like their gradients.

The step then sends them with the gradients (``jdml.communicate.piggybacked_metrics``). What is not linear in a
sum over the samples, or is needed by the backward pass, is summed where the loss computes it.
"""

from collections.abc import Callable, Sequence
from typing import Any

import jax.numpy as jnp
from jax.flatten_util import ravel_pytree

from jdml._typing import PyTree
from jdml.communicate.piggybacked_metrics import PiggybackedMetrics
from jdml.sharding.counts import split_count
from jdml.tracing.graph import GraphArray
from jdml.train.step.loss.gradients import Metrics
from jdml.train.step.validate import WorkerAxis

_PARTIALS_KEY = "jdml.terms"

MAX_ELEMENTS = 1024
"""A larger metric is summed by itself, because a message carries the terms of all workers."""


def select_small_metrics(results: Sequence[PyTree]) -> dict[str, GraphArray]:
    """Those of a graph's ``(loss, metrics, model_state)`` that are worth keeping as terms."""
    loss, metrics, _ = results
    return {
        name: x
        for name, x in {"loss": loss, **split_count(metrics)[0]}.items()
        # Terms in 16 bits would each be rounded, and not their sum.
        if isinstance(x, GraphArray) and x.dtype == jnp.float32 and 0 < x.size <= MAX_ELEMENTS
    }


def with_partial_metrics(metrics: Metrics, partials: Metrics) -> dict[str, Any]:
    """The metrics, with the terms ``[workers, ...]`` of some of them or of ``"loss"``."""
    return {**metrics, _PARTIALS_KEY: partials}


def split_partial_metrics(metrics: dict[str, Any]) -> tuple[Metrics, Metrics]:
    """The inverse of :func:`with_terms`; there may be no terms."""
    return {name: x for name, x in metrics.items() if name != _PARTIALS_KEY}, metrics.get(
        _PARTIALS_KEY, {}
    )


def update_and_average_metrics(
    update: Callable[..., tuple[PyTree, PyTree]], axis: WorkerAxis, *arguments: Any
) -> tuple[PyTree, PyTree, Metrics]:
    """``Chain.update``, and the means of a last argument, which has one worker's f32 metrics."""
    *others, own = arguments
    if not own:
        return *update(*others), {}
    values, unravel = ravel_pytree(own)
    cargo = PiggybackedMetrics(values, axis)
    return *update(*others, cargo=cargo), unravel(cargo.means())
