"""Computes the gradients on all workers in parallel, using ``vmap`` or ``shard_map``.

A step calls ``run_on_workers`` with the function that differentiates one worker's loss.
"""

import contextlib
import functools
import logging
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from jax.sharding import Mesh
from jax.sharding import PartitionSpec as P

from jdml._typing import PyTree
from jdml.compiler.gradient_passes.differentiation import LossWeights
from jdml.runtime.warn import log_once_per_job
from jdml.sharding import use_rules
from jdml.sharding.batches.counts import split_count
from jdml.sharding.platforms import platform
from jdml.sharding.trees.divisibility import entry_to_axes
from jdml.step.build.gradients.config import GradientConfig
from jdml.step.build.gradients.interface import Gradients
from jdml.step.build.workers.errors import explain_axis_errors

WorkerFn = Callable[[LossWeights, PyTree, jax.Array, Any], Gradients]
"""A function of one worker's weights, batch and key, and of a pytree that all workers share."""

_log = logging.getLogger("jdml.train")


def run_on_workers(
    config: GradientConfig,
    gradients: WorkerFn,
    arguments: tuple[PyTree, ...],
    flags: LossWeights,
    mapped: tuple[str, ...] = (),
) -> Gradients:
    """Runs ``gradients`` on every worker; the results have a leading worker dim.

    A single worker is not mapped at all, so its loss may use whatever ``jax.jit`` can compile.

    Args:
      config: The step's configuration.
      gradients: The function of one worker.
      arguments: Those of ``gradients`` for all workers. Batch and keys have a worker dim.
      flags: True for each leaf of the weights that has a leading worker dim.
      mapped: Further axes that ``gradients`` maps over, and that the loss's rules leave out.
    """
    with use_worker_rules(config, mapped), explain_axis_errors(config.workers):
        if config.num_workers > 1:
            return _map_over_workers(config, gradients, flags)(*arguments)
        arguments = _remove_worker_dim(config, arguments, flags)
        results = None
        # JAX raises NameError if the loss uses the unbound worker axis in a collective. The loss is
        # then traced again with that name bound.
        with contextlib.suppress(NameError):
            results = gradients(*arguments)
        results = results or _call_with_axis_names(
            entry_to_axes(config.workers), gradients, arguments
        )
    metrics, _ = split_count(results.metrics)  # a single worker needs no weighting
    return _add_worker_dim(results.replace(metrics=metrics))


def split_step_key(key: jax.Array, num_workers: int) -> tuple[jax.Array, jax.Array]:
    """Returns an array with a random key for each worker's loss, and a key for the Optax chain."""
    workers_key, update_key = jax.random.split(key)
    indices = jnp.arange(num_workers)
    return jax.vmap(lambda index: jax.random.fold_in(workers_key, index))(indices), update_key


def use_worker_rules(
    config: GradientConfig, mapped: tuple[str, ...] = ()
) -> contextlib.AbstractContextManager[None]:
    """Activates the logical axis rules for the loss, hiding the worker axes and ``mapped``."""
    if config.rules is None:
        return contextlib.nullcontext()
    return use_rules(config.mesh, config.rules, hide=(*entry_to_axes(config.workers), *mapped))


