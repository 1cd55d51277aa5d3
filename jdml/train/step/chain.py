"""Runs the Optax chain on each worker, and finds which of its results differ between workers.

A *worker* is one data-parallel replica. The user's Optax chain runs in a ``shard_map`` over the
workers (the *worker region*), where distributed training *methods* such as ``mean_gradients`` or
local SGD issue their collectives. These methods receive a random key and the parameters' specs in
the extra argument ``wire``.

``layout.find_layout`` calls ``trace_chain`` to learn the structure of the optimizer state, and the
training step calls ``WorkerChain.update``. ``jdml.jit(codec=)`` calls ``WorkerChain.exchange``.
"""

import contextlib
import dataclasses
import functools
import itertools
import weakref
from collections.abc import Hashable
from typing import Any

import jax
import jax.numpy as jnp
import optax
from jax.sharding import PartitionSpec

from jdml._typing import PyTree
from jdml.aggregate.description import PlacedMethod, find_methods
from jdml.aggregate.look_ahead import may_look_ahead, with_look_ahead
from jdml.communicate import Wire
from jdml.communicate.exchange import find_ignored, has_masks
from jdml.communicate.piggybacked_metrics import PiggybackedMetrics
from jdml.communicate.wire import OneMessage
from jdml.sharding.auto.step import UPDATE_SCOPE
from jdml.sharding.divisibility import count_shards, entry_to_axes
from jdml.sharding.paths import leaves_with_paths
from jdml.train.state import WorkerRegion, check_stable, find_per_worker_leaves, strip_weak_type
from jdml.train.step.chain_order import warn_of_wrong_order
from jdml.train.step.config import StepConfig
from jdml.train.step.frozen import (
    filter_like_trainable,
    filter_trainable,
    merge_trainable,
    unwrap_lookahead,
)
from jdml.train.step.loss.gradients import Metrics
from jdml.train.step.loss.worker_weighting import LockstepWorkers
from jdml.train.step.validate import explain_chain_errors

WireSpecs = tuple[tuple[str, PartitionSpec], ...]
"""The path of each parameter, with the spec in which the workers exchange it."""


