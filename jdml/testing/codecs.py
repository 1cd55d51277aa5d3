"""Checks a codec against the contract of ``Codec``, on which the collectives rely.

A codec compresses arrays for communication between workers. It encodes each row of a matrix
separately, and the encoded arrays are its *payload*.
"""

import dataclasses
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jdml.communicate.codecs import Codec
from jdml.communicate.codecs.names import format_codec
from jdml.communicate.codecs.packing import pack, unpack

# XLA sends these dtypes at their native width. It widens 4-bit integers, 8-bit floats and, on CPUs,
# bfloat16.
_WIRE_DTYPES = ("uint8", "int8", "uint16", "int16", "uint32", "int32", "float32")
_NUM_DRAWS = 150


def check_codec(codec: Codec, *, unbiased: bool = False) -> None:
    """Checks that a codec meets the requirements of the collectives and of error feedback.

    - It is a frozen dataclass, and encodes arrays of any shape.
    - Its payload has the size that ``payload_bytes`` states, in dtypes that XLA does not widen.
    - Rows are encoded independently; equal keys give equal payloads.
    - Zeros stay zeros, the largest f32 does not overflow, and NaN and infinity stay non-finite.

    How large the error may be depends on the codec, and is not checked.

    Args:
      codec: The codec.
      unbiased: Whether to also check that the mean of many random encodings is the input.

    Raises:
      AssertionError: a requirement is violated; the message names it.

    Examples:
      >>> from jdml.communicate.codecs import int8
      >>> from jdml.testing import check_codec
      >>> check_codec(int8())
    """
    if not isinstance(codec, Codec):
        raise ValueError(
            "check_codec: expected an instance of Codec, such as int8(); got "
            f"{format_codec(codec)}. For a Reducer or error_feedback(codec), use check_method "
            "with mean_gradients."
        )
    trial = _Trial(codec)
    trial.is_a_value()
    trial.payload_is_as_stated()
    trial.any_shape_comes_back()
    trial.key_decides()
    trial.rows_are_independent()
    trial.extremes_survive()
    if unbiased:
        trial.is_unbiased()


