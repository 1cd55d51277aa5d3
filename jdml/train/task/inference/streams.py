"""Threads a model's random streams (its keys and NNX counters) through inference.

A model that samples in evaluation mode needs new random numbers for each batch, but inference must
not modify the training state. The streams are therefore extracted from the model state, and passed
from batch to batch separately.
"""

import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import numpy as np

from jdml._typing import PyTree
from jdml.sharding.multihost.arrays import is_key
from jdml.sharding.paths import as_pytree, is_rng_state
from jdml.step.capture.model_structure import ModelStructure
from jdml.train.task.loss_call import LossExtras
from jdml.train.task.pure_loss import ModelLoss

ModelFunction = Callable[[Any, PyTree, jax.Array, LossExtras], tuple[PyTree, Any]]
"""Maps ``(model, batch, key, extras)`` to ``(outputs, updated model or None)``."""


class RandomStreams(NamedTuple):
    """The number of batches so far, and the bits of the keys and counters in the model's state."""

    num_batches: Any
    bits: list[Any]


def get_initial_streams(loss: ModelLoss, model_state: PyTree) -> RandomStreams:
    """Extracts the model's random streams from the training state."""
    streams = _find_streams(loss.unwrap_state(model_state))
    return RandomStreams(np.uint32(0), list(map(_to_bits, streams.values())))


def call_with_streams(
    function: ModelFunction,
    loss: ModelLoss,
    params: PyTree,
    batch: PyTree,
    state: PyTree,
    streams: RandomStreams,
    step: jax.Array | None = None,
) -> tuple[PyTree, RandomStreams]:
    """Calls the function on the model in evaluation mode; returns outputs and the next streams."""
    run = functools.partial(_run_with_streams, function, loss.structure)
    return loss.call.tracer.call_model(run, params, state, batch, streams, step)


def _run_with_streams(
    function: ModelFunction,
    structure: ModelStructure,
    params: PyTree,
    state: PyTree,
    batch: PyTree,
    streams: RandomStreams,
    step: jax.Array | None,
) -> tuple[PyTree, RandomStreams]:
    pairs = zip(_find_streams(state).items(), streams.bits, strict=True)
    by_path = {path: _from_bits(x, bits) for (path, x), bits in pairs}
    state = jax.tree.map_with_path(lambda path, x: by_path.get(path, x), state)
    model = structure.in_evaluation_mode(structure.merge(params, state))
    extras = LossExtras(step, (params, state))  # with ema=, the evaluated model is the average
    outputs, returned = function(model, batch, jax.random.key(streams.num_batches), extras)
    if by_path:
        after = dict(jax.tree.leaves_with_path(as_pytree(model if returned is None else returned)))
        by_path = {path: after.get(path, x) for path, x in by_path.items()}
    return outputs, RandomStreams(streams.num_batches + 1, list(map(_to_bits, by_path.values())))


def _find_streams(state: PyTree) -> dict[Any, jax.Array]:
    """Returns the random keys and the counters of NNX's ``Rngs`` in a model's state, by path."""
    streams = jax.tree.map(
        lambda x: x if is_rng_state(x) or is_key(x) else None, state, is_leaf=is_rng_state
    )
    return dict(jax.tree.leaves_with_path(streams))


def _to_bits(x: jax.Array) -> jax.Array:
    return jax.random.key_data(x) if is_key(x) else x


def _from_bits(x: jax.Array, bits: jax.Array) -> jax.Array:
    return jax.random.wrap_key_data(bits, impl=jax.random.key_impl(x)) if is_key(x) else bits
