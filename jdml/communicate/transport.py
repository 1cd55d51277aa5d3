"""Permutation, all-to-all and all-gather that keep links between CPU processes full duplex.

On accelerators, within one process and for short messages, the functions call JAX's collectives.

CPU processes communicate with Gloo. It sends a message only after the receiver has announced that
it is ready, and announcements share one TCP connection with the data. In an all-to-all, all-gather
or permutation, XLA sends before it announces. The announcement of the worker that arrives later
thus waits behind its own data, and two workers that send to each other take turns. Only Gloo's
all-reduce announces first (jax 0.10.2 and 0.12.1).

Two workers therefore exchange long messages by an all-reduce (:func:`swap`), and more workers send
along :func:`cycles`. Both deliver the same bits as JAX's collectives, with as many bytes.
"""

from collections.abc import Callable, Sequence

import jax
import jax.numpy as jnp
import numpy as np

from jdml.communicate.wire import claim_equal, mark_varying, varies
from jdml.sharding.constrain import automatic_axes
from jdml.sharding.platforms import platform

Axis = str | tuple[str, ...]

BYTES_PER_ROUND_TRIP = 1 << 16
"""Minimum message size in bytes for each extra round trip that a full-duplex method takes."""

_DTYPES = ("uint8", "int8", "bfloat16", "float16", "uint32", "int32", "float32")


def permute(x: jax.Array, axis: Axis, pairs: Sequence[tuple[int, int]]) -> jax.Array:
    """Sends ``x`` from the first to the second worker of each pair; for use inside ``shard_map``.

    Workers that receive nothing get zeros. Workers are numbered like ``jax.lax.axis_index(axis)``,
    row-major in the order of ``axis``. ``jax.lax.ppermute`` numbers them in the order of the mesh
    instead, and raises an error if the orders differ.
    """
    mutual = sorted(map(tuple, pairs)) == [(0, 1), (1, 0)]
    if mutual and jax.lax.axis_size(axis) == 2 and worth_duplex(x):
        return swap(x, axis)
    if isinstance(axis, str):
        return jax.lax.ppermute(x, axis, pairs)
    order = jax.sharding.get_abstract_mesh().axis_names
    in_order = tuple(sorted(axis, key=order.index))
    if in_order == axis:
        return jax.lax.ppermute(x, axis, pairs)
    # Renumber the workers from the order of `axis` to the order of the mesh.
    sizes = [jax.lax.axis_size(a) for a in axis]
    numbers = np.arange(np.prod(sizes)).reshape([jax.lax.axis_size(a) for a in in_order])
    mesh_index = numbers.transpose([in_order.index(a) for a in axis]).reshape(-1)
    return jax.lax.ppermute(
        x, in_order, [(int(mesh_index[s]), int(mesh_index[t])) for s, t in pairs]
    )


def between_processes() -> bool:
    """Whether the collectives of the function that is being traced will use Gloo."""
    return (
        platform() == "cpu"
        and jax.config.values["jax_cpu_collectives_implementation"] == "gloo"
        and jax.process_count("cpu") > 1
    )


def worth_duplex(x: jax.Array, num_messages: int = 1, round_trips: int = 1) -> bool:
    """Checks whether ``x`` is sent through Gloo and is large enough for a full-duplex method.

    Args:
      x: The array to send. The result is False if its dtype is not supported.
      num_messages: Number of messages into which ``x`` is split.
      round_trips: Number of extra round trips that the method takes.
    """
    return (
        x.dtype.name in _DTYPES
        and x.size * x.dtype.itemsize >= num_messages * round_trips * BYTES_PER_ROUND_TRIP
        and between_processes()
    )