def _map_over_workers(
    config: GradientConfig, gradients: WorkerFn, flags: LossWeights
) -> Callable[..., Gradients]:
    """Returns ``gradients`` mapped over several workers.

    Both mappings leave the other mesh axes automatic and give the same numbers:

    - ``"vmap"`` with ``spmd_axis_name`` compiles for every mesh and topology tried, with the help
      of ``jdml.compiler.gradient_passes.xla_workarounds``. It adds a worker dim, of size 1 on each
      device.
    - ``"shard_map"``, manual over the worker axis, has no such dim. But XLA's partitioner aborts if
      the loss gathers from an embedding table sharded over its vocabulary while two more axes are
      automatic.

    The default is ``"vmap"``. If that cannot trace the loss and at most one other axis is larger
    than 1, ``"shard_map"`` is the fallback. On CPUs with one device per worker, the default is
    ``"shard_map"``, which is faster there, unless ``in_backward`` must see the scan over layers.
    """
    mesh, axis = config.region  # The workers' axis may be a tuple of mesh axes.

    def on_worker(*arguments: PyTree) -> Gradients:
        return _add_worker_dim(gradients(*_remove_worker_dim(config, arguments, flags)))

    in_axes = jax.tree.map(lambda flag: 0 if flag else None, flags)
    in_specs = jax.tree.map(lambda flag: P(axis) if flag else P(), flags)
    by_vmap = _vmap_over(entry_to_axes(axis), mesh, gradients, (in_axes, 0, 0, None))
    # check_vma is off: otherwise every loop in the user's loss would have to declare which values
    # vary over the workers. The loss has no communication over this axis, so this is safe.
    by_shard_map = jax.shard_map(
        on_worker,
        mesh=mesh,
        in_specs=(in_specs, P(axis), P(axis), P()),
        out_specs=P(axis),
        axis_names=set(entry_to_axes(axis)),
        check_vma=False,
    )
    if config.mapping is not None:
        return by_vmap if config.mapping == "vmap" else by_shard_map
    other_axes = [
        name for name, size in mesh.shape.items() if name not in entry_to_axes(axis) and size > 1
    ]
    if not other_axes and platform(mesh) == "cpu" and not config.in_backward:
        return by_shard_map
    return by_vmap if len(other_axes) > 1 else _with_fallback(by_vmap, by_shard_map)


def _remove_worker_dim(
    config: GradientConfig, arguments: tuple[PyTree, ...], flags: LossWeights
) -> tuple[PyTree, ...]:
    """Removes the worker dim, which must have size 1, from one worker's arguments."""
    weights, batch, keys, shared = arguments
    weights = LossWeights(*config.region.unstack(weights, flags))
    return weights, jax.tree.map(lambda x: x[0], batch), keys[0], shared


def _add_worker_dim(results: Gradients) -> Gradients:
    return jax.tree.map(lambda x: jax.lax.expand_dims(x, (0,)), results)


def _with_fallback(
    by_vmap: Callable[..., Any], by_shard_map: Callable[..., Any]
) -> Callable[..., Any]:
    """Returns a function that tries both mappings in turn; if both fail, it raises vmap's error."""

    def call(*args: PyTree) -> PyTree:
        try:
            return by_vmap(*args)
        except Exception as error:  # vmap raises many different error types for unsupported code
            with contextlib.suppress(Exception):
                results = by_shard_map(*args)
                _log_fallback(f"{type(error).__name__}: {error}".splitlines()[0])
                return results
            raise

    return call


@functools.cache  # A step is traced several times.
def _log_fallback(reason: str) -> None:
    log_once_per_job(
        _log,
        "The workers run the loss under shard_map, with the same results, because vmap cannot "
        "trace it (%s).",
        reason,
    )


def _call_with_axis_names(
    axes: tuple[str, ...], gradients: WorkerFn, arguments: tuple[PyTree, ...]
) -> Gradients:
    """Lets the loss use axes of size 1 in collectives, as ``BatchNorm(axis_name=...)`` does.

    A ``vmap`` binds their names. Other losses run without it, because it can add a dim to arrays.
    """
    named: Callable[[], PyTree] = functools.partial(gradients, *arguments)
    for name in axes:
        named = jax.vmap(named, axis_name=name, axis_size=1)
    return jax.tree.map(lambda x: x[(0,) * len(axes)], named())


def _vmap_over(
    axes: tuple[str, ...], mesh: Mesh, function: Callable[..., Any], in_axes: tuple[Any, ...]
) -> Callable[..., Any]:
    """Vmaps ``function`` over a leading dim, binding ``axes`` for use in collectives."""
    if len(axes) == 1:
        return jax.vmap(function, in_axes, axis_name=axes[0], spmd_axis_name=axes[0])
    sizes = tuple(mesh.shape[axis] for axis in axes)

    def split_dim(dim: int | None, tree: PyTree) -> PyTree:
        return tree if dim is None else jax.tree.map(lambda x: x.reshape(sizes + x.shape[1:]), tree)

    mapped = function
    for name in reversed(axes):
        mapped = jax.vmap(mapped, in_axes, axis_name=name, spmd_axis_name=name)

    def call(*args: PyTree) -> PyTree:
        results = mapped(*jax.tree.map(split_dim, in_axes, args, is_leaf=lambda x: x is None))
        return jax.tree.map(lambda x: x.reshape(-1, *x.shape[len(axes) :]), results)

    return call
