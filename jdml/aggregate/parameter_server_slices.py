r"""Splits parameters into per-worker slices for ``parameter_server`` (ZeRO-1).

Each worker runs the optimizer on its slices only, so the optimizer must be elementwise. A *push*
reduce-scatters gradients to the owners of the slices, and a *pull* all-gathers the updates.

A leaf ``x`` is split along dim ``d``. Worker k of K owns every K-th index, beginning with k:

.. math:: x_k[\ldots, j, \ldots] = x[\ldots, j K + k, \ldots]

The slices are interleaved and not contiguous, because a leaf may also be sharded over other mesh
axes, and ``init`` does not know its spec. With interleaved slices, each device owns a part of the
shard that it holds, for any spec. A slice has the rank and the spec of its leaf.

``wire`` holds the step's random key and the leaves' specs, with which ``on_shards`` runs a function
on each device's shards. A *residual* is the compression error that is added to the next message.
"""

import dataclasses
import math
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import optax

from jdml._typing import PyTree
from jdml.communicate import Wire, all_gather, exchange_mean, on_shards, reduce_scatter_mean
from jdml.communicate.collectives.all_reduce import Axis
from jdml.communicate.compression import Compression, keeps_errors
from jdml.sharding.paths import drop_paths, leaves_by_path, leaves_with_paths
from jdml.tracing.primitives import CONTROL_FLOW, OpKind, get_op_kind, get_primitive_name
from jdml.tracing.walk import get_shape, walk_equations

Flat = dict[str, jax.Array]
"""Leaves by their paths."""
_KEEPS_SLICES = {
    *(OpKind.ELEMENTWISE, OpKind.ANNOTATION, OpKind.SOURCE, OpKind.RANDOM),
    *(OpKind.REARRANGE, OpKind.GATHER),  # e.g. a learning rate lookup or a scalar broadcast
    *CONTROL_FLOW,
}
"""The kinds of operations that combine no elements of an array."""


@dataclasses.dataclass(frozen=True)
class ServerSlices:
    """The partitioning of a pytree's leaves into slices; created and used inside ``shard_map``.

    Attributes:
      axis: The worker axis or axes.
      num_workers: K, their size.
      dims: The dim along which a leaf is split, by path. All other leaves are replicated.
    """

    axis: Axis
    num_workers: int
    dims: dict[str, int]

    def own(self, tree: PyTree, wire: Wire | None = None) -> PyTree:
        """Extracts the worker's own slice of each leaf; unsplit leaves are returned as is."""

        def take(leaves: Flat) -> tuple[Flat]:
            me = jax.lax.axis_index(self.axis)
            return ({path: self._slice(path, x, me) for path, x in leaves.items()},)

        flat = leaves_by_path(tree)
        cut = self.cut(flat)
        return _like(tree, flat | on_shards(take, wire, (cut,))[0]) if cut else tree

    def mean_to_owners(
        self, tree: PyTree, residual: PyTree, codec: Compression, wire: Wire
    ) -> tuple[PyTree, PyTree]:
        """The push: averages over the workers; returns ``(own slices of the mean, new residual)``.

        Args:
          tree: This worker's full leaves.
          residual: With error feedback f32, shaped like ``tree``; else ``()``.
          codec: ``None``, a codec or ``error_feedback(codec)``.
          wire: The argument ``wire`` of ``update``, with a separate random key for this exchange.
        """
        flat, errors = leaves_by_path(tree), leaves_by_path(residual)
        means, new_errors = self._exchange(
            reduce_scatter_mean, self.num_workers, flat, errors, codec, wire
        )
        # Leaves that are not split have no owner, so every worker gets their full mean.
        if unsplit := drop_paths(flat, means):
            mean, unsplit_errors = exchange_mean(
                unsplit, drop_paths(errors, means), self.axis, codec, None, wire
            )
            means, new_errors = means | mean, new_errors | dict(unsplit_errors)
        return _like(tree, means), _like(residual, new_errors)

    def owned_to_all(
        self, owned: PyTree, residual: Flat, codec: Compression, wire: Wire
    ) -> tuple[PyTree, Flat]:
        """The pull: gathers all slices; returns ``(full leaves, new residual)``.

        Args:
          owned: This worker's own slices; leaves that are not split need no exchange.
          residual: With error feedback f32, shaped like the slices; else empty.
          codec: As in :meth:`mean_to_owners`.
          wire: As in :meth:`mean_to_owners`.
        """
        flat = leaves_by_path(owned)
        full, new_errors = self._exchange(all_gather, 1, flat, residual, codec, wire)
        return _like(owned, flat | full), new_errors

    def moved(self, owned: PyTree, changes: Flat) -> PyTree:
        """Adds f32 updates to the slices with the same paths, and keeps the slices' dtypes."""
        flat = leaves_by_path(owned)
        moved = {path: (flat[path] + u).astype(flat[path].dtype) for path, u in changes.items()}
        return _like(owned, flat | moved)

    def clipped(self, owned: PyTree, largest: float) -> PyTree:
        """Applies ``optax.clip_by_global_norm(largest)``, with the norm of the full leaves."""
        squares = {
            path: jnp.sum(jnp.square(x.astype(jnp.float32)))
            for path, x in leaves_by_path(owned).items()
        }
        parts = self.cut(squares)
        total = sum(drop_paths(squares, parts).values(), start=jnp.zeros(()))
        if parts:
            total = total + jax.lax.psum(sum(parts.values()), self.axis)
        norm = jnp.sqrt(total)
        return jax.tree.map(
            lambda g: jax.lax.select(norm < largest, g, (g / norm.astype(g.dtype)) * largest), owned
        )

    def cut(self, flat: Flat) -> Flat:
        """Selects the leaves that are split into slices."""
        return {path: x for path, x in flat.items() if path in self.dims}

    def _exchange(
        self,
        collective: Callable[..., Any],
        num_rows: int,
        flat: Flat,
        errors: Flat,
        codec: Compression,
        wire: Wire,
    ) -> tuple[Flat, Flat]:
        """Runs a collective on the split leaves, each of which holds ``num_rows`` slices.

        Returns the results and the new residual, which is empty without error feedback.
        """
        feedback = keeps_errors(codec)

        def on_shard(leaves: Flat, errors: Flat, key: jax.Array | None) -> tuple[Flat, ...]:
            rows, error_rows = (
                {
                    path: self._deinterleave(path, x, num_rows).swapaxes(0, 1)
                    for path, x in tree.items()
                }
                for tree in (leaves, errors)
            )
            result = collective(rows, self.axis, codec, key=key, residual=error_rows or None)
            trees = result if feedback else [result]
            return tuple({path: self._joined(path, x) for path, x in t.items()} for t in trees)

        leaves = self.cut(flat)
        if not leaves:
            return {}, {}
        num_outputs = 2 if feedback else 1
        out = on_shards(on_shard, wire, (leaves, self.cut(errors)), (wire.key,), num_outputs)
        return out[0], out[1] if feedback else {}

    def _deinterleave(self, path: str, x: jax.Array, num_rows: int) -> jax.Array:
        """Reshapes ``x`` to ``[n, num_rows, ...]``, where dim 1 indexes the slices.

        The split dim is moved to the front, because TPUs pad short trailing dims.
        """
        first = jnp.moveaxis(x, self.dims[path], 0)
        return first.reshape(-1, num_rows, *first.shape[1:])

    def _slice(self, path: str, x: jax.Array, me: jax.Array) -> jax.Array:
        apart = self._deinterleave(path, x, self.num_workers)
        own = jax.lax.dynamic_index_in_dim(apart, me, 1, keepdims=False)
        return jnp.moveaxis(own, 0, self.dims[path])

    def _joined(self, path: str, rows: jax.Array) -> jax.Array:
        """Interleaves the slices ``[num_rows, n, ...]``, and moves the split dim back."""
        first = jnp.swapaxes(rows, 0, 1).reshape(-1, *rows.shape[2:])
        return jnp.moveaxis(first, 0, self.dims[path])


