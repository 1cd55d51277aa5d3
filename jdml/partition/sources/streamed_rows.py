"""The data matrix X of a linear model, read from a stream while a compiled solver runs.

``LinearProblem(StreamedRows(stream), stream.labels, loss, penalty)`` can be solved by every method
of ``jdml.optimize`` that does not access single rows or columns. The compiled program gets each
chunk from a callback, while a thread reads the next chunk. The callback itself does not use JAX.

A *chunk* is a range of consecutive rows, padded to a fixed shape. On the device, a chunk ``x`` is a
matrix ``[stream.most_rows, d]``, or the arrays ``(row, column, value)`` if the stream is sparse.
"""

import contextlib
import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any, NoReturn

import jax
import jax.numpy as jnp
import numpy as np

from jdml.partition.sources.stream import Chunk, Stream, show_progress

MAX_CALLBACK_ARG_BYTES = 64 << 10
"""The maximum size of one callback argument.

JAX copies arguments of 100 kB or more in a thread pool. On a machine with two cores, all threads of
the pool may be waiting for the same callback, which deadlocks (observed with jax 0.12.0.1).
"""


@jax.tree_util.register_static
class StreamedRows:
    """Computes ``X w``, ``Xᵀ v`` and ``Xᵀ f(X w)``, each in one pass over the stream.

    The methods are those of ``jdml.models.linear.Dense`` and ``Sparse``, and work with and without
    ``jit``. ``w`` is ``[d]`` or ``[d, outputs]``, and ``v`` is ``[n]`` or ``[n, outputs]``. Memory
    holds two chunks on the host (one is being read), one chunk on the device, and the result of n
    or d numbers.

    Args:
      stream: The rows, in f32, or in f64 if JAX has float64 enabled.
      progress: Whether each pass shows a progress bar on standard error.

    Attributes:
      num_passes: Number of passes started, which measures the cost of a method.

    Raises:
      ValueError: the stream is f64, and JAX does not have float64 enabled.
    """

    def __init__(self, stream: Stream, *, progress: bool = False) -> None:
        if stream.dtype == np.float64 and jnp.zeros(()).dtype != np.float64:
            raise ValueError(
                f"{stream.name} is read as float64, but float64 is disabled in JAX. Enable it with "
                'jax.config.update("jax_enable_x64", True), or read float32.'
            )
        self.stream, self.shape, self.dtype = stream, stream.shape, stream.dtype
        self.num_passes = 0
        self._progress = progress
        # The progress bar of the current pass, and the function that advances it.
        self._bar = contextlib.ExitStack()
        self._show: Callable[[Chunk], None] = lambda chunk: None
        self._lock = threading.Lock()
        self._reader = ThreadPoolExecutor(1, thread_name_prefix="read ahead")
        # The index and the future of the chunk that is being prefetched.
        self._coming: tuple[int, Future[Chunk]] | None = None

    def matvec(self, w: jax.Array) -> jax.Array:
        """Returns ``X w``."""
        return self._for_each_row(lambda x: self._chunk_matvec(x, w), w.shape[1:])

    def rmatvec(self, v: jax.Array) -> jax.Array:
        """Returns ``Xᵀ v``."""
        zero = jnp.zeros((self.shape[1], *v.shape[1:]), self.dtype)
        return self._fold_chunks(
            lambda i, total, v: self._add_chunk_rmatvec(total, self._read(i)[0], v), zero, v
        )

    def there_and_back(
        self, w: jax.Array, f: Callable[..., jax.Array], *of_samples: jax.Array
    ) -> tuple[jax.Array, jax.Array]:
        """Computes ``(Xᵀ v, Σ_i v_i)`` for ``v = f(X w, *of_samples)`` in one pass instead of two.

        Hessian-vector products have this form. f works on each row independently. ``of_samples``
        are arrays ``[n, …]``, and v has the shape of ``X w``.
        """

        def add_chunk(i, totals, *chunk_args):
            xt_v, total = totals
            x, num_rows = self._read(i)
            v = f(self._chunk_matvec(x, w), *chunk_args)
            is_real_row = jnp.arange(len(v)) < num_rows
            v = jnp.where(is_real_row.reshape(-1, *(1,) * (v.ndim - 1)), v, 0)
            return self._add_chunk_rmatvec(xt_v, x, v), total + jnp.sum(v, axis=0)

        zeros = jnp.zeros((self.shape[1], *w.shape[1:]), self.dtype)
        return self._fold_chunks(
            add_chunk, (zeros, jnp.zeros(w.shape[1:], self.dtype)), *of_samples
        )

    def _fold_chunks(self, f: Callable[..., Any], initial: Any, *per_row: jax.Array) -> Any:
        """Runs ``total = f(chunk index, total, *slices)`` over all chunks.

        ``slices`` are the chunk's rows of the ``per_row`` arrays, extended to a fixed length.
        """
        max_rows, starts = self.stream.most_rows, self._starts()
        padded = [
            jnp.concatenate((a, jnp.zeros((max_rows, *a.shape[1:]), a.dtype))) for a in per_row
        ]

        def body(i, total):
            return f(
                i, total, *(jax.lax.dynamic_slice_in_dim(a, starts[i], max_rows) for a in padded)
            )

        return jax.lax.fori_loop(0, self.stream.num_chunks, body, initial)

    def squared_norms(self) -> jax.Array:
        """Returns the squared norm of each row, ``[n]``."""

        def chunk_norms(x: Any) -> jax.Array:
            if not self.stream.sparse:
                return jnp.einsum("ij,ij->i", x, x, precision="highest")
            row, _, value = x
            return jnp.zeros(self.stream.most_rows, self.dtype).at[row].add(value * value)

        return self._for_each_row(chunk_norms, ())

    def _for_each_row(self, f: Callable[[Any], jax.Array], shape: tuple[int, ...]) -> jax.Array:
        """Applies ``f`` to each chunk, and concatenates the results to ``[n, *shape]``."""
        starts = self._starts()

        def write_chunk(i, out):
            # The padding of a chunk is overwritten by the next chunk.
            return jax.lax.dynamic_update_slice_in_dim(out, f(self._read(i)[0]), starts[i], 0)

        out = jnp.zeros((self.shape[0] + self.stream.most_rows, *shape), self.dtype)
        return jax.lax.fori_loop(0, self.stream.num_chunks, write_chunk, out)[: self.shape[0]]

    def gram(self, weights: jax.Array) -> jax.Array:
        """Returns ``Xᵀ diag(weights) X``, ``[d, d]``, computed on the host if rows are sparse."""

        def add_chunk(i, total, chunk_weights):
            if self.stream.sparse:
                return total + self._sparse_gram(i, chunk_weights)
            x, _ = self._read(i)
            return total + jnp.matmul(
                x.T, x * chunk_weights[:, None].astype(x.dtype), precision="highest"
            )

        return self._fold_chunks(add_chunk, jnp.zeros((self.shape[1],) * 2, self.dtype), weights)

    def _sparse_gram(self, number: Any, weights: jax.Array) -> jax.Array:
        """Returns ``Xᵀ diag(weights) X`` for the rows of one chunk."""

        def host_gram(i: Any, slices: Any) -> np.ndarray:
            rows = self._fetch_chunk(int(i)).rows
            scale = np.concatenate([np.asarray(x) for x in slices])[: rows.shape[0], None]
            return (rows.T @ rows.multiply(scale)).toarray().astype(self.dtype)

        step = MAX_CALLBACK_ARG_BYTES // weights.dtype.itemsize
        slices = [weights[k : k + step] for k in range(0, len(weights), step)]
        result = jax.ShapeDtypeStruct((self.shape[1],) * 2, self.dtype)
        return jax.pure_callback(host_gram, result, number, slices, vmap_method="sequential")

    def take(self, samples: Any) -> NoReturn:
        self._reject_random_access()

    def dot(self, sample: Any, w: Any) -> NoReturn:
        self._reject_random_access()

    def add(self, w: Any, sample: Any, scale: Any) -> NoReturn:
        self._reject_random_access()

    @property
    def T(self) -> NoReturn:
        self._reject_random_access()

    def _reject_random_access(self) -> NoReturn:
        raise ValueError(
            f"{self.stream.name} is a stream, which does not provide single rows or columns. Use a "
            "method that uses all samples in every step, or mini-batches (StreamBatches)."
        )

    def _starts(self) -> jax.Array:
        index = np.int32 if self.shape[0] + self.stream.most_rows < 2**31 else np.int64
        return jnp.asarray(self.stream.starts.astype(index))

    def _chunk_matvec(self, x: Any, w: jax.Array) -> jax.Array:
        if not self.stream.sparse:
            return jnp.matmul(x, w, precision="highest")
        row, column, value = x
        products = value.reshape(-1, *(1,) * (w.ndim - 1)) * w[column]
        zero = jnp.zeros((self.stream.most_rows, *w.shape[1:]), self.dtype)
        return zero.at[row].add(products, indices_are_sorted=True, mode="promise_in_bounds")

    def _add_chunk_rmatvec(self, total: jax.Array, x: Any, v: jax.Array) -> jax.Array:
        """Returns ``total + Xᵀ v``, where X has the rows of one chunk."""
        if not self.stream.sparse:
            return total + jnp.matmul(x.T, v, precision="highest")
        row, column, value = x
        products = value.reshape(-1, *(1,) * (v.ndim - 1)) * v[row]
        return total.at[column].add(products, mode="promise_in_bounds")

    def _read(self, number: Any) -> tuple[Any, Any]:
        """Reads a chunk from within a compiled program: ``(x, num_rows)`` of :class:`Padded`."""
        max_rows, entries = self.stream.most_rows, self.stream.most_entries
        struct = jax.ShapeDtypeStruct
        x: Any = struct((max_rows, self.shape[1]), self.dtype)
        if self.stream.sparse:
            index = struct((entries,), np.int32)
            x = (index, index, struct((entries,), self.dtype))

        def read(i: Any) -> tuple[Any, Any]:
            padded = self.stream.padded(self._fetch_chunk(int(i)))
            return padded.x, padded.num_rows

        return jax.pure_callback(read, (x, struct((), np.int32)), number, vmap_method="sequential")

    def _fetch_chunk(self, number: int) -> Chunk:
        """Returns this chunk, and starts a thread that reads the next one.

        Chunk 0 counts a new pass and opens its progress bar, which the last chunk closes.
        """
        with self._lock:
            prefetched = self._coming
            if prefetched is not None and prefetched[0] == number:
                chunk = prefetched[1].result()
            else:
                chunk = self.stream.chunk(number)
            next_number = (number + 1) % self.stream.num_chunks
            self._coming = (next_number, self._reader.submit(self.stream.chunk, next_number))
            if number == 0:
                self.num_passes += 1
                self._bar.close()
                title = f"{Path(self.stream.name).name}, pass {self.num_passes}"
                progress_bar = show_progress(self.stream, self._progress, title)
                self._show = self._bar.enter_context(progress_bar)
            self._show(chunk)
            if next_number == 0:
                self._bar.close()
            return chunk
