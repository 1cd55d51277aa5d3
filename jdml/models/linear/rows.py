"""The data matrix ``X [n, d]`` of a linear model, dense or sparse.

Both kinds are pytrees with the same methods, which work under ``jit``. ``w`` is ``[d]`` or, with
several outputs, ``[d, outputs]``; ``v`` is ``[n]`` or ``[n, outputs]``.

Sparse matrices are packed by rows and by columns (``packed.py``). Products with X and Xᵀ then only
need gathers and sums, and the transpose costs nothing. Packing collects rows with similar numbers
of non-zeros into zero-padded arrays (``groups``).
"""

import dataclasses
import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import scipy.sparse

from jdml._checks import abridged
from jdml.models.linear import packed
from jdml.models.linear.packed import Elementwise, Packed, gather, same
from jdml.sharding.platforms import on_gpus

GRAM_ROWS = 1024
"""Number of sparse rows that are converted to dense ones at a time for a Gram matrix."""

# By default GPUs round f32 operands to TF32 and TPUs to bfloat16, at which solvers stall.
_matmul = functools.partial(jnp.matmul, precision="highest")


@jax.tree_util.register_dataclass
@dataclasses.dataclass(frozen=True)
class Dense:
    """A dense data matrix ``x [n, d]``; create it with :func:`as_rows`, which checks it."""

    x: jax.Array

    @property
    def shape(self) -> tuple[int, int]:
        n, d = self.x.shape
        return n, d

    @property
    def dtype(self) -> Any:
        return self.x.dtype

    @property
    def T(self) -> Dense:
        """The transpose ``Xᵀ``."""
        return Dense(self.x.T)

    def matvec(self, w: jax.Array) -> jax.Array:
        """``X w``."""
        return _matmul(self.x, w)

    def rmatvec(self, v: jax.Array) -> jax.Array:
        """``Xᵀ v``."""
        # For a single vector, v @ x takes a third of the time of x.T @ v on a CPU.
        return _matmul(v, self.x) if v.ndim == 1 else _matmul(self.x.T, v)

    def squared_norms(self) -> jax.Array:
        """``|x_i|²``, ``[n]``."""
        return jnp.einsum("ij,ij->i", self.x, self.x, precision="highest")

    def gram(self, weights: jax.Array) -> jax.Array:
        """``Xᵀ diag(weights) X``, ``[d, d]``; weights ``[n]``."""
        return _matmul(self.x.T, self.x * weights[:, None])

    def take(self, samples: jax.Array) -> Dense:
        """Selects the rows with these indices, ``[b]``."""
        return Dense(self.x[samples])

    def products(self) -> jax.Array:
        """``X Xᵀ``, ``[n, n]``."""
        return _matmul(self.x, self.x.T)

    def in_turn(self) -> Dense:
        """Returns a view for loops over samples, with only the arrays of ``dot`` and ``add``."""
        return self

    def at_once(self) -> Dense:
        """A version of ``in_turn()`` whose ``dot`` and ``add`` have no loop over a row."""
        return self

    def dot(self, sample: jax.Array, w: jax.Array, through: Elementwise = same) -> jax.Array:
        """``x_iᵀ through(w)`` for one sample, with an elementwise function ``through``.

        Like ``add``, it only reads one row. A loop of these operations can be a single kernel on a
        CPU.
        """
        return jnp.sum(self._row(sample) * through(w))

    def dot_of(self, sample: jax.Array, f: Callable[..., jax.Array], *vectors: Any) -> jax.Array:
        """``x_iᵀ f(*vectors)``, with an elementwise f; sparse rows compute f only at non-zeros."""
        return _matmul(self.x[sample], f(*vectors))

    def square(self) -> Dense:
        """Every element squared."""
        return Dense(self.x * self.x)

    def add(self, w: jax.Array, sample: jax.Array, scale: jax.Array) -> jax.Array:
        """``w + scale x_i`` for one sample; ``w`` is ``[d]``."""
        return w + scale * self._row(sample)

    def _row(self, sample: jax.Array) -> jax.Array:
        start = jnp.asarray(sample, jnp.uint32), jnp.uint32(0)
        return jax.lax.dynamic_slice(self.x, start, (1, self.x.shape[1]))[0]


