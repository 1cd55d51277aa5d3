"""A round of averaging over a graph, ``x_i <- sum_j W_ij x_j``, with ``ppermute``.

``x_i`` is the value of worker i, and W is the graph's mixing matrix. A graph cycles through
``graph.period`` matrices, one per round. The edges of a round are split into permutations, each of
which is one ``ppermute``. Leaves are sent concatenated into flat vectors, the *buckets*.
"""

import dataclasses
import functools
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jdml._typing import PyTree
from jdml.communicate.buckets import BUCKET_ELEMENTS, map_in_buckets, widen
from jdml.communicate.codecs.base import Codec
from jdml.communicate.codecs.names import format_codec
from jdml.communicate.codecs.packing import pack, unpack
from jdml.communicate.codecs.plain import Identity
from jdml.communicate.collectives.checks import check_call
from jdml.communicate.collectives.derivatives import refuse_derivative
from jdml.communicate.collectives.payloads import key_of
from jdml.communicate.topology.graph import Graph
from jdml.communicate.topology.permutations import Permutation
from jdml.communicate.transport import Axis, permute
from jdml.communicate.wire import mark_varying, varies

ROUND = "round"
SMALL = 1 << 16
"""Without a codec, only leaves with fewer elements are concatenated; this saves copies."""


def mix(
    x: PyTree,
    axis: Axis,
    graph: Graph,
    step: int | jax.Array | None = None,
    codec: Codec | None = None,
    key: jax.Array | None = None,
) -> PyTree:
    """Runs one round of averaging; inside a ``shard_map`` in which ``axis`` is manual.

    ``x_i <- sum_j W_ij x_j``. With a codec C, the sum is over the neighbors j::

        x_i <- x_i - (1 - W_ii) C(x_i) + sum_j W_ij C(x_j)

    A worker subtracts the decoded version of its own value, which its neighbors add. Therefore
    **the mean over all workers is preserved for any codec**. The differences between workers,
    however, do not fall below the compression error of ``x``. To reach consensus, use no codec, or
    send differences that decrease (CHOCO, which uses :func:`neighbour_sum`).

    Args:
      x: Array or pytree of float arrays of any shape, as each device holds them.
      axis: The worker axis, or a tuple of axes, whose positions in row-major order are the workers.
      graph: A graph with as many workers as ``axis``.
      step: Number of the round, the same on every worker; required if ``graph.period > 1``. With an
        int only this round is compiled, and with an array all rounds of a period.
      codec: Codec for the payloads; ``None`` sends f32, or f64 for f64 leaves.
      key: Random key, the same on every worker; required by codecs that use random numbers.

    Returns:
      Arrays like ``x``, varying over ``axis``; sums are computed in f32, or in f64 if that is sent.

    Raises:
      ValueError: a leaf is not floating, ``axis`` is not bound or has another size than the graph,
        or an argument is missing or invalid.

    Bytes each worker sends: one payload for each neighbor that receives from it, with
    ``codec.payload_bytes`` of the concatenated leaves (4 per element without a codec). There is one
    ``collective-permute`` per permutation of ``graph.permutations`` and bucket of leaves.

    Reference: Xiao & Boyd 2004; Lian et al. 2017 (D-PSGD); Koloskova et al. 2019 (why compressed
    differences).
    """
    received, sent = neighbour_sum(x, axis, graph, step, codec, key)
    diagonals = [np.diag(matrix) for matrix in graph.matrices]

    @functools.cache
    def get_self_weight(dtype: np.dtype[Any]) -> jax.Array:
        """Returns W_ii, the worker's weight for itself."""
        weights = jnp.asarray(diagonals, dtype)
        round_index = 0 if graph.period == 1 or step is None else step % graph.period
        return weights[round_index, jax.lax.axis_index(axis)]

    def combine(x: jax.Array, received: jax.Array, sent: jax.Array) -> jax.Array:
        self_weight = get_self_weight(received.dtype)
        mine = x.astype(received.dtype)
        mine = self_weight * mine if codec is None else mine - (1 - self_weight) * sent
        return (mine + received).astype(x.dtype)

    return jax.tree.map(combine, x, received, sent)


