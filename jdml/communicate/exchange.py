"""Averages pytrees over the workers from inside an Optax transformation.

:func:`exchange_mean` runs an all-reduce on each device's local shards, and updates the state of the
codec, such as the residual of error feedback. A ``Wire`` is the context that the training step
passes to the chain. Its *cargo* is the step's metrics, which are sent uncompressed with the tree.

:func:`exchange_used` also skips gradients that the rest of the Optax chain ignores, such as those
of frozen parameters. The compiler removes an unused exact mean, but not a compressed one, because
leaves share messages and the residuals depend on all of them. :func:`find_ignored` therefore traces
the chain once with a scalar input, a *probe*, added to each mean. If no output depends on a probe,
its leaf is ignored.
"""

import dataclasses
import functools
import sys
from collections.abc import Callable, Iterable, Set
from typing import Any

import jax
import jax.numpy as jnp
import optax
from jax.interpreters.partial_eval import dce_jaxpr

from jdml._typing import PyTree
from jdml.communicate.codecs.base import Reducer
from jdml.communicate.codecs.block_codes import BlockCodes
from jdml.communicate.collectives.all_reduce import Axis, mean_carrying
from jdml.communicate.collectives.derivatives import attach_mean_derivative
from jdml.communicate.compression import (
    Compression,
    keeps_errors,
    split_feedback,
    suits_one_message,
)
from jdml.communicate.wire import Wire, claim_equal, mark_varying, on_shards
from jdml.sharding.paths import leaves_with_paths, path_str, replace_leaves
from jdml.tracing.scopes import LAYER_EXCHANGE_SCOPE

ALONE_IN_A_ROUND = 1 << 24
"""Minimum number of elements for a leaf to get a separate all-reduce in an infrequent exchange.

This applies to uncompressed exchanges between CPU processes; smaller leaves are concatenated. Each
all-reduce takes two round trips, while the cost of concatenating is spread over many steps.
"""

MIN_LAYER_ELEMENTS = 1 << 18
"""A stacked leaf with fewer elements per layer is exchanged as a whole."""

_FIRST_STACK_KEY = 1 << 30
"""Stacks fold numbers from this one into the key, whereas buckets fold in small ones."""


def init_exchange(codec: Compression, params: PyTree) -> PyTree:
    """The initial state of :func:`exchange_mean`; ``()`` for a stateless codec.

    With error feedback it is a residual of zeros, f32, shaped and sharded like ``params``.
    A reducer, such as PowerSGD, defines its own state.
    """
    if isinstance(codec, Reducer):
        return codec.init(params)
    if keeps_errors(codec):
        return jax.tree.map(lambda p: jnp.zeros_like(p, dtype=jnp.float32), params)
    return ()


def scale_residual(codec: Compression, state: PyTree, by: jax.Array) -> PyTree:
    """Multiplies the residual in a state of :func:`exchange_mean` by ``by``."""
    if isinstance(codec, Reducer):
        return state._replace(residual=jax.tree.map(lambda e: by * e, state.residual))
    return jax.tree.map(lambda e: by * e, state)


