"""Computes gradients on one worker, over micro-batches, and on all workers in parallel."""

import contextlib
import functools
from collections.abc import Callable
from typing import Any, Literal, NamedTuple

import jax
import jax.numpy as jnp
from jax.sharding import Mesh
from jax.sharding import PartitionSpec as P

from jdml._typing import PyTree
from jdml.sharding.counts import over, split_count, times, with_count
from jdml.sharding.fit import axes_of, num_parts
from jdml.sharding.platforms import platform
from jdml.train.state import WorkerRegion
from jdml.train.step.frozen import seen_by_loss, trainable, with_constants
from jdml.train.step.loss.fp8_scales import scales_of, with_scales
from jdml.train.step.validate import Axis, check_loss

Metrics = dict[str, jax.Array]
Gradients = tuple[PyTree, jax.Array, Metrics, PyTree]
"""``(gradients, loss, metrics, model_state)``; the metrics keep a count unless it is constant."""
Mapping = Literal["vmap", "shard_map"]


class Shared(NamedTuple):
    """Arguments that are equal on all workers and are not differentiated.

    ``scale`` multiplies the loss before differentiation, but not the returned loss; None means 1.
    ``frozen`` are parameters that are not trained. ``key`` is the random key of the step, for
    random numbers that must be equal on all workers. A private step reads ``num_parts``
    micro-batches; None means all.
    """

    scale: jax.Array | None
    frozen: tuple[jax.Array, ...] = ()
    key: jax.Array | None = None
    num_parts: jax.Array | None = None


def gradients_of(
    loss_fn: Callable[..., tuple[jax.Array, Any]],
    accumulate: int,
    join: Callable[[PyTree, tuple[jax.Array, ...]], PyTree],
    call: Callable[..., Gradients],
    has_model_state: bool = False,
    own_keys: bool = False,
    weigh_over: Axis | None = None,
) -> Callable[[PyTree, PyTree, PyTree, jax.Array, Shared], Gradients]:
    """Returns ``(params, model_state, batch, key, shared) -> Gradients`` for one worker.

    Args:
      loss_fn: The loss function given to ``make_step``.
      accumulate: Number of micro-batches. If it is greater than 1, the batch has a leading dim of
        this size.
      join: Function that merges trained and frozen parameters into those of ``loss_fn``.
      call: ``call(f, params, model_state, batch, key, shared)`` calls ``f``, which differentiates
        the loss on one micro-batch, with the kind of mesh axes that the loss needs.
      has_model_state: Whether ``loss_fn`` takes and returns model state. Each micro-batch then gets
        the state that the previous one returned.
      own_keys: Whether random keys in the model state (an NNX module's ``Rngs``) are combined with
        ``key``, so that dropout differs between workers.
      weigh_over: A manual axis. The gradients of a loss with a count are then multiplied by the
        worker's share already in the backward pass (``jdml.train.step.loss.shares``).
    """

    def objective(
        params: PyTree, model_state: PyTree, batch: PyTree, key: jax.Array, shared: Shared
    ) -> Any:
        params, scale = join(params, shared.frozen), shared.scale
        # New containers, because NNX lets only the trace that created a variable change it.
        model_state, batch = jax.tree.map(lambda x: x, (model_state, batch))
        results = loss_fn(params, *[model_state] * has_model_state, batch, key)
        if hasattr(results, "shape"):
            rest = "({}, model_state)" if has_model_state else "{}"
            raise ValueError(
                f"loss_fn returned only an array; add its metrics: return loss, {rest}"
            )
        loss, metrics = results
        if has_model_state:
            metrics, model_state = metrics
        metrics, count = split_count(metrics)
        metrics = check_loss(loss, metrics)
        # In float32, because the scale may exceed the range of the loss's dtype.
        scaled = loss if scale is None else loss.astype(jnp.float32) * scale
        # A count that is known while tracing is equal in all parts, whose plain mean is right.
        if isinstance(count, jax.core.Tracer):
            count = jax.lax.stop_gradient(jnp.asarray(count, jnp.float32))
            metrics = with_count(metrics, count)
            if weigh_over is not None:
                scaled = scaled * over(count, jax.lax.pmean(count, weigh_over))
        return scaled, (loss, metrics, model_state)

    def differentiate(params: PyTree, model_state: PyTree, *args: Any) -> Gradients:
        def of_trained(arrays: tuple[PyTree, PyTree]) -> Any:
            trained, scales = arrays
            return objective(
                with_constants(trained, params), with_scales(model_state, scales), *args
            )

        (_, (loss, metrics, new_state)), (gradients, scales) = jax.value_and_grad(
            of_trained, has_aux=True
        )((trainable(params), scales_of(model_state)))
        return gradients, loss, metrics, with_scales(new_state, scales)

    def whole(
        params: PyTree, model_state: PyTree, batch: PyTree, key: jax.Array, shared: Shared
    ) -> Gradients:
        if own_keys:
            model_state = mixed_with(key, model_state)
        results = call(differentiate, seen_by_loss(params), model_state, batch, key, shared)
        # ``call`` may evaluate a jaxpr, which returns its constants as Python numbers.
        return jax.tree.map(lambda x: x if isinstance(x, jax.Array) else jnp.asarray(x), results)

    def in_parts(
        params: PyTree, model_state: PyTree, batch: PyTree, key: jax.Array, shared: Shared
    ) -> Gradients:
        def terms_of(model_state: PyTree, part: PyTree, key: jax.Array) -> tuple[PyTree, PyTree]:
            """Gradients, loss and metrics of a micro-batch, times its count if any; the count."""
            gradients, loss, metrics, model_state = whole(params, model_state, part, key, shared)
            metrics, count = split_count(metrics)
            means = (gradients, loss, metrics)
            return (means if count is None else times(means, count), count), model_state

        def micro_step(carry: PyTree, x: PyTree) -> tuple[PyTree, None]:
            totals, model_state = carry
            part, number = x
            terms, model_state = terms_of(model_state, part, jax.random.fold_in(key, number))
            totals = jax.tree.map(lambda total, x: total + x.astype(total.dtype), totals, terms)
            return (totals, model_state), None

        first = jax.tree.map(lambda x: x[0], batch)
        shapes, _ = jax.eval_shape(terms_of, model_state, first, key)
        # The sums are in float32 at least.
        zeros = jax.tree.map(lambda s: jnp.zeros(s.shape, jnp.promote_types(s.dtype, "f4")), shapes)
        ((totals, count), model_state), _ = jax.lax.scan(
            micro_step, (zeros, model_state), (batch, jnp.arange(accumulate))
        )
        if count is None:
            gradients, loss, metrics = jax.tree.map(lambda x: x / accumulate, totals)
        else:
            gradients, loss, metrics = over(totals, count)
            metrics = with_count(metrics, count)
        trained = trainable(seen_by_loss(params))
        gradients = jax.tree.map(lambda g, x: g.astype(x.dtype), gradients, trained)
        return gradients, loss, metrics, model_state

    return whole if accumulate == 1 else in_parts


