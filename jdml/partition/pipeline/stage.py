"""The layers of one stage: the loop over them, their parameters and gradients, and buffers."""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jdml._typing import PyTree
from jdml.partition.pipeline.blocks import LayerKindTable
from jdml.partition.pipeline.model_functions import StageInputs, replace_at_indices
from jdml.sharding.programs.collectives import counted_loop


class LayerIndex(NamedTuple):
    """A layer on a stage, and its position in the chunk: among those of its kind, and among all."""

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
      trained: A tree like ``local.layers``, True for leaves that get a gradient; None for none.
    """

    def __init__(self, kinds: LayerKindTable, local: StageInputs, trained: PyTree) -> None:
        self.kinds, self.local = kinds, local
        layers = local.layers
        flags = jax.tree.map(lambda _: False, layers) if trained is None else trained
        self.trained = kinds.split(jax.tree.map(lambda f, a: a if f else None, flags, layers))
        self.frozen = kinds.split(jax.tree.map(lambda f, a: None if f else a, flags, layers))

    def get_layer_number(self, layer_index: LayerIndex) -> jax.Array:
        """The number of the model's layers before this one."""
        return self.local.offsets[layer_index.chunk] + layer_index.position

    def get_params(self, layer_index: LayerIndex) -> tuple[PyTree, PyTree]:
        """The trained and the frozen parameters of a layer; each has None for the others."""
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
        """For each kind, the sums of its gradients before the first micro-batch."""
        return jax.tree.map(
            lambda a: jnp.zeros(a.shape, get_accumulator_dtype(a.dtype)), self.trained
        )

    def add_gradients(
        self, sums: list[PyTree], layer_index: LayerIndex, gradients: PyTree
    ) -> list[PyTree]:
        """The sums with the gradients of a layer added."""

        def add(total: jax.Array, d: jax.Array) -> jax.Array:
            at = (layer_index.chunk, layer_index.index)
            return put_at(total, get_at(total, *at) + d.astype(total.dtype), *at)

        return replace_at_indices(
            sums, [layer_index.kind], [jax.tree.map(add, sums[layer_index.kind], gradients)]
        )

    def loop(
        self, chunk: Any, state: Any, f: Callable[[LayerIndex, Any], Any], backwards: bool = False
    ) -> Any:
        """``state = f(place, state)`` for the layers of a chunk, in rounds (see ``blocks``)."""
        table = self.kinds.rounds()
        num_rounds, num_kinds = table.shape[2:]
        # A GPU makes the host wait in each turn of a loop whose length is not a constant.
        own: list[Any] = [
            int(counts.max()) if counts.min() == counts.max() else self.local.rounds[chunk, :, kind]
            for kind, counts in enumerate(table.transpose(3, 0, 1, 2))
        ]

        def in_rounds_before(kind: int, number: Any) -> Any:
            if isinstance(own[kind], int):
                return own[kind] * number
            return jnp.sum(jnp.where(jnp.arange(num_rounds) < number, own[kind], 0))

        def run(number: Any, kind: int, state: Any) -> Any:
            # In its round, a loop follows those of the earlier kinds.
            before = [in_rounds_before(k, number + (k < kind)) for k in range(num_kinds)]

            def layer(step: Any, state: Any) -> Any:
                return f(LayerIndex(chunk, kind, before[kind] + step, sum(before) + step), state)

            if isinstance(own[kind], int):
                return _loop(own[kind], layer, state, backwards)
            # For the count of collectives: the lengths on the stage that runs most layers of this
            # kind.
            of_stages = table[..., kind].swapaxes(0, 1)
            longest = max(of_stages, key=lambda counts: counts.sum())
            with counted_loop(longest.ravel().tolist()):
                return _loop(own[kind][number], layer, state, backwards)

        def one_round(number: Any, state: Any) -> Any:
            for kind in range(num_kinds)[:: -1 if backwards else 1]:
                state = run(number, kind, state)
            return state

        return _loop(num_rounds, one_round, state, backwards)


def _loop(count: Any, f: Callable[[Any, Any], Any], state: Any, backwards: bool) -> Any:
    # Without a loop, the indices stay constants.
    if isinstance(count, int) and count == 1:
        return f(0, state)
    return jax.lax.fori_loop(0, count, lambda i, s: f(count - 1 - i if backwards else i, s), state)


def get_at(array: jax.Array, *at: Any) -> jax.Array:
    """``array[at]``."""
    rest = array.shape[len(at) :]
    start = _make_start_indices(at, len(rest))
    return jax.lax.dynamic_slice(array, start, (1,) * len(at) + rest).reshape(rest)


def put_at(array: jax.Array, value: jax.Array, *at: Any) -> jax.Array:
    """A copy of ``array`` with ``value`` at ``array[at]``."""
    # ``array.at[...].set`` would be a scatter, which XLA's partitioner handles worse.
    start = _make_start_indices(at, value.ndim)
    return jax.lax.dynamic_update_slice(array, value.reshape((1,) * len(at) + value.shape), start)


def _make_start_indices(at: tuple[Any, ...], num_zeros: int) -> list[Any]:
    """Indices of one dtype; with ``jax_enable_x64`` Python's integers would have 64 bits."""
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


def make_zeros(shapes: PyTree, *leading_dims: int) -> PyTree:
    """Zeros ``[*lead, ...]`` for each of the shapes."""
    return jax.tree.map(lambda s: jnp.zeros((*leading_dims, *s.shape), s.dtype), shapes)


def get_accumulator_dtype(dtype: Any) -> Any:
    """The dtype in which values are summed: at least f32."""
    return jnp.promote_types(dtype, jnp.float32)
