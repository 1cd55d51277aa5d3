"""Traces an Optax chain to find its state, and which arrays come to differ between workers.

With ``mean_gradients``, the workers are in lockstep. With local SGD their parameters differ, so the
step must store a copy per worker.

Along a worker axis on which the chain exchanges nothing, as with a plain optimizer, it gets an
exact mean of the gradients in front, so that the workers train one model.

``state_roles.declare_state`` calls ``trace_chain`` before any array exists. Throughout, ``shapes``
is the pytree of one worker's abstract parameters.
"""

import dataclasses
import functools
import itertools
import weakref
from collections.abc import Hashable

import jax
import jax.numpy as jnp
import optax

from jdml._typing import PyTree
from jdml.aggregate.description import MethodInit, PlacedMethod, locate_methods, recording_inits
from jdml.communicate.wire import OneMessage
from jdml.compiler.gradient_passes.frozen import (
    filter_like_trainable,
    filter_trainable,
    unwrap_lookahead,
)
from jdml.sharding.paths import leaves_with_paths
from jdml.sharding.trees.divisibility import count_shards, entry_to_axes
from jdml.step.build.gradients.worker_weighting import LockstepWorkers
from jdml.step.build.workers.chain import WireSpecs, WorkerChain
from jdml.step.build.workers.chain_order import check_order
from jdml.step.build.workers.region import find_per_worker_leaves
from jdml.tracing.origins import find_dependent_results
from jdml.train.step import schedule_free
from jdml.train.step.config import StepConfig
from jdml.train.step.plain_axes import find_plain_axes, with_mean_gradients


@dataclasses.dataclass(frozen=True, eq=False)
class TracedChain:
    """A chain, and the results of tracing it for given parameter shapes.

    Attributes:
      chain: The chain that the step runs.
      tx: The user's transformation. Holding it keeps its ``id``, which is a cache key, unique.
      shapes: The trained parameters on one worker.
      opt_state: The shapes of the chain's state on one worker.
      params_flags, opt_flags: True for each leaf that differs between workers.
      reads_loss: Whether a chain with workers uses the loss for its updates or its state.
      plain_axes: The worker axes over which the user's chain exchanges nothing, and over which
        ``chain`` therefore averages the gradients first.
      lockstep: The worker axes along which parameters stay equal.
      methods: The methods in the chain that have a ``MethodDescription``.
      inits: The calls of their ``init``, with types in place of arrays.
      overridden: The paths of the parameters that the chain changes after a method, such as by a
        projection. The method's own result, such as ADMM's consensus, lacks that change. Also
        those that it freezes after a schedule-free optimizer.
    """

    chain: WorkerChain
    tx: optax.GradientTransformation
    shapes: PyTree
    opt_state: PyTree
    params_flags: PyTree
    opt_flags: PyTree
    reads_loss: bool
    plain_axes: tuple[str, ...]
    lockstep: LockstepWorkers
    methods: tuple[PlacedMethod, ...]
    inits: tuple[MethodInit, ...]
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
    key = id(config.tx), config.separate_models, config.region, jnp.result_type(float)
    traced = _TRACE_CACHE.get(key)
    if traced is None or not traced.is_valid_for(shapes, wire_specs):
        traced = _TRACE_CACHE[key] = _trace_chain(config, shapes, wire_specs)
    return traced


def _trace_chain(config: StepConfig, shapes: PyTree, wire_specs: WireSpecs) -> TracedChain:
    tx = optax.with_extra_args_support(config.tx)
    chain = WorkerChain(tx, config.region, wire_specs, OneMessage())
    methods, inits = _list_methods(chain, shapes)
    plain_axes: tuple[str, ...] = ()
    has_method_on_only_axis = methods and len(config.worker_axes) == 1
    if not (config.separate_models or has_method_on_only_axis):
        plain_axes = find_plain_axes(chain, shapes, config.worker_axes)
    if plain_axes:
        tx = with_mean_gradients(tx, plain_axes)
        chain = dataclasses.replace(chain, tx=tx)
    opt_state, params_flags, opt_flags, reads_loss = _trace_state_and_flags(chain, shapes)
    lockstep = _find_lockstep(chain, shapes, params_flags)
    overridden = _check_order(chain, shapes, config) if methods else frozenset()
    overridden |= _find_frozen_after_schedule_free(
        chain, shapes, opt_state, params_flags, opt_flags
    )
    return TracedChain(
        chain,
        config.tx,
        shapes,
        opt_state,
        params_flags,
        opt_flags,
        reads_loss,
        plain_axes,
        lockstep,
        methods,
        inits,
        overridden,
    )


def _trace_state_and_flags(
    chain: WorkerChain, shapes: PyTree, along: str | None = None
) -> tuple[PyTree, PyTree, PyTree, bool]:
    """Returns ``opt_state``, both flags and ``reads_loss`` of :class:`TracedChain`.

    With ``along``, only differences along that mesh axis count.
    """
    reads_loss: list[bool] = []

    def update(gradients: PyTree, params: PyTree, opt_state: PyTree) -> PyTree:
        def of_loss(loss: jax.Array) -> tuple[PyTree, PyTree]:
            return chain.update(gradients, params, opt_state, loss, jax.random.key(0))

        jaxpr, types = jax.make_jaxpr(of_loss, return_shape=True)(jnp.zeros(()))
        reads_loss.extend(find_dependent_results(jaxpr, [True]))
        return types

    gradients = _get_gradient_shapes(shapes)
    found = find_per_worker_leaves(chain.region, chain.init_state, update, gradients, shapes, along)
    return *found, any(reads_loss)


