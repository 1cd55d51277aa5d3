"""The compiled pipeline: a scan over the ticks of the timetable.

In each tick a stage runs one operation: F, B, W or idle. All code here runs inside a ``shard_map``
that is manual over the stage axis; other axes stay automatic. All devices run the same program, in
which ``jax.lax.switch`` selects the operation of each stage. The branches do not communicate over
the stage axis. After the branch, a stage sends activations to the next stage or a gradient to the
previous one (``Route``). Collectives that XLA's partitioner inserts into a branch for other axes
involve only devices of one stage, and all of these take the same branch.

The backward pass is not the transpose of this scan: its operations are entries of the timetable.
"""

import copy
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jdml._typing import PyTree
from jdml.communicate.codecs import Codec
from jdml.communicate.transport import permute
from jdml.partition.pipeline.activation_codec import decode_activations, encode_activations
from jdml.partition.pipeline.blocks import LayerKindTable
from jdml.partition.pipeline.end_params import find_indexed_inputs, replicate_tables
from jdml.partition.pipeline.intra_stage_sharding import STAGE_BRANCH_NAME
from jdml.partition.pipeline.layer_passes import (
    LayerPasses,
    as_arrays,
    as_cotangents,
    make_layer_passes,
)
from jdml.partition.pipeline.model_functions import (
    ModelFunctions,
    PipelineKeys,
    StageInputs,
    check_block,
    check_no_ppermute,
    find_used_inputs,
    replace_at_indices,
    weight_micro_batch,
)
from jdml.partition.pipeline.schedule import OpKind
from jdml.partition.pipeline.stage import (
    LayerIndex,
    StageLayers,
    get_accumulator_dtype,
    make_zeros,
    put_at,
    read_slot,
    write_slot,
)
from jdml.partition.pipeline.timetable import (
    BRANCHES,
    COLUMNS,
    SendRoute,
    Timetable,
    find_busiest_stage,
    make_routes,
)
from jdml.sharding.constrain import automatic_axes
from jdml.sharding.programs.collectives import counted_branches

Buffers = list[list[jax.Array]]
"""For each kind of layer, one array for each value that such a layer stores."""


class StageState(NamedTuple):
    """The arrays that operations update.

    ``kept``, ``kept_for_w`` and ``crossing`` are buffers ``[slots, layers of a part, ...]``; see
    ``Timetable``. With ``remat``, ``kept`` has the inputs of parts instead. Frozen leaves have
    None for a gradient.
    """

    kept: PyTree
    kept_for_w: Buffers
    crossing: Buffers
    layer_gradients: list[PyTree]
    other_gradients: list[Any]
    loss: jax.Array
    metrics: dict[str, jax.Array]


class SlotContents(NamedTuple):
    """The contents of the buffer slots that an operation reads."""

    input: PyTree
    gradient: PyTree
    kept: PyTree
    kept_for_w: Buffers
    crossing: Buffers


class TimetableRow:
    """One stage's row of the timetable, with named columns: ``row.branch``, ``row.micro_batch``."""

    def __init__(self, numbers: jax.Array) -> None:
        self._numbers = numbers

    def __getattr__(self, name: str) -> jax.Array:
        return self._numbers[COLUMNS.index(name)]


