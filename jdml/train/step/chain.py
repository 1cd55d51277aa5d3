"""Runs the Optax chain on a worker, and finds out which of its results differ between workers."""

import contextlib
import dataclasses
import functools
import weakref
from collections.abc import Hashable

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
from jdml.sharding.divisibility import count_shards, entry_to_axes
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
    """The transformations of a step: ``in_backward``, if there is one, and ``after`` it ``tx``."""

    in_backward: optax.GradientTransformation | None
    after_backward: optax.GradientTransformationExtraArgs
    region: WorkerRegion
    wire_specs: WireSpecs
    one_message: OneMessage | None

    @property
    def tx(self) -> optax.GradientTransformationExtraArgs:
        """The whole chain."""
        return (
            self.after_backward
            if self.in_backward is None
            else optax.chain(self.in_backward, self.after_backward)
        )

    def init_state(self, params: PyTree) -> PyTree:
        """The chain's initial state, on one worker (inside the worker region)."""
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
        """Runs the chain and applies its updates, on one worker (inside the worker region).

        ``skip_ignored`` leaves unused gradients out of the exchange. The layout of the state is
        found without it, so that checkpoints do not depend on what is ignored. ``share``,
        ``averaged`` and ``cargo`` are those of ``Wire``.
        """
        mesh, workers = self.region
        others = tuple(a for a in mesh.axis_names if workers and a not in entry_to_axes(workers))
        trained = filter_trainable(params)
        value = {} if loss is None else {"value": loss}

        def chain(wire: Wire) -> tuple[PyTree, PyTree]:
            return (tx or self.tx).update(gradients, opt_state, trained, wire=wire, **value)

        wire_with = functools.partial(
            Wire,
            key,
            others,
            self.wire_specs,
            share=share,
            averaged=averaged,
            has_workers=bool(workers),
            cargo=cargo,
            one_message=self.one_message,
        )
        ignored: frozenset[str] = frozenset()
        if skip_ignored and has_masks(opt_state):
            ignored = find_ignored(lambda x: chain(wire_with(probes=x)), dict(self.wire_specs))
        wire = wire_with(ignored=ignored)
        # With workers, find_storage has traced and checked this call already.
        with contextlib.nullcontext() if workers else explain_chain_errors(workers, params):
            updates, new_state = chain(wire)
        new = wire.new_params.apply(trained, updates)
        updated = strip_weak_type((merge_trainable(new, params), new_state))
        if not workers:
            check_stable((params, opt_state), updated)
        return updated

    def find_per_worker_leaves(
        self, shapes: PyTree, along: str | None = None
    ) -> tuple[PyTree, PyTree, PyTree]:
        """The result of :func:`jdml.train.state.find_per_worker_leaves` for parameters of these shapes."""

        def update(gradients: PyTree, params: PyTree, opt_state: PyTree) -> tuple[PyTree, PyTree]:
            return self.update(gradients, params, opt_state, jnp.zeros(()), jax.random.key(0))

        gradients = filter_trainable(unwrap_lookahead(shapes))
        return find_per_worker_leaves(
            self.region, self.init_state, update, gradients, shapes, along
        )

    def find_methods(self, shapes: PyTree) -> tuple[PlacedMethod, ...]:
        """The described methods of the chain, for parameters of these shapes."""
        found: list[PlacedMethod] = []
        if self.region.axis:
            once = jax.tree.map(lambda _: False, (shapes,))
            self.region.trace(
                lambda params: found.extend(find_methods(self.tx.init, filter_trainable(params))),
                (shapes,),
                once,
            )
        return tuple(found)

    def check_order(self, caller: str, shapes: PyTree) -> None:
        """Warns if a described method stands in the wrong place."""
        num_workers = count_shards(self.region.axis, self.region.mesh)

        def on_worker(gradients: PyTree, params: PyTree) -> None:
            opt_state, loss, key = self.init_state(params), jnp.zeros(()), jax.random.key(0)

            def chain(gradients: PyTree, params: PyTree) -> PyTree:
                return self.update(gradients, params, opt_state, loss, key)[0]

            warn_of_wrong_order(caller, chain, gradients, params, num_workers)

        # The stand-ins for the methods take no mean, so no array may differ between workers.
        arguments = filter_trainable(unwrap_lookahead(shapes)), shapes
        self.region.trace(on_worker, arguments, jax.tree.map(lambda _: False, arguments))

    def find_lockstep(self, shapes: PyTree, params_flags: PyTree) -> LockstepWorkers:
        """Which workers take the same steps, and are therefore weighed by their counts."""
        sizes = {axis: self.region.mesh.shape[axis] for axis in entry_to_axes(self.region.axis)}
        axes = [axis for axis, size in sizes.items() if size > 1]

        def differ(axis: str) -> list[bool]:
            flags = params_flags
            if self.in_backward is not None:  # the mean over all workers comes first
                flags = jax.tree.map(lambda _: False, flags)
            elif len(axes) > 1 and any(jax.tree.leaves(flags)):
                flags = self.find_per_worker_leaves(shapes, axis)[1]
            return jax.tree.leaves(
                filter_like_trainable(unwrap_lookahead(flags), unwrap_lookahead(shapes))
            )

        equal = {axis: flags for axis in axes if not all(flags := differ(axis))}
        leaves = tuple(not any(flags) for flags in zip(*equal.values(), strict=True))
        return LockstepWorkers(tuple(equal), leaves, sizes)


