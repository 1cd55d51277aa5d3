"""The sharding of queries, keys and values, and the ``shard_map`` in which attention runs.

Attention does not use ``jdml.sharding.operations.region.logical_shard_map``, where JAX derives the
gradients and checks over which axes values vary. Instead a ``custom_vjp`` wraps two unchecked
``shard_map`` calls, one for each pass. The checks do not work for a ring inside a loop under
``vmap`` (workers mapped with ``spmd_axis_name``), because the type of a ``ppermute`` loses the
mapped axis.

Arrays and their specs have the dims ``[batch, heads, seq, head_dim]``. Keys and values have
``kv_heads`` heads, each of which may serve several query heads.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.sharding import Mesh
from jax.sharding import PartitionSpec as P

from jdml.kernels.attention.order import Order, check_divides
from jdml.sharding import AxesExcept
from jdml.sharding.constrain import current_context, manual_axes, remove_spec_axes
from jdml.sharding.rules import OnIndivisible, Rules
from jdml.sharding.trees.divisibility import count_shards, entry_to_axes, fit_spec

SEQ = AxesExcept("seq", "heads")
"""The axes of ``seq`` without those of ``heads``, which may also shard positions between layers
(``presets.sequence_parallel``)."""


class Region(NamedTuple):
    """The current mesh and sharding rules; returned by ``region``.

    Attributes:
      mesh: the mesh.
      rules: the rules for activations.
      mapped: axes that are already manual, or mapped by a ``vmap`` (``use_rules(hide=...)``).
      manual: axes that are already manual.
    """

    mesh: Mesh
    rules: Rules
    mapped: frozenset[str]
    manual: frozenset[str]

    def spec(self, where: str, *names: Any) -> P:
        """The spec of an array whose dims have these logical names, without mapped axes.

        Args:
          where: start of error messages.
          *names: as in ``constrain``.
        """
        try:
            spec = self.rules.spec(names, self.mesh.axis_names)
        except ValueError as error:
            raise ValueError(f"{where}: {error}") from None
        return remove_spec_axes(spec, self.mapped)

    def num_parts(self, entry: Any) -> int:
        """Number of shards into which an entry of a spec splits its dim."""
        return count_shards(entry, self.mesh)

    def run(self, f: Callable[..., Any], in_specs: Any, out_specs: Any) -> Callable[..., Any]:
        """Applies ``f`` to each device's shards, with all axes of the mesh manual.

        If an output's spec does not name an axis, the output must be equal along this axis.
        """
        free = set(self.mesh.axis_names) - self.manual
        if not free:
            return f
        # Inside a manual region ``shard_map`` uses the surrounding mesh.
        mesh = None if self.manual else self.mesh
        return jax.shard_map(
            f, mesh=mesh, in_specs=in_specs, out_specs=out_specs, axis_names=free, check_vma=False
        )


@dataclass(frozen=True)
class Selection:
    """Selects the key heads that the query heads of a device use.

    This is needed if the mesh axes ``axes`` shard the query heads but not the key heads.
    Each key head is then repeated ``copies`` times, so that every device gets exactly ``share`` key
    heads.

    For example, 2 key heads on 4 devices give ``copies=2`` and ``share=1``, and the devices use the
    key heads 0, 0, 1 and 1.
    """

    kv_heads: int
    share: int
    copies: int
    axes: tuple[str, ...]

    @classmethod
    def of(cls, here: Region | None, kv_heads: int, spec: P, key_spec: P) -> Any:
        """The selection for keys sharded by ``key_spec`` and queries sharded by ``spec``."""
        if here is None or spec[1] == key_spec[1]:  # each device uses all key heads that it holds
            return cls(kv_heads, kv_heads, 1, ())
        parts = here.num_parts(spec[1])
        share = math.lcm(kv_heads, parts) // parts
        return cls(kv_heads, share, share * parts // kv_heads, entry_to_axes(spec[1]))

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
        """Returns the indices of the key heads that this device uses, ``[share]``."""
        first = jax.lax.axis_index(self.axes) * self.share
        return (first + jnp.arange(self.share)) // self.copies


def specs_of(
    here: Region, query: jax.Array, key: jax.Array, order: Order
) -> tuple[P, P, tuple[str, ...]]:
    """Returns the specs of queries and keys, and the mesh axes of the sequence."""
    where = "divided_attention"
    spec = here.spec(where, "batch", "heads", SEQ, None)
    key_spec = here.spec(where, "batch", "kv_heads", SEQ, None)
    seq_axes = entry_to_axes(spec[2])
    all_seq_axes = entry_to_axes(here.rules.spec((SEQ,), here.mesh.axis_names)[0])
    if mapped_axes := [a for a in all_seq_axes if a in here.mapped and here.mesh.shape[a] > 1]:
        raise ValueError(
            f"{where}: seq is sharded over {mapped_axes}, which a surrounding shard_map or vmap "
            "maps, so each device would see only its own positions; call attention_on_shards there"
        )
    try:
        check_divides(query.shape[2], here.num_parts(spec[2]), order)
    except ValueError as error:
        raise ValueError(f"{where} over mesh axis {seq_axes}: {error}") from None
    policy: OnIndivisible = "replicate" if here.rules.on_indivisible == "replicate" else "error"
    spec = fit_spec(f"{where}: query", query.shape, spec, here.mesh, policy)
    key_spec = fit_spec(f"{where}: key", key.shape, key_spec, here.mesh, policy)
    if key_spec[1] not in (spec[1], None):
        raise ValueError(
            f"{where}: heads are sharded over {spec[1]!r} and kv_heads over {key_spec[1]!r}; map "
            "kv_heads to the same axes, or to None"
        )
    return spec, key_spec, seq_axes


def check_arrays(query: jax.Array, key: jax.Array, value: jax.Array) -> None:
    fits = query.ndim == key.ndim == 4 and key.shape == value.shape
    # shape[::2] is (batch, seq).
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


def region(where: str) -> Region | None:
    """The mesh and rules that ``use_rules`` has set; None inside ``no_mesh``.

    Raises:
      ValueError: the call is outside of both; the message begins with ``where``.
    """
    mesh, rules, hide, _ = current_context(where)
    if mesh is None:
        return None
    manual = manual_axes()
    return Region(mesh, rules, hide | manual, manual)