class StageOperations:
    """The operations of a stage.

    Args:
      parts: The model.
      kinds: Its layers.
      local: This stage's parameters and data.
      timetable: The schedule in ticks.
      trained: Trees like ``local.layers`` and ``local.others``, True for the leaves that get a
        gradient. None for an evaluation, whose ``timetable`` has only ``F`` operations.
      remat: Whether to keep only the input of each part, and to repeat its forward pass before its
        backward pass.
    """

    def __init__(
        self,
        parts: ModelFunctions,
        kinds: LayerKindTable,
        local: StageInputs,
        timetable: Timetable,
        trained: tuple[PyTree, PyTree] | None,
        remat: bool,
    ) -> None:
        self.parts = parts
        self.local = local
        self.timetable = timetable
        self.slots = timetable.slots
        self.has_backward = trained is not None
        self.splits_backward = BRANCHES.index("W") in timetable.columns["branch"]
        self.remat = remat
        self.keys = PipelineKeys(local.key, kinds.division.num_layers)
        self.num_micro_batches = jax.tree.leaves(local.batches)[0].shape[0]
        trained_layers, trained_others = trained or (None, None)
        self.trained_layers: PyTree = trained_layers
        self.stage = StageLayers(kinds, local, self.trained_layers)
        others, batch = local.others, self.get_micro_batch(0)
        self.x_shapes = jax.eval_shape(parts.first, others, batch, self.keys.first(0))
        self.loss_shapes = jax.eval_shape(lambda x: self._loss(others, x, batch, 0), self.x_shapes)
        first = jax.make_jaxpr(parts.first)(others, batch, self.keys.first(0)).jaxpr
        last = jax.make_jaxpr(parts.last)(others, self.x_shapes, batch, self.keys.last(0)).jaxpr
        has_stages = kinds.division.num_stages > 1
        if has_stages:
            check_no_ppermute(first)
            check_no_ppermute(last)
        self.layers: list[LayerPasses] = []  # by kind
        for kind in range(len(kinds.blocks)):
            apply = partial(self.stage.apply, kind)
            params, extras = self._get_layer_inputs(0, LayerIndex(0, kind, 0, 0))
            check_block(self.x_shapes, jax.eval_shape(apply, params, self.x_shapes, extras))
            if has_stages:
                check_no_ppermute(jax.make_jaxpr(apply)(params, self.x_shapes, extras).jaxpr)
            if self.has_backward:
                self.layers.append(
                    make_layer_passes(apply, params, self.x_shapes, extras, self.splits_backward)
                )
        # Gradients are computed only for trained leaves that a part uses: the final part, for
        # example, does not read an embedding table that is not tied to the head.
        self.trained_others = [i for i, flag in enumerate(jax.tree.leaves(trained_others)) if flag]
        self.used_by_first = find_used_inputs(first, self.trained_others)
        self.used_by_last = find_used_inputs(last, self.trained_others)
        num_leaves = len(jax.tree.leaves(others))
        read = find_indexed_inputs(first, num_leaves) | find_indexed_inputs(last, num_leaves)
        self.replicated_tables = read if len(automatic_axes()) > 1 else frozenset()
        self.local = local._replace(others=replicate_tables(others, self.replicated_tables))

    def with_inputs(self, local: StageInputs) -> "StageOperations":
        """The same operations on other arrays of the same shapes, without tracing the model."""
        new = copy.copy(self)
        new.local = local
        new.stage = StageLayers(self.stage.kinds, local, self.trained_layers)
        return new

    def get_micro_batch(self, micro_batch: Any) -> PyTree:
        return read_slot(self.local.batches, micro_batch)

    def run(self, table: jax.Array, axis: str, codec: Codec | None) -> tuple[Any, ...]:
        """Runs all micro-batches through the pipeline, on this stage.

        Args:
          table: This stage's part of the timetable, ``[ticks, columns]``.
          axis: The stage axis.
          codec: The format of activations and their gradients between stages, or None.

        Returns:
          ``(loss, metrics, layer gradients, other gradients)``. All but the layer gradients must
          still be summed over the stages. Gradients are f32, and None for other leaves.
        """
        routes, ticks = make_routes(self.timetable), self.timetable.ticks
        counted = find_busiest_stage(routes, jax.lax.axis_size(axis))

        def sent(message: list[jax.Array], pairs: list[tuple[int, int]]) -> list[jax.Array]:
            return [permute(a, axis, pairs) for a in message]

        def send(
            route: SendRoute, index: jax.Array, message: Any, otherwise: Any
        ) -> list[jax.Array]:
            # The index is equal on all stages: each of them must take part in the collective.
            sends = [partial(sent, message, sorted(pairs)) for pairs in route.permutations[1:]]
            with counted_branches("sends", route.count_sends(counted), ticks):
                return jax.lax.switch(index, [lambda: otherwise, *sends])

        def tick(carry: tuple[PyTree, PyTree, StageState], xs: Any) -> tuple[Any, None]:
            (inputs, gradients, state), (number, numbers, taken) = carry, xs
            row = TimetableRow(numbers)
            state, result = self.run_tick(inputs, gradients, state, row)
            if self.has_backward:
                gradients = write_slot(gradients, row.output_stays, result)
            if routes:
                key = self.keys.rounding(number, jax.lax.axis_index(axis))
                message = received = encode_activations(codec, result, key)
                arrived = []
                for route, index in zip(routes, taken, strict=True):
                    received = send(route, index, message, received)
                    arrived.append(decode_activations(codec, received, result))
                inputs = write_slot(inputs, row.input_arrives, arrived[0])
                if self.has_backward:
                    gradients = write_slot(gradients, row.gradient_arrives, arrived[-1])
            return (inputs, gradients, state), None

        xs = (jnp.arange(ticks), table, [jnp.asarray(route.index_by_tick) for route in routes])
        (_, _, end), _ = jax.lax.scan(tick, self.init_carry(), xs)
        others = jax.tree.unflatten(jax.tree.structure(self.local.others), end.other_gradients)
        return end.loss, end.metrics, self.stage.kinds.join(end.layer_gradients), others

    def init_carry(self) -> tuple[PyTree, PyTree, StageState]:
        """The buffers for the activations and gradients that arrive, and the state; all zero."""
        inputs = make_zeros(
            self.x_shapes, max(1, self.slots["input"])
        )  # a single stage receives nothing
        loss, metrics = jax.tree.map(
            lambda s: jnp.zeros(s.shape, get_accumulator_dtype(s.dtype)), self.loss_shapes
        )
        others = [
            jnp.zeros(a.shape, get_accumulator_dtype(a.dtype)) if i in self.trained_others else None
            for i, a in enumerate(jax.tree.leaves(self.local.others))
        ]
        state = StageState([], [], [], self.stage.zero_gradients(), others, loss, metrics)
        if not self.has_backward:
            return inputs, (), state
        kept, for_w, crossing = (
            self._make_buffers(name, self.slots[name])
            for name in ("kept", "kept_for_w", "crossing")
        )
        kept = make_zeros(self.x_shapes, self.slots["kept"]) if self.remat else kept
        state = state._replace(kept=kept, kept_for_w=for_w, crossing=crossing)
        return inputs, make_zeros(self.x_shapes, self.slots["gradient"]), state

    def _make_buffers(self, name: str, slots: int) -> Buffers:
        """Zeros for the values that a ``Layer`` has under this name."""
        return [
            make_zeros(getattr(layer, name), slots, self.stage.kinds.divisions[kind].size)
            for kind, layer in enumerate(self.layers)
        ]

    def run_tick(
        self, inputs: PyTree, gradients: PyTree, state: StageState, row: TimetableRow
    ) -> tuple[StageState, PyTree]:
        """Runs one tick; returns the state, and the output of F or the input's gradient of B."""
        # Slots are read here and not in the branches. If one branch only read a buffer and another
        # one wrote to it, XLA would copy the whole buffer in every tick.
        read = SlotContents(
            read_slot(inputs, row.input),
            read_slot(gradients, row.gradient) if self.has_backward else (),
            self._read_slot(state.kept, row.kept, row, "B"),
            self._read_slot(state.kept_for_w, row.kept_for_w, row, "B", "W"),
            self._read_slot(state.crossing, row.crossing, row, "W"),
        )
        branches = [self.run_idle, self.run_forward]
        if self.has_backward:
            branches.append(self.run_backward)
        if self.splits_backward:
            branches.append(self.run_weight_gradient)
        kinds = self.timetable.columns["branch"][:, 0]  # every stage runs each kind equally often
        with counted_branches(
            STAGE_BRANCH_NAME, np.bincount(kinds, minlength=len(branches)), len(kinds)
        ):
            return jax.lax.switch(row.branch, [lambda f=f: f(read, state, row) for f in branches])

    def _read_slot(
        self, buffers: PyTree, slot: jax.Array, row: TimetableRow, *readers: OpKind
    ) -> PyTree:
        """Reads a slot if the row's operation is one of ``readers``; otherwise returns zeros."""
        if not jax.tree.leaves(buffers):
            return buffers
        is_read = jnp.isin(row.branch, jnp.array([BRANCHES.index(kind) for kind in readers]))
        return jax.lax.cond(
            is_read,
            lambda: read_slot(buffers, slot),
            lambda: jax.tree.map(lambda a: jnp.zeros(a.shape[1:], a.dtype), buffers),
        )

    def run_idle(
        self, read: SlotContents, state: StageState, row: TimetableRow
    ) -> tuple[StageState, PyTree]:
        return state, make_zeros(self.x_shapes)

    def run_forward(
        self, read: SlotContents, state: StageState, row: TimetableRow
    ) -> tuple[StageState, PyTree]:
        m, batch, others = row.micro_batch, self.get_micro_batch(row.micro_batch), self.local.others
        x = jax.lax.cond(
            row.is_first == 1,
            lambda: self.parts.first(others, batch, self.keys.first(m)),
            lambda: read.input,
        )
        if not self.has_backward:

            def apply(place: LayerIndex, x: PyTree) -> PyTree:
                params, extras = self._get_layer_inputs(m, place)
                return self.stage.apply(place.kind, params, x, extras)

            y = self.stage.loop(row.chunk, x, apply)
            loss, metrics = jax.lax.cond(
                row.is_last == 1,
                lambda: self._loss(others, y, batch, m),
                lambda: make_zeros(self.loss_shapes),
            )
            return self._add_loss(state, loss, metrics), y
        if self.remat:
            kept = jax.tree.map(lambda a, b: put_at(a, b, row.kept), state.kept, x)
            y = self._forward_layers(row, x, None, row.kept, row.kept_for_w)[0]
            return state._replace(kept=kept), y
        buffers = (state.kept, state.kept_for_w)
        y, (kept, for_w) = self._forward_layers(row, x, buffers, row.kept, row.kept_for_w)
        return state._replace(kept=kept, kept_for_w=for_w), y

    def run_backward(
        self, read: SlotContents, state: StageState, row: TimetableRow
    ) -> tuple[StageState, PyTree]:
        leaves, treedef = jax.tree.flatten(self.local.others)
        m, batch = row.micro_batch, self.get_micro_batch(row.micro_batch)
        ends = (state.other_gradients, state.loss, state.metrics)

        def final() -> tuple[Any, PyTree]:
            def loss_of(used: list[jax.Array], y: PyTree) -> Any:
                whole = jax.tree.unflatten(
                    treedef, replace_at_indices(leaves, self.used_by_last, used)
                )
                return self._loss(whole, y, batch, m)

            used = [leaves[i] for i in self.used_by_last]
            differentiated = jax.value_and_grad(loss_of, (0, 1), has_aux=True, allow_int=True)
            (loss, metrics), (d_used, dy) = differentiated(used, read.gradient)
            new = self._add_loss(state, loss, metrics)
            gradients = _add_at_indices(state.other_gradients, self.used_by_last, d_used)
            return (gradients, new.loss, new.metrics), as_arrays(dy, self.x_shapes)

        ends, dy = jax.lax.cond(row.is_last == 1, final, lambda: (ends, read.gradient))
        if self.splits_backward:
            dx, crossing = self._backward_input(read, state.crossing, row, dy)
            state = state._replace(crossing=crossing)
        else:
            kept = self._recompute_residuals(read, row) if self.remat else read.kept

            def layer_back(place: LayerIndex, carry: Any) -> Any:
                dy, gradients = carry
                own = read_slot(kept[place.kind], place.index)
                dx, dp = self.layers[place.kind].backward(
                    *self._get_layer_inputs(m, place), own, dy
                )
                return dx, self.stage.add_gradients(gradients, place, dp)

            carry = (dy, state.layer_gradients)
            dx, gradients = self.stage.loop(row.chunk, carry, layer_back, backwards=True)
            state = state._replace(layer_gradients=gradients)

        def initial() -> PyTree:
            def x_of(used: list[jax.Array]) -> PyTree:
                whole = jax.tree.unflatten(
                    treedef, replace_at_indices(leaves, self.used_by_first, used)
                )
                return self.parts.first(whole, batch, self.keys.first(m))

            _, pull = jax.vjp(x_of, [leaves[i] for i in self.used_by_first])
            return _add_at_indices(ends[0], self.used_by_first, pull(as_cotangents(dx))[0])

        gradients = ends[0]
        if self.used_by_first:
            gradients = jax.lax.cond(row.is_first == 1, initial, lambda: ends[0])
        state = state._replace(other_gradients=gradients, loss=ends[1], metrics=ends[2])
        return state, dx

    def run_weight_gradient(
        self, read: SlotContents, state: StageState, row: TimetableRow
    ) -> tuple[StageState, PyTree]:
        def layer_w(place: LayerIndex, gradients: PyTree) -> PyTree:
            stored = read_slot(
                (read.kept_for_w[place.kind], read.crossing[place.kind]), place.index
            )
            given = self._get_layer_inputs(row.micro_batch, place)
            dp = self.layers[place.kind].backward_params(*given, *stored)
            return self.stage.add_gradients(gradients, place, dp)

        gradients = self.stage.loop(row.chunk, state.layer_gradients, layer_w)
        return state._replace(layer_gradients=gradients), make_zeros(self.x_shapes)

    def _forward_layers(
        self, row: TimetableRow, x: PyTree, kept: Any, slot: Any, slot_for_w: Any
    ) -> tuple[PyTree, Any]:
        """Runs a part's forward pass, and stores its residuals in these slots of the buffers."""

        def one(place: LayerIndex, carry: Any) -> Any:
            x, buffers = carry
            params, extras = self._get_layer_inputs(row.micro_batch, place)
            y, for_b, for_w = self.layers[place.kind].forward(params, x, extras)
            if buffers is not None:
                buffers = (
                    _store_layer_values(buffers[0], slot, place, for_b),
                    _store_layer_values(buffers[1], slot_for_w, place, for_w),
                )
            return y, buffers

        return self.stage.loop(row.chunk, (x, kept), one)

    def _recompute_residuals(self, read: SlotContents, row: TimetableRow) -> Buffers:
        """Recomputes the residuals of a part's forward pass from the part's input."""
        empty = (self._make_buffers("kept", 1), self._make_buffers("kept_for_w", 1))
        _, (kept, _) = self._forward_layers(row, read.kept, empty, 0, 0)
        return read_slot(kept, 0)

    def _backward_input(
        self, read: SlotContents, crossing: Buffers, row: TimetableRow, dy: PyTree
    ) -> tuple[PyTree, Buffers]:
        def one(place: LayerIndex, carry: Any) -> Any:
            dy, crossing = carry
            stored = read_slot((read.kept[place.kind], read.kept_for_w[place.kind]), place.index)
            given = self._get_layer_inputs(row.micro_batch, place)
            dx, crossed = self.layers[place.kind].backward_input(*given, *stored, dy)
            return dx, _store_layer_values(crossing, row.crossing, place, crossed)

        return self.stage.loop(row.chunk, (dy, crossing), one, backwards=True)

    def _get_layer_inputs(self, m: Any, layer_index: LayerIndex) -> tuple[PyTree, tuple[Any, ...]]:
        """A layer's trained parameters, and the ``extras`` of ``Stage.apply``."""
        (trained, frozen), number = (
            self.stage.get_params(layer_index),
            self.stage.get_layer_number(layer_index),
        )
        return trained, (frozen, self.get_micro_batch(m), self.keys.layer(m, number), number)

    def _loss(self, others: PyTree, y: PyTree, batch: PyTree, m: Any) -> Any:
        """What a micro-batch adds to the sums of loss and metrics."""
        loss, metrics = self.parts.last(others, y, batch, self.keys.last(m))
        return weight_micro_batch(loss, metrics, self.num_micro_batches)

    def _add_loss(
        self, state: StageState, loss: jax.Array, metrics: dict[str, jax.Array]
    ) -> StageState:
        sums, terms = (state.loss, state.metrics), (loss, metrics)
        loss, metrics = jax.tree.map(lambda total, a: total + a.astype(total.dtype), sums, terms)
        return state._replace(loss=loss, metrics=metrics)


def _store_layer_values(
    buffers: Buffers, slot: Any, layer_index: LayerIndex, values: list[jax.Array]
) -> Buffers:
    """The buffers with the values of one layer in a slot."""
    own = zip(buffers[layer_index.kind], values, strict=True)
    return replace_at_indices(
        buffers, [layer_index.kind], [[put_at(a, b, slot, layer_index.index) for a, b in own]]
    )


def _add_at_indices(sums: list[Any], indices: list[int], values: list[jax.Array]) -> list[Any]:
    """A copy of ``sums`` with ``terms[k]`` added to ``sums[indices[k]]``."""
    new = [sums[i] + d.astype(sums[i].dtype) for i, d in zip(indices, values, strict=True)]
    return replace_at_indices(sums, indices, new)