@dataclasses.dataclass(frozen=True, eq=False)
class TracedChain:
    """A chain, and what its traces say about parameters of certain shapes.

    Attributes:
      tx: The user's own object, which is kept so that no other gets its ``id``.
      shapes: The trained parameters on one worker.
      opt_state: The shapes of the chain's state on one worker.
      params_flags, opt_flags: True for each leaf that differs between workers.
      methods: The described methods in the chain.
    """

    chain: WorkerChain
    tx: optax.GradientTransformation
    shapes: PyTree
    opt_state: PyTree
    params_flags: PyTree
    opt_flags: PyTree
    lockstep: LockstepWorkers
    methods: tuple[PlacedMethod, ...]

    def is_valid_for(self, shapes: PyTree, wire_specs: WireSpecs) -> bool:
        """Whether the traces hold for these parameters too."""
        same_shapes = jax.tree.flatten(self.shapes) == jax.tree.flatten(shapes)
        return same_shapes and self.chain.wire_specs == wire_specs


_TRACE_CACHE: weakref.WeakValueDictionary[Hashable, TracedChain] = weakref.WeakValueDictionary()


def trace_chain(config: StepConfig, shapes: PyTree, wire_specs: WireSpecs) -> TracedChain:
    """Traces the chain, several times, for trained parameters of these shapes.

    That takes a second for a few hundred leaves. Steps that exist at the same time and differ only
    in their loss, like the candidates of a ``Trainer``, therefore share the result.
    """
    chain = id(config.tx), id(config.in_backward), config.allows_one_message
    key = *chain, config.region, jnp.result_type(float)
    traced = _TRACE_CACHE.get(key)
    if traced is None or not traced.is_valid_for(shapes, wire_specs):
        traced = _TRACE_CACHE[key] = _trace_chain(config, shapes, wire_specs)
    return traced


def _trace_chain(config: StepConfig, shapes: PyTree, wire_specs: WireSpecs) -> TracedChain:
    tx = optax.with_extra_args_support(config.tx)
    one_message = OneMessage() if config.allows_one_message else None
    chain = WorkerChain(config.in_backward, tx, config.region, wire_specs, one_message)
    opt_state, params_flags, opt_flags = chain.find_per_worker_leaves(shapes)
    if may_look_ahead(opt_state, filter_trainable(shapes)):
        chain = dataclasses.replace(chain, after_backward=with_look_ahead(tx))
        opt_state, params_flags, opt_flags = chain.find_per_worker_leaves(shapes)
    lockstep = chain.find_lockstep(shapes, params_flags)
    methods = chain.find_methods(shapes)
    if methods:
        chain.check_order(config.caller, shapes)
    return TracedChain(
        chain, config.tx, shapes, opt_state, params_flags, opt_flags, lockstep, methods
    )


def get_chain_metrics(opt_state: PyTree) -> Metrics:
    """Metrics of the transformations' last step: the dicts in their states' fields ``metrics``."""
    found: Metrics = {}
    for _, metrics in optax.tree.get_all_with_path(opt_state, "metrics"):
        if isinstance(metrics, dict):  # anything else is state that happens to have this name
            found |= metrics
    return found