class _Trial:
    """The checks for one codec, which share a compiled encode-decode round trip of three rows."""

    def __init__(self, codec: Codec) -> None:
        self.codec = codec
        # 512, rounded up to whole blocks of the codec.
        self.length = length = -(-512 // codec.granularity) * codec.granularity
        self.rows = np.random.default_rng(0).standard_normal((3, length)).astype(np.float32)

        def there_and_back(rows: jax.Array, key: jax.Array | None) -> tuple[Any, ...]:
            payload = codec.encode_rows(rows, key)
            return payload, codec.decode_rows(payload, length), codec.decode_sum(payload, length)

        self._program = jax.jit(there_and_back)

    def key(self, seed: int) -> jax.Array | None:
        return jax.random.key(seed) if self.codec.needs_key else None

    def run(self, rows: np.ndarray, seed: int = 7) -> tuple[Any, np.ndarray, np.ndarray]:
        """The payload, the decoded rows, and their sum."""
        return jax.device_get(self._program(rows, self.key(seed)))

    def expect(self, holds: Any, promise: str) -> None:
        if not holds:
            raise AssertionError(f"{type(self.codec).__name__}: {promise}.")

    def is_a_value(self) -> None:
        """Checks that the codec is a frozen dataclass that hashes by value."""
        codec: Any = self.codec
        self.expect(
            "__dataclass_params__" in dir(codec) and codec.__dataclass_params__.frozen,
            "a codec must be a @dataclasses.dataclass(frozen=True), so that equal codecs share "
            "compiled programs",
        )
        self.expect(hash(codec) == hash(dataclasses.replace(codec)), "copies must be equal")

    def payload_is_as_stated(self) -> None:
        payload, decoded, total = self.run(self.rows)
        leaves = jax.tree.leaves(payload)
        for leaf in leaves:
            self.expect(
                leaf.shape[:1] == (3,),
                f"dim 0 of every array of the payload must be the row; 3 rows gave {leaf.shape}",
            )
            self.expect(
                leaf.dtype.name in _WIRE_DTYPES,
                f"XLA may widen {leaf.dtype} on the wire; bitcast or pack it to one of "
                f"{', '.join(_WIRE_DTYPES)}",
            )
        packed, back = jax.jit(lambda x: (pack(x), unpack(pack(x), x)))(payload)
        stated = self.codec.payload_bytes(self.length)
        self.expect(
            packed.shape == (3, stated),
            f"payload_bytes({self.length}) is {stated}, but a row takes {packed.shape[1]} bytes",
        )
        self.expect(_equal(back, payload), "the payload must survive its conversion to bytes")
        self.expect(
            decoded.shape == self.rows.shape and decoded.dtype == np.float32,
            f"decode_rows must return f32 {self.rows.shape}; got {decoded.dtype} {decoded.shape}",
        )
        self.expect(
            np.vdot(decoded, self.rows) > 0, "the decoded rows must point in the input's direction"
        )
        self.expect(
            np.allclose(total, decoded.sum(0), rtol=1e-5, atol=1e-5),
            "decode_sum must equal the sum of the decoded rows",
        )

    def any_shape_comes_back(self) -> None:
        codec, x = self.codec, self.rows.ravel()[:105].reshape(3, 5, 7).astype(np.float16)

        def there_and_back(x: jax.Array, key: jax.Array | None) -> tuple[Any, jax.Array]:
            encoded = codec.encode(x, key)
            return encoded, codec.decode(encoded)

        encoded, decoded = jax.jit(there_and_back)(x, self.key(7))
        self.expect(
            (decoded.shape, decoded.dtype) == (x.shape, x.dtype) and jnp.isfinite(decoded).all(),
            "an array that does not fill a block must decode to finite numbers of its own shape",
        )
        length = codec.padded_length(x.size)
        stated = codec.payload_bytes(length)
        self.expect(
            encoded.nbytes == stated,
            f"payload_bytes({length}) is {stated}, but the payload has {encoded.nbytes} bytes",
        )

    def key_decides(self) -> None:
        """Checks that encoding is deterministic given the key, and random if it needs a key."""
        rows = np.tile(self.rows[0], (3, 1))
        payload, decoded, _ = self.run(rows)
        self.expect(_equal(payload, self.run(rows)[0]), "equal keys must give equal payloads")
        if self.codec.needs_key:
            other = self.run(rows, seed=8)[1]
            self.expect((decoded != other).any(), "needs_key is set, but the key changes nothing")
            self.expect((decoded[0] != decoded[1]).any(), "rows must draw their own random numbers")
        else:
            self.expect(_equal(decoded[0], decoded[1]), "equal rows must decode equally")

    def rows_are_independent(self) -> None:
        # Scale the middle row, and compare the payloads of the other two.
        changed = self.rows * np.array([[1], [1000], [1]], np.float32)
        before, after = (
            [leaf[::2] for leaf in jax.tree.leaves(self.run(rows)[0])]
            for rows in (self.rows, changed)
        )
        self.expect(
            _equal(before, after),
            "each row goes to another worker, so its payload must not depend on the other rows, "
            "for example through a common scale",
        )

    def extremes_survive(self) -> None:
        rows = np.zeros_like(self.rows)
        rows[1, 0], rows[2, -1] = 1, np.nan
        decoded = self.run(rows)[1]
        self.expect(
            not decoded[0].any() and np.isfinite(decoded[1]).all(),
            "zeros must decode to zeros, also where a scale is 0",
        )
        rows = np.stack([np.sign(self.rows[0]), np.ones_like(rows[0]), -rows[1]])
        self.expect(
            np.isfinite(self.run(rows * np.finfo(np.float32).max)[1]).all(),
            "the largest f32 must decode to finite numbers",
        )
        for bad in (np.nan, -np.nan, np.inf, -np.inf):
            for place in (0, self.length // 2, self.length - 1):
                rows = self.rows.copy()
                rows[1, place] = bad
                _, decoded, total = self.run(rows)
                self.expect(
                    not np.isfinite(decoded[1]).all() and not np.isfinite(total).all(),
                    f"a row with {bad} must not decode to finite numbers only, or a run that "
                    "diverges goes unnoticed",
                )
                self.expect(np.isfinite(decoded[::2]).all(), f"{bad} must stay in its own row")

    def is_unbiased(self) -> None:
        """Checks that the mean of many encodings is within six standard errors of the input."""
        x = self.rows[0]
        rows = np.tile(x, (3, 1))
        draws = np.concatenate([self.run(rows, seed)[1] for seed in range(_NUM_DRAWS)])
        deviation = draws.std(0, dtype=np.float64)
        # For elements that nearly always have the same result, the estimate is too small.
        deviation = np.maximum(deviation / np.sqrt(len(draws)), 3 * deviation.mean() / len(draws))
        bias = np.abs(draws.mean(0, dtype=np.float64) - x)
        self.expect(
            (bias <= 6 * deviation + 1e-6).all(),
            f"the mean of {len(draws)} encodings differs from the input by up to {bias.max():.2g}, "
            "so the codec is biased",
        )


def _equal(one: Any, other: Any) -> bool:
    return all(jax.tree.leaves(jax.tree.map(np.array_equal, one, other)))
