"""Base class of the sparse codecs, which send the indices and values of some elements.

A row's payload has a fixed number of *slots*, each for one element.

An index of 22 bits would take 4 bytes without compression. Elias-Fano coding stores the lowest 8 or
16 bits of each index directly. The remaining high bits are ascending, and their differences are
stored in unary, which takes ``k + n / 2**low_bits`` bits for k of n indices. With k = n / 100 an
index takes 1.17 bytes; the entropy is 1.01 bytes.
"""

import abc
import dataclasses
import functools
import math
from typing import Any

import jax
import jax.numpy as jnp

from jdml.communicate.codecs.base import Codec, Payload, fill_up
from jdml.communicate.codecs.bit_words import BitPacking, bit_layout, places, set_bits
from jdml.communicate.codecs.largest import take


class SparseCodec(Codec):
    """Sends ``num_slots(length)`` elements of each row; the others decode to zero.

    A subclass is a frozen dataclass with a field ``values``: the codec for the values that are
    sent, or ``None`` for f32. The subclass selects the elements and encodes their indices. Encoding
    and decoding are always compiled with ``jax.jit``, because they consist of many small
    operations.
    """

    values: Codec | None
    is_sparse = True

    def _check(self, name: str, argument: str) -> None:
        """Checks ``values`` and the field with the number of elements, and sets ``is_part``.

        ``is_part`` is True if the field ``argument`` is a fraction, and False if it is a count.
        """
        object.__setattr__(self, "is_part", check_amount(name, argument, getattr(self, argument)))
        check_values(name, self.values)
        if self.values is not None and self.values.needs_key:
            object.__setattr__(self, "needs_key", True)

    @abc.abstractmethod
    def num_slots(self, length: int) -> int:
        """Number of elements that are sent from a row of ``length``.

        Raises:
          ValueError: the row has fewer elements.
        """

    @abc.abstractmethod
    def choose(self, rows: jax.Array, key: jax.Array | None) -> tuple[Payload, jax.Array]:
        """Selects the elements to send; returns ``(encoded indices, indices)``.

        The indices are int32 ``[num_rows, num_slots]``. An index past the end of the row marks an
        unused slot.
        """

    @abc.abstractmethod
    def elements(self, index: Payload, length: int) -> jax.Array:
        """Decodes the indices that :meth:`choose` encoded."""

    @abc.abstractmethod
    def index_bytes(self, length: int) -> int:
        """Size of the encoded indices in bytes, for one row."""

    def gain(self, length: int) -> float:
        """Factor by which the receiver multiplies every value."""
        del length
        return 1.0

    def mark(self, rows: jax.Array, kept: jax.Array) -> jax.Array:
        """The values to send, f32 ``[num_rows, num_slots]``; by default the selected ones."""
        del rows
        return kept

    @functools.partial(jax.jit, static_argnames="self")
    def encode_rows(self, rows: jax.Array, key: jax.Array | None = None) -> Payload:
        index_key = value_key = None
        if key is not None:
            index_key, value_key = jax.random.split(key)
        rows = rows.astype(jnp.float32)
        encoded_indices, indices = self.choose(rows, index_key)
        kept = self.mark(rows, take(rows, indices))
        if self.values is not None:
            kept = fill_up(kept, self.values.padded_length(kept.shape[1]), self.values.fill)
            kept = self.values.encode_rows(kept, value_key)
        return {"index": encoded_indices, "values": kept}

    @functools.partial(jax.jit, static_argnames=("self", "length"))
    def decode_rows(self, payload: Payload, length: int) -> jax.Array:
        elements, values = self._entries(payload, length)
        empty = jnp.zeros((values.shape[0], length), jnp.float32)
        return jax.vmap(lambda e, i, v: e.at[i].set(v, mode="drop"))(empty, elements, values)

    @functools.partial(jax.jit, static_argnames=("self", "length", "divisor"))
    def decode_sum(self, payload: Payload, length: int, divisor: int = 1) -> jax.Array:
        elements, values = self._entries(payload, length)
        if divisor != 1:
            values = values / divisor
        empty = jnp.zeros(length, jnp.float32)
        return empty.at[elements.reshape(-1)].add(values.reshape(-1), mode="drop")

    def payload_bytes(self, length: int) -> int:
        slots = self.num_slots(length)
        if self.values is None:
            return self.index_bytes(length) + 4 * slots
        whole = self.values.padded_length(slots)
        return self.index_bytes(length) + self.values.payload_bytes(whole)

    def _entries(self, payload: Payload, length: int) -> tuple[jax.Array, jax.Array]:
        """Decodes indices and f32 values, ``[num_rows, num_slots]`` each."""
        slots, values = self.num_slots(length), payload["values"]
        if self.values is not None:
            whole = self.values.padded_length(slots)
            values = self.values.decode_rows(values, whole)[:, :slots]
        gain = self.gain(length)
        if gain != 1:
            # Finite values must not overflow, but infinite ones must stay infinite.
            largest = jnp.finfo(jnp.float32).max
            scaled = jnp.clip(values * gain, -largest, largest)
            values = jnp.where(jnp.isinf(values), values, scaled)
        return self.elements(payload["index"], length), values


