"""Models whose layers differ: the kinds of layers, their parameters, and their order in each part.

Each kind has its own entry of the stack, with the parameters of its layers in the model's order. So
each kind has its own ``LayerAssignment``, with the same borders between the parts.

All stages run one program, although their parts may begin anywhere in the model's pattern. The
program therefore runs a part in *rounds*. A round has one loop for each kind, and a table says how
many layers each loop runs. For the kinds A and B::

    part      A A A B A A        A B A A A B
    rounds    (3, 1), (2, 0)     (1, 1), (3, 1)
"""

import itertools
import operator
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np
from numpy.typing import NDArray

from jdml._typing import PyTree
from jdml.partition.pipeline.layer_assignment import LayerAssignment
from jdml.sharding.paths import leaves_with_paths


class LayerKind(NamedTuple):
    """One kind of layer; a sequence of these is the ``block`` of a model whose layers differ.

    Each kind is compiled once.

    Attributes:
      apply: ``(layer, x, batch, key, number) -> x``. ``number``, an int32 scalar, counts all layers
        of the model from 0.
      layers: The numbers of the layers of this kind.
      entry: The entry of the stack, a dict, that has the parameters of these layers, stacked along
        dim 0 in the model's order. None is the whole stack, if there is only one kind.
    """

    apply: Callable[..., PyTree]
    layers: Sequence[int]
    entry: str | None = None


Blocks = Callable[..., PyTree] | Sequence[tuple[Any, ...]]
"""``(layer, x, batch, key) -> x`` for all layers, or each ``LayerKind``, or its fields."""


class LayerKindTable:
    """The kinds of a model's layers, in a division into parts; a kind is an index of ``blocks``.

    Attributes:
      blocks: The kinds, in the order of their first layers.
      of_layers: The kind of each layer.
      divisions: For each kind, the number of its layers in each part, which may be 0.

    Raises:
      ValueError: a layer has no block or several, or a block has no layer or no entry of its own.
    """

    def __init__(self, block: Blocks, division: LayerAssignment) -> None:
        every = range(division.num_layers)
        if callable(block):
            apply = block
            block = [LayerKind(lambda layer, x, batch, key, _: apply(layer, x, batch, key), every)]
        blocks = [LayerKind(*one) for one in block]
        named = [list(one.layers) for one in blocks]
        if not all(named) or sorted(itertools.chain(*named)) != list(every):
            raise ValueError(
                f"pipeline: the blocks have the layers {named}; expected each of the layers 0 to "
                f"{every[-1]} in one block, and at least one layer in each block."
            )
        entries = [one.entry for one in blocks]
        if len(entries) > 1 and len(set(entries) - {None}) < len(entries):
            raise ValueError(
                f"pipeline: the blocks have the entries {entries}; expected another entry of the "
                "stack for each."
            )
        self.division = division
        self.blocks = sorted(blocks, key=lambda one: min(one.layers))
        kind_of = {n: kind for kind, one in enumerate(self.blocks) for n in one.layers}
        self.of_layers = [kind_of[n] for n in every]
        self.divisions = [division.among(one.layers) for one in self.blocks]

    def split(self, stack: PyTree) -> list[PyTree]:
        """The parameters of each kind.

        Raises:
          ValueError: the stack has other entries than the blocks name.
        """
        entries = [one.entry for one in self.blocks]
        if entries == [None]:
            return [stack]
        found = list(stack) if isinstance(stack, dict) else type(stack).__name__
        if set(found) != set(entries):
            raise ValueError(
                f"pipeline: expected the stack to be a dict with the blocks' entries {entries}; "
                f"got {found}."
            )
        return [stack[entry] for entry in entries]

    def join(self, of_kinds: Sequence[PyTree]) -> PyTree:
        """The inverse of :meth:`split`."""
        stack = {one.entry: x for one, x in zip(self.blocks, of_kinds, strict=True)}
        # A single kind without an entry is the whole stack.
        return stack.get(None, stack)

    def of_leaves(self, stack: PyTree) -> PyTree:
        """A tree like the stack, with the ``LayerAssignment`` of each leaf."""
        of_kinds = zip(self.split(stack), self.divisions, strict=True)
        return self.join([jax.tree.map(lambda _, d=d: d, own) for own, d in of_kinds])

    def paired(self, stack: PyTree) -> list[tuple[str, Any, LayerAssignment]]:
        """Path, array and division of each leaf of the stack."""
        leaves = zip(leaves_with_paths(stack), jax.tree.leaves(self.of_leaves(stack)), strict=True)
        return [(path, x, division) for (path, x), division in leaves]

    def arrange(self, stack: PyTree) -> PyTree:
        """``[layers, ...]`` → ``[chunks, stages, layers of a part, ...]``."""
        self.check(stack)
        return jax.tree.map(LayerAssignment.arrange, self.of_leaves(stack), stack)

    def restore(self, stack: PyTree) -> PyTree:
        """The inverse of :meth:`arrange`."""
        return jax.tree.map(LayerAssignment.restore, self.of_leaves(stack), stack)

    def check(self, stack: PyTree) -> None:
        """Raises ``ValueError`` unless dim 0 of every leaf has the layers of its kind."""
        if not jax.tree.leaves(stack):
            raise ValueError("pipeline: the stack of layers is empty.")
        for path, x, division in self.paired(stack):
            if np.shape(x)[:1] != (division.num_layers,):
                raise ValueError(
                    f"pipeline: leaf {path!r} of the stack has shape {np.shape(x)}; expected "
                    f"[{division.num_layers} layers, ...]. Stack every leaf of a layer along dim 0."
                )

    def check_arranged(self, stack: PyTree, name: str) -> None:
        """Raises ``ValueError`` unless the stack has the layout that :meth:`arrange` returns."""
        for path, x, division in self.paired(stack):
            lead = (division.chunks, division.num_stages, division.size)
            if np.shape(x)[:3] != lead:
                raise ValueError(
                    f"pipeline: leaf {path!r} of {name!r} has shape {np.shape(x)}; expected "
                    f"[{lead[0]} chunks, {lead[1]} stages, {lead[2]} layers, ...]. Lay the "
                    "parameters out: pipe.arrange(params)."
                )

    def rounds(self) -> NDArray[np.int32]:
        """``[chunks, stages, rounds, kinds]``: the number of layers that each loop runs."""
        table = np.zeros((len(self.division.layers), self.division.size, len(self.blocks)), "int32")
        parts = np.split(self.of_layers, self.division.offsets.flatten()[1:])
        for of_part, part in zip(table, parts, strict=True):
            # A round ends where the next layer has an earlier kind.
            rounds = np.cumsum(np.diff(part, prepend=0) < 0)
            for number, kind in zip(rounds, part, strict=True):
                of_part[number, kind] += 1
        # There was room for one round for each layer; those that no part uses are dropped.
        table = table[:, table.any(axis=(0, 2))]
        return table.reshape(self.division.chunks, self.division.num_stages, *table.shape[1:])

    def runs(self, stack: PyTree) -> Iterator[tuple[LayerKind, range, PyTree]]:
        """For consecutive layers of one kind: their block, numbers and slices of the stack."""
        start, of_kinds = 0, self.split(stack)
        for kind, run in itertools.groupby(self.of_layers):
            size, before = len(list(run)), self.of_layers[:start].count(kind)
            own = jax.tree.map(operator.itemgetter(slice(before, before + size)), of_kinds[kind])
            yield self.blocks[kind], range(start, start + size), own
            start += size
