"""Exchanges each layer's gradient during the backward pass, and applies it there if possible.

This implements ``make_step(in_backward=mean_gradients(...))``. To *exchange* gradients is to
average them over the workers, possibly with compression. A *residual* is the compression error that
error feedback carries over to the next step. For three layers::

    before: backward 2, backward 1, backward 0, exchange all, update all
    after:  backward 2
            backward 1, alongside exchange and update of layer 2
            backward 0, alongside exchange and update of layer 1
            exchange and update of layer 0, the embedding, the norm and the head

``backward_scan.py`` has the loop. Layers are updated early only if the optimizer is elementwise
(``layer_update.py``); the gradients of all layers are then never stored at once. The state has the
same structure as in an ordinary step, so checkpoints work with both.

Scanned parameters that the loss uses more than once are exchanged after the backward pass, with a
warning. A loss that does not call ``scan_layers`` raises ``ValueError``.
"""

import dataclasses
import functools
import sys
from collections import Counter, OrderedDict
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax.extend.core import get_opaque_trace_state

from jdml._typing import PyTree
from jdml.aggregate.mean_gradients import MeanGradientsState
from jdml.communicate import Wire
from jdml.compiler.gradient_passes.differentiation import DifferentiatedLoss, LossWeights
from jdml.compiler.gradient_passes.frozen import (
    filter_like_trainable,
    filter_trainable,
    unwrap_lookahead,
)
from jdml.compiler.step_passes.overlap.delayed_loop import get_layer
from jdml.runtime.warn import warn_once_per_job
from jdml.runtime.warning_categories import PerformanceWarning
from jdml.sharding.operations.layer_scan import LayerFn, override_scan, plain_scan
from jdml.sharding.paths import leaves_with_paths
from jdml.step.build.gradients.backward_scan import GradientConsumer, IndexedLeaves, consuming_scan
from jdml.step.build.gradients.batch import constrain_on, split_batch
from jdml.step.build.gradients.config import GradientConfig
from jdml.step.build.gradients.interface import Gradient, GradientInputs, Gradients, WeightLayout
from jdml.step.build.gradients.layer_update import LayerUpdate
from jdml.step.build.gradients.loss_gradient import LossGradient
from jdml.step.build.gradients.worker_map import run_on_workers, split_step_key
from jdml.step.build.workers.chain import WorkerChain
from jdml.step.layout.offload import fetch_from_host

StackLeaves = tuple[int, ...]
"""Positions of the parameters of stacked layers among the leaves of the state."""

_WHOLE_LAYER = sys.maxsize  # a bucket size that never splits a layer


class OptimizerLayout(NamedTuple):
    """The optimizer of a step, whose state is the pair ``(exchange's state, the rest's state)``.

    Attributes:
      chain: The exchange, and the rest of the Optax chain.
      flags: For ``(params, opt_state)``, True for each leaf with a leading worker dim.
      shardings: The shardings of ``opt_state``, which may be in host memory.
      may_update_early: Whether the state is in device memory, and no update is ever undone.
    """

    chain: WorkerChain
    flags: tuple[PyTree, PyTree]
    shardings: PyTree
    may_update_early: bool