def slices_of(tree: PyTree, axis: Axis) -> ServerSlices:
    """Chooses for each leaf the first dim that can be split on every device, for any spec.

    The size of this dim is a multiple of K times the number of devices on the other, automatic mesh
    axes, over which the leaf may be sharded. A leaf without such a dim is not split. With a single
    worker no leaf is split.
    """
    num_workers = int(jax.lax.axis_size(axis))
    mesh = jax.sharding.get_abstract_mesh()
    others = [size for name, size in mesh.shape.items() if name not in mesh.manual_axes]
    multiple = num_workers * math.prod(others)

    dims: dict[str, int] = {}
    for path, leaf in leaves_with_paths(tree):
        fitting = [dim for dim, size in enumerate(jnp.shape(leaf)) if size % multiple == 0]
        if fitting and num_workers > 1 and jnp.size(leaf):
            dims[path] = fitting[0]
    return ServerSlices(axis, num_workers, dims)


def _like(tree: PyTree, flat: Flat) -> PyTree:
    """Puts the leaves of ``flat`` into the structure of ``tree``."""
    leaves = [flat[path] for path, _ in leaves_with_paths(tree)]
    return jax.tree.unflatten(jax.tree.structure(tree), leaves)


def check_elementwise(inner: optax.GradientTransformationExtraArgs, owned: PyTree) -> None:
    """Raises ``ValueError`` if the optimizer is not elementwise.

    It searches the traced update for reductions, matrix products and similar operations. Optimizers
    that communicate are accepted, because they may be written for slices.

    Args:
      inner: The optimizer.
      owned: The worker's slices of the parameters.
    """

    def update(owned: PyTree) -> PyTree:
        return inner.update(owned, inner.init(owned), owned, wire=Wire(None), value=jnp.zeros(()))

    shapes = jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype), owned)
    traced = list(walk_equations(jax.make_jaxpr(update)(shapes)))
    names = {
        get_primitive_name(equation)
        for equation in traced
        if get_op_kind(equation) not in _KEEPS_SLICES and any(map(get_shape, equation.invars))
    }
    if names and OpKind.COLLECTIVE not in map(get_op_kind, traced):
        raise ValueError(
            "parameter_server: the inner optimizer is not elementwise: it uses "
            f"{', '.join(sorted(names))}. Each worker has only its slice of a leaf, so the workers "
            "would compute different norms or factors. To clip by the global norm, pass clip_norm= "
            "to parameter_server; for Adafactor, Muon, LAMB and similar optimizers use "
            "optax.chain(mean_gradients(axis), inner), which updates whole leaves."
        )
