"""The program that each pipeline stage runs: a scan over the ticks of a schedule.

The ``Timetable`` lists each tick's operations, and the buffer slots that carry values between
ticks.

All code here runs inside a ``shard_map`` that is manual over the stage axis; other axes stay
automatic. All devices run the same program, in which ``jax.lax.switch`` selects each stage's
operation. The branches do not communicate over the stage axis. After the branch, a stage sends
activations to the next stage or a gradient to the previous one (``SendRoute``). Collectives that
XLA inserts into a branch for other axes involve only the devices of one stage, which all take the
same branch.

JAX never differentiates this scan: the backward operations are explicit entries of the timetable.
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
from jdml.compiler.pipeline.activation_codec import decode_activations, encode_activations
from jdml.compiler.pipeline.blocks import LayerKindTable
from jdml.compiler.pipeline.end_params import find_indexed_inputs, replicate_tables
from jdml.compiler.pipeline.intra_stage_sharding import STAGE_BRANCH_NAME
from jdml.compiler.pipeline.layer_passes import (
    LayerPasses,
    as_arrays,
    as_cotangents,
    make_layer_passes,
)
from jdml.compiler.pipeline.model_functions import (
    ModelFunctions,
    PipelineKeys,
    StageInputs,
    check_block,
    check_no_ppermute,
    find_used_inputs,
    weight_micro_batch,
)
from jdml.compiler.pipeline.schedule import OpKind
from jdml.compiler.pipeline.stage import (
    LayerIndex,
    StageLayers,
    get_accumulator_dtype,
    put_at,
    read_slot,
    write_slot,
)
from jdml.compiler.pipeline.timetable import (
    BRANCHES,
    COLUMNS,
    SendRoute,
    Timetable,
    find_busiest_stage,
    make_routes,
)
from jdml.sharding.constrain import automatic_axes
from jdml.sharding.programs.collectives import counted_branches
from jdml.tracing.call import make_zeros, replace_at_indices

Buffers = list[list[jax.Array]]
"""For each kind of layer, one array for each value that such a layer stores."""


class StageState(NamedTuple):
    """A stage's buffers and accumulators. Buffers are ``[slots, layers per segment, ...]``.

    Attributes:
      kept: Residuals that F stores for B. With ``remat``, the segments' inputs instead.
      kept_for_w: Residuals that F stores for W.
      crossing: Intermediate values that B stores for W.
      layer_gradients: The accumulated gradients for each kind of layer; None for frozen leaves.
      other_gradients: The accumulated gradients of the leaves outside the layers; None if frozen.
      loss, metrics: Sums over the micro-batches so far.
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
    """The F, B and W operations of one stage, and the loop that runs them.

    The constructor traces and checks the model. :meth:`run` then scans over the ticks. Each tick
    reads its buffer slots, runs one operation (:meth:`run_tick`), sends the result to a neighbor,
    and stores what arrives. If the timetable has W operations (``splits_backward``), B leaves the
    layers' weight gradients to W.

    Below, ``m`` is a micro-batch index, ``others`` are the parameters outside the layers, and
    ``row.chunk`` selects one of this stage's segments.

    Args:
      parts: The model's functions: ``first`` (before the layers), ``block``, and ``last`` (the
        loss).
      kinds: The kinds of layers, and their assignment to stages.
      local: This stage's parameters and data.
      timetable: The schedule in ticks.
      trained: Trees like ``local.layers`` and ``local.others``, True for the leaves that get a
        gradient. None for an evaluation, whose ``timetable`` has only ``F`` operations.
      remat: Whether to keep only the input of each segment, and to repeat its forward pass before
        its backward pass.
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
        first_jaxpr = jax.make_jaxpr(parts.first)(others, batch, self.keys.first(0)).jaxpr
        last_jaxpr = jax.make_jaxpr(parts.last)(
            others, self.x_shapes, batch, self.keys.last(0)
        ).jaxpr
        has_stages = kinds.division.num_stages > 1
        if has_stages:
            check_no_ppermute(first_jaxpr)
            check_no_ppermute(last_jaxpr)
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
        # `first` and `last` are differentiated only with respect to the trained leaves that they
        # use. For example, `last` does not read an embedding table that is not tied to the head.
        self.trained_others = [i for i, flag in enumerate(jax.tree.leaves(trained_others)) if flag]
        self.used_by_first = find_used_inputs(first_jaxpr, self.trained_others)
        self.used_by_last = find_used_inputs(last_jaxpr, self.trained_others)
        num_leaves = len(jax.tree.leaves(others))
        indexed = find_indexed_inputs(first_jaxpr, num_leaves) | find_indexed_inputs(
            last_jaxpr, num_leaves
        )
        self.replicated_tables = indexed if len(automatic_axes()) > 1 else frozenset()
        self.local = local._replace(others=replicate_tables(others, self.replicated_tables))

    def with_inputs(self, local: StageInputs) -> StageOperations:
        """Returns a copy for new inputs of the same shapes, without tracing the model again."""
        new = copy.copy(self)
        new.local = local
        new.stage = StageLayers(self.stage.kinds, local, self.trained_layers)
        return new

    def get_micro_batch(self, micro_batch: Any) -> PyTree:
        return read_slot(self.local.batches, micro_batch)

    def run(self, table: jax.Array, axis: str, codec: Codec | None) -> tuple[Any, ...]:
        """Runs all micro-batches through the pipeline, on this stage.

        Args:
          table: This stage's slice of the timetable, ``[ticks, columns]``.
          axis: The stage axis.
          codec: The format of activations and their gradients between stages, or None.

        Returns:
          ``(loss, metrics, layer gradients, other gradients)``. All but the layer gradients must
          still be summed over the stages. Gradients are f32, and None for frozen leaves.
        """
        routes, ticks = make_routes(self.timetable), self.timetable.ticks
        busiest_stage = find_busiest_stage(routes, jax.lax.axis_size(axis))

        def permute_message(
            message: list[jax.Array], pairs: list[tuple[int, int]]
        ) -> list[jax.Array]:
            return [permute(a, axis, pairs) for a in message]

        def send(
            route: SendRoute, index: jax.Array, message: Any, otherwise: Any
        ) -> list[jax.Array]:
            # The index is equal on all stages: each of them must take part in the collective.
            sends = [
                partial(permute_message, message, sorted(pairs)) for pairs in route.permutations[1:]
            ]
            with counted_branches("sends", route.count_sends(busiest_stage), ticks):
                return jax.lax.switch(index, [lambda: otherwise, *sends])

        def tick(carry: tuple[PyTree, PyTree, StageState], xs: Any) -> tuple[Any, None]:
            (inputs, gradients, state), (tick_index, row_values, route_indices) = carry, xs
            row = TimetableRow(row_values)
            state, result = self.run_tick(inputs, gradients, state, row)
            if self.has_backward:
                # The model's last segment keeps its output here, for B to compute the loss.
                gradients = write_slot(gradients, row.output_stays, result)
            if routes:
                key = self.keys.rounding(tick_index, jax.lax.axis_index(axis))
                message = received = encode_activations(codec, result, key)
                # There are one or two routes. Activations arrive by the first, and gradients by
                # either. A route that is unused in this tick passes `received` on.
                arrived = []
                for route, index in zip(routes, route_indices, strict=True):
                    received = send(route, index, message, received)
                    arrived.append(decode_activations(codec, received, result))
                inputs = write_slot(inputs, row.input_arrives, arrived[0])
                if self.has_backward:
                    gradients = write_slot(gradients, row.gradient_arrives, arrived[-1])
            return (inputs, gradients, state), None

        xs = (jnp.arange(ticks), table, [jnp.asarray(route.index_by_tick) for route in routes])
        (_, _, final), _ = jax.lax.scan(tick, self.init_carry(), xs)
        others = jax.tree.unflatten(jax.tree.structure(self.local.others), final.other_gradients)
        return final.loss, final.metrics, self.stage.kinds.join(final.layer_gradients), others

    def init_carry(self) -> tuple[PyTree, PyTree, StageState]:
        """Returns zero-initialized ``(activation buffer, gradient buffer, state)``."""
        # A single stage receives nothing, but every tick still reads a slot.
        inputs = make_zeros(self.x_shapes, max(1, self.slots["input"]))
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
        """Allocates buffers for the shapes in the ``LayerPasses`` field called ``name``."""
        return [
            make_zeros(getattr(layer, name), slots, self.stage.kinds.divisions[kind].size)
            for kind, layer in enumerate(self.layers)
        ]

    def run_tick(
        self, inputs: PyTree, gradients: PyTree, state: StageState, row: TimetableRow
    ) -> tuple[StageState, PyTree]:
        """Runs one operation; returns the new state, and F's output or B's input gradient."""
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
        # Every stage takes each branch equally often, so stage 0 stands for all.
        branch_by_tick = self.timetable.columns["branch"][:, 0]
        branch_counts = np.bincount(branch_by_tick, minlength=len(branches))
        with counted_branches(STAGE_BRANCH_NAME, branch_counts, len(branch_by_tick)):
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
        """Runs F. In an evaluation, which has no B, the last segment also computes the loss."""
        m, batch, others = row.micro_batch, self.get_micro_batch(row.micro_batch), self.local.others
        x = jax.lax.cond(
            row.is_first == 1,
            lambda: self.parts.first(others, batch, self.keys.first(m)),
            lambda: read.input,
        )
        if not self.has_backward:

            def apply(layer: LayerIndex, x: PyTree) -> PyTree:
                params, extras = self._get_layer_inputs(m, layer)
                return self.stage.apply(layer.kind, params, x, extras)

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
        """Runs B, and returns the new state and the gradient of the segment's input.

        1. Get the output gradient ``dy``: from the loss on the last segment, else from its slot.
        2. Backpropagate through the segment's layers, which gives ``dx``.
        3. On the first segment, also backpropagate ``dx`` through ``first``.
        """
        leaves, treedef = jax.tree.flatten(self.local.others)
        m, batch = row.micro_batch, self.get_micro_batch(row.micro_batch)
        # The accumulators that only the ends of the model, `first` and `last`, add to.
        end_sums = (state.other_gradients, state.loss, state.metrics)

        def backprop_last() -> tuple[Any, PyTree]:
            def compute_loss(used: list[jax.Array], y: PyTree) -> Any:
                params = jax.tree.unflatten(
                    treedef, replace_at_indices(leaves, self.used_by_last, used)
                )
                return self._loss(params, y, batch, m)

            used = [leaves[i] for i in self.used_by_last]
            differentiated = jax.value_and_grad(compute_loss, (0, 1), has_aux=True, allow_int=True)
            # On the last segment, the gradient slot holds the output of F.
            (loss, metrics), (d_used, dy) = differentiated(used, read.gradient)
            new = self._add_loss(state, loss, metrics)
            gradients = _add_at_indices(state.other_gradients, self.used_by_last, d_used)
            return (gradients, new.loss, new.metrics), as_arrays(dy, self.x_shapes)

        end_sums, dy = jax.lax.cond(
            row.is_last == 1, backprop_last, lambda: (end_sums, read.gradient)
        )
        if self.splits_backward:
            dx, crossing = self._backward_input(read, state.crossing, row, dy)
            state = state._replace(crossing=crossing)
        else:
            kept = self._recompute_residuals(read, row) if self.remat else read.kept

            def backprop_layer(layer: LayerIndex, carry: Any) -> Any:
                dy, gradients = carry
                residuals = read_slot(kept[layer.kind], layer.index)
                dx, dp = self.layers[layer.kind].backward(
                    *self._get_layer_inputs(m, layer), residuals, dy
                )
                return dx, self.stage.add_gradients(gradients, layer, dp)

            carry = (dy, state.layer_gradients)
            dx, gradients = self.stage.loop(row.chunk, carry, backprop_layer, backwards=True)
            state = state._replace(layer_gradients=gradients)

        def backprop_first() -> PyTree:
            def run_first(used: list[jax.Array]) -> PyTree:
                params = jax.tree.unflatten(
                    treedef, replace_at_indices(leaves, self.used_by_first, used)
                )
                return self.parts.first(params, batch, self.keys.first(m))

            _, vjp_fn = jax.vjp(run_first, [leaves[i] for i in self.used_by_first])
            return _add_at_indices(end_sums[0], self.used_by_first, vjp_fn(as_cotangents(dx))[0])

        gradients = end_sums[0]
        if self.used_by_first:
            gradients = jax.lax.cond(row.is_first == 1, backprop_first, lambda: end_sums[0])
        state = state._replace(other_gradients=gradients, loss=end_sums[1], metrics=end_sums[2])
        return state, dx

    def run_weight_gradient(
        self, read: SlotContents, state: StageState, row: TimetableRow
    ) -> tuple[StageState, PyTree]:
        """Runs W, which accumulates the parameter gradients that B has deferred."""

        def add_layer_gradient(layer: LayerIndex, gradients: PyTree) -> PyTree:
            stored = read_slot(
                (read.kept_for_w[layer.kind], read.crossing[layer.kind]), layer.index
            )
            inputs = self._get_layer_inputs(row.micro_batch, layer)
            dp = self.layers[layer.kind].backward_params(*inputs, *stored)
            return self.stage.add_gradients(gradients, layer, dp)

        gradients = self.stage.loop(row.chunk, state.layer_gradients, add_layer_gradient)
        return state._replace(layer_gradients=gradients), make_zeros(self.x_shapes)

    def _forward_layers(
        self, row: TimetableRow, x: PyTree, kept: Any, slot: Any, slot_for_w: Any
    ) -> tuple[PyTree, Any]:
        """Runs a segment's layers, and stores their residuals in ``kept`` unless that is None."""

        def run_layer(layer: LayerIndex, carry: Any) -> Any:
            x, buffers = carry
            params, extras = self._get_layer_inputs(row.micro_batch, layer)
            y, for_b, for_w = self.layers[layer.kind].forward(params, x, extras)
            if buffers is not None:
                buffers = (
                    _store_layer_values(buffers[0], slot, layer, for_b),
                    _store_layer_values(buffers[1], slot_for_w, layer, for_w),
                )
            return y, buffers

        return self.stage.loop(row.chunk, (x, kept), run_layer)

    def _recompute_residuals(self, read: SlotContents, row: TimetableRow) -> Buffers:
        """Recomputes the residuals of a segment's forward pass from its stored input."""
        empty = (self._make_buffers("kept", 1), self._make_buffers("kept_for_w", 1))
        _, (kept, _) = self._forward_layers(row, read.kept, empty, 0, 0)
        return read_slot(kept, 0)

    def _backward_input(
        self, read: SlotContents, crossing: Buffers, row: TimetableRow, dy: PyTree
    ) -> tuple[PyTree, Buffers]:
        """Returns a segment's input gradient, and the buffers with the values that W needs."""

        def backprop_layer(layer: LayerIndex, carry: Any) -> Any:
            dy, crossing = carry
            stored = read_slot((read.kept[layer.kind], read.kept_for_w[layer.kind]), layer.index)
            inputs = self._get_layer_inputs(row.micro_batch, layer)
            dx, for_w = self.layers[layer.kind].backward_input(*inputs, *stored, dy)
            return dx, _store_layer_values(crossing, row.crossing, layer, for_w)

        return self.stage.loop(row.chunk, (dy, crossing), backprop_layer, backwards=True)

    def _get_layer_inputs(self, m: Any, layer_index: LayerIndex) -> tuple[PyTree, tuple[Any, ...]]:
        """Returns a layer's trained parameters, and the ``extras`` of ``StageLayers.apply``."""
        trained, frozen = self.stage.get_params(layer_index)
        number = self.stage.get_layer_number(layer_index)
        return trained, (frozen, self.get_micro_batch(m), self.keys.layer(m, number), number)

    def _loss(self, others: PyTree, y: PyTree, batch: PyTree, m: Any) -> Any:
        """Returns the contribution of micro-batch ``m`` to the sums of the loss and metrics."""
        loss, metrics = self.parts.last(others, y, batch, self.keys.last(m))
        return weight_micro_batch(loss, metrics, self.num_micro_batches)

    def _add_loss(
        self, state: StageState, loss: jax.Array, metrics: dict[str, jax.Array]
    ) -> StageState:
        sums, values = (state.loss, state.metrics), (loss, metrics)
        loss, metrics = jax.tree.map(lambda total, a: total + a.astype(total.dtype), sums, values)
        return state._replace(loss=loss, metrics=metrics)


def _store_layer_values(
    buffers: Buffers, slot: Any, layer_index: LayerIndex, values: list[jax.Array]
) -> Buffers:
    """Returns the buffers with one layer's values written to a slot."""
    pairs = zip(buffers[layer_index.kind], values, strict=True)
    updated = [put_at(a, b, slot, layer_index.index) for a, b in pairs]
    return replace_at_indices(buffers, [layer_index.kind], [updated])


def _add_at_indices(sums: list[Any], indices: list[int], values: list[jax.Array]) -> list[Any]:
    """Returns a copy of ``sums`` with ``values[k]`` added to ``sums[indices[k]]``."""
    new = [sums[i] + d.astype(sums[i].dtype) for i, d in zip(indices, values, strict=True)]
    return replace_at_indices(sums, indices, new)
