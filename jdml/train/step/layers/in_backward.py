"""Exchanges each layer's gradient during the backward pass, and applies it there if possible.

The backward pass scans the layers from the last to the first (``backward_scan.py``). While it
computes the gradient of layer l, the gradient of layer l + 1 is compressed, exchanged and
decompressed; neither depends on the other. If the optimizer works element by element
(``layer_update.py``), it then updates layer l + 1, so that the gradients of all layers are never
stored. The gradients of the first layer, the embedding, the norm and the head are exchanged after
the pass. The state has the same form as with an exchange after the pass, so checkpoints work with
both.
"""

import functools
import sys
from collections import Counter
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax.extend.core import get_opaque_trace_state
from jax.sharding import Mesh

from jdml._typing import PyTree
from jdml.aggregate.mean_gradients import MeanGradientsState
from jdml.communicate import Wire
from jdml.runtime.warn import warn_once_per_job
from jdml.sharding.auto.step import UPDATE_SCOPE
from jdml.sharding.divisibility import entry_to_axes
from jdml.sharding.layer_scan import LayerFn, override_scan, plain_scan
from jdml.sharding.platforms import platform
from jdml.train.state import TrainState
from jdml.train.step.config import StepConfig
from jdml.train.step.frozen import filter_like_trainable, filter_trainable, unwrap_lookahead
from jdml.train.step.layers.backward_scan import (
    GradientConsumer,
    IndexedLeaves,
    consuming_scan,
    get_layer,
)
from jdml.train.step.layers.layer_update import LayerUpdate
from jdml.train.step.loss.gradients import GradientResult, Metrics, SharedInputs
from jdml.train.step.loss.worker_weighting import average_worker_metrics
from jdml.train.step.loss.workers import run_on_workers
from jdml.train.step.offload import fetch_from_host
from jdml.train.step.program import StepProgram, make_step_keys

StackLeaves = tuple[int, ...]
"""Positions of the parameters of stacked layers among the leaves of the state."""

_WHOLE_LAYER = sys.maxsize


class BackwardResult(NamedTuple):
    """The result of a backward pass with exchanges.

    Attributes:
      means: Mean gradients; zeros for layers that are already updated.
      updated: New leaves of ``(params, optimiser's state)`` for these layers, by position.
      state: The new state of the exchange.
    """

    means: PyTree
    updated: PyTree
    state: PyTree


class InBackwardProgram(StepProgram):
    """A step whose workers return the mean gradients, and may already have updated the layers.

    The chain's state is a pair: that of the exchange, and that of the rest (``after``).
    """

    def __init__(self, config: StepConfig) -> None:
        super().__init__(config)
        if not isinstance(config.in_backward, optax.GradientTransformation):
            raise ValueError(
                f"make_step: in_backward={config.in_backward!r}; expected the result of "
                "mean_gradients, and the rest of the chain as tx."
            )
        others = {
            "accumulate": config.accumulate > 1,
            "zero": config.zero > 0,
            "frozen": config.frozen is not None,
            "a pipeline": config.is_pipeline,
        }
        if used := [name for name, is_used in others.items() if is_used]:
            raise ValueError(
                f"make_step: in_backward does not work with {used[0]}, because the backward pass "
                f"exchanges the gradients of each layer once. Leave {used[0]} out, or put the "
                "exchange into tx."
            )
        workers = entry_to_axes(config.workers)
        longer = [axis for axis, n in config.mesh.shape.items() if n > 1 and axis not in workers]
        if longer or config.mapping == "vmap":
            what = f"mesh axes {longer} in addition to the workers'" if longer else "mapping='vmap'"
            raise ValueError(
                f"make_step: in_backward does not work with {what}, because it needs a region that "
                "is manual over the whole mesh. Put the exchange into tx."
            )

    def step(
        self, state: TrainState, batch: PyTree, *extra_args: Any
    ) -> tuple[TrainState, Metrics]:
        config, layout = self.config, self.layout
        if not can_update_slices_in_place(config.mesh):
            return super().step(state, batch)  # its chain begins with the exchange
        params_flags, (exchange_flags, opt_flags) = (
            layout.flags.params,
            layout.flags.opt_state,
        )
        keys, update_key = make_step_keys(state, self.config.num_workers)
        update = functools.partial(self.chain.update, tx=self.chain.after_backward)
        early = self._may_update_in_backward(state, update)
        several = config.num_workers > 1
        exchange = config.in_backward if several else None
        weigh_over = config.workers if several else None

        def of_worker(given: PyTree, *args: Any) -> GradientResult:
            key = args[
                -1
            ].key  # of the step, as ``SharedInputs`` brings it into the workers' region
            backward = _BackwardPass(
                given, config.loss_fn, exchange, update if early else None, key
            )
            cotangents, *others = self.loss.make_gradient_fn(backward.loss, weigh_over)(
                backward.old_leaves, *args
            )
            return backward.finish(cotangents), *others

        flags = (
            (params_flags, opt_flags if early else (), exchange_flags),
            layout.flags.model_state,
        )
        own = (BackwardResult(means=False, updated=False, state=exchange_flags), True, True, True)
        residual = fetch_from_host(state.opt_state[0], layout.opt_shardings[0])
        given = (state.params, state.opt_state[1] if early else (), residual)
        first, shared = state._replace(params=given), SharedInputs(None, key=update_key)
        exchanged, losses, metrics, model_state = run_on_workers(
            config,
            of_worker,
            self._make_worker_arguments(config, first, batch, keys, shared),
            flags,
            own,
        )
        loss, metrics, _ = average_worker_metrics(losses, metrics)
        means = jax.tree.map(self.constrain, exchanged.means, self._gradient_specs(state))
        old = state._replace(opt_state=fetch_from_host(state.opt_state, layout.opt_shardings))
        with jax.named_scope(UPDATE_SCOPE):
            params, opt_state = config.region.run(
                update,
                (means, old.params, old.opt_state[1], loss, update_key),
                (jax.tree.map(lambda _: False, means), params_flags, opt_flags, False, False),
                (params_flags, opt_flags),
                updated=(1, 2),
            )
        # The layers that the backward pass has updated keep its results.
        leaves, treedef = jax.tree.flatten((params, opt_state))
        leaves = [exchanged.updated.get(n, x) for n, x in enumerate(leaves)]
        params, opt_state = jax.tree.unflatten(treedef, leaves)
        opt_state = exchanged.state, opt_state
        new = old._replace(params=params, opt_state=opt_state, model_state=model_state)
        return self._finish_step(old, new, means, loss, metrics)

    def _may_update_in_backward(self, state: TrainState, update: Callable[..., Any]) -> bool:
        """Whether all workers apply every step alike, on the devices, without communicating."""
        differ = any(jax.tree.leaves((self.layout.flags.params, self.layout.flags.opt_state[1])))
        if differ or self.config.skip_not_finite or self.config.optimizer_memory != "device":
            return False
        gradients = filter_trainable(unwrap_lookahead(state.params))
        try:
            jax.eval_shape(update, gradients, state.params, state.opt_state[1], 0.0, state.key)
        except (NameError, ValueError):  # it works in the worker region, so it needs the axis
            return False
        return True


