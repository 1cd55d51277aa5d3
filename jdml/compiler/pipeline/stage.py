"""The loop over one pipeline stage's layers, and helpers for indexing its buffers.

Layers may be of several *kinds*, each with a different function and separately stacked parameters.
``StageOperations`` builds its forward and backward passes on this module.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jdml._typing import PyTree
from jdml.compiler.pipeline.blocks import LayerKindTable
from jdml.compiler.pipeline.model_functions import StageInputs
from jdml.sharding.programs.collectives import counted_loop
from jdml.tracing.call import replace_at_indices


class LayerIndex(NamedTuple):
    """The location of a layer on its stage. All fields except ``kind`` may be traced.

    Attributes:
      chunk: The index of the chunk.
      kind: The index of the layer's kind.
      index: The layer's index among the chunk's layers of this kind.
      position: The layer's index among all layers of the chunk.
    """

    chunk: Any
    kind: int
    index: Any
    position: Any


class StageLayers:
    """The layers of one stage.

    A layer's frozen parameters are constants of its backward pass, like the batch, and so get no
    gradient and no buffer.

    Args:
      kinds: The model's layers.
      local: The stage's inputs.
      trained: A tree like ``local.layers``, True for leaves that get a gradient. None freezes all
        leaves.
    """

    def __init__(self, kinds: LayerKindTable, local: StageInputs, trained: PyTree) -> None:
        self.kinds, self.local = kinds, local
        layers = local.layers
        flags = jax.tree.map(lambda _: False, layers) if trained is None else trained
        self.trained = kinds.split(jax.tree.map(lambda f, a: a if f else None, flags, layers))
        self.frozen = kinds.split(jax.tree.map(lambda f, a: None if f else a, flags, layers))

    def get_layer_number(self, layer_index: LayerIndex) -> jax.Array:
        """Returns the layer's index in the full model."""
        return self.local.offsets[layer_index.chunk] + layer_index.position

    def get_params(self, layer_index: LayerIndex) -> tuple[PyTree, PyTree]:
        """Returns a layer's ``(trained, frozen)`` parameters; each leaf is None in one of them."""
        both = (self.trained[layer_index.kind], self.frozen[layer_index.kind])
        return jax.tree.map(lambda a: get_at(a, layer_index.chunk, layer_index.index), both)

    def apply(self, kind: int, trained: PyTree, x: PyTree, extras: tuple[Any, ...]) -> PyTree:
        """Runs a layer; ``extras`` are its frozen parameters, batch, key and number."""
        frozen, *rest = extras
        layer = jax.tree.map(
            lambda a, b: b if a is None else a, trained, frozen, is_leaf=lambda a: a is None
        )
        return self.kinds.blocks[kind].apply(layer, x, *rest)

    def zero_gradients(self) -> list[PyTree]:
        """Returns zero-initialized gradient accumulators for each kind."""
        return jax.tree.map(
            lambda a: jnp.zeros(a.shape, get_accumulator_dtype(a.dtype)), self.trained
        )

    def add_gradients(
        self, sums: list[PyTree], layer_index: LayerIndex, gradients: PyTree
    ) -> list[PyTree]:
        """Adds one layer's gradients to the accumulators ``sums``."""

        def add(total: jax.Array, d: jax.Array) -> jax.Array:
            at = (layer_index.chunk, layer_index.index)
            return put_at(total, get_at(total, *at) + d.astype(total.dtype), *at)

        return replace_at_indices(
            sums, [layer_index.kind], [jax.tree.map(add, sums[layer_index.kind], gradients)]
        )

    def loop(
        self, chunk: Any, state: Any, f: Callable[[LayerIndex, Any], Any], backwards: bool = False
    ) -> Any:
        """Runs ``state = f(layer_index, state)`` for each layer of a chunk.

        The layers run in *rounds*, each of which has one inner loop per kind. For example, the
        layers ``A A A B A A`` take two rounds with the trip counts (3, 1) and (2, 0).
        """
        table = self.kinds.rounds()  # trip counts, [chunks, stages, rounds, kinds]
        num_rounds, num_kinds = table.shape[2:]
        # Use static trip counts where possible. On a GPU, a loop with a dynamic trip count makes
        # the host wait in every iteration. Each kind gets an int, or else a traced array [rounds].
        trip_counts: list[Any] = [
            int(counts.max()) if counts.min() == counts.max() else self.local.rounds[chunk, :, kind]
            for kind, counts in enumerate(table.transpose(3, 0, 1, 2))
        ]

        def count_layers_before(kind: int, round_index: Any) -> Any:
            if isinstance(trip_counts[kind], int):
                return trip_counts[kind] * round_index
            return jnp.sum(jnp.where(jnp.arange(num_rounds) < round_index, trip_counts[kind], 0))

        def run_kind(round_index: Any, kind: int, state: Any) -> Any:
            # For each kind, count the chunk's layers before this loop. Earlier kinds (k < kind)
            # also precede it in the current round, so they count one round more.
            before = [count_layers_before(k, round_index + (k < kind)) for k in range(num_kinds)]

            def run_layer(step: Any, state: Any) -> Any:
                return f(LayerIndex(chunk, kind, before[kind] + step, sum(before) + step), state)

            if isinstance(trip_counts[kind], int):
                return _loop(trip_counts[kind], run_layer, state, backwards)
            # Traffic reports need static trip counts, so record the counts of the stage that runs
            # the most layers of this kind.
            counts_by_stage = table[..., kind].swapaxes(0, 1)
            longest = max(counts_by_stage, key=lambda counts: counts.sum())
            with counted_loop(longest.ravel().tolist()):
                return _loop(trip_counts[kind][round_index], run_layer, state, backwards)

        def run_round(round_index: Any, state: Any) -> Any:
            for kind in range(num_kinds)[:: -1 if backwards else 1]:
                state = run_kind(round_index, kind, state)
            return state

        return _loop(num_rounds, run_round, state, backwards)