def over_workers(
    gradients: Callable[..., Gradients],
    region: WorkerRegion,
    mapping: Mapping | None,
    flags: tuple[PyTree, PyTree],
    own: PyTree = True,
) -> Callable[..., Gradients]:
    """Maps ``gradients`` over all workers: batch, keys and results get a leading worker dim.

    The ``Shared`` arguments have no such dim.

    A single worker is not mapped at all, so its loss may use whatever ``jax.jit`` can compile. For
    several, both mappings leave the other mesh axes automatic and give the same numbers:

    - ``"vmap"`` with ``spmd_axis_name`` compiles for every mesh and topology tried, with the help
      of ``jdml.sharding.guard``. The worker dim, of size 1 on each device, costs jax 0.10's CPU
      compiler about 12 % of a transformer's step in transposes (0.12: nothing).
    - ``"shard_map"``, manual over the worker axis, has no such dim. But XLA's partitioner aborts if
      the loss gathers from an embedding table sharded over its vocabulary while two more axes are
      automatic.

    The default is ``"vmap"``, and ``"shard_map"`` for a loss that only it can trace, unless two
    more axes are automatic. CPUs that are all workers always use ``"shard_map"``, for its speed.

    Args:
      gradients: The function that :func:`gradients_of` returns.
      region: The mesh and its worker axes.
      mapping: ``"vmap"``, ``"shard_map"``, or None for the default.
      flags: For parameters and model state, True for each leaf that has a leading worker dim.
      own: A prefix tree of ``Gradients``, False for results that are equal on all workers and are
        returned without a worker dim. Only for ``"shard_map"``.
    """
    mesh, axis = region

    def on_worker(
        params: PyTree, model_state: PyTree, batch: PyTree, key: jax.Array, shared: Shared
    ) -> Gradients:
        params, model_state = region.unstack((params, model_state), flags)
        batch = jax.tree.map(lambda x: x[0], batch)
        found = gradients(params, model_state, batch, key[0], shared)
        return jax.tree.map(
            lambda is_own, tree: jax.tree.map(lambda x: x[None] if is_own else x, tree), own, found
        )

    if num_parts(axis, mesh) == 1:
        return _with_names(axes_of(axis), on_worker)
    in_axes = jax.tree.map(lambda flag: 0 if flag else None, flags)
    in_specs = jax.tree.map(lambda flag: P(axis) if flag else P(), flags)
    by_vmap = _vmap_over(axes_of(axis), mesh, gradients, (*in_axes, 0, 0, None))
    # check_vma is off: otherwise every loop in the user's loss would have to declare which values
    # vary over the workers. The loss has no communication over this axis, so this is safe.
    by_shard_map = jax.shard_map(
        on_worker,
        mesh=mesh,
        in_specs=(*in_specs, P(axis), P(axis), P()),
        out_specs=jax.tree.map(lambda is_own: P(axis) if is_own else P(), own),
        axis_names=set(axes_of(axis)),
        check_vma=False,
    )
    if mapping is not None:
        return by_vmap if mapping == "vmap" else by_shard_map
    others = [name for name, size in mesh.shape.items() if name not in axes_of(axis) and size > 1]
    if not others and platform(mesh) == "cpu":
        return by_shard_map
    return by_vmap if len(others) > 1 else _first_that_traces(by_vmap, by_shard_map)


