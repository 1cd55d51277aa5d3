"""Block codes whose last block may be short, so that small models need less padding.

Padding to whole blocks enlarges the payload of a small model. 28,768 elements among eight workers
are rows of 3,596; with blocks of 512 and two codes per byte, they would be padded to 4,096, a
seventh more. Here such a row is cut into runs of equal length. Each run is padded with zeros only
for encoding, and the codes of these zeros are not sent.
"""

from typing import ClassVar

import jax
import jax.numpy as jnp

from jdml.communicate.codecs.block_codes import BlockCodes


class ShortRows(BlockCodes):
    """Base class for block codes whose scale is not affected by zeros, such as a maximum.

    Short blocks need an additional copy of the row. Long rows are therefore padded to whole blocks.
    """

    most_fill: ClassVar[float] = 1 / 512
    """A row is padded to whole blocks if this adds at most this share of its length."""

    @property
    def _num_runs(self) -> int:
        return 8 // self.width

    def padded_length(self, length: int) -> int:
        length += -length % self._num_runs
        fill = -length % self.granularity
        return length + fill if fill <= self.most_fill * length else length

    def payload_bytes(self, length: int) -> int:
        run = length // self._num_runs
        num_blocks = self._num_runs * -(-run // self.block)
        return run + self.scale_bytes * num_blocks

    def encode_rows(self, rows: jax.Array, key: jax.Array | None = None) -> dict[str, jax.Array]:
        num_rows, length = rows.shape
        if length % self.granularity == 0:
            return super().encode_rows(rows, key)
        runs = rows.reshape(num_rows, self._num_runs, -1)
        run = runs.shape[-1]
        zeros = jnp.zeros((*runs.shape[:2], -run % self.block), rows.dtype)
        filled = jnp.concatenate([runs, zeros], axis=2).reshape(num_rows, -1)
        payload = super().encode_rows(filled, key)
        return payload | {"codes": payload["codes"].reshape(num_rows, -1)[:, :run]}

    def decode_rows(self, payload: dict[str, jax.Array], length: int) -> jax.Array:
        if length % self.granularity == 0:
            return super().decode_rows(payload, length)
        payload, filled = self._filled_up(payload, length)
        return self._cut_to(super().decode_rows(payload, filled), length)

    def _sum(self, payload: dict[str, jax.Array], length: int) -> jax.Array:
        if length % self.granularity == 0:
            return super()._sum(payload, length)
        payload, filled = self._filled_up(payload, length)
        return self._cut_to(super()._sum(payload, filled)[None], length)[0]

    def _filled_up(
        self, payload: dict[str, jax.Array], length: int
    ) -> tuple[dict[str, jax.Array], int]:
        """Restores the payload of whole blocks, with code 0 for the padding, and its length."""
        codes = payload["codes"]
        num_rows, run = codes.shape
        zeros = jnp.zeros((num_rows, -run % self.block), codes.dtype)
        blocks = jnp.concatenate([codes, zeros], axis=1).reshape(num_rows, -1, self.block)
        return payload | {"codes": blocks}, length + self._num_runs * zeros.shape[1]

    def _cut_to(self, rows: jax.Array, length: int) -> jax.Array:
        runs = rows.reshape(rows.shape[0], self._num_runs, -1)
        return runs[:, :, : length // self._num_runs].reshape(rows.shape[0], length)