@dataclasses.dataclass(frozen=True)
class WorkerChain:
    """A step's Optax chain, with the context that it needs to run on a worker.

    Attributes:
      in_backward: The gradient exchange that runs during the backward pass, if any.
      after_backward: The rest of the chain, which is ``make_step``'s ``tx``.
      region: The ``shard_map`` over the workers.
      wire_specs: The specs in which the parameters or their gradients are exchanged.
      one_message: If not None, two workers may exchange compressed values in a single message.
    """

    in_backward: optax.GradientTransformation | None
    after_backward: optax.GradientTransformationExtraArgs
    region: WorkerRegion
    wire_specs: WireSpecs
    one_message: OneMessage | None

    @property
    def tx(self) -> optax.GradientTransformationExtraArgs:
        """The whole chain."""
        if self.in_backward is None:
            return self.after_backward
        return optax.chain(self.in_backward, self.after_backward)

    def init_state(self, params: PyTree) -> PyTree:
        """Returns the initial optimizer state of one worker; call it inside the worker region."""
        return strip_weak_type(self.tx.init(filter_trainable(params)))

    def update(
        self,
        gradients: PyTree,
        params: PyTree,
        opt_state: PyTree,
        loss: jax.Array | None,
        key: jax.Array,
        share: jax.Array | None = None,
        tx: optax.GradientTransformationExtraArgs | None = None,
        skip_ignored: bool = False,
        averaged: bool = False,
        cargo: PiggybackedMetrics | None = None,
    ) -> tuple[PyTree, PyTree]:
        """Runs the chain and applies its updates, on one worker inside the worker region.

        Args:
          gradients, params, opt_state: This worker's values.
          loss: Passed to the chain as ``value``, unless it is None.
          key: A random key that is equal on all workers.
          share, averaged, cargo: Passed on to ``Wire``.
          tx: A transformation to run instead of the full chain.
          skip_ignored: Whether to leave gradients that the chain ignores out of the exchange. The
            state's layout is traced without this, so that checkpoints do not depend on it.

        Returns:
          The new ``(params, opt_state)``.
        """
        workers = self.region.axis
        trained = filter_trainable(params)
        loss_kwargs = {} if loss is None else {"value": loss}

        def chain(wire: Wire) -> tuple[PyTree, PyTree]:
            return (tx or self.tx).update(gradients, opt_state, trained, wire=wire, **loss_kwargs)

        make_wire = functools.partial(
            self._make_wire, key, share=share, averaged=averaged, cargo=cargo
        )
        ignored: frozenset[str] = frozenset()
        # A chain with optax.masked may discard some gradients. An extra trace finds which ones.
        if skip_ignored and has_masks(opt_state):
            ignored = find_ignored(lambda x: chain(make_wire(probes=x)), dict(self.wire_specs))
        wire = make_wire(ignored=ignored)
        # With workers, find_per_worker_leaves has already traced and checked this call.
        with contextlib.nullcontext() if workers else explain_chain_errors(workers, params):
            updates, new_state = chain(wire)
        new_trained = wire.new_params.apply(trained, updates)
        updated = strip_weak_type((merge_trainable(new_trained, params), new_state))
        if not workers:
            check_stable((params, opt_state), updated)
        return updated

    def exchange(self, gradients: PyTree, key: jax.Array) -> PyTree:
        """Runs a chain that only averages and keeps no state; call it outside the worker region.

        The gradients have a leading worker dim, and their mean has none.
        """

        def on_worker(gradients: PyTree, key: jax.Array) -> PyTree:
            mean, _ = self.tx.update(gradients, self.tx.init(gradients), wire=self._make_wire(key))
            return mean

        per_worker = jax.tree.map(lambda _: True, gradients)
        shared = jax.tree.map(lambda _: False, gradients)
        with jax.named_scope(UPDATE_SCOPE):
            return self.region.run(on_worker, (gradients, key), (per_worker, False), shared)

    def _make_wire(self, key: jax.Array, **fields: Any) -> Wire:
        worker_axes = entry_to_axes(self.region.axis)
        other_axes = tuple(axis for axis in self.region.mesh.axis_names if axis not in worker_axes)
        return Wire(
            key,
            other_axes if worker_axes else (),
            self.wire_specs,
            has_workers=bool(worker_axes),
            one_message=self.one_message,
            **fields,
        )

    def find_per_worker_leaves(
        self, shapes: PyTree, along: str | None = None
    ) -> tuple[PyTree, PyTree, PyTree]:
        """Calls :func:`jdml.train.state.find_per_worker_leaves` for these parameter shapes."""

        def update(gradients: PyTree, params: PyTree, opt_state: PyTree) -> tuple[PyTree, PyTree]:
            return self.update(gradients, params, opt_state, jnp.zeros(()), jax.random.key(0))

        gradients = filter_trainable(unwrap_lookahead(shapes))
        return find_per_worker_leaves(
            self.region, self.init_state, update, gradients, shapes, along
        )

    def find_methods(self, shapes: PyTree) -> tuple[PlacedMethod, ...]:
        """Returns the methods in the chain that have a ``MethodDescription``."""
        methods: list[PlacedMethod] = []
        if self.region.axis:
            flags = jax.tree.map(lambda _: False, (shapes,))
            self.region.trace(
                lambda params: methods.extend(find_methods(self.tx.init, filter_trainable(params))),
                (shapes,),
                flags,
            )
        return tuple(methods)

    def check_order(self, caller: str, shapes: PyTree) -> frozenset[str]:
        """Warns if a method is at the wrong position in the chain.

        Returns:
          The paths of the parameters for which the chain overrides a method's result.
        """
        num_workers = count_shards(self.region.axis, self.region.mesh)
        is_overridden: list[bool] = []

        def on_worker(gradients: PyTree, params: PyTree) -> None:
            opt_state = self.init_state(params)
            loss = jnp.zeros(())
            key = jax.random.key(0)

            def chain(gradients: PyTree, params: PyTree) -> PyTree:
                return self.update(gradients, params, opt_state, loss, key)[0]

            is_overridden.extend(warn_of_wrong_order(caller, chain, gradients, params, num_workers))

        # The check replaces the methods by markers that do not average, so it must be traced with
        # inputs that are equal on all workers.
        arguments = filter_trainable(unwrap_lookahead(shapes)), shapes
        self.region.trace(on_worker, arguments, jax.tree.map(lambda _: False, arguments))
        paths = (path for path, _ in leaves_with_paths({"params": shapes}))
        return frozenset(itertools.compress(paths, is_overridden))

    def find_lockstep(self, shapes: PyTree, params_flags: PyTree) -> LockstepWorkers:
        """Finds the worker axes along which at least some parameters stay equal.

        Along these axes, gradients are weighted by each worker's example or token count.
        ``params_flags`` is True for each leaf that differs between workers.
        """
        sizes = {axis: self.region.mesh.shape[axis] for axis in entry_to_axes(self.region.axis)}
        axes = [axis for axis, size in sizes.items() if size > 1]

        def varies_along(axis: str) -> list[bool]:
            flags = params_flags
            if self.in_backward is not None:  # the mean over all workers comes first
                flags = jax.tree.map(lambda _: False, flags)
            elif len(axes) > 1 and any(jax.tree.leaves(flags)):
                flags = self.find_per_worker_leaves(shapes, axis)[1]
            return jax.tree.leaves(
                filter_like_trainable(unwrap_lookahead(flags), unwrap_lookahead(shapes))
            )

        # Keep each axis along which at least one trained leaf does not vary. A leaf stays equal if
        # it varies along none of those axes.
        flags_by_axis = {}
        for axis in axes:
            flags = varies_along(axis)
            if not all(flags):
                flags_by_axis[axis] = flags
        stays_equal = tuple(not any(flags) for flags in zip(*flags_by_axis.values(), strict=True))
        return LockstepWorkers(tuple(flags_by_axis), stays_equal, sizes)