def can_update_slices_in_place(mesh: Mesh) -> bool:
    """False for JAX 0.10 on CPUs, which would copy the arrays of all layers for each layer."""
    return jax.__version_info__ >= (0, 11) or platform(mesh) != "cpu"


class _BackwardPass:
    """One trace of the loss and its backward pass. Leaves are named by their position in the state.

    The loss is differentiated with respect to all leaves, because the scans return new parameters,
    moments and residuals as cotangents.

    Args:
      state: ``(params, optimizer's state, exchange's state)`` of one worker.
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
        # Trees of positions.
        self._params, self._opt_state, self._exchange_state = jax.tree.unflatten(
            treedef, self.old_leaves
        )
        self._gradients = filter_like_trainable(
            unwrap_lookahead(self._params), unwrap_lookahead(state[0])
        )
        self._trained = jax.tree.leaves(self._gradients)
        residuals = jax.tree.leaves(self._exchange_state)
        self._residual_positions = dict(zip(self._trained, residuals, strict=bool(residuals)))
        # The stacks that the backward pass has reached, and the leaves that it has updated.
        self._reached: dict[StackLeaves, tuple[int, ...]] = {}

    def loss(self, leaves: IndexedLeaves, *args: Any) -> Any:
        """The loss, whose scans over layers exchange gradients."""
        stacks = self._find_stacks(args)

        def scan(stack: StackLeaves, *scan_args: Any) -> PyTree:
            if stack not in stacks:
                return plain_scan(*scan_args)
            written, consumer = self._make_consumer(stack, jax.tree.structure(scan_args[2]))
            return consuming_scan(consumer, {n: leaves[n] for n in written}, *scan_args)

        return self._call_loss(scan, leaves, args)

    def finish(self, cotangents: IndexedLeaves) -> BackwardResult:
        """Exchanges the gradients that no scan has exchanged."""
        done = {n for stack in self._reached for n in stack}
        rest = {n: cotangents[n] for n in self._trained if n not in done}
        means, residuals = self._exchange_gradients(rest, self.old_leaves, Wire(self._key))
        updated = {n: cotangents[n] for written in self._reached.values() for n in written}
        for stack, written in self._reached.items():
            means |= {
                n: jnp.zeros_like(self.old_leaves[n]) if written else cotangents[n] for n in stack
            }
        state = _fill_tree(self._exchange_state, cotangents | residuals)
        return BackwardResult(_fill_tree(self._gradients, means), updated, state)

    def _call_loss(
        self, scan: Callable[..., PyTree], leaves: IndexedLeaves, args: tuple[Any, ...]
    ) -> Any:
        """Calls the loss, with ``scan(stack, ...)`` for its scans over trained parameters."""
        positions, trace = {id(leaves[n]): n for n in self._trained}, get_opaque_trace_state()

        def choose(layer: LayerFn, carry: PyTree, params: PyTree, *more: Any) -> PyTree:
            stack = tuple(positions.get(id(x)) for x in jax.tree.leaves(params))
            # Inside a loop or a vmap a scan runs several times, with a part of the gradient each.
            if not stack or None in stack or get_opaque_trace_state() != trace:
                return plain_scan(layer, carry, params, *more)
            return scan(stack, layer, carry, params, *more)

        with override_scan(choose):
            return self._loss_fn(unwrap_lookahead(_fill_tree(self._params, leaves)), *args)

    def _find_stacks(self, args: tuple[Any, ...]) -> set[StackLeaves]:
        """The stacks whose whole gradient comes from one scan."""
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
        used = {id(var) for equation in jaxpr.eqns for var in equation.invars}
        uses = Counter(n for stack in scanned for n in stack)
        uses.update(n for n in self.old_leaves if id(jaxpr.invars[n]) in used)
        stacks = {stack for stack in scanned if all(uses[n] == 1 for n in stack)}
        if len(stacks) < len(scanned):
            warn_once_per_job(
                "make_step(in_backward=...): the loss uses the parameters of scanned layers more "
                "than once, so their gradients are exchanged after the backward pass. Call the "
                "model once, and use weight decay instead of a penalty."
            )
        return stacks

    def _make_consumer(
        self, stack: StackLeaves, treedef: Any
    ) -> tuple[list[int], GradientConsumer]:
        """The positions that the backward pass of a stack writes, and how it computes them."""
        optimizer = self._make_layer_update(stack)
        updated = () if optimizer is None else optimizer.written
        residuals = [self._residual_positions[n] for n in stack if n in self._residual_positions]
        key = jax.random.fold_in(self._key, stack[0])

        def begin() -> IndexedLeaves:
            self._reached[stack] = updated
            means = {} if updated else {n: jnp.zeros_like(self.old_leaves[n]) for n in stack}
            return means | {n: self.old_leaves[n] for n in (*updated, *residuals)}

        def rows(arrays: IndexedLeaves, gradients: PyTree, number: jax.Array) -> IndexedLeaves:
            # On TPU only one all-to-all can be in progress, so a layer's gradients share one.
            wire = Wire(jax.random.fold_in(key, number), bucket_elements=_WHOLE_LAYER)
            own = dict(zip(stack, jax.tree.leaves(gradients), strict=True))
            means, left = self._exchange_gradients(own, get_layer(arrays, number), wire)
            return left | (
                means if optimizer is None else optimizer.update_layer(arrays, means, number)
            )

        def params(arrays: IndexedLeaves) -> PyTree:
            return treedef.unflatten(
                arrays[n] if n in updated else self.old_leaves[n] for n in stack
            )

        return [*(updated or stack), *residuals], GradientConsumer(begin, rows, params)

    def _make_layer_update(self, stack: StackLeaves) -> LayerUpdate | None:
        if (update := self._update) is None:
            return None
        trees = (self._params, self._opt_state)

        def of_leaves(
            state: IndexedLeaves, gradients: IndexedLeaves, loss: jax.Array
        ) -> IndexedLeaves:
            new = update(
                _fill_tree(self._gradients, gradients), *_fill_tree(trees, state), loss, self._key
            )
            return dict(enumerate(jax.tree.leaves(new)))

        state = {n: self.old_leaves[n] for n in jax.tree.leaves(trees)}
        found = LayerUpdate(of_leaves, state, self._trained, stack)
        return found if found.written else None

    def _exchange_gradients(
        self, gradients: IndexedLeaves, state: IndexedLeaves, wire: Wire
    ) -> tuple[IndexedLeaves, IndexedLeaves]:
        """The means of gradients, and the new values of their residuals in ``state``."""
        places = [self._residual_positions[n] for n in gradients if n in self._residual_positions]
        if self._exchange is None or not gradients:
            # A single worker compresses nothing, but a checkpoint may have left it a residual.
            owed = {n: state[place] for n, place in zip(gradients, places, strict=False)}
            means = {n: (g + owed.get(n, 0)).astype(g.dtype) for n, g in gradients.items()}
            return means, {n: jnp.zeros_like(state[n]) for n in places}
        before = MeanGradientsState(tuple(state[n] for n in places))
        means, after = self._exchange.update(tuple(gradients.values()), before, None, wire=wire)
        residuals = dict(zip(places, after.residual, strict=True))
        return dict(zip(gradients, means, strict=True)), residuals


def _fill_tree(positions: PyTree, leaves: IndexedLeaves) -> PyTree:
    return jax.tree.map(leaves.__getitem__, positions)
