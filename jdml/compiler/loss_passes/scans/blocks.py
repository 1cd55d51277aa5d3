"""An associative scan whose steps stay within the shards, except for one small all-gather.

This is Blelloch's scan ("Prefix Sums and Their Applications", 1990). Each device reduces groups of
neighbors to their totals, and those again, until few are left. All devices scan these together.
On the way back, each group combines the prefix before it with its elements.

Operands are grouped exactly as in ``jax.lax.associative_scan``. So the two round alike, and share a
gradient alike among equal maxima.
"""

import dataclasses
import math
from collections.abc import Callable, Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax.sharding import Mesh

from jdml.compiler.gradient_passes.xla_workarounds.manual_ops import make_open_spec
from jdml.sharding.constrain import constrain_to_spec
from jdml.sharding.mesh import SEQ

_GROUP_SIZE = 8
"""A power of two. Larger groups need fewer passes over the memory, but more equations."""

Combine = Callable[[list[jax.Array], list[jax.Array]], list[jax.Array]]


class _Elements(NamedTuple):
    """Elements of a scan, whose arrays start with the dims ``[shards, length]``.

    A scan has no known neutral element. Padding and the empty prefix therefore hold copies of real
    values, at which the derivatives are finite, and are False in ``is_real``.
    """

    leaves: list[jax.Array]
    is_real: jax.Array


@dataclasses.dataclass(frozen=True)
class ShardedScan:
    """Scans along the first dim of some arrays, which ``seq`` may shard.

    Attributes:
      combine: The associative function, for arrays of ``combine_length`` elements.
      combine_length: The only length that ``combine`` accepts.
      reverse: Whether the scan starts at the last element.
      mesh: A mesh with the axis ``seq``.
    """

    combine: Combine
    combine_length: int
    reverse: bool
    mesh: Mesh

    def __call__(self, leaves: Sequence[jax.Array]) -> list[jax.Array]:
        length = len(leaves[0])
        num_shards = self.mesh.shape[SEQ]
        elements = _Elements([leaf[None] for leaf in leaves], jnp.ones((1, length), bool))
        padded = self._pad(elements, num_shards * _choose_block_size(length, num_shards))
        _, results = self._scan(_reshape(padded, num_shards))
        return [leaf[0] for leaf in self._crop(_reshape(results, 1), length).leaves]

    def _scan(self, elements: _Elements) -> tuple[_Elements, _Elements]:
        """Returns each element's prefix without and with that element."""
        num_shards, length = elements.is_real.shape
        if num_shards > 1 and length % 2:
            before, through = self._scan(_reshape(self._replicate(elements), 1))
            return _reshape(before, num_shards), _reshape(through, num_shards)
        if length == 1:
            return elements._replace(is_real=jnp.zeros_like(elements.is_real)), elements
        if num_shards == 1:  # XLA would otherwise shard the gathered elements again.
            elements = self._replicate(elements)
        group_size = max(math.gcd(length, _GROUP_SIZE), 2)
        # Level k of the tree lists the totals of 2**k neighbors in each group.
        tree = [self._split(self._pad(elements, group_size), group_size)]
        while len(tree[-1]) > 1:
            tree.append(list(map(self._combine, tree[-1][::2], tree[-1][1::2])))
        before_group, through_group = self._scan(tree.pop()[0])
        prefixes = [before_group]
        for totals in reversed(tree):
            parents = prefixes
            prefixes = []
            for prefix, first_half in zip(parents, totals[::2], strict=True):
                prefixes += [prefix, self._combine(prefix, first_half)]
        before = self._interleave(prefixes)
        through = self._interleave([*prefixes[1:], through_group])
        results = self._crop((before, through), length)
        return self._replicate(results) if num_shards == 1 else results

    def _combine(self, first: _Elements, second: _Elements) -> _Elements:
        """Combines real elements, and otherwise returns ``second``, so padding cannot overflow."""
        length = first.is_real.shape[1]

        def cut(elements: _Elements) -> list[jax.Array]:
            leaves = self._pad(elements, self.combine_length).leaves
            return [_split_length(leaf, self.combine_length) for leaf in leaves]

        pieces = jax.vmap(jax.vmap(self.combine))(cut(first), cut(second))
        combined = self._crop([jax.lax.collapse(piece, 1, 3) for piece in pieces], length)
        are_real = first.is_real & second.is_real
        leaves = []
        for new, old in zip(combined, second.leaves, strict=True):
            mask = jax.lax.broadcast_in_dim(are_real, old.shape, (0, 1))
            leaves.append(jax.lax.select(mask, new, old))
        return _Elements(leaves, second.is_real)

    def _replicate[Tree](self, arrays: Tree) -> Tree:
        """Gives every device all elements, and leaves the other dims to XLA."""

        def replicate(array: jax.Array) -> jax.Array:
            return constrain_to_spec(array, make_open_spec(range(array.ndim), (0, 1)), self.mesh)

        return jax.tree.map(replicate, arrays)

    def _split(self, elements: _Elements, group_size: int) -> list[_Elements]:
        """Returns the first element of every group, then the second, and so on."""
        arrays, structure = jax.tree.flatten(elements)
        columns = [jnp.unstack(_split_length(array, group_size), axis=2) for array in arrays]
        members = [jax.tree.unflatten(structure, member) for member in zip(*columns, strict=True)]
        return members[::-1] if self.reverse else members

    def _interleave(self, members: list[_Elements]) -> _Elements:
        """The inverse of :meth:`_split`."""
        if self.reverse:
            members = members[::-1]
        return jax.tree.map(lambda *parts: jax.lax.collapse(jnp.stack(parts, 2), 1, 3), *members)

    def _pad(self, elements: _Elements, multiple: int) -> _Elements:
        """Pads the end of the scan, on which no result depends, to a multiple of a length."""
        length = elements.is_real.shape[1]
        if length % multiple == 0:
            return elements
        amount = -length % multiple
        edge = 0 if self.reverse else length - 1

        def pad(array: jax.Array) -> jax.Array:
            ends = (amount, 0, 0) if self.reverse else (0, amount, 0)
            widths = [ends if dim == 1 else (0, 0, 0) for dim in range(array.ndim)]
            return jax.lax.pad(array, jnp.zeros((), array.dtype), widths)

        is_kept = pad(jnp.ones_like(elements.is_real))
        leaves = []
        for leaf in elements.leaves:
            last = jax.lax.stop_gradient(jax.lax.slice_in_dim(leaf, edge, edge + 1, axis=1))
            leaves.append(jnp.where(jnp.expand_dims(is_kept, range(2, leaf.ndim)), pad(leaf), last))
        return _Elements(leaves, pad(elements.is_real))

    def _crop[Tree](self, arrays: Tree, length: int) -> Tree:
        """The inverse of :meth:`_pad`."""
        kept = slice(-length, None) if self.reverse else slice(length)
        return jax.tree.map(lambda array: array[:, kept], arrays)


def _choose_block_size(length: int, num_shards: int) -> int:
    """Returns a power of two to whose multiple each shard is padded.

    Padding moves the shards' boundaries by up to a block each, and one total per block is gathered.
    The square root of a shard's length balances the two.
    """
    return 2 ** (math.ceil(length / num_shards).bit_length() // 2)


def _split_length(array: jax.Array, size: int) -> jax.Array:
    num_shards, length, *others = array.shape
    return array.reshape(num_shards, length // size, size, *others)


def _reshape(elements: _Elements, num_shards: int) -> _Elements:
    length = elements.is_real.size // num_shards
    return jax.tree.map(lambda array: array.reshape(num_shards, length, *array.shape[2:]), elements)