@dataclasses.dataclass(frozen=True, eq=False)
class TracedChain:
    """A chain, and the results of tracing it for given parameter shapes.

    Attributes:
      tx: The user's transformation. Holding it keeps its ``id``, which is a cache key, unique.
      shapes: The trained parameters on one worker.
      opt_state: The shapes of the chain's state on one worker.
      params_flags, opt_flags: True for each leaf that differs between workers.
      lockstep: The worker axes along which parameters stay equal.
      methods: The methods in the chain that have a ``MethodDescription``.
      overridden: The paths of the parameters for which the chain overrides a method's result.
    """

    chain: WorkerChain
    tx: optax.GradientTransformation
    shapes: PyTree
    opt_state: PyTree
    params_flags: PyTree
    opt_flags: PyTree
    lockstep: LockstepWorkers
    methods: tuple[PlacedMethod, ...]
    overridden: frozenset[str]

    def is_valid_for(self, shapes: PyTree, wire_specs: WireSpecs) -> bool:
        """Checks whether the chain was traced for these shapes and specs."""
        same_shapes = jax.tree.flatten(self.shapes) == jax.tree.flatten(shapes)
        return same_shapes and self.chain.wire_specs == wire_specs


_TRACE_CACHE: weakref.WeakValueDictionary[Hashable, TracedChain] = weakref.WeakValueDictionary()


def trace_chain(config: StepConfig, shapes: PyTree, wire_specs: WireSpecs) -> TracedChain:
    """Traces the chain, several times, for trained parameters of these shapes.

    That takes a second for a few hundred leaves. Steps that exist at the same time and differ only
    in their loss, like the candidates of a ``Trainer``, therefore share the result.
    """
    chain_id = id(config.tx), id(config.in_backward), config.allows_one_message
    key = *chain_id, config.region, jnp.result_type(float)
    traced = _TRACE_CACHE.get(key)
    if traced is None or not traced.is_valid_for(shapes, wire_specs):
        traced = _TRACE_CACHE[key] = _trace_chain(config, shapes, wire_specs)
    return traced


def _trace_chain(config: StepConfig, shapes: PyTree, wire_specs: WireSpecs) -> TracedChain:
    tx = optax.with_extra_args_support(config.tx)
    one_message = OneMessage() if config.allows_one_message else None
    chain = WorkerChain(config.in_backward, tx, config.region, wire_specs, one_message)
    opt_state, params_flags, opt_flags = chain.find_per_worker_leaves(shapes)
    # elastic_average may have to take over the Nesterov momentum of the optimizer before it. That
    # can change the state, so the chain is traced again.
    if may_look_ahead(opt_state, filter_trainable(shapes)):
        chain = dataclasses.replace(chain, after_backward=with_look_ahead(tx))
        opt_state, params_flags, opt_flags = chain.find_per_worker_leaves(shapes)
    lockstep = chain.find_lockstep(shapes, params_flags)
    methods = chain.find_methods(shapes)
    overridden = chain.check_order(config.caller, shapes) if methods else frozenset()
    return TracedChain(
        chain, config.tx, shapes, opt_state, params_flags, opt_flags, lockstep, methods, overridden
    )


def get_chain_metrics(opt_state: PyTree) -> Metrics:
    """Collects the dicts in all ``metrics`` fields of an optimizer state into one dict."""
    merged: Metrics = {}
    for _, metrics in optax.tree.get_all_with_path(opt_state, "metrics"):
        if isinstance(metrics, dict):  # anything else is state that happens to have this name
            merged |= metrics
    return merged
