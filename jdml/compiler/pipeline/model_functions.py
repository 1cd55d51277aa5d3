"""The model as a pipeline sees it: three user functions, each stage's inputs, and random keys.

``first`` (such as the embedding) runs before the layers, ``block`` is one layer, and ``last``
computes the loss. ``others`` are the parameters of ``first`` and ``last``.

This module also validates these functions, averages their results over micro-batches, and has a
sequential reference implementation.
"""

from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.extend.core import Jaxpr

from jdml._typing import PyTree
from jdml.compiler.pipeline.blocks import Blocks, LayerKindTable
from jdml.sharding.batches.counts import (
    divide_by_count,
    multiply_by_weight,
    split_count,
    with_count,
)
from jdml.tracing.dataflow import collect_inputs
from jdml.tracing.walk import walk_equations


class ModelFunctions(NamedTuple):
    """The three functions that make up the model; ``key`` is a typed key or None.

    Attributes:
      first: ``(others, batch, key) -> x``.
      block: ``(layer, x, batch, key) -> x``, or a ``LayerKind`` for each kind of layer.
      last: ``(others, x, batch, key) -> (loss, metrics)``.
    """

    first: Callable[..., PyTree]
    block: Blocks
    last: Callable[..., tuple[jax.Array, dict[str, jax.Array]]]


class StageInputs(NamedTuple):
    """The inputs of one stage.

    Attributes:
      rounds: int32 ``[chunks, rounds, kinds]``, the trip counts of this stage's loops over its
        layers (see ``LayerKindTable.rounds``).
      offsets: int32 ``[chunks]``, the number of the model's layers before each chunk.
      layers: Parameters of the stage's layers, leaves ``[chunks, layers per chunk, ...]``.
      others: Parameters of ``first`` and ``last``, replicated over the stages.
      batches: Leaves ``[micro_batches, ...]``.
      key: Typed key, or None.
    """

    rounds: Any
    offsets: Any
    layers: PyTree
    others: PyTree
    batches: PyTree
    key: Any


class PipelineKeys(NamedTuple):
    """Random keys per micro-batch and layer, independent of how layers are assigned to stages.

    The model's functions get None if ``key`` is None.
    """

    key: Any
    num_layers: int

    def layer(self, micro_batch: Any, layer: Any) -> Any:
        """Returns the key of a layer, or None."""
        if self.key is None:
            return None
        return jax.random.fold_in(jax.random.fold_in(self.key, micro_batch), layer)

    def first(self, micro_batch: Any) -> Any:
        """Returns the key for ``first``, or None."""
        return self.layer(micro_batch, self.num_layers)

    def last(self, micro_batch: Any) -> Any:
        """Returns the key for ``last``, or None."""
        return self.layer(micro_batch, self.num_layers + 1)

    def rounding(self, tick: Any, stage: Any) -> jax.Array:
        """Returns the key for a codec's stochastic rounding, from seed 0 if ``key`` is None."""
        keys = self._replace(key=jax.random.key(0)) if self.key is None else self
        return keys.layer(tick, self.num_layers + 2 + stage)


def weight_micro_batch(
    loss: jax.Array, metrics: PyTree, num_micro_batches: int
) -> tuple[jax.Array, PyTree]:
    """Scales a micro-batch's mean loss and metrics so that they can be summed over micro-batches.

    If the metrics carry a count (``with_count``), such as the number of unmasked tokens, the weight
    is that count. Otherwise it is ``1 / num_micro_batches``.
    """
    metrics, count = split_count(metrics)
    if count is None:
        return jax.tree.map(lambda a: a / num_micro_batches, (loss, metrics))
    count = jax.lax.stop_gradient(jnp.asarray(count, jnp.float32))
    loss, metrics = multiply_by_weight((loss, metrics), count)
    return loss, with_count(metrics, count)


def normalize_sums(
    loss: jax.Array, metrics: PyTree, gradients: PyTree = ()
) -> tuple[Any, Any, Any]:
    """Converts sums of :func:`weight_micro_batch`, and their gradients, to means over the batch."""
    metrics, count = split_count(metrics)
    if count is None:
        return loss, metrics, gradients
    loss, metrics, gradients = divide_by_count((loss, metrics, gradients), count)
    return loss, with_count(metrics, count), gradients


def run_sequentially(
    parts: ModelFunctions,
    kinds: LayerKindTable,
    layers: PyTree,
    others: PyTree,
    batches: PyTree,
    keys: PipelineKeys,
) -> tuple[jax.Array, PyTree]:
    """Computes the loss and metrics without a pipeline, one micro-batch at a time.

    The leaves of ``layers`` are ``[layers, ...]``, and those of ``batches`` are ``[micro_batches,
    ...]``.
    """
    first, _, last = parts
    num_micro_batches = len(jax.tree.leaves(batches)[0])

    def weighted_loss(x: PyTree, batch: PyTree, m: Any) -> Any:
        return weight_micro_batch(*last(others, x, batch, keys.last(m)), num_micro_batches)

    def add_micro_batch(total: Any, xs: Any) -> tuple[Any, None]:
        batch, m = xs

        def run_layer(apply: Callable[..., PyTree], x: PyTree, ys: Any) -> tuple[PyTree, None]:
            p, number = ys
            return apply(p, x, batch, keys.layer(m, number), number), None

        x = first(others, batch, keys.first(m))
        for block, numbers, params in kinds.runs(layers):
            x, _ = jax.lax.scan(partial(run_layer, block.apply), x, (params, jnp.asarray(numbers)))
        return jax.tree.map(jnp.add, total, weighted_loss(x, batch, m)), None

    first_batch = jax.tree.map(lambda a: a[0], batches)
    shapes = jax.eval_shape(
        lambda b: weighted_loss(first(others, b, keys.first(0)), b, 0), first_batch
    )
    zeros = jax.tree.map(lambda s: jnp.zeros(s.shape, s.dtype), shapes)
    total, _ = jax.lax.scan(add_micro_batch, zeros, (batches, jnp.arange(num_micro_batches)))
    return normalize_sums(*total)[:2]


def check_block(x: PyTree, y: PyTree) -> None:
    """Raises unless a block's output has the structure, shapes and dtypes of its input."""
    shown = [jax.tree.map(lambda s: f"{s.dtype}{list(s.shape)}", tree) for tree in (x, y)]
    if shown[0] != shown[1]:
        raise ValueError(
            f"pipeline: `block` returned {shown[1]} for x {shown[0]}; expected the same structure, "
            "shapes and dtypes as the output of `first`. Cast or project in `first`."
        )


def check_no_ppermute(jaxpr: Jaxpr) -> None:
    """Raises if a traced function uses ``ppermute``.

    All-reduce, all-gather, all-to-all and reduce-scatter run within groups of devices, here the
    devices of one stage. A permutation involves all devices of the mesh, but only some stages would
    reach it.
    """
    for equation in walk_equations(jaxpr):
        if equation.primitive.name == "ppermute":
            raise ValueError(
                "pipeline: a part of the model uses a permutation over mesh axis "
                f"{equation.params['axis_name']!r} (attention='ring' does). This is not supported, "
                "because stages run different operations at the same time, and a permutation "
                "involves all devices of the mesh: on CPU the results were wrong. Use an exchange "
                "within groups: attention='gather', which sends as many bytes, or 'ulysses'."
            )


def find_used_inputs(jaxpr: Jaxpr, indices: Iterable[int]) -> list[int]:
    """Returns the subset of input ``indices`` that the jaxpr reads."""
    read = set(collect_inputs(jaxpr.eqns, jaxpr.outvars))
    return [i for i in indices if jaxpr.invars[i] in read]
