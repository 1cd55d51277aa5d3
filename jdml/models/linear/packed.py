"""A format for sparse matrices whose products only need gathers and sums, and no scatter.

On CPU XLA runs a scatter on one core, element by element, and a reduction of gathered elements
takes about 5 ns per element. In this format, rows with similar numbers of non-zeros form a group
``[width, rows]``, padded with zeros to a common width. *Line* j of a group holds the j-th non-zero
of each of its rows. A matrix-vector product accumulates eight lines at a time, for all rows at
once. This takes 1 ns per element in f64 on two cores, as in SciPy.

The non-zeros are also stored row after row, for access to single samples. A ``Packed`` thus
holds each non-zero twice, and packing both a matrix and its transpose stores it four times.
"""

import dataclasses
import functools
import itertools
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import scipy.sparse

from jdml.runtime.aligned_arrays import aligned_zeros

Elementwise = Callable[[jax.Array], jax.Array]

LINES = 8
"""Number of lines of a group that are added in one loop over its rows; more lines are slower."""

TOUCHED = 64
"""Largest number of a row's elements to prefetch; the processor predicts the rest itself."""

LINE = 64
"""Size of a cache line in bytes."""

FEW_ROWS = 64
"""A group with fewer rows is merged with a wider one if this costs little; otherwise its rows are
summed one by one."""

AT_A_TIME = 2**16
"""Number of elements that are packed at a time, so that their indices fit in the cache."""


def same(w: jax.Array) -> jax.Array:
    """The identity function."""
    return w


