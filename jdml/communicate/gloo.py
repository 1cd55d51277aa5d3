"""How CPU processes use both directions of their links at once.

CPU processes communicate with Gloo. It sends a message only after the receiver has announced that
it is ready, and announcements share one TCP connection with the data. In an all-to-all, all-gather
or permutation, XLA sends before it announces. The announcement of the worker that arrives later
thus waits behind its own data, and two workers that send to each other take turns. Only Gloo's
all-reduce announces first (jax 0.10.2 and 0.12.1).

Two workers therefore exchange long messages by an all-reduce (:func:`swap`), and more workers send
along :func:`cycles`. Both deliver the same bits as JAX's collectives, with as many bytes.
"""

import jax
import jax.numpy as jnp
import numpy as np

from jdml.communicate.kernels.traced_platform import traced_platform
from jdml.communicate.wire import mark_varying

Axis = str | tuple[str, ...]

BYTES_PER_ROUND_TRIP = 1 << 16
"""Both methods take more round trips; a message must have this many bytes for each of them."""

_DTYPES = ("uint8", "int8", "bfloat16", "float16", "uint32", "int32", "float32")


def between_processes() -> bool:
    """Whether the collectives of the function that is being traced will use Gloo."""
    return (
        traced_platform() == "cpu"
        and jax.config.values["jax_cpu_collectives_implementation"] == "gloo"
        and jax.process_count("cpu") > 1
    )


def worth_duplex(x: jax.Array, num_messages: int = 1, round_trips: int = 1) -> bool:
    """Whether ``x``, as so many messages, is worth ``round_trips`` additional round trips."""
    return (
        x.dtype.name in _DTYPES
        and x.size * x.dtype.itemsize >= num_messages * round_trips * BYTES_PER_ROUND_TRIP
        and between_processes()
    )


def swap(x: jax.Array, axis: Axis) -> jax.Array:
    """The other worker's ``x``, for an axis of two workers: ``(own + other) - own`` on the bits.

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
    """Rounds in which each worker sends to all others; of three or more, no two to each other.

    For two workers or an odd number K, these are the K-1 shifts. Otherwise the shift by K/2 would
    pair the workers. Walecki's K-1 zigzag cycles are used instead, each in both directions, in
    which each worker sends to each other twice.

    Returns:
      ``[rounds, K]``, the receiver of each worker in each round.
    """
    last = num_workers - 1
    if num_workers % 2 or num_workers == 2:
        return (np.arange(num_workers) + np.arange(1, num_workers)[:, None]) % num_workers
    zigzag = np.array([(i + 1) // 2 * (1 if i % 2 else -1) for i in range(last)])
    rounds = []
    for turn in range(last):
        cycle = np.append((zigzag + turn) % last, last)
        rounds += [np.roll(cycle, step)[np.argsort(cycle)] for step in (1, -1)]
    return np.array(rounds)
