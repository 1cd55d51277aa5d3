"""The sharding of queries, keys and values, and the selection of key heads for each device."""

import math
from dataclasses import dataclass
from typing import Any

import jax
import jax.numpy as jnp
from jax.sharding import PartitionSpec as P

from jdml.models.attention.order import Order, check_divides
from jdml.models.attention.region import Region
from jdml.sharding import AxesExcept
from jdml.sharding.fit import axes_of

SEQ = AxesExcept("seq", "heads")
"""The axes of ``seq`` without those of ``heads``, which may also divide positions between layers
(``presets.sequence_parallel``)."""


@dataclass(frozen=True)
class Selection:
    """Selects the key heads that the query heads of a device use.

    This is needed if an axis of ``parts`` devices divides the query heads but not the key heads.
    Each key head is then repeated ``copies`` times, so that every device gets the same number
    ``share``.
    """

    kv_heads: int
    share: int
    copies: int
    axes: tuple[str, ...]

    @classmethod
    def of(cls, here: Region | None, kv_heads: int, spec: P, key_spec: P) -> Any:
        """The selection for keys sharded by ``key_spec`` and queries sharded by ``spec``."""
        axes: tuple[str, ...] = ()
        parts = 1
        if here is not None:
            if spec[1] == key_spec[1]:
                kv_heads //= here.num_parts(spec[1])
            else:
                axes, parts = axes_of(spec[1]), here.num_parts(spec[1])
        share = math.lcm(kv_heads, parts) // parts
        return cls(kv_heads, share, share * parts // kv_heads, axes)

    def take(self, x: jax.Array) -> jax.Array:
        """[batch, kv_heads, ...] → [batch, share, ...]."""
        return x.take(self._numbers(), axis=1) if self.axes else x

    def put(self, x: jax.Array) -> jax.Array:
        """The gradient of ``take``, summed over the axes on which devices had the same heads."""
        if not self.axes:
            return x
        whole = jnp.zeros((x.shape[0], self.kv_heads, *x.shape[2:]), jnp.float32)
        whole = whole.at[:, self._numbers()].add(x.astype(jnp.float32))
        return jax.lax.psum(whole, self.axes).astype(x.dtype)

    def _numbers(self) -> jax.Array:
        first = jax.lax.axis_index(self.axes) * self.share
        return (first + jnp.arange(self.share)) // self.copies


def specs_of(
    here: Region, query: jax.Array, key: jax.Array, order: Order
) -> tuple[P, P, tuple[str, ...]]:
    """Returns the specs of queries and keys, and the mesh axes of the sequence."""
    where = "divided_attention"
    spec = here.spec(where, "batch", "heads", SEQ, None)
    key_spec = here.spec(where, "batch", "kv_heads", SEQ, None)
    axis = axes_of(spec[2])
    whole = axes_of(here.rules.spec((SEQ,), here.mesh.axis_names)[0])
    if held := [a for a in whole if a in here.mapped and here.mesh.shape[a] > 1]:
        raise ValueError(
            f"{where}: seq is divided over {held}, which a surrounding shard_map or vmap maps, so "
            "each device would see only its own positions; call attention_on_shards there"
        )
    try:
        check_divides(query.shape[2], here.num_parts(spec[2]), order)
    except ValueError as error:
        raise ValueError(f"{where} over mesh axis {axis}: {error}") from None
    spec = here.fit(f"{where}: query", query.shape, spec)
    key_spec = here.fit(f"{where}: key", key.shape, key_spec)
    if key_spec[1] not in (spec[1], None):
        raise ValueError(
            f"{where}: heads are divided over {spec[1]!r} and kv_heads over {key_spec[1]!r}; map "
            "kv_heads to the same axes, or to None"
        )
    return spec, key_spec, axis


def check_arrays(query: jax.Array, key: jax.Array, value: jax.Array) -> None:
    fits = query.ndim == key.ndim == 4 and key.shape == value.shape
    fits = fits and query.shape[::2] == key.shape[::2] and query.shape[3] == key.shape[3]
    if not fits or query.shape[1] % key.shape[1]:
        raise ValueError(
            "expected queries [batch, heads, seq, head_dim] and keys and values [batch, kv_heads, "
            f"seq, head_dim] with kv_heads a divisor of heads; got {query.shape}, {key.shape} and "
            f"{value.shape}"
        )
    if not query.dtype == key.dtype == value.dtype or not jnp.issubdtype(query.dtype, jnp.floating):
        raise ValueError(
            f"expected queries, keys and values of one float dtype, got {query.dtype}, {key.dtype} "
            f"and {value.dtype}"
        )
