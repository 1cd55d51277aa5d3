"""The interfaces of codecs, which encode rows of floats to a payload, and of reducers.

A codec compresses arrays for communication, and a payload is its compressed output. A codec is a
frozen dataclass without state. It encodes each row of a matrix independently, without common scales
or indices, because a collective sends each row to another worker. State that is kept between
rounds, such as the residual of error feedback, belongs to the transformation that uses the codec.

A codec encodes rows, and any collective can send them. A reducer, in contrast, decides what
the workers exchange; PowerSGD, for example, exchanges two thin factors of each matrix. Reducers are
used in place of a codec. They keep state between rounds and include error feedback.
"""

import abc
import dataclasses
import math
from typing import Any, ClassVar, Literal

import jax
import jax.numpy as jnp

from jdml._typing import PyTree

Payload = Any
"""The encoded data that are sent: a pytree of arrays whose first dim is the row."""


@jax.tree_util.register_dataclass
@dataclasses.dataclass(frozen=True)
class Encoded:
    """An encoded array, returned by :meth:`Codec.encode`; a pytree.

    Attributes:
      payload: The encoded data, arrays with a first dim of 1.
      shape: Shape of the original array.
      dtype: Dtype of the original array, which decoding restores.
    """

    payload: Payload
    shape: tuple[int, ...] = dataclasses.field(metadata={"static": True})
    dtype: Any = dataclasses.field(metadata={"static": True})

    @property
    def nbytes(self) -> int:
        """Size of the payload in bytes."""
        return sum(x.size * x.dtype.itemsize for x in jax.tree.leaves(self.payload))


class Codec(abc.ABC):
    """Base class of codecs. Subclasses are frozen dataclasses (hashable, comparable).

    Users call :meth:`encode` and :meth:`decode`, which take any shape and float dtype. Subclasses
    implement the abstract methods for f32 rows.
    """

    needs_key: bool = False
    """Whether encoding uses random numbers (stochastic rounding, random-k)."""

    is_sparse: ClassVar[bool] = False
    """Whether the codec is sparse: most elements are not sent and decode to zero (top-k)."""

    topology: str = "two_phase"
    """The default topology of :func:`jdml.communicate.all_reduce_mean` for this codec.

    It is ``"all_gather"`` for unbiased codecs whose papers average the workers' payloads. Other
    topologies also encode sums or means, and each encoding adds the variance of one worker's
    payload.
    """

    elementwise: ClassVar[bool] = False
    """Whether elements are encoded independently; rows and payloads may then have any shape."""

    fill: ClassVar[Literal["zeros", "wrap"]] = "zeros"
    """How a leaf is padded to whole blocks: with zeros, or by repeating its own elements.

    ``"wrap"`` is for codecs whose scale is a mean over the block, which zeros would reduce.
    """

    def encode(self, x: jax.Array, key: jax.Array | None = None) -> Encoded:
        """Encodes a float array of any shape.

        Args:
          x: Float array; it is converted to f32.
          key: Random key, for codecs that use random numbers. Equal keys give equal payloads.

        Raises:
          ValueError: ``x`` is not a float array, or the key is missing.
        """
        x = jnp.asarray(x)
        if not jnp.issubdtype(x.dtype, jnp.floating):
            raise ValueError(
                f"{self}.encode: expected a float array, got dtype {x.dtype}. Cast it first."
            )
        if self.needs_key and key is None:
            raise ValueError(f"{self}.encode draws random numbers; pass key=jax.random.key(...).")
        if x.size == 0:
            return Encoded((), x.shape, x.dtype)
        row = fill_up(x.astype(jnp.float32).reshape(-1), self.padded_length(x.size), self.fill)
        return Encoded(self.encode_rows(row[None], key), x.shape, x.dtype)

    def decode(self, encoded: Encoded) -> jax.Array:
        """Decodes to an array of the original shape and dtype."""
        size = math.prod(encoded.shape)
        if size == 0:
            return jnp.zeros(encoded.shape, encoded.dtype)
        row = self.decode_rows(encoded.payload, self.padded_length(size))[0, :size]
        return row.reshape(encoded.shape).astype(encoded.dtype)

    def bits_per_element(self, size: int) -> float:
        """Payload bits per element, for an array of ``size`` elements."""
        return 8 * self.payload_bytes(self.padded_length(size)) / size

    @property
    def granularity(self) -> int:
        """Rows whose length is a multiple of this consist of whole blocks and need no padding."""
        return 1

    def padded_length(self, length: int) -> int:
        """The length to which callers must pad a row of ``length`` elements, see ``fill``.

        It is a multiple of :attr:`granularity`, unless the codec supports other lengths.
        """
        return length + -length % self.granularity

    @abc.abstractmethod
    def encode_rows(self, rows: jax.Array, key: jax.Array | None = None) -> Payload:
        """Encodes ``rows``, f32 ``[num_rows, length]``.

        Rows with NaN or infinite elements must not decode to finite ones only. ``length`` is a
        value that :meth:`padded_length` returns, or a sum of such values.
        """

    @abc.abstractmethod
    def decode_rows(self, payload: Payload, length: int) -> jax.Array:
        """Decodes a payload to f32 ``[num_rows, length]``."""

    @abc.abstractmethod
    def payload_bytes(self, length: int) -> int:
        """Payload size in bytes for one row of ``length`` elements."""

    def decode_sum(self, payload: Payload, length: int, divisor: int = 1) -> jax.Array:
        """The sum of the decoded rows, divided by ``divisor``, f32 ``[length]``.

        Sparse codecs override it, to avoid creating dense rows.
        """
        total = sum_rows(self.decode_rows(payload, length))
        return total if divisor == 1 else total / divisor


