"""Data matrices partitioned into blocks for several workers, by sample, by feature, or both.

Block ``(s, f)`` of a grid ``S × F`` has shard s of the samples and shard f of the columns. All
blocks have the same shape and are stored in one pytree with two additional dims, ``[S, F, ...]``.
On a mesh each device has one block, and each product takes one all-reduce:

- ``matvec`` sums partial margins ``X_sf w_f`` over the axis of the features;
- ``rmatvec`` sums partial gradients ``X_sfᵀ v_s`` over the axis of the samples.

Without a mesh all blocks are on one device, and the workers are simulated.
"""

import dataclasses
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import Mesh
from jax.sharding import PartitionSpec as P


@jax.tree_util.register_dataclass
@dataclasses.dataclass(frozen=True)
class Divided:
    """A data matrix in blocks, with the methods of :class:`Dense` except access to single samples.

    Attributes:
      blocks: The blocks; their leaves have the leading dims ``[S, F]``.
      columns: int32 ``[F, d/F]``, the column of X at each position; -1 for padding.
      shape: ``(n, d)`` of the whole matrix, including padding.
      grid: ``(S, F)``.
      mesh: The mesh; None for simulated workers on one device.
      axes: Mesh axes of the samples and of the features; None if they are not partitioned.
    """

    blocks: Any
    columns: jax.Array
    shape: tuple[int, int] = dataclasses.field(metadata={"static": True})
    grid: tuple[int, int] = dataclasses.field(metadata={"static": True})
    mesh: Mesh | None = dataclasses.field(metadata={"static": True})
    axes: tuple[str | None, str | None] = dataclasses.field(metadata={"static": True})

    @property
    def dtype(self) -> Any:
        return self.blocks.dtype

    def matvec(self, w: jax.Array) -> jax.Array:
        """``X w``; takes an all-reduce of n/S margins (times outputs) along the features' axis."""
        return self._sum(lambda block, w: block.matvec(w), 1, w)

    def rmatvec(self, v: jax.Array) -> jax.Array:
        """``Xᵀ v``; takes an all-reduce of d/F numbers (times outputs) along the samples' axis."""
        return self._sum(lambda block, v: block.rmatvec(v), 0, v)

    def squared_norms(self) -> jax.Array:
        """``|x_i|²``, ``[n]``; takes the same all-reduce as ``matvec``."""
        return self._sum(lambda block: block.squared_norms(), 1)

    def square(self) -> Divided:
        return dataclasses.replace(self, blocks=self.blocks.square())

    def gram(self, weights: jax.Array) -> jax.Array:
        """As for Dense, if data are partitioned by sample; takes an all-reduce of d² numbers."""
        if self.grid[1] > 1:
            raise ValueError(
                f"gram: the features are divided into {self.grid[1]} parts, so no worker has the "
                "columns of two parts. Use newton_cg or lbfgs, or divide by sample."
            )
        return self._sum(lambda block, weights: block.gram(weights), 0, weights)

    def each(
        self, f: Callable[..., Any], parts: Sequence[Any] = (), shared: Sequence[Any] = ()
    ) -> Any:
        """Calls ``f(block, *parts, *shared)`` for every block on its device, without communication.

        The data must be partitioned only by sample or only by feature.

        Args:
          f: A function of one worker's block and its part of ``parts``.
          parts: Pytrees with leaves ``[K, ...]``, one row for each of the K blocks.
          shared: Pytrees that are passed to all calls.

        Returns:
          The results of f, ``[K, ...]``, one row on each device.
        """
        num_blocks = self.grid[0] * self.grid[1]
        assert num_blocks == max(self.grid), self.grid
        blocks = jax.tree.map(lambda x: x.reshape(num_blocks, *x.shape[2:]), self.blocks)
        if self.mesh is None:
            if num_blocks == 1:
                return _add_leading_dim(f(*_first((blocks, *parts)), *shared))
            # ``map`` instead of ``vmap`` keeps the loops and branches in f efficient.
            return jax.lax.map(lambda own: f(*own, *shared), (blocks, *parts))

        def local(own: Any, shared: Any) -> Any:
            return _add_leading_dim(f(*_first(own), *shared))

        spec = P(self.axes[0] or self.axes[1])
        on_mesh = jax.shard_map(
            local, mesh=self.mesh, in_specs=(spec, P()), out_specs=spec, check_vma=False
        )
        return on_mesh((blocks, *parts), tuple(shared))

    def parts(self, v: jax.Array) -> jax.Array:
        """Splits a vector over the partitioned dim (samples or columns) into ``[K, ...]``."""
        return v.reshape(max(self.grid), -1, *v.shape[1:])

    def in_order(self, w: jax.Array) -> np.ndarray:
        """Converts weights to the original columns of X, ``[d]`` or ``[d, outputs]``."""
        columns = np.asarray(self.columns).ravel()
        unpadded = np.asarray(w)[columns >= 0]
        return unpadded[np.argsort(columns[columns >= 0])]

    def _sum(self, f: Callable[..., jax.Array], over: int, *args: jax.Array) -> jax.Array:
        """Sums ``f(block, *shards)`` over grid dim ``over``: 0 for samples, 1 for features.

        Each of ``args`` is split into one shard per block along that dim. The sums, one for each
        position on the other grid dim, are concatenated along their first dim.
        """
        shards = [v.reshape(self.grid[over], -1, *v.shape[1:]) for v in args]
        if self.mesh is None:
            blocks = jax.tree.map(lambda x: jnp.moveaxis(x, over, 1), self.blocks)
            if max(self.grid) == 1:
                return f(_first(_first(blocks)), *(c[0] for c in shards))
            partials = jax.vmap(lambda row: jax.vmap(f)(row, *shards))(blocks)
            return _joined(jnp.sum(partials, axis=1))

        def local(blocks: Any, *shards: jax.Array) -> jax.Array:
            part = f(_first(_first(blocks)), *(c[0] for c in shards))
            axis = self.axes[over]
            return (part if axis is None else jax.lax.psum(part, axis))[None]

        on_mesh = jax.shard_map(
            local,
            mesh=self.mesh,
            in_specs=(P(*self.axes), *(P(self.axes[over]) for _ in shards)),
            out_specs=P(self.axes[1 - over]),
            check_vma=False,
        )
        return _joined(on_mesh(self.blocks, *shards))


def _first(tree: Any) -> Any:
    return jax.tree.map(lambda x: x[0], tree)


def _add_leading_dim(tree: Any) -> Any:
    return jax.tree.map(lambda x: x[None], tree)


def _joined(x: jax.Array) -> jax.Array:
    return x.reshape(-1, *x.shape[2:])