class IndexedCodec(SparseCodec):
    """A sparse codec that selects elements by their values, and sends an :class:`IndexCode`."""

    @abc.abstractmethod
    def _places(self, rows: jax.Array, layout: BitPacking, num_slots: int) -> jax.Array:
        """The places of the elements to send, ascending, int32 ``[num_rows, num_slots]``."""

    def choose(self, rows: jax.Array, key: jax.Array | None) -> tuple[Payload, jax.Array]:
        layout, code = self._layout(rows.shape[1]), self._code(rows.shape[1])
        chosen = self._places(rows, layout, code.num_slots)
        return code.encode(chosen), layout.elements(chosen)

    def elements(self, index: Payload, length: int) -> jax.Array:
        return self._layout(length).elements(self._code(length).decode(index))

    def index_bytes(self, length: int) -> int:
        return self._code(length).nbytes

    def _layout(self, length: int) -> BitPacking:
        return bit_layout(length)

    def _code(self, length: int) -> IndexCode:
        return index_code(self._layout(length).num_places, self.num_slots(length))


def check_values(name: str, values: Any) -> None:
    """Raises ``ValueError`` unless ``values`` is a valid codec for the values of codec ``name``."""
    if values is not None and not isinstance(values, Codec):
        raise ValueError(
            f"{name}(values={values!r}): expected None (f32) or a codec such as int8(); did you "
            "forget to call the factory?"
        )


def check_amount(name: str, argument: str, amount: Any) -> bool:
    """Whether ``amount`` is a fraction in (0, 1]; raises unless it is that or a positive int.

    Codecs store the result in a field. Python treats 1 (one element) and 1.0 (all elements) as
    equal, so without this field both codecs would share a compiled program.
    """
    is_count = isinstance(amount, int) and not isinstance(amount, bool) and amount >= 1
    is_fraction = isinstance(amount, float) and 0 < amount <= 1
    if not is_count and not is_fraction:
        raise ValueError(
            f"{name}({argument}={amount!r}): expected an int >= 1, the number of elements to send "
            "of each row, or a float in (0, 1], their share: 0.01 is one in a hundred."
        )
    return is_fraction


def amount_of(name: str, argument: str, amount: int | float, length: int) -> int:
    """Converts ``amount`` to a number of elements, for a row (or block) of ``length``.

    Raises:
      ValueError: the row has fewer elements.
    """
    if isinstance(amount, float):
        # Rounding first avoids an extra element: in floats, 0.07 * 100 is a little more than 7.
        return min(length, math.ceil(round(amount * length, 6)))
    if amount > length:
        raise ValueError(
            f"{name}({argument}={amount}): a row has only {length} elements. A row is the part of "
            "a leaf that one worker sends to another, so it may be short. Pass a fraction such as "
            f"{argument}=0.01, which works for every length."
        )
    return amount


@dataclasses.dataclass(frozen=True)
class IndexCode:
    """Encodes up to ``num_slots`` ascending indices (places) below ``num_places``.

    If there are fewer, the remaining slots have the value ``num_places``.

    Attributes:
      num_places: n, the number of places in a row; for a bitmap a multiple of 32.
      num_slots: k, the number of places in a payload.
      low_bits: Number of low bits of each place that are stored directly, 8 or 16. The high bits
        are stored by setting bit ``slot + (place >> low_bits)`` of the words. 0 stands for a bitmap
        of all places.
    """

    num_places: int
    num_slots: int
    low_bits: int

    @property
    def num_words(self) -> int:
        """Number of 32-bit words of the bitmap or the unary code."""
        if not self.low_bits:
            return self.num_places // 32
        return math.ceil((self.num_slots + ((self.num_places - 1) >> self.low_bits)) / 32)

    @property
    def nbytes(self) -> int:
        """Payload size in bytes for one row."""
        return 4 * self.num_words + self.num_slots * self.low_bits // 8

    def encode(self, places: jax.Array) -> dict[str, jax.Array]:
        """Encodes ascending places, int32 ``[num_rows, num_slots]``."""
        if not self.low_bits:
            return {"bitmap": set_bits(places, self.num_words)}
        slot = jnp.arange(self.num_slots, dtype=jnp.int32)
        # Adding the slot number gives each place a distinct bit, even if high bits are equal.
        # Unused slots point past the last word, so they set no bit.
        upper = jnp.where(
            places < self.num_places, (places >> self.low_bits) + slot, 32 * self.num_words
        )
        low = places & ((1 << self.low_bits) - 1)
        return {
            "low": low.astype(jnp.uint8 if self.low_bits <= 8 else jnp.uint16),
            "upper": set_bits(upper, self.num_words),
        }

    def decode(self, payload: dict[str, jax.Array]) -> jax.Array:
        """Decodes the places, int32 ``[num_rows, num_slots]``."""
        if not self.low_bits:
            return places(payload["bitmap"], self.num_slots)
        upper = places(payload["upper"], self.num_slots)
        slot = jnp.arange(self.num_slots, dtype=jnp.int32)
        place = ((upper - slot) << self.low_bits) | payload["low"].astype(jnp.int32)
        return jnp.where(upper < 32 * self.num_words, place, self.num_places)


def index_code(num_places: int, num_slots: int) -> IndexCode:
    """The code with the fewest bytes.

    It has 16 low bits for densities below about 1/1800, and is a bitmap for densities above 1/9.
    """
    codes = [IndexCode(num_places, num_slots, low_bits) for low_bits in (8, 16, 0)]
    return min(codes, key=lambda code: code.nbytes)