def neighbour_sum(
    x: PyTree,
    axis: Axis,
    graph: Graph,
    step: int | jax.Array | None = None,
    codec: Codec | None = None,
    key: jax.Array | None = None,
) -> tuple[PyTree, PyTree]:
    """Sends ``x`` to the neighbors; returns ``(received, sent)``, both decoded to f32.

    ``received`` is the weighted sum ``sum_j W_ij C(x_j)`` over the neighbors j, and ``sent`` is
    ``C(x_i)``. Arguments, errors and bytes are those of :func:`mix`. CHOCO calls it with
    ``x = x_i - xhat_i``; then ``s_i = sum_j W_ij xhat_j`` changes by ``received + W_ii sent``, and
    ``xhat_i`` by ``sent``. Without a codec, f64 leaves stay f64.
    """
    _check(x, axis, graph, step, codec, key)
    x = mark_varying(x, axis)
    leaves, treedef = jax.tree.flatten(x)
    if graph.num_workers == 1:
        sent = jax.tree.map(widen if codec is None else lambda leaf: leaf.astype(jnp.float32), x)
        return jax.tree.map(jnp.zeros_like, sent), sent
    me = jax.lax.axis_index(axis)

    def exchange(bucket_index: int, vector: jax.Array) -> tuple[jax.Array, jax.Array]:
        payload: Any = vector
        if codec is not None:
            codec_key = key_of(key, bucket_index, me) if codec.needs_key else None
            payload = codec.encode_rows(vector[None], codec_key)
        # Without the barrier XLA would fuse the encoding into each use and compute it several
        # times.
        payload = jax.lax.optimization_barrier(payload)
        buffer = payload if codec is None else pack(payload)

        def read(buffer: jax.Array) -> jax.Array:
            if codec is None:
                return buffer
            return codec.decode_rows(unpack(buffer, payload), vector.size)[0]

        def sum_received(permutations: tuple[Permutation, ...]) -> jax.Array:
            total = mark_varying(jnp.zeros_like(vector), axis)
            for permutation in permutations:
                received = permute(buffer, axis, permutation.pairs)
                weight = jnp.asarray(permutation.weights, vector.dtype)[me]
                share = weight * read(received)
                if not np.all(permutation.weights):
                    # A worker that receives nothing gets zero bytes, which may decode to any value.
                    share = jnp.where(weight > 0, share, 0)
                total = total + share
            return total

        rounds = graph.permutations
        if graph.period == 1:
            received = sum_received(rounds[0])
        elif isinstance(step, (int, np.integer)):
            received = sum_received(rounds[step % graph.period])
        else:
            assert step is not None
            branches = [lambda r=r: sum_received(r) for r in rounds]
            with jax.named_scope(f"branch.{ROUND}"):
                received = jax.lax.switch(step % graph.period, branches)
        sent = payload if codec is None else codec.decode_rows(payload, vector.size)[0]
        return received, sent

    limit = SMALL if codec is None else BUCKET_ELEMENTS
    received, sent = map_in_buckets(
        exchange, leaves, codec or _Whole(), limit, num_results=2, keeps_float64=codec is None
    )
    if codec is not None:
        received, sent = refuse_derivative("mix", (received, sent), leaves, "Use codec=None.")
    return jax.tree.unflatten(treedef, received), jax.tree.unflatten(treedef, sent)


def round_taken(graph: Graph, number: jax.Array) -> dict[str, jax.Array]:
    """The current round of a graph that changes, as a metric for the state; ``{}`` if constant.

    With it, ``jdml.sharding.bytes_per_axis(..., taken=...)`` counts only the bytes of this round;
    see :func:`jdml.communicate.branch.choose`.
    """
    if graph.period == 1:
        return {}
    return {f"branch.{ROUND}": (number % graph.period).astype(jnp.float32)}


@dataclasses.dataclass(frozen=True)
class _Whole(Identity):
    """Stands for ``codec=None`` when leaves are concatenated: no padding, also on TPUs."""

    elementwise = False


def _check(
    x: PyTree,
    axis: Axis,
    graph: Graph,
    step: int | jax.Array | None,
    codec: Codec | None,
    key: jax.Array | None,
) -> None:
    if not isinstance(graph, Graph):
        raise ValueError(
            f"mix: graph={graph!r} is not a Graph; expected one such as ring(8). Did you forget to "
            "call the factory?"
        )
    if not (codec is None or isinstance(codec, Codec)):
        raise ValueError(
            f"mix: codec={format_codec(codec)} is not a codec; expected None or a codec such as "
            "int8(). For error feedback between neighbors, send differences, as choco does."
        )
    size = check_call("mix", x, axis, codec, key, None)
    if size != graph.num_workers:
        raise ValueError(
            f"mix: {graph} has {graph.num_workers} workers but axis {axis!r} has {size} positions; "
            f"make the graph for {size}."
        )
    if graph.period > 1 and step is None:
        raise ValueError(f"mix: {graph} changes from round to round; pass step=.")
    if isinstance(step, jax.Array) and varies(step, axis):
        raise ValueError(
            f"mix: step varies over axis {axis!r}, but all workers must be in the same round. Use "
            "a counter that is equal on all workers."
        )