@jax.tree_util.register_pytree_with_keys_class
class Sparse:
    """A sparse data matrix with the methods of :class:`Dense`; create it with :func:`as_rows`.

    ``as_rows`` stores its rows one after the other, which is enough for methods that visit single
    samples. The packings by row and by column, ``by_row`` and ``by_column``, take several times as
    long. They are made when they are first needed.
    """

    def __init__(self, by_row: Packed, by_column: Packed | None, shape: tuple[int, int]) -> None:
        """With ``by_column=None``, ``by_row`` holds only plain rows, and is packed on demand."""
        self._by_row = by_row
        self._by_column = by_column
        self._is_packed = by_column is not None
        self.shape = shape

    def tree_flatten_with_keys(self) -> tuple[Any, tuple[int, int]]:
        names = "by_row", "by_column"
        return [(jax.tree_util.GetAttrKey(x), getattr(self, x)) for x in names], self.shape

    @classmethod
    def tree_unflatten(cls, shape: tuple[int, int], packings: Any) -> Sparse:
        by_row, by_column = packings
        new = cls(by_row, by_column, shape)
        new._is_packed = True  # also if the leaves were replaced by None
        return new

    @property
    def by_row(self) -> Packed:
        self._pack()
        return self._by_row

    @property
    def by_column(self) -> Packed:
        self._pack()
        return self._by_column  # type: ignore[return-value]

    def _pack(self) -> None:
        if self._is_packed:
            return
        columns = scipy.sparse.csr_array(packed.unpack(self._by_row, self.shape[1]).T)
        with jax.ensure_compile_time_eval():  # not part of a program that is being traced
            both = packed.grouped(self._by_row), packed.grouped(packed.row_after_row(columns))
            self._by_row, self._by_column = jax.device_put(both)
        self._is_packed = True

    @property
    def dtype(self) -> Any:
        return self._by_row.values.dtype

    @property
    def T(self) -> Sparse:
        """``Xᵀ``, without a copy."""
        return Sparse(self.by_column, self.by_row, self.shape[::-1])

    def matvec(self, w: jax.Array) -> jax.Array:
        return self.by_row.product(w)

    def rmatvec(self, v: jax.Array) -> jax.Array:
        return self.by_column.product(v)

    def squared_norms(self) -> jax.Array:
        return self.by_row.sums_of_squares()

    def gram(self, weights: jax.Array) -> jax.Array:
        """As for Dense; converts ``GRAM_ROWS`` rows at a time to dense ones."""
        n, d = self.shape
        size = min(GRAM_ROWS, n)
        # Round n up to full blocks. Indices past the end read the last row, with weight 0.
        row_indices = jnp.arange(-(-n // size) * size).reshape(-1, size)

        def more(total, samples):
            block = self.take(jnp.minimum(samples, n - 1))
            x = jnp.zeros((size, d), self.dtype)
            x = x.at[jnp.arange(size)[:, None], block.columns].add(block.values)
            row_weights = jnp.where(samples < n, gather(weights, jnp.minimum(samples, n - 1)), 0)
            return total + _matmul(x.T, x * row_weights[:, None]), None

        return jax.lax.scan(more, jnp.zeros((d, d), self.dtype), row_indices)[0]

    def take(self, samples: jax.Array) -> Taken:
        return Taken(*jax.vmap(self._by_row.row)(samples), self.shape[1])

    def in_turn(self) -> Packed:
        return self._by_row.in_turn()

    def dot(self, sample: jax.Array, w: jax.Array, through: Elementwise = same) -> jax.Array:
        return self._by_row.dot(sample, w, through)

    def dot_of(self, sample: jax.Array, f: Callable[..., jax.Array], *vectors: Any) -> jax.Array:
        columns, values = self._by_row.row(sample)
        return _matmul(values, f(*(gather(vector, columns) for vector in vectors)))

    def square(self) -> Sparse:
        return Sparse(self.by_row.square(), self.by_column.square(), self.shape)

    def add(self, w: jax.Array, sample: jax.Array, scale: jax.Array) -> jax.Array:
        rows = self._by_row
        return on_gpus(rows.at_once().add, w, sample, scale, elsewhere=rows.add)


@jax.tree_util.register_dataclass
@dataclasses.dataclass(frozen=True)
class Taken:
    """Selected sparse rows; ``columns`` and ``values`` are ``[b, width]``, padded with zeros."""

    columns: jax.Array
    values: jax.Array
    num_columns: int = dataclasses.field(metadata={"static": True})

    @property
    def shape(self) -> tuple[int, int]:
        return self.values.shape[0], self.num_columns

    @property
    def dtype(self) -> Any:
        return self.values.dtype

    def matvec(self, w: jax.Array) -> jax.Array:
        values = self.values[..., None] if w.ndim == 2 else self.values
        return jnp.sum(gather(w, self.columns) * values, axis=1)

    def rmatvec(self, v: jax.Array) -> jax.Array:
        values = self.values[..., None] if v.ndim == 2 else self.values
        total = jnp.zeros((self.num_columns, *v.shape[1:]), self.dtype)
        return total.at[self.columns].add(values * v[:, None], mode="promise_in_bounds")

    def squared_norms(self) -> jax.Array:
        return jnp.sum(self.values**2, axis=1)

    def products(self) -> jax.Array:
        """``X Xᵀ``, ``[b, b]``; converts one row at a time to a dense one."""

        def one(row):
            columns, values = row
            spread = jnp.zeros(self.num_columns, self.dtype)
            return self.matvec(spread.at[columns].add(values, mode="promise_in_bounds"))

        return jax.lax.map(one, (self.columns, self.values))


Rows = Dense | Sparse


def as_rows(x: Any, name: str = "X") -> Rows:
    """Converts an array or a SciPy sparse matrix to a data matrix, and checks it.

    Args:
      x: ``[n, d]``, f32 or f64. Integers are converted to JAX's default float. f64 requires that
        JAX has float64 enabled. Duplicate entries of a sparse matrix are summed. Objects that
        already have the methods of a data matrix, such as ``StreamedRows``, are returned unchanged.
      name: Name in error messages.

    Raises:
      ValueError: the shape or dtype is wrong, float64 is not enabled for f64 data, or rows have NaN
        or infinity (lists these rows).
    """
    if hasattr(x, "squared_norms"):
        return x
    if scipy.sparse.issparse(x):
        matrix = _as_canonical_csr(x, name)
        return Sparse(jax.device_put(packed.row_after_row(matrix)), None, matrix.shape)
    if not isinstance(x, jax.Array):
        x = np.asarray(x)
    _check_shape(x.shape, name)
    dtype = float_dtype(x.dtype, name)
    array = jnp.asarray(x, dtype)
    check_finite(array, name)
    return Dense(array)


def as_ungrouped_rows(x: Any) -> Sparse:
    """Like :func:`as_rows` for a small sparse matrix; similar ones share a compiled program."""
    matrix = _as_canonical_csr(x, "X")
    transposed = scipy.sparse.csr_array(matrix.T)
    by_row, by_column = jax.device_put((packed.ungrouped(matrix), packed.ungrouped(transposed)))
    return Sparse(by_row, by_column, matrix.shape)


def _as_canonical_csr(x: Any, name: str) -> scipy.sparse.csr_array:
    """Checks a sparse matrix, and returns it without duplicate entries and stored zeros."""
    matrix = scipy.sparse.csr_array(x)
    _check_shape(matrix.shape, name)
    matrix = matrix.astype(float_dtype(matrix.dtype, name), copy=False)
    if not matrix.has_canonical_format or np.count_nonzero(matrix.data) < matrix.nnz:
        matrix = matrix.copy()  # the next calls change the matrix in place
        matrix.sum_duplicates()
        matrix.eliminate_zeros()
    check_finite(matrix, name)
    return matrix


def check_finite(x: Any, name: str = "X") -> None:
    """Raises ``ValueError`` if rows of an array or a CSR matrix have NaN or infinity."""
    if scipy.sparse.issparse(x):
        bad_entries = np.flatnonzero(~np.isfinite(x.data))
        bad = np.unique(np.searchsorted(x.indptr, bad_entries, side="right") - 1)
    else:
        finite = jnp.isfinite(x) if isinstance(x, jax.Array) else np.isfinite(x)
        bad = np.flatnonzero(~np.asarray(finite.all(axis=1)))
    if bad.size:
        raise ValueError(
            f"{name} has NaN or infinity in {len(bad)} rows: {abridged(bad, 10)}. "
            "Remove these rows, or impute the missing values."
        )


def float_dtype(dtype: Any, name: str) -> Any:
    """The dtype for data of this dtype; raises ``ValueError`` for f64 if float64 is not enabled."""
    default = jnp.zeros(()).dtype
    dtype = np.dtype(dtype)
    if dtype.kind in "biu":
        return default
    if dtype == np.float64 and default != np.float64:
        raise ValueError(
            f"{name} is float64, but float64 is disabled in JAX. Enable it with "
            'jax.config.update("jax_enable_x64", True) or `with jax.enable_x64():`, or pass '
            f"{name}.astype(np.float32)."
        )
    if dtype not in (np.float32, np.float64):
        raise ValueError(f"{name} has dtype {dtype}; expected float32 or float64.")
    return dtype


def _check_shape(shape: tuple[int, ...], name: str) -> None:
    if len(shape) != 2 or 0 in shape:
        raise ValueError(
            f"{name} has shape {tuple(shape)}; expected [samples, features], at least one of each."
        )