def _find_lockstep(chain: WorkerChain, shapes: PyTree, params_flags: PyTree) -> LockstepWorkers:
    """Finds the worker axes along which at least one trained parameter stays equal.

    For example, a chain may average gradients along one axis, and run local SGD along another.
    Only the first is in lockstep, so only there does the step weight gradients by token counts.
    """
    region = chain.region
    axis_sizes = {axis: region.mesh.shape[axis] for axis in entry_to_axes(region.axis)}
    axes = [axis for axis, size in axis_sizes.items() if size > 1]

    def list_flags_along(axis: str) -> list[bool]:
        """Returns, for each trained parameter, whether it differs along this axis."""
        flags = params_flags
        if len(axes) > 1 and any(jax.tree.leaves(params_flags)):
            # `params_flags` does not say along which of the axes a parameter differs.
            _, flags, _, _ = _trace_state_and_flags(chain, shapes, along=axis)
        trained_flags = filter_like_trainable(unwrap_lookahead(flags), unwrap_lookahead(shapes))
        return jax.tree.leaves(trained_flags)

    flags_by_lockstep_axis = {}
    for axis in axes:
        flags = list_flags_along(axis)
        if not all(flags):
            flags_by_lockstep_axis[axis] = flags
    flags_by_param = zip(*flags_by_lockstep_axis.values(), strict=True)
    stays_equal = tuple(not any(flags) for flags in flags_by_param)
    return LockstepWorkers(tuple(flags_by_lockstep_axis), stays_equal, axis_sizes)


def _list_methods(
    chain: WorkerChain, shapes: PyTree
) -> tuple[tuple[PlacedMethod, ...], tuple[MethodInit, ...]]:
    """Returns the methods in the chain that have a ``MethodDescription``, and their inits."""
    if not chain.has_workers:
        return (), ()
    methods: list[PlacedMethod] = []
    inits: list[MethodInit] = []

    def on_worker(params: PyTree) -> None:
        with recording_inits() as calls:
            opt_state = chain.tx.init(filter_trainable(params))
        methods.extend(locate_methods(calls, {"opt_state": opt_state}))
        inits.extend(call.without_arrays() for call in calls)

    chain.region.trace(on_worker, (shapes,), False)
    return tuple(methods), tuple(inits)


def _check_order(chain: WorkerChain, shapes: PyTree, config: StepConfig) -> frozenset[str]:
    """Refuses a method at the wrong position, and returns ``TracedChain.overridden``."""
    # A private step sums the workers' gradients before the chain.
    is_summed = config.privacy is not None and not config.privacy.per_worker
    gradients_differ = count_shards(chain.region.axis, chain.region.mesh) > 1 and not is_summed
    is_overridden: list[bool] = []

    def on_worker(gradients: PyTree, params: PyTree) -> None:
        opt_state = chain.init_state(params)
        loss = jnp.zeros(())
        key = jax.random.key(0)
        update = functools.partial(chain.update, loss=loss, key=key)
        is_overridden.extend(
            check_order(config.caller, update, gradients, params, opt_state, gradients_differ)
        )

    # The check replaces the methods by markers that do not average, so it must be traced with
    # inputs that are equal on all workers.
    chain.region.trace(on_worker, (_get_gradient_shapes(shapes), shapes), False)
    paths = (path for path, _ in leaves_with_paths({"params": shapes}))
    return frozenset(itertools.compress(paths, is_overridden))


def _find_frozen_after_schedule_free(
    chain: WorkerChain, shapes: PyTree, opt_state: PyTree, params_flags: PyTree, opt_flags: PyTree
) -> frozenset[str]:
    """Returns the parameters that have a schedule-free ``z``, but whose updates read none."""
    paths = [path for path, _ in leaves_with_paths({"opt_state": opt_state})]
    param_by_z: dict[str, str] = {}
    for state in schedule_free.find_state_paths(set(paths)):
        param_by_z |= schedule_free.find_z_paths(paths, state)
    if not param_by_z:
        return frozenset()
    reads_z: list[bool] = []

    def on_worker(gradients: PyTree, params: PyTree, opt_state: PyTree) -> None:
        def update(opt_state: PyTree) -> PyTree:
            return chain.update(gradients, params, opt_state, jnp.zeros(()), jax.random.key(0))[0]

        is_z = [path in param_by_z for path in paths]
        reads_z.extend(find_dependent_results(jax.make_jaxpr(update)(opt_state), is_z))

    gradients = _get_gradient_shapes(shapes)
    chain.region.trace(on_worker, (gradients, shapes, opt_state), (True, params_flags, opt_flags))
    params = (path for path, _ in leaves_with_paths({"params": shapes}))
    unaffected = (path for path, reads in zip(params, reads_z, strict=True) if not reads)
    return frozenset(param_by_z.values()).intersection(unaffected)


def _get_gradient_shapes(shapes: PyTree) -> PyTree:
    """Leaves out frozen parameters, and the slow copy that ``optax.lookahead`` keeps."""
    return filter_trainable(unwrap_lookahead(shapes))
