"""Random-k: sends random elements, and the random seed instead of their indices."""

import dataclasses

import jax
import jax.numpy as jnp

from jdml.communicate.codecs.base import Codec, Payload
from jdml.communicate.codecs.largest import magnitude_bits
from jdml.communicate.codecs.sparse import SparseCodec, amount_of

_INFINITY = 0x7F800000  # the bits of f32 infinity; those of NaN are larger


@dataclasses.dataclass(frozen=True)
class RandomK(SparseCodec):
    """See :func:`random_k`."""

    k: int | float
    values: Codec | None = None
    unbiased: bool = False
    is_part: bool = dataclasses.field(init=False, repr=False)  # whether k is a fraction

    needs_key = True

    def __post_init__(self) -> None:
        self._check("random_k", "k")

    @property
    def topology(self) -> str:  # type: ignore[override]
        return "all_gather" if self.unbiased else "two_phase"

    def num_slots(self, length: int) -> int:
        return amount_of("random_k", "k", self.k, length)

    def choose(self, rows: jax.Array, key: jax.Array | None) -> tuple[Payload, jax.Array]:
        assert key is not None
        seeds = jax.random.bits(key, (rows.shape[0], 2), jnp.uint32)
        return seeds, self.elements(seeds, rows.shape[1])

    def elements(self, index: Payload, length: int) -> jax.Array:
        """Generates the indices ``[num_rows, k]`` from ``index``, which holds each row's seed."""
        slots = self.num_slots(length)
        min_size, num_longer = divmod(length, slots)
        stratum = jnp.arange(slots, dtype=jnp.int32)
        start = stratum * min_size + jnp.minimum(stratum, num_longer)
        size = min_size + (stratum < num_longer).astype(jnp.int32)

        def draw(seed: jax.Array) -> jax.Array:
            # The generator is fixed, so that the result does not depend on JAX's default.
            key = jax.random.wrap_key_data(seed, impl="threefry2x32")
            strata_key, shift_key = jax.random.split(key)
            offset = jax.random.randint(strata_key, (slots,), 0, size, jnp.int32)
            shift = jax.random.randint(shift_key, (), 0, length, jnp.int32)
            return (start + offset + shift) % length

        return jax.vmap(draw)(index)

    def index_bytes(self, length: int) -> int:
        return 8

    def gain(self, length: int) -> float:
        return length / self.num_slots(length) if self.unbiased else 1.0

    def mark(self, rows: jax.Array, kept: jax.Array) -> jax.Array:
        """Sets the first selected value to NaN for each row that has a non-finite element."""
        broken = jnp.any(magnitude_bits(rows) >= _INFINITY, axis=1)
        return kept.at[:, 0].set(jnp.where(broken, jnp.nan, kept[:, 0]))


def random_k(k: int | float, values: Codec | None = None, unbiased: bool = False) -> RandomK:
    """Sends k random elements of each row; the others decode to zero.

    The row is shifted by a random offset and split into k strata of ``d / k`` elements (as equal as
    possible). One element of each stratum is drawn, so that every element is sent with probability
    ``k / d``. Then ``E ||C(x) - x||^2 = (1 - k/d) ||x||^2``, which is a contraction on average: use
    it with ``error_feedback``.

    With ``unbiased`` the receiver multiplies the values by ``d / k``. Then ``E C(x) = x`` with
    variance ``(d/k - 1) ||x||^2``. Use this without error feedback, which would diverge. By default
    an all-reduce then averages the payloads of K workers, which divides the variance by K and takes
    ``(K-1) c(d)`` bytes per worker. ``topology="two_phase"`` sends K/2 times less, but selects
    random elements of the mean once more, which adds the full variance.

    Args:
      k: An int, the number of elements to send per row; or a float in (0, 1], the fraction to send,
        rounded up. :func:`jdml.communicate.codecs.top_k` explains what a row is.
      values: Codec for the values that are sent, ``None`` for f32.
      unbiased: Whether decoded values are multiplied by ``d / k``. Results above the largest f32
        are clipped to it.

    The codec needs a key. No indices are sent: each row has 64 random bits, from which sender and
    receiver generate the same indices (with Threefry). If a row has a NaN or infinity, its first
    value is sent as NaN, even if the element was not selected.

    Bytes on the wire for a row: those of the values (``4 k`` as f32), and 8 for the seed.

    Raises:
      ValueError: k is neither a positive int nor a fraction, or is larger than the length of a row.

    Reference: Stich, Cordonnier and Jaggi, "Sparsified SGD with Memory", NeurIPS 2018; Konečný et
    al., "Federated Learning: Strategies for Improving Communication Efficiency", 2016 (a seed
    instead of indices). Strata are an addition: they avoid a permutation of the row, and the bounds
    still hold, because they only depend on the probability of each element.
    """
    return RandomK(k, values, unbiased)