def swap(x: jax.Array, axis: Axis) -> jax.Array:
    """Swaps ``x`` between two workers, by computing ``(local + other) - local`` on its bits.

    Sums of unsigned integers wrap around, so the result is exact. An all-reduce between two workers
    sends each half of the array once, which is the size of ``x``.
    """

    @jax.custom_jvp
    def swapped(x: jax.Array) -> jax.Array:
        bits = jax.lax.bitcast_convert_type(x, jnp.dtype(f"uint{8 * x.dtype.itemsize}"))
        return jax.lax.bitcast_convert_type(jax.lax.psum(bits, axis) - bits, x.dtype)

    @swapped.defjvp
    def _(primals: tuple[jax.Array], tangents: tuple[jax.Array]) -> tuple[jax.Array, jax.Array]:
        names = jax.sharding.get_abstract_mesh().axis_names
        in_order = axis if isinstance(axis, str) else tuple(sorted(axis, key=names.index))
        return swapped(*primals), jax.lax.ppermute(*tangents, in_order, [(0, 1), (1, 0)])

    return swapped(mark_varying(x, axis))


def cycles(num_workers: int) -> np.ndarray:
    """Returns a schedule of permutations in which every worker sends to every other worker.

    With three or more workers, no two workers send to each other in the same round.

    For two workers or an odd number K, these are the K-1 shifts. Otherwise the shift by K/2 would
    pair the workers. Walecki's K-1 zigzag cycles are used instead, each in both directions, in
    which each worker sends to each other twice.

    Returns:
      ``[rounds, K]``, the receiver of each worker in each round.
    """
    last = num_workers - 1
    if num_workers % 2 or num_workers == 2:
        return (np.arange(num_workers) + np.arange(1, num_workers)[:, None]) % num_workers
    # A cycle visits the workers turn + (0, 1, -1, 2, -2, …) modulo K-1, and then worker K-1.
    zigzag = np.array([(i + 1) // 2 * (1 if i % 2 else -1) for i in range(last)])
    rounds = []
    for turn in range(last):
        cycle = np.append((zigzag + turn) % last, last)
        # Each worker sends to its predecessor in the cycle, and in the next round to its successor.
        rounds += [np.roll(cycle, step)[np.argsort(cycle)] for step in (1, -1)]
    return np.array(rounds)


def scatter_rows(rows: jax.Array, axis: Axis) -> jax.Array:
    """Sends row k of ``[num_workers, ...]`` to worker k; returns the rows ordered by sender."""
    if automatic_axes() and len(rows) == jax.lax.axis_size(axis):
        return _by_shifts(lambda k: jax.lax.dynamic_index_in_dim(rows, k), axis)
    if len(rows) != jax.lax.axis_size(axis) or not _in_rounds(rows, axis):
        return jax.lax.all_to_all(rows, axis, 0, 0, tiled=True)
    return _along_cycles(rows, axis)


def scatter_to_others(rows: jax.Array, axis: Axis) -> jax.Array:
    """:func:`scatter_rows` without the worker's own row, in the argument and in the result."""
    if _in_rounds(rows, axis):
        return _along_cycles(rows, axis)
    received = scatter_rows(with_own_row(rows, axis), axis)
    return jnp.where(_before_own(received[1:], axis), received[:-1], received[1:])


def with_own_row(rows: jax.Array, axis: Axis) -> jax.Array:
    """Inserts a placeholder row at this worker's index among the other workers' rows."""
    early, late = jnp.concatenate([rows, rows[:1]]), jnp.concatenate([rows[:1], rows])
    return jnp.where(_before_own(early, axis), early, late)


def gather_rows(rows: jax.Array, axis: Axis) -> jax.Array:
    """Concatenates the workers' rows; the result is replicated in JAX's types."""
    # JAX rejects an all-gather of replicated values, such as an initial state of zeros.
    rows = mark_varying(rows, axis)

    def by_jax(rows: jax.Array) -> jax.Array:
        # Outside shard_map the rows have no varying type that the gather could remove.
        to = "invarying" if varies(rows, axis) else "varying"
        return jax.lax.all_gather(rows, axis, tiled=True, to=to)

    if not gathers_by_swap(rows, axis):
        return by_jax(rows)

    @jax.custom_jvp
    def by_swap(own: jax.Array) -> jax.Array:
        return in_worker_order(own, swap(own, axis), axis)

    by_swap.defjvp(lambda primals, tangents: (by_swap(*primals), by_jax(*tangents)))
    return by_swap(rows)


def gather_by_shifts(rows: jax.Array, axis: Axis) -> jax.Array:
    """:func:`gather_rows` for rows that may be sharded over Auto axes."""
    gathered = _by_shifts(lambda _: rows[None], axis)
    return claim_equal(jax.lax.collapse(gathered, 0, 2), axis)


def _by_shifts(message_for: Callable[[jax.Array], jax.Array], axis: Axis) -> jax.Array:
    """Sends ``message_for(k)``, ``[1, ...]``, to worker k; returns the messages ordered by sender.

    XLA gathers the operand of an all-to-all, all-gather or reduce-scatter over all Auto axes, but
    keeps that of a permutation sharded.
    """
    num_workers, me = jax.lax.axis_size(axis), jax.lax.axis_index(axis)
    received = [mark_varying(message_for(me), axis)]  # from the workers me, me + 1, ...
    for shift in range(1, num_workers):
        message = mark_varying(message_for((me - shift) % num_workers), axis)
        pairs = [(k, (k - shift) % num_workers) for k in range(num_workers)]
        received.append(permute(message, axis, pairs))
    twice = jnp.concatenate(received * 2)
    return jax.lax.dynamic_slice_in_dim(twice, num_workers - me, num_workers)


def gathers_by_swap(rows: jax.Array, axis: Axis) -> bool:
    """Whether an all-gather of these rows should be a :func:`swap`."""
    # Gloo's all-gather is a ring, so workers send to each other only if there are exactly two.
    return jax.lax.axis_size(axis) == 2 and worth_duplex(rows)


def in_worker_order(own: jax.Array, other: jax.Array, axis: Axis) -> jax.Array:
    """Concatenates the rows of two workers after a :func:`swap`, as an all-gather would."""
    first = jax.lax.axis_index(axis) == 0
    both = jnp.concatenate([jnp.where(first, own, other), jnp.where(first, other, own)])
    return claim_equal(both, axis)


def _before_own(rows: jax.Array, axis: Axis) -> jax.Array:
    """Returns a mask of the rows whose index is below this worker's index."""
    return jax.lax.broadcasted_iota(jnp.int32, rows.shape, 0) < jax.lax.axis_index(axis)


def _in_rounds(rows: jax.Array, axis: Axis) -> bool:
    """Whether :func:`_along_cycles` can send these rows, and is worth its round trips."""
    num_workers = jax.lax.axis_size(axis)
    if num_workers == 1 or not worth_duplex(rows, len(rows)):
        return False
    num_rounds = len(cycles(num_workers))
    row_size = rows.size // len(rows)
    parts_per_row = num_rounds // (num_workers - 1)
    divisible = row_size % parts_per_row == 0
    return divisible and worth_duplex(rows, len(rows), round_trips=max(num_rounds - 1, 1))


def _along_cycles(rows: jax.Array, axis: Axis) -> jax.Array:
    """Runs an all-to-all as a series of permutations; ``rows`` may omit the local row.

    In the schedule of :func:`cycles`, each worker sends to each other worker ``num_parts`` times
    (once or twice). Every row is split into that many parts, and a round sends one of them.
    """
    num_workers, me = jax.lax.axis_size(axis), jax.lax.axis_index(axis)
    if len(rows) == 1:
        return swap(rows, axis)
    rounds, workers = cycles(num_workers), np.arange(num_workers)
    num_parts = len(rounds) // (num_workers - 1)

    def part_index(peers: np.ndarray, part: np.ndarray) -> jax.Array:
        """Returns this worker's index into ``parts``, given each worker's peer and part number."""
        # If the local row is omitted, the indices of the rows after it are one lower.
        row = peers if len(rows) == num_workers else peers - (peers > workers)
        return jnp.asarray(num_parts * row + part, jnp.int32)[me]

    result = parts = mark_varying(rows, axis).reshape(len(rows) * num_parts, -1)
    num_sent = np.zeros((num_workers, num_workers), int)  # parts so far, by [sender, receiver]
    for receivers in rounds:
        part, senders = num_sent[workers, receivers], np.argsort(receivers)
        num_sent[workers, receivers] += 1
        message = jax.lax.dynamic_slice_in_dim(parts, part_index(receivers, part), 1)
        message = permute(message, axis, list(enumerate(receivers.tolist())))
        result = jax.lax.dynamic_update_slice_in_dim(
            result, message, part_index(senders, part[senders]), 0
        )
    return result.reshape(rows.shape)