def fill_up(x: jax.Array, length: int, fill: Literal["zeros", "wrap"]) -> jax.Array:
    """Pads the last dim to ``length``.

    It concatenates instead of using ``jnp.pad``, because XLA's CPU code for a fused pad has a
    branch for each element.
    """
    size = x.shape[-1]
    if size == length:
        return x
    if fill == "zeros":
        return jnp.concatenate([x, jnp.zeros((*x.shape[:-1], length - size), x.dtype)], axis=-1)
    return jnp.concatenate([x] * (length // size) + [x[..., : length % size]], axis=-1)


def sum_rows(rows: jax.Array) -> jax.Array:
    """Sums ``[num_rows, length]`` over the rows.

    A few rows are added one by one. On CPUs that is faster than XLA's reduction over the leading
    dim, because the additions fuse with the decoding.
    """
    num_rows = rows.shape[0]
    if num_rows > 32:
        return jnp.sum(rows, axis=0)
    total = rows[0]
    for k in range(1, num_rows):
        total = total + rows[k]
    return total


def finite(error: jax.Array) -> jax.Array:
    """Replaces NaN and infinity in ``error`` by 0, because a residual would keep them forever."""
    return jnp.where(jnp.isfinite(error), error, 0)


class Reducer(abc.ABC):
    """Base class of reducers. Subclasses are frozen dataclasses (hashable, comparable)."""

    needs_key: bool = False
    """Whether a round uses random numbers."""

    @abc.abstractmethod
    def init(self, tree: PyTree) -> Any:
        """The initial state, a ``NamedTuple``, for trees like ``tree`` (full leaves, not shards).

        It has the compression error for error feedback in a field called ``residual``.
        """

    @abc.abstractmethod
    def reduce_mean(
        self, tree: PyTree, state: Any, axis: str | tuple[str, ...], key: jax.Array | None = None
    ) -> tuple[PyTree, Any]:
        """Computes the mean over the workers; returns ``(mean, new state)``.

        It must be called inside a ``shard_map`` in which ``axis`` is manual.

        Args:
          tree: Float arrays. They are full leaves, which may be sharded over automatic mesh axes.
          state: From :meth:`init` or the last round.
          axis: The worker axis or axes.
          key: Random key, the same on every worker.
        """

    def mean_carrying(
        self,
        tree: PyTree,
        exact: jax.Array | None,
        state: Any,
        axis: str | tuple[str, ...],
        key: jax.Array | None,
    ) -> tuple[PyTree, Any, jax.Array | None]:
        """Runs :meth:`reduce_mean`, and also averages the f32 vector ``exact`` if supported.

        A subclass can send ``exact``, such as a step's metrics, uncompressed in the same messages.

        Returns:
          ``(mean, new state, mean of exact)``. The last item is None if ``exact`` was not sent.
        """
        del exact
        return *self.reduce_mean(tree, state, axis, key), None

    @abc.abstractmethod
    def alone(self, tree: PyTree, state: Any) -> tuple[PyTree, Any]:
        """Replaces :meth:`reduce_mean` for a single worker, without any collective.

        Nothing is compressed: the result is ``tree`` plus the residual, and the new residual is
        zero.
        """