def _first_that_traces(first: Callable[..., Any], second: Callable[..., Any]) -> Callable[..., Any]:
    """Calls ``second`` only if ``first`` fails. If both do, the error is that of ``first``."""

    def call(*args: PyTree) -> PyTree:
        try:
            return first(*args)
        except Exception:  # what vmap cannot map raises errors of many classes
            with contextlib.suppress(Exception):
                return second(*args)
            raise

    return call


def _with_names(axes: tuple[str, ...], function: Callable[..., Any]) -> Callable[..., Any]:
    """Lets ``function`` use axes of size 1 in collectives, as ``BatchNorm(axis_name=...)`` does.

    A ``vmap`` binds their names, but only if they are used, because it can add a dim to arrays.
    """

    def call(*args: PyTree) -> PyTree:
        with contextlib.suppress(NameError):
            return function(*args)
        named: Callable[[], PyTree] = functools.partial(function, *args)
        for name in axes:
            named = jax.vmap(named, axis_name=name, axis_size=1)
        return jax.tree.map(lambda x: x[(0,) * len(axes)], named())

    return call


def _vmap_over(
    axes: tuple[str, ...], mesh: Mesh, function: Callable[..., Any], in_axes: tuple[Any, ...]
) -> Callable[..., Any]:
    """``function`` mapped over a leading dim; it may use the axes' names in collectives."""
    if len(axes) == 1:
        return jax.vmap(function, in_axes, axis_name=axes[0], spmd_axis_name=axes[0])
    sizes = tuple(mesh.shape[axis] for axis in axes)

    def divided(dim: int | None, tree: PyTree) -> PyTree:
        return tree if dim is None else jax.tree.map(lambda x: x.reshape(sizes + x.shape[1:]), tree)

    mapped = function
    for name in reversed(axes):
        mapped = jax.vmap(mapped, in_axes, axis_name=name, spmd_axis_name=name)

    def call(*args: PyTree) -> PyTree:
        found = mapped(*jax.tree.map(divided, in_axes, args, is_leaf=lambda x: x is None))
        return jax.tree.map(lambda x: x.reshape(-1, *x.shape[len(axes) :]), found)

    return call


def mixed_with(key: jax.Array, tree: PyTree) -> PyTree:
    """The tree with every random key in it combined with ``key``."""
    return folded_in(jax.random.bits(key, dtype=jnp.uint32), tree)


def folded_in(number: jax.Array | int, tree: PyTree) -> PyTree:
    """The tree with this number folded into every random key in it."""

    def mixed(x: Any) -> Any:
        if not jnp.issubdtype(jnp.result_type(x), jax.dtypes.prng_key):
            return x
        return jax.vmap(lambda k: jax.random.fold_in(k, number))(x.reshape(-1)).reshape(x.shape)

    return jax.tree.map(mixed, tree)