class InBackwardGradient(Gradient):
    """The workers' mean gradients; zeros for the layers that it has already updated."""

    def __init__(
        self, config: GradientConfig, layout: WeightLayout, optimizer: OptimizerLayout
    ) -> None:
        self.config = config
        self.loss = LossGradient(config, layout)
        self._layout = layout
        self._optimizer = optimizer
        self._update = functools.partial(optimizer.chain.update, tx=optimizer.chain.after_backward)

    def __call__(self, inputs: GradientInputs) -> Gradients:
        config, optimizer = self.config, self._optimizer
        params, (exchange_state, opt_state) = inputs.optimized
        params_flags, (exchange_flags, opt_flags) = optimizer.flags
        keys, update_key = split_step_key(inputs.key, config.num_workers)
        updates_early = self._can_update_early(params, opt_state, update_key)
        if not updates_early:
            opt_state = opt_flags = ()
        exchange_state = fetch_from_host(exchange_state, optimizer.shardings[0])
        # The backward pass returns new values as cotangents, so the whole state is differentiated.
        weights = inputs.weights._replace(params=(params, (exchange_state, opt_state)))
        flags = self._layout.per_worker._replace(params=(params_flags, (exchange_flags, opt_flags)))
        batches = split_batch(config, inputs.batch, may_warn=False)
        result_flags = Gradients((False, exchange_flags), True, True, True, updated=False)
        result = run_on_workers(
            config,
            functools.partial(self._on_worker, updates_early),
            (weights, batches, keys, update_key),
            flags,
            result_flags,
        )
        means, exchange_state = result.gradients
        # `updated` is keyed by position in the state, where the residuals follow the parameters.
        residuals = enumerate(jax.tree.leaves(exchange_state), len(jax.tree.leaves(params)))
        constrain = functools.partial(constrain_on, config.mesh)
        return result.replace(
            gradients=jax.tree.map(constrain, means, self._layout.gradient_specs),
            updated=result.updated | dict(residuals),
            form="mean",
            running_totals=self.loss.call.running_totals,
        )

    def _on_worker(
        self,
        updates_early: bool,
        weights: LossWeights,
        batch: PyTree,
        key: jax.Array,
        update_key: jax.Array,
    ) -> Gradients:
        """Returns a result whose ``gradients`` are ``(means, the exchange's new state)``."""
        config, call = self.config, self.loss.call
        state = weights.params
        loss_weights = weights._replace(params=unwrap_lookahead(state[0]))
        call.check_writes(loss_weights, batch, key)
        call.check_workers(loss_weights, batch, key)
        has_peers = config.num_workers > 1
        exchange = config.in_backward if has_peers else None
        update = self._update if updates_early else None
        backward = _BackwardPass(state, config.loss_fn, exchange, update, update_key)
        weighting_axis = config.workers if has_peers else None
        loss = DifferentiatedLoss(
            backward.loss, self._layout.join, config.loss_takes_state, weighting_axis
        )
        leaves = weights._replace(params=backward.old_leaves)
        cotangents, value, metrics, model_state = call(loss, leaves, batch, key, None)
        means, exchange_state, updated = backward.finish(cotangents)
        return Gradients((means, exchange_state), value, metrics, model_state, updated=updated)

    def _can_update_early(self, params: PyTree, opt_state: PyTree, key: jax.Array) -> bool:
        """Checks that the optimizer's update is equal on all workers, and uses no collectives."""
        params_flags, (_, opt_flags) = self._optimizer.flags
        if any(jax.tree.leaves((params_flags, opt_flags))) or not self._optimizer.may_update_early:
            return False
        gradients = filter_trainable(unwrap_lookahead(params))
        try:
            jax.eval_shape(self._update, gradients, params, opt_state, 0.0, key)
        except NameError, ValueError:  # the update needs the worker axis, so it communicates
            return False
        return True