def exchange_mean(
    tree: PyTree,
    state: PyTree,
    axis: Axis,
    codec: Compression,
    topology: str | None,
    wire: Wire | None,
    *,
    is_round: bool = False,
) -> tuple[PyTree, PyTree]:
    """Runs ``all_reduce_mean`` on local shards; returns ``(mean, new state)``.

    Reducers, such as PowerSGD, get full leaves instead, because they compress the matrices of the
    parameters. Set ``is_round`` if the exchange runs only once in many steps, as in local SGD (see
    :data:`ALONE_IN_A_ROUND`). The derivative is that of ``all_reduce_mean``.
    """
    wire = wire or Wire(None)
    bucket_elements = wire.bucket_elements
    if is_round and codec is None and topology in (None, "two_phase"):
        bucket_elements = ALONE_IN_A_ROUND

    if isinstance(codec, Reducer) and jax.lax.axis_size(axis) == 1:
        # XLA's partitioner does not support a sum over an axis of size 1 beside automatic axes.
        tree, state = codec.alone(tree, state)
        return exchange_mean(tree, (), axis, None, topology, wire)[0], state

    def reduce(x: PyTree, residual: PyTree, key: jax.Array | None, exact: Any) -> tuple[Any, ...]:
        chosen = topology or _chosen_topology(x, axis, codec, wire)
        mean, residual, exact = mean_carrying(
            x, exact, axis, codec, chosen, key, residual, bucket_elements
        )
        # ``exact`` holds the step's metrics. They were sent together with local shards, so JAX
        # types them as varying over the other mesh axes, although their values are replicated.
        return mean, residual, None if exact is None else claim_equal(exact, wire.other_axes)

    def reduce_without_state(x: PyTree, key: jax.Array | None, exact: Any) -> tuple[Any, ...]:
        mean, _, exact = reduce(x, None, key, exact)
        return mean, exact

    extras = wire.key, (wire.cargo.offered_to(axis) if wire.cargo else None)
    if isinstance(codec, Reducer):
        mean, state, exact = reduce(tree, state, *extras)
    elif keeps_errors(codec):
        mean, state, exact = on_shards(reduce, wire, (tree, state), extras, 2, num_whole=1)
    else:
        mean, exact = on_shards(reduce_without_state, wire, (tree,), extras, num_whole=1)
        state = ()
    if wire.cargo and exact is not None:
        wire.cargo.deliver(exact)
    if codec is not None:
        mean = attach_mean_derivative("exchange_mean", mean, tree, axis, codec)
    return mean, state


def _chosen_topology(shards: PyTree, axis: Axis, codec: Compression, wire: Wire) -> str | None:
    """Chooses a topology if the user gave none; returns None for the codec's default."""
    sizes = [x.size for x in jax.tree.leaves(shards)]
    if wire.one_message is None or not suits_one_message(codec, jax.lax.axis_size(axis), sizes):
        return None
    wire.one_message.is_used = True
    return "all_gather"


def has_masks(opt_state: PyTree) -> bool:
    """Checks whether an Optax state contains a transformation that is masked to some leaves."""

    def is_mask(x: Any) -> bool:
        return isinstance(x, optax.MaskedState)

    return any(map(is_mask, jax.tree.leaves(opt_state, is_leaf=is_mask)))


def find_ignored(
    update: Callable[[dict[str, jax.Array]], PyTree], paths: Iterable[str]
) -> frozenset[str]:
    """Returns the paths of the leaves whose mean gradients the Optax chain does not use.

    Args:
      update: Runs the chain with its argument as ``Wire.probes``. It is traced, not executed.
      paths: The leaf paths to test.
    """
    probes = {path: jnp.zeros(()) for path in sorted(paths)}
    jaxpr = jax.make_jaxpr(update)(probes).jaxpr
    _, used = dce_jaxpr(jaxpr, [True] * len(jaxpr.outvars))
    return frozenset(path for path, is_used in zip(probes, used, strict=True) if not is_used)


def exchange_used(
    tree: PyTree,
    state: PyTree,
    axis: Axis,
    codec: Compression,
    topology: str | None,
    wire: Wire,
    uncompressed: Set[str] = frozenset(),
) -> tuple[PyTree, PyTree]:
    """Runs :func:`exchange_mean` on the leaves that are not in ``wire.ignored``.

    Ignored leaves get a mean of zero and keep their residual. The leaves whose paths are in
    ``uncompressed`` get their exact mean, and those in ``wire.stacks`` may go layer by layer. A
    reducer always gets all leaves.
    """
    used = {path for path, _ in leaves_with_paths(tree)} - wire.ignored
    stacks = _select_stacks(_keep_leaves(tree, used - uncompressed), codec, wire)
    if isinstance(codec, Reducer) or not (wire.ignored or wire.probes or uncompressed or stacks):
        return exchange_mean(tree, state, axis, codec, topology, wire)
    probes = wire.probes or {}
    means: dict[str, jax.Array] = {}
    residuals: dict[str, jax.Array] = {}

    def exchange(paths: Set[str], function: Callable[..., tuple[PyTree, PyTree]]) -> None:
        if paths:
            mean, residual = function(*(_keep_leaves(x, paths) for x in (tree, state)))
            means.update(leaves_with_paths(mean))
            residuals.update(leaves_with_paths(residual))

    for number, paths in enumerate(stacks):
        key = None if wire.key is None else jax.random.fold_in(wire.key, _FIRST_STACK_KEY + number)
        stack_wire = dataclasses.replace(wire, key=key)
        exchange(paths, functools.partial(_exchange_layers, axis, codec, topology, stack_wire))
    unstacked = (used - uncompressed).difference(*stacks)
    exchange(unstacked, lambda x, e: exchange_mean(x, e, axis, codec, topology, wire))
    exchange(used & uncompressed, lambda x, e: _exchange_exactly(x, e, axis, wire))

    def mean_of(path: Any, x: jax.Array) -> jax.Array:
        if (mean := means.get(path_str(path))) is None:
            return jnp.zeros(x.shape, x.dtype)
        probe = probes.get(path_str(path))
        return mean if probe is None else mean + probe.astype(mean.dtype)

    state = replace_leaves(state, residuals)
    return jax.tree.map_with_path(mean_of, tree), state