def _loop(count: Any, f: Callable[[Any, Any], Any], state: Any, backwards: bool) -> Any:
    # Without a loop, the indices stay constants.
    if isinstance(count, int) and count == 1:
        return f(0, state)
    return jax.lax.fori_loop(0, count, lambda i, s: f(count - 1 - i if backwards else i, s), state)


def get_at(array: jax.Array, *at: Any) -> jax.Array:
    """Returns ``array[at]`` with a dynamic slice."""
    rest = array.shape[len(at) :]
    start = _make_start_indices(at, len(rest))
    return jax.lax.dynamic_slice(array, start, (1,) * len(at) + rest).reshape(rest)


def put_at(array: jax.Array, value: jax.Array, *at: Any) -> jax.Array:
    """Returns a copy of ``array`` with ``value`` at ``array[at]``."""
    # ``array.at[...].set`` would be a scatter, which XLA's partitioner handles worse.
    start = _make_start_indices(at, value.ndim)
    return jax.lax.dynamic_update_slice(array, value.reshape((1,) * len(at) + value.shape), start)


def _make_start_indices(at: tuple[Any, ...], num_zeros: int) -> list[Any]:
    """Returns int32 start indices; with ``jax_enable_x64``, Python ints would become int64."""
    indices = (*at, *(0,) * num_zeros)
    return [np.int32(x) if isinstance(x, int) else x.astype(np.int32) for x in indices]


def read_slot(buffers: PyTree, slot: Any) -> PyTree:
    """Reads the slot from each buffer."""
    return jax.tree.map(lambda a: get_at(a, slot), buffers)


def write_slot(buffers: PyTree, slot: jax.Array, values: PyTree) -> PyTree:
    """Writes ``values`` into the slot; a negative slot leaves the buffers unchanged."""

    def leaf(buffer: jax.Array, value: jax.Array) -> jax.Array:
        at = jnp.maximum(slot, 0)
        return put_at(buffer, jnp.where(slot >= 0, value, get_at(buffer, at)), at)

    return jax.tree.map(leaf, buffers, values)


def get_accumulator_dtype(dtype: Any) -> Any:
    """Returns the dtype in which values are summed: at least f32."""
    return jnp.promote_types(dtype, jnp.float32)