class _BackwardPass:
    """One trace of the loss and its backward pass. Leaves are keyed by their indices in the state.

    The loss is differentiated with respect to all leaves, because the scans return new parameters,
    moments and residuals as cotangents. A *stack* is the parameters that one scan loops over.

    The caller differentiates ``loss`` at ``old_leaves``, and passes the cotangents to ``finish``:

    1. ``loss`` traces the user's loss to find the stacks, then runs it with their scans replaced.
    2. The backward pass of each such scan exchanges, and possibly applies, one layer's gradients at
       a time. It records its stack in ``_reached``.
    3. ``finish`` exchanges the remaining gradients, and sorts the cotangents into the result.

    Args:
      state: ``(params, (exchange's state, optimizer's state))`` of one worker.
      exchange: The transformation that ``mean_gradients`` returns; None for a single worker.
      update: ``(gradients, params, optimizer's state, loss, key) -> (params, optimizer's state)``;
        None if no layer may be updated during the pass.
    """

    def __init__(
        self,
        state: PyTree,
        loss_fn: Callable[..., Any],
        exchange: optax.GradientTransformationExtraArgs | None,
        update: Callable[..., tuple[PyTree, PyTree]] | None,
        key: jax.Array,
    ) -> None:
        leaves, treedef = jax.tree.flatten(state)
        self.old_leaves: IndexedLeaves = dict(enumerate(leaves))
        self._loss_fn, self._exchange, self._update, self._key = loss_fn, exchange, update, key
        # These trees have the structure of the state, with each leaf replaced by its position.
        self._params, (self._exchange_state, self._opt_state) = jax.tree.unflatten(
            treedef, self.old_leaves
        )
        self._gradients = filter_like_trainable(
            unwrap_lookahead(self._params), unwrap_lookahead(state[0])
        )
        self._trained = jax.tree.leaves(self._gradients)
        residuals = jax.tree.leaves(self._exchange_state)
        # Maps a parameter's position to its residual's position; empty without error feedback.
        self._residual_positions = dict(zip(self._trained, residuals, strict=bool(residuals)))
        # Maps each stack that the backward pass has reached to the leaves that it updated.
        self._reached: dict[StackLeaves, tuple[int, ...]] = {}

    def loss(self, leaves: IndexedLeaves, *args: Any) -> Any:
        """Computes the loss with layer scans that exchange gradients in their backward pass."""
        stacks = self._find_stacks(args)

        def scan(stack: StackLeaves, *scan_args: Any) -> PyTree:
            if stack not in stacks:
                return plain_scan(*scan_args)
            stacked_params = scan_args[2]  # after the layer and the carry
            written, consumer = self._make_consumer(stack, jax.tree.structure(stacked_params))
            return consuming_scan(consumer, {n: leaves[n] for n in written}, *scan_args)

        return self._call_loss(scan, leaves, args)

    def finish(self, cotangents: IndexedLeaves) -> tuple[PyTree, PyTree, IndexedLeaves]:
        """Exchanges the gradients that no scan has exchanged.

        Returns the mean gradients, the exchange's new state, and the leaves that are updated.
        """
        done = {n for stack in self._reached for n in stack}
        rest = {n: cotangents[n] for n in self._trained if n not in done}
        means, residuals = self._exchange_gradients(rest, self.old_leaves, Wire(self._key))
        updated = {n: cotangents[n] for written in self._reached.values() for n in written}
        for stack, written in self._reached.items():
            means |= {
                n: jnp.zeros_like(self.old_leaves[n]) if written else cotangents[n] for n in stack
            }
        state = _fill_tree(self._exchange_state, cotangents | residuals)
        return _fill_tree(self._gradients, means), state, updated

    def _call_loss(
        self, scan: Callable[..., PyTree], leaves: IndexedLeaves, args: tuple[Any, ...]
    ) -> Any:
        """Calls the loss, with ``scan(stack, ...)`` for its scans over trained parameters."""
        positions = {id(leaves[n]): n for n in self._trained}
        trace = get_opaque_trace_state()

        def choose(layer: LayerFn, carry: PyTree, params: PyTree, *more: Any) -> PyTree:
            stack = tuple(positions.get(id(x)) for x in jax.tree.leaves(params))
            # Inside a loop or a vmap, the scan runs several times and sees only partial gradients.
            if not stack or None in stack or get_opaque_trace_state() != trace:
                return plain_scan(layer, carry, params, *more)
            return scan(stack, layer, carry, params, *more)

        with override_scan(choose):
            return self._loss_fn(unwrap_lookahead(_fill_tree(self._params, leaves)), *args)

    def _find_stacks(self, args: tuple[Any, ...]) -> set[StackLeaves]:
        """Returns the stacks that the loss uses in exactly one scan, and nowhere else."""
        scanned: list[StackLeaves] = []

        def scan(
            stack: StackLeaves, layer: LayerFn, carry: PyTree, params: PyTree, *more: Any
        ) -> PyTree:
            scanned.append(stack)
            return plain_scan(layer, carry, jax.tree.map(jnp.zeros_like, params), *more)

        jaxpr = jax.make_jaxpr(lambda *x: self._call_loss(scan, *x)[0])(self.old_leaves, args).jaxpr
        if not scanned:
            raise ValueError(
                "make_step(in_backward=...): the loss does not scan over layers, so their "
                "gradients cannot be exchanged during the backward pass. jdml.models.Transformer "
                "does, if it gets its parameters unchanged; in your own model call "
                "jdml.sharding.scan_layers, outside of jit, vmap and loops."
            )
        # The scans got zeros, so a parameter that the jaxpr still reads is used elsewhere.
        used = {id(var) for equation in jaxpr.eqns for var in equation.invars}
        uses = Counter(n for stack in scanned for n in stack)
        uses.update(n for n in self.old_leaves if id(jaxpr.invars[n]) in used)
        stacks = {stack for stack in scanned if all(uses[n] == 1 for n in stack)}
        if len(stacks) < len(scanned):
            warn_once_per_job(
                "make_step(in_backward=...): the loss uses the parameters of scanned layers more "
                "than once, so their gradients are exchanged after the backward pass. Call the "
                "model once, and use weight decay instead of a penalty.",
                PerformanceWarning,
            )
        return stacks

    def _make_consumer(
        self, stack: StackLeaves, treedef: Any
    ) -> tuple[list[int], GradientConsumer]:
        """Returns the positions that a stack's backward pass writes, and the callbacks for it."""
        optimizer = self._make_layer_update(stack)
        updated = () if optimizer is None else optimizer.written
        residuals = [self._residual_positions[n] for n in stack if n in self._residual_positions]
        key = jax.random.fold_in(self._key, stack[0])

        def begin() -> IndexedLeaves:
            self._reached[stack] = updated
            means = {} if updated else {n: jnp.zeros_like(self.old_leaves[n]) for n in stack}
            return means | {n: self.old_leaves[n] for n in (*updated, *residuals)}

        def update_layer(
            arrays: IndexedLeaves, gradients: PyTree, index: jax.Array
        ) -> IndexedLeaves:
            # On TPU only one all-to-all can be in progress, so a layer's gradients share one.
            wire = Wire(jax.random.fold_in(key, index), bucket_elements=_WHOLE_LAYER)
            layer_gradients = dict(zip(stack, jax.tree.leaves(gradients), strict=True))
            means, new_residuals = self._exchange_gradients(
                layer_gradients, get_layer(arrays, index), wire
            )
            return new_residuals | (
                means if optimizer is None else optimizer.update_layer(arrays, means, index)
            )

        def get_params(arrays: IndexedLeaves) -> PyTree:
            return treedef.unflatten(
                arrays[n] if n in updated else self.old_leaves[n] for n in stack
            )

        return [*(updated or stack), *residuals], GradientConsumer(begin, update_layer, get_params)

    def _make_layer_update(self, stack: StackLeaves) -> LayerUpdate | None:
        """Returns the optimizer update for single layers of a stack, or None if there is none."""
        if (update := self._update) is None:
            return None
        trees = (self._params, self._opt_state)

        def update_leaves(
            state: IndexedLeaves, gradients: IndexedLeaves, loss: jax.Array
        ) -> IndexedLeaves:
            new = update(
                _fill_tree(self._gradients, gradients), *_fill_tree(trees, state), loss, self._key
            )
            return dict(zip(jax.tree.leaves(trees), jax.tree.leaves(new), strict=True))

        state = {n: self.old_leaves[n] for n in jax.tree.leaves(trees)}
        layer_update = LayerUpdate(update_leaves, state, self._trained, stack)
        return layer_update if layer_update.written else None

    def _exchange_gradients(
        self, gradients: IndexedLeaves, state: IndexedLeaves, wire: Wire
    ) -> tuple[IndexedLeaves, IndexedLeaves]:
        """Returns the mean gradients, and the new values of their residuals in ``state``."""
        positions = [
            self._residual_positions[n] for n in gradients if n in self._residual_positions
        ]
        if self._exchange is None or not gradients:
            # A single worker compresses nothing, but a checkpoint may have left it a residual.
            leftover = {
                n: state[position] for n, position in zip(gradients, positions, strict=False)
            }
            means = {n: (g + leftover.get(n, 0)).astype(g.dtype) for n, g in gradients.items()}
            return means, {n: jnp.zeros_like(state[n]) for n in positions}
        # The leaves are keyed by their positions, which the wire translates to the model's paths.
        paths = tuple((str(n), path) for path, n in leaves_with_paths(self._gradients))
        wire = dataclasses.replace(wire, model_paths=paths)
        residuals = OrderedDict(zip(gradients, (state[n] for n in positions), strict=False))
        before = MeanGradientsState(residuals or ())
        means, after = self._exchange.update(OrderedDict(gradients), before, None, wire=wire)
        return dict(means), dict(zip(positions, jax.tree.leaves(after.residual), strict=True))


def _fill_tree(positions: PyTree, leaves: IndexedLeaves) -> PyTree:
    """Replaces each position in a pytree by the leaf at that position."""
    return jax.tree.map(leaves.__getitem__, positions)