def can_exchange_by_layer(codec: Compression) -> bool:
    """Checks for a quantizer with blocks; any other codec would compress a slice differently."""
    return isinstance(split_feedback(codec)[0], BlockCodes)


def _select_stacks(tree: PyTree, codec: Compression, wire: Wire) -> list[set[str]]:
    """Returns the paths, for each scan, of the leaves to exchange layer by layer."""
    if not wire.stacks or not (wire.in_backward or can_exchange_by_layer(codec)):
        return []
    specs = dict(wire.specs)
    by_layer = set()
    for path, leaf in leaves_with_paths(tree):
        shards_layers = any(specs.get(path, ())[:1])
        is_large = leaf.ndim > 1 and leaf.size >= len(leaf) * MIN_LAYER_ELEMENTS
        if (is_large or wire.in_backward) and not shards_layers:
            by_layer.add(path)
    return [by_layer & paths for paths in wire.stacks if not by_layer.isdisjoint(paths)]


def _exchange_layers(
    axis: Axis, codec: Compression, topology: str | None, wire: Wire, tree: PyTree, state: PyTree
) -> tuple[PyTree, PyTree]:
    """Runs :func:`exchange_mean` in a loop, which the compiler fuses with the backward pass."""
    num_layers = len(jax.tree.leaves(tree)[0])
    keys = None if wire.key is None else jax.random.split(wire.key, num_layers)

    def exchange_layer(slices: PyTree) -> PyTree:
        *trees, key = slices
        # With a layer dim of size 1, the specs of the stacked leaves apply.
        layer, residual = jax.tree.map(lambda x: x[None], trees)
        layer_wire = dataclasses.replace(wire, key=key, cargo=None)
        if wire.in_backward:  # On TPUs only one all-to-all can be in progress, so a layer gets one.
            layer_wire = dataclasses.replace(layer_wire, bucket_elements=sys.maxsize)
        results = exchange_mean(layer, residual, axis, codec, topology, layer_wire)
        return jax.tree.map(lambda x: x[0], results)

    with jax.named_scope(LAYER_EXCHANGE_SCOPE):
        return jax.lax.map(exchange_layer, (tree, state, keys))


def _keep_leaves(tree: PyTree, paths: Set[str]) -> PyTree:
    return jax.tree.map_with_path(lambda p, x: x if path_str(p) in paths else None, tree)


def _exchange_exactly(
    tree: PyTree, residual: PyTree, axis: Axis, wire: Wire
) -> tuple[PyTree, PyTree]:
    """Returns the exact mean, and a residual of zeros if there was one.

    The leaves keep their per-worker residuals, so that the state does not depend on which of them
    are compressed. A residual from the time before a leaf was exempted is sent with its next mean.
    """
    if not jax.tree.leaves(residual):
        return exchange_mean(tree, (), axis, None, None, wire)
    mean, _ = exchange_mean(jax.tree.map(jnp.add, tree, residual), (), axis, None, None, wire)
    zeros = mark_varying(jax.tree.map(jnp.zeros_like, residual), axis)
    return jax.tree.map(lambda m, x: m.astype(x.dtype), mean, tree), zeros