@jax.tree_util.register_dataclass
@dataclasses.dataclass(frozen=True)
class Packed:
    """The n rows of a sparse matrix. In the methods, ``number`` is the index i of a row ``x_i``.

    Attributes:
      columns: int32 ``[nnz + width]``, the columns of all non-zeros, row after row. Zeros at the
        end make it possible to read ``width`` elements from the start of any row.
      values: ``[nnz + width]``, the values of the non-zeros.
      starts: ``[n]``, the start of each row in ``columns`` and ``values``.
      counts: int32 ``[n]``, the number of non-zeros of each row.
      places: int32 ``[n]``, the position of each row in the order of the groups; None without
        groups. Access to single rows does not need them.
      groups: ``(columns, values)`` of each group of rows, ``[width, rows]``, padded with column 0
        and value 0.
      width: Largest number of non-zeros in a row.
    """

    columns: jax.Array
    values: jax.Array
    starts: jax.Array
    counts: jax.Array
    places: Any
    groups: tuple[tuple[jax.Array, jax.Array], ...]
    width: int = dataclasses.field(metadata={"static": True})

    def product(self, w: jax.Array) -> jax.Array:
        """Multiplies each row with ``w``; returns ``[n]`` or ``[n, outputs]``."""
        w = jnp.asarray(w)
        return gather(jnp.concatenate([_group_product(*g, w) for g in self.groups]), self.places)

    def sums_of_squares(self) -> jax.Array:
        """Sum of the squares of each row, ``[n]``."""
        return gather(jnp.concatenate([jnp.sum(v**2, axis=0) for _, v in self.groups]), self.places)

    def square(self) -> Packed:
        """Every element squared."""
        groups = tuple((columns, values**2) for columns, values in self.groups)
        return dataclasses.replace(self, values=self.values**2, groups=groups)

    def row(self, number: jax.Array) -> tuple[jax.Array, jax.Array]:
        """``(columns, values)`` of one row, both ``[width]``, padded with column 0 and value 0."""
        start = self.starts[number]
        within = jnp.arange(self.width, dtype=self.counts.dtype) < self.counts[number]
        columns = jax.lax.dynamic_slice(self.columns, (start,), (self.width,))
        values = jax.lax.dynamic_slice(self.values, (start,), (self.width,))
        return jnp.where(within, columns, 0), jnp.where(within, values, 0)

    def dot(self, number: jax.Array, w: jax.Array, through: Elementwise = same) -> jax.Array:
        """``x_iᵀ through(w)`` of one row."""
        return self.dot_of(number, through, w)

    def dot_of(self, number: jax.Array, f: Callable[..., jax.Array], *vectors: Any) -> jax.Array:
        """``x_iᵀ f(*vectors)`` with an elementwise f; it processes four elements at a time."""

        def add(columns: jax.Array, values: jax.Array, total: jax.Array) -> jax.Array:
            terms = [
                values[e] * f(*(element(v, columns[e]) for v in vectors))
                for e in range(values.shape[0])
            ]
            # Sum pairwise; an odd term at the end is carried over to the next level.
            while len(terms) > 1:
                num_paired = len(terms) - len(terms) % 2
                terms = [*map(jnp.add, terms[::2], terms[1::2]), *terms[num_paired:]]
            return total + terms[0]

        return self._along(number, 4, add, jnp.zeros((), vectors[0].dtype))

    def squared_norm(self, number: jax.Array) -> jax.Array:
        """``|x_i|²`` of one row; does not need ``columns``."""

        def add(columns: Any, values: jax.Array, total: jax.Array) -> jax.Array:
            return total + jnp.sum(values * values)

        return self._along(number, 4, add, jnp.zeros((), self.values.dtype))

    def add(self, w: jax.Array, number: jax.Array, scale: jax.Array) -> jax.Array:
        """``w + scale x_i`` for one row; it updates w in place if it is part of a loop's state."""

        def add(columns: jax.Array, values: jax.Array, w: jax.Array) -> jax.Array:
            for e in range(values.shape[0]):
                new = element(w, columns[e]) + scale * values[e]
                w = jax.lax.dynamic_update_slice(w, new[None], (columns[e],))
            return w

        return self._along(number, 8, add, w)

    def in_turn(self) -> Packed:
        """Returns only the arrays for access to single rows."""
        return Packed(self.columns, self.values, self.starts, self.counts, None, (), self.width)

    def at_once(self) -> AtOnce:
        """Returns a loop-free view for GPUs, where a data-dependent loop would stall the host."""
        return AtOnce(self)

    def touch(self, number: jax.Array) -> jax.Array:
        """Prefetches a row: returns the sum of one element of each of its first cache lines.

        Call it before the row is needed, so that the CPU loads it in the background.
        """
        start, total = self._start(number), jnp.zeros((), self.values.dtype)
        for v in (self.values, self.columns):
            for at in range(0, min(self.width, TOUCHED), LINE // v.dtype.itemsize):
                total = total + element(v, start + at).astype(total.dtype)
        return total

    def _start(self, number: jax.Array) -> jax.Array:
        wide = jnp.uint64 if self.starts.dtype == jnp.int64 else jnp.uint32
        return element(self.starts, jnp.uint32(number)).astype(wide)

    def _along(
        self, number: jax.Array, few: int, add: Callable[..., jax.Array], first: jax.Array
    ) -> jax.Array:
        """Folds ``carry = add(columns, values, carry)`` over a row, starting from ``first``.

        Each call gets up to ``few`` elements. A loop handles the full chunks, and one more call the
        remainder, with values of 0 past the end of the row. Indices are unsigned, because XLA
        compares each signed index with 0.
        """
        few = min(few, self.width)
        if few == 0:
            return first
        start, count = self._start(number), element(self.counts, jnp.uint32(number))

        def read(chunk: jax.Array) -> tuple[Any, jax.Array]:
            at = (start + (chunk * few).astype(start.dtype),)
            columns = None
            if self.columns is not None:
                columns = jax.lax.dynamic_slice(self.columns, at, (few,)).astype(jnp.uint32)
            return columns, jax.lax.dynamic_slice(self.values, at, (few,))

        count = count.astype(jnp.uint32)
        num_full_chunks = count // few
        result = jax.lax.fori_loop(
            jnp.uint32(0), num_full_chunks, lambda chunk, carry: add(*read(chunk), carry), first
        )
        columns, values = read(num_full_chunks)
        within = jnp.arange(few, dtype=jnp.uint32) < count - num_full_chunks * few
        return add(columns, jnp.where(within, values, 0), result)


@jax.tree_util.register_dataclass
@dataclasses.dataclass(frozen=True)
class Ungrouped(Packed):
    """Rows whose products use a scatter instead of groups; see :func:`ungrouped`.

    Attributes:
      owners: int32, the row of each element of ``values``, in ascending order.
    """

    owners: jax.Array

    def product(self, w: jax.Array) -> jax.Array:
        values = self.values[:, None] if w.ndim == 2 else self.values
        return self._sum_by_row(gather(w, self.columns) * values)

    def sums_of_squares(self) -> jax.Array:
        return self._sum_by_row(self.values**2)

    def _sum_by_row(self, terms: jax.Array) -> jax.Array:
        sums = jnp.zeros((len(self.counts), *terms.shape[1:]), terms.dtype)
        return sums.at[self.owners].add(terms, indices_are_sorted=True, mode="promise_in_bounds")


@dataclasses.dataclass(frozen=True)
class AtOnce:
    """``dot`` and ``add`` of :class:`Packed` as one gather or scatter of ``width`` elements."""

    rows: Packed

    def dot(self, number: jax.Array, w: jax.Array, through: Elementwise = same) -> jax.Array:
        columns, values = self.rows.row(number)
        return jnp.sum(values * through(gather(w, columns)))

    def add(self, w: jax.Array, number: jax.Array, scale: jax.Array) -> jax.Array:
        columns, values = self.rows.row(number)
        return jnp.asarray(w).at[columns].add(scale * values, mode="promise_in_bounds")


def element(v: jax.Array, number: jax.Array) -> jax.Array:
    """``v[number]``, a scalar; ``number`` must be unsigned and in range."""
    return jax.lax.dynamic_slice(v, (number,), (1,))[0]


def gather(w: jax.Array, places: jax.Array) -> jax.Array:
    """``w[places]``; all indices must be in range."""
    return jnp.asarray(w).at[places].get(mode="promise_in_bounds")


def pack_alike(matrices: Sequence[scipy.sparse.csr_array]) -> Packed:
    """Packs several matrices with common group sizes; the leaves are stacked along a new dim."""
    counts = np.stack([np.diff(matrix.indptr) for matrix in matrices]).astype(np.int64)
    widths, max_count = group_width(counts), max(1, int(np.max(counts)))
    # Maps each group's width to the most rows that any matrix has in that group.
    sizes = {int(width): int((widths == width).sum(axis=1).max()) for width in np.unique(widths)}
    nnz = max(matrix.nnz for matrix in matrices)
    packed = [
        _with_groups(row_after_row(matrix, max_count, nnz), row_widths, sizes)
        for matrix, row_widths in zip(matrices, widths, strict=True)
    ]
    return jax.tree.map(lambda *leaves: np.stack(leaves), *packed)


def row_after_row(matrix: scipy.sparse.csr_array, width: int = 0, nnz: int = 0) -> Packed:
    """Packs a CSR matrix without groups, padded to at least this width and number of non-zeros.

    Its entries must be finite, without duplicates. Do not change the NumPy arrays of the result:
    ``jax.device_put`` on a CPU uses the large ones without a copy.
    """
    counts = np.diff(matrix.indptr)
    most = max(int(counts.max()), width)
    padding = most + max(nnz - matrix.nnz, 0)
    columns = _with_zeros(matrix.indices, padding, np.int32)
    values = _with_zeros(matrix.data, padding, matrix.dtype)
    starts = matrix.indptr[:-1].astype(np.int32 if len(values) < 2**31 else np.int64)
    leaves: Any = columns, values, starts, counts.astype(np.int32), None, ()
    return Packed(*leaves, most)  # type: ignore[call-arg]


def ungrouped(matrix: scipy.sparse.csr_array) -> Ungrouped:
    """Packs a CSR matrix, with its width and its number of non-zeros rounded up to powers of two.

    The shapes of groups follow the data, so that each matrix needs its own compiled program. Here,
    similar matrices get equal shapes. This suits small ones, which compile longer than they run.
    """
    width = next_power_of_two(int(np.diff(matrix.indptr).max()))
    rows = row_after_row(matrix, width, next_power_of_two(matrix.nnz))
    owners = np.repeat(np.arange(matrix.shape[0], dtype=np.int32), rows.counts)
    padding = 0, len(rows.values) - matrix.nnz
    padded_owners: Any = np.pad(owners, padding, constant_values=matrix.shape[0] - 1)
    return Ungrouped(**vars(rows), owners=padded_owners)


def next_power_of_two(number: int) -> int:
    """The smallest power of two that is at least ``number``."""
    return 1 << max(number - 1, 0).bit_length()


def grouped(rows: Packed) -> Packed:
    """Adds the groups to rows that have none; returns NumPy arrays."""
    widths = _joined(group_width(np.asarray(rows.counts, np.int64)))
    sizes = {int(width): int((widths == width).sum()) for width in _kinds(widths)}
    return _with_groups(rows, widths, sizes)


def _with_groups(rows: Packed, widths: np.ndarray, sizes: dict[int, int]) -> Packed:
    """Puts each row into the group of its width; empty rows pad it to ``sizes[width]``."""
    host = jax.tree.map(np.asarray, rows)
    places, offset = np.empty(len(widths), np.int32), 0
    groups: list[Any] = []
    for width, size in sizes.items():
        members = np.flatnonzero(widths == width)
        places[members] = offset + np.arange(len(members))
        offset += size
        groups.append(_group(host, members, width, size))
    return dataclasses.replace(rows, places=places, groups=tuple(groups))


def unpack(rows: Packed, num_columns: int) -> scipy.sparse.csr_array:
    """Converts packed rows back to a SciPy CSR matrix."""
    counts = np.asarray(rows.counts)
    indptr = np.concatenate([[0], np.cumsum(counts)])
    content = np.asarray(rows.values)[: indptr[-1]]
    columns = np.asarray(rows.columns)[: indptr[-1]]
    return scipy.sparse.csr_array((content, columns, indptr), shape=(len(counts), num_columns))


def _group(rows: Packed, members: np.ndarray, width: int, size: int) -> tuple[Any, Any]:
    """``(columns, values)`` of the group of these rows, both ``[width, size]``."""
    columns, values, fill = rows.columns, rows.values, (0, size - len(members))
    starts, counts = (np.pad(x[members], fill).astype(np.intp) for x in (rows.starts, rows.counts))
    zero_index = len(values) - rows.width  # the index of a zero after the last row
    shape = (width, size)
    group = aligned_zeros(shape, columns.dtype), aligned_zeros(shape, values.dtype)
    lines_per_pass = max(1, AT_A_TIME // size)
    for first in range(0, width, lines_per_pass):
        lines = np.arange(first, min(first + lines_per_pass, width))[:, None]
        indices = starts + lines
        np.copyto(indices, zero_index, where=lines >= counts)
        for source, target in zip((columns, values), group, strict=True):
            # All indices are in range; mode "clip" makes NumPy write directly to ``out``.
            np.take(source, indices, out=target[first : first + lines_per_pass], mode="clip")
    return group


def _with_zeros(v: np.ndarray, number: int, dtype: Any) -> np.ndarray:
    """A copy of ``v`` with ``number`` zeros appended."""
    padded = aligned_zeros((len(v) + number,), dtype)
    padded[: len(v)] = v
    return padded


def _group_product(columns: jax.Array, values: jax.Array, w: jax.Array) -> jax.Array:
    width, rows = values.shape
    if w.ndim == 2:
        values = values[..., None]
    total = jnp.zeros((rows, *w.shape[1:]), jnp.result_type(values, w))
    if width <= LINES:
        return _add_lines(total, columns, values, w)
    if rows < FEW_ROWS:
        return total + jnp.sum(gather(w, columns) * values, axis=0)

    def add_next_lines(i: jax.Array, total: jax.Array) -> jax.Array:
        take = functools.partial(jax.lax.dynamic_slice_in_dim, start_index=i * LINES)
        return _add_lines(total, take(columns, slice_size=LINES), take(values, slice_size=LINES), w)

    return jax.lax.fori_loop(0, width // LINES, add_next_lines, total)


def _add_lines(total: jax.Array, columns: jax.Array, values: jax.Array, w: jax.Array) -> jax.Array:
    for line in range(len(columns)):
        total = total + gather(w, columns[line]) * values[line]
    return total


def group_width(counts: np.ndarray) -> np.ndarray:
    """Rounds up to one of the widths 0, 1, 2, 4, 8, 16, 24, 32, 48, 64, 96, 128, 256, 512, …."""
    power = 2 ** np.ceil(np.log2(np.maximum(counts, 1))).astype(np.int64)
    half_way = power * 3 // 4
    powers = np.where((power >= 32) & (power <= 128) & (counts <= half_way), half_way, power)
    return np.where(counts == 0, 0, powers)


def _joined(widths: np.ndarray) -> np.ndarray:
    """Merges groups of few rows with the next wider one if this adds at most 2 % of memory."""
    widths, stored = widths.copy(), widths.sum()
    for width, wider in itertools.pairwise(_kinds(widths)):
        rows = np.flatnonzero(widths == width)
        if len(rows) < FEW_ROWS and len(rows) * (wider - width) <= stored / 50:
            widths[rows] = wider
    return widths


def _kinds(widths: np.ndarray) -> np.ndarray:
    """The different widths, in ascending order."""
    return np.flatnonzero(np.bincount(widths))
