"""Support for pipelines whose layers are of several kinds, such as local and global attention.

The *stack* holds the layers' parameters. It has one entry per kind, stacked along dim 0 in model
order. Each kind therefore has a separate ``LayerAssignment``, with the same segment boundaries.

All stages run the same program, although their segments may start anywhere in the model's pattern
of kinds. The program therefore runs a segment in *rounds*. A round has one loop per kind, and a
table gives the trip count of each loop. For two segments with the kinds A and B::

    segment   A A A B A A        A B A A A B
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
from jdml.compiler.stages.layer_assignment import LayerAssignment
from jdml.sharding.paths import leaves_with_paths


class LayerKind(NamedTuple):
    """One kind of layer. If a model's layers differ, pass a sequence of these as ``block``.

    Each kind is compiled once.

    Attributes:
      apply: ``(layer, x, batch, key, number) -> x``. ``number``, an int32 scalar, counts all layers
        of the model from 0.
      layers: The indices of the layers of this kind.
      entry: The key in the stack (a dict) under which these layers' parameters are stored, stacked
        along dim 0 in model order. If there is only one kind, None selects the entire stack.
    """

    apply: Callable[..., PyTree]
    layers: Sequence[int]
    entry: str | None = None


Blocks = Callable[..., PyTree] | Sequence[tuple[Any, ...]]
"""One function ``(layer, x, batch, key) -> x``, or a ``LayerKind`` (or plain tuple) per kind."""


class LayerKindTable:
    """The kinds of a model's layers, and their distribution over the segments.

    Attributes:
      division: The number of layers of any kind in each segment.
      blocks: The kinds, ordered by their first layer. A kind is identified by its index here.
      of_layers: The kind index of each layer.
      divisions: For each kind, the number of its layers in each segment, which may be 0.

    Raises:
      ValueError: a layer does not belong to exactly one kind, or a kind has no layers or no
        separate entry in the stack.
    """

    def __init__(self, block: Blocks, division: LayerAssignment) -> None:
        all_layers = range(division.num_layers)
        if callable(block):
            apply = block
            block = [
                LayerKind(lambda layer, x, batch, key, _: apply(layer, x, batch, key), all_layers)
            ]
        blocks = [LayerKind(*layer_kind) for layer_kind in block]
        layer_lists = [list(layer_kind.layers) for layer_kind in blocks]
        if not all(layer_lists) or sorted(itertools.chain(*layer_lists)) != list(all_layers):
            raise ValueError(
                f"pipeline: the blocks have the layers {layer_lists}; expected each of the layers "
                f"0 to {all_layers[-1]} in one block, and at least one layer in each block."
            )
        entries = [layer_kind.entry for layer_kind in blocks]
        if len(entries) > 1 and len(set(entries) - {None}) < len(entries):
            raise ValueError(
                f"pipeline: the blocks have the entries {entries}; expected another entry of the "
                "stack for each."
            )
        self.division = division
        self.blocks = sorted(blocks, key=lambda layer_kind: min(layer_kind.layers))
        kind_by_layer = {
            n: kind for kind, layer_kind in enumerate(self.blocks) for n in layer_kind.layers
        }
        self.of_layers = [kind_by_layer[n] for n in all_layers]
        self.divisions = [division.among(layer_kind.layers) for layer_kind in self.blocks]

    def split(self, stack: PyTree) -> list[PyTree]:
        """Splits the stack into a list with the parameters of each kind.

        Raises:
          ValueError: the stack's keys differ from the kinds' entries.
        """
        entries = [block.entry for block in self.blocks]
        if entries == [None]:
            return [stack]
        actual = list(stack) if isinstance(stack, dict) else type(stack).__name__
        if set(actual) != set(entries):
            raise ValueError(
                f"pipeline: expected the stack to be a dict with the blocks' entries {entries}; "
                f"got {actual}."
            )
        return [stack[entry] for entry in entries]

    def join(self, of_kinds: Sequence[PyTree]) -> PyTree:
        """Builds the stack from the parameters of each kind; the inverse of :meth:`split`."""
        stack = {block.entry: x for block, x in zip(self.blocks, of_kinds, strict=True)}
        # A single kind without an entry is the whole stack.
        return stack.get(None, stack)

    def of_leaves(self, stack: PyTree) -> PyTree:
        """Returns a tree like the stack, with the ``LayerAssignment`` of each leaf."""
        by_kind = zip(self.split(stack), self.divisions, strict=True)
        return self.join([jax.tree.map(lambda _, d=d: d, params) for params, d in by_kind])

    def paired(self, stack: PyTree) -> list[tuple[str, Any, LayerAssignment]]:
        """Returns ``(path, array, layer assignment)`` for each leaf of the stack."""
        leaves = zip(leaves_with_paths(stack), jax.tree.leaves(self.of_leaves(stack)), strict=True)
        return [(path, x, division) for (path, x), division in leaves]

    def arrange(self, stack: PyTree) -> PyTree:
        """Converts leaves ``[layers, ...]`` to ``[chunks, stages, layers per segment, ...]``."""
        self.check(stack)
        return jax.tree.map(LayerAssignment.arrange, self.of_leaves(stack), stack)

    def restore(self, stack: PyTree) -> PyTree:
        """Converts the leaves back to ``[layers, ...]``; the inverse of :meth:`arrange`."""
        return jax.tree.map(LayerAssignment.restore, self.of_leaves(stack), stack)

    def check(self, stack: PyTree) -> None:
        """Raises ``ValueError`` unless dim 0 of every leaf matches its kind's number of layers."""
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
        """Returns the trip count of each loop, ``[chunks, stages, rounds, kinds]``."""
        table = np.zeros((len(self.division.layers), self.division.size, len(self.blocks)), "int32")
        segments = np.split(self.of_layers, self.division.offsets.flatten()[1:])
        for counts, segment in zip(table, segments, strict=True):
            # A round ends where the next layer has an earlier kind.
            rounds = np.cumsum(np.diff(segment, prepend=0) < 0)
            for round_index, kind in zip(rounds, segment, strict=True):
                counts[round_index, kind] += 1
        # The table was allocated with one round per layer. Drop the rounds that no segment uses.
        table = table[:, table.any(axis=(0, 2))]
        return table.reshape(self.division.chunks, self.division.num_stages, *table.shape[1:])

    def runs(self, stack: PyTree) -> Iterator[tuple[LayerKind, range, PyTree]]:
        """Yields ``(kind, layer indices, parameters)`` for each run of layers of the same kind."""
        start, by_kind = 0, self.split(stack)
        for kind, run in itertools.groupby(self.of_layers):
            size, offset = len(list(run)), self.of_layers[:start].count(kind)
            params = jax.tree.map(operator.itemgetter(slice(offset, offset + size)), by_kind[kind])
            yield self.blocks[kind], range(start, start + size), params
            start += size
