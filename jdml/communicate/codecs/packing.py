"""Packs the arrays of a payload into one byte buffer per row, so that they need one collective.

A payload is the output of a codec, such as codes and scales, with one row per message. The bytes of
elements are stored in planes: first the lowest byte of all elements, then the second byte of all,
and so on. If the bytes of an element were adjacent, they would form a dim of size 4. A TPU pads it
to tiles of 128 and processes each element separately: for 65,536 scales, this took 5 MB of program
and 8 s of compilation, twice in each exchange (v5e, libtpu 0.0.51). Planes only need shifts. Values
with less than 8 bits are packed into bytes in the same way.
"""

import math
from collections.abc import Sequence

import jax
import jax.numpy as jnp

from jdml._typing import PyTree
from jdml.communicate.codecs.base import Payload
from jdml.sharding.platforms import platform, stored_on_cpu

_LONG = 1 << 16
_LANES = 128


def pack(payload: Payload) -> jax.Array:
    """Concatenates all arrays of a payload as ``uint8``, ``[num_rows, bytes_per_row]``.

    Rows of 66 kB and more are split into fixed-length segments, called lines:
    ``[num_rows, lines, bytes_per_line]``. Arrays that do not fill whole lines share the last lines,
    which are padded with less than a line of zeros. On TPU, XLA's all-to-all of a 17 MB payload is
    a program of 9 MB for a few long rows, and of 0.1 MB with lines (v5e, libtpu 0.0.51).
    """
    line_size = _line(payload)
    line_planes, flat_planes = [], []
    for x in jax.tree.leaves(payload):
        row_size = math.prod(x.shape[1:])
        if line_size and row_size % line_size == 0:
            line_planes += _planes(x.reshape(x.shape[0], row_size // line_size, line_size))
        else:
            flat_planes += _planes(x.reshape(x.shape[0], row_size))
    if not line_size:
        return _joined(flat_planes)
    if flat_planes:
        padding = -sum(x.shape[1] for x in flat_planes) % line_size
        flat_planes.append(jnp.zeros((flat_planes[0].shape[0], padding), jnp.uint8))
        line_planes.append(_joined(flat_planes).reshape(flat_planes[0].shape[0], -1, line_size))
    return _joined(line_planes)


def unpack(buffer: jax.Array, like: Payload) -> Payload:
    """The inverse of :func:`pack`; ``like`` gives shapes and dtypes (its row count is ignored)."""
    leaves, treedef = jax.tree.flatten(like)
    line_size = _line(like)
    num_rows = buffer.shape[0]
    start = 0
    out: list[jax.Array | None] = [None] * len(leaves)
    sizes = [math.prod(x.shape[1:]) for x in leaves]
    # The arrays that fill whole lines come first. The others are read from the flattened rest.
    if line_size:
        for i, x in enumerate(leaves):
            if sizes[i] % line_size == 0:
                out[i], start = _read(buffer, start, sizes[i] // line_size, x)
        buffer, start = buffer[:, start:].reshape(num_rows, -1), 0
    for i, x in enumerate(leaves):
        if out[i] is None:
            out[i], start = _read(buffer, start, sizes[i], x)
    return jax.tree.unflatten(treedef, out)


def _line(payload: Payload) -> int | None:
    """Number of bytes in a line, or ``None`` for short rows, which have no lines.

    It is the last dim of the longest array if this fills whole TPU lanes; the array then keeps its
    memory layout.
    """
    leaves = jax.tree.leaves(payload)
    if sum(math.prod(x.shape[1:]) * x.dtype.itemsize for x in leaves) < _LONG:
        return None
    longest = max(leaves, key=lambda x: math.prod(x.shape[1:]))
    return longest.shape[-1] if longest.ndim > 2 and longest.shape[-1] % _LANES == 0 else _LANES


def _planes(x: jax.Array) -> list[jax.Array]:
    """Returns one ``uint8`` array shaped like ``x`` per byte of its dtype, lowest byte first."""
    bits = _bits(x)
    if platform() == "gpu" and jnp.issubdtype(x.dtype, jnp.floating) and x.dtype.itemsize > 1:
        # A GPU stores a wrong lowest byte of a float that it has just computed, unless an integer
        # operation lies between (H200, jax 0.11.2). This one only turns a NaN into another.
        bits = jnp.minimum(bits, bits.dtype.type(jnp.iinfo(bits.dtype).max - 1))
    return [(bits >> (8 * i) if i else bits).astype(jnp.uint8) for i in range(x.dtype.itemsize)]


def _joined(arrays: list[jax.Array]) -> jax.Array:
    if len(arrays) == 1:
        return arrays[0]
    # On a CPU, a concatenation is a bulk copy only if it is not fused with its operands.
    return jnp.concatenate(list(map(stored_on_cpu, arrays)), axis=1)


def _read(buffer: jax.Array, start: int, size: int, like: jax.Array) -> tuple[jax.Array, int]:
    """Reassembles an array from its planes; returns it and the index after its last plane.

    ``start`` and the plane length ``size`` count along dim 1 of ``buffer``, in bytes or lines.
    """
    word = _word(like.dtype)
    # The first plane is not shifted, because XLA for TPU makes a copy even for a shift by 0.
    bits = buffer[:, start : start + size].astype(word)
    for i in range(1, word.itemsize):
        plane = buffer[:, start + i * size : start + (i + 1) * size].astype(word)
        bits = bits | (plane << (8 * i))
    bits = bits.reshape(buffer.shape[0], *like.shape[1:])
    return jax.lax.bitcast_convert_type(bits, like.dtype), start + word.itemsize * size


def cut(tree: PyTree, num_runs: int) -> list[PyTree]:
    """Splits arrays ``[rows, n, ...]`` along ``n`` into ``num_runs`` equal contiguous slices."""

    def run(x: jax.Array, k: int) -> jax.Array:
        n = x.shape[1] // num_runs
        return x[:, k * n : (k + 1) * n]

    return [jax.tree.map(lambda x, k=k: run(x, k), tree) for k in range(num_runs)]


def join_planes(runs: Sequence[jax.Array], width: int) -> jax.Array:
    """Packs the low ``width`` bits of ``8 / width`` integer arrays into one ``uint8`` array.

    Array k takes the bits from ``k * width`` on. Adjacent values of an array thus stay in separate
    bytes, which makes packing and unpacking fast.
    """
    joined = jnp.zeros((), jnp.uint8)
    for k, x in enumerate(runs):
        joined = joined | ((x & ((1 << width) - 1)) << (k * width)).astype(jnp.uint8)
    return joined


def split_planes(joined: jax.Array, width: int) -> list[jax.Array]:
    """The inverse of :func:`join_planes`; returns ``uint8`` arrays."""
    mask = (1 << width) - 1
    return [(joined >> k) & mask for k in range(0, 8, width)]


def _word(dtype: jnp.dtype) -> jnp.dtype:
    """The unsigned integer dtype with the size of ``dtype``."""
    return jnp.dtype(f"uint{8 * jnp.dtype(dtype).itemsize}")


def _bits(x: jax.Array) -> jax.Array:
    return jax.lax.bitcast_convert_type(x, _word(x.dtype))
