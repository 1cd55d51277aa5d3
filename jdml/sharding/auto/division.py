"""Chooses the working layout of each contraction: the one that sends the fewest bytes.

Take ``tanh(x @ up) @ down`` on ``fsdp=8``, where each kernel has 64 MB and is stored split by its
hidden units. ``x`` and the result have ``a`` MB each, and the hidden activations ``4a``. By the
table in ``costs``, and without its factor 7/8, the two matmuls and their gradients send:

- ``4 × 64`` MB if the axis splits the *samples*: each kernel is gathered, and its gradient
  scattered. This is FSDP, and the best choice unless the batch is small.
- ``4a + 4 × 4a / 8`` MB if it splits the *hidden units*, one matmul at a time: the kernels stay,
  ``x`` is gathered, and the hidden activations go back to their samples in between.
- ``4a`` MB if the hidden activations stay split by units between the two. They and their matmuls
  then form a *region*, which wins for ``a < 64``.

The same comparison keeps an embedding table where it is and sends the rows that are looked up. It
sends tokens to their experts, and leaves logits split by the vocabulary.
"""

import collections
from collections.abc import Hashable, Iterable, Iterator, Sequence

from jdml.sharding.auto.costs import Costs
from jdml.sharding.auto.placement import Layout
from jdml.tracing.graph import Array, Dim, Loop, Product, Scope

_MARGIN = 0.9
"""A contraction leaves its samples only to send less than this share. The gather of a weight can
overlap with earlier work, and the exchange of an activation cannot."""

_MIN_ITERATIONS, _MAX_LOOP_BYTES = 8, 2**28
"""A loop of this many iterations may keep its weights gathered, up to this size. The size admits
recurrent cells, but not the large model in a loop over micro-batches, which FSDP has to divide."""


class Division:
    """How the batch axes divide each contraction of a graph.

    Contractions are known by their result, because a ``Product`` cannot be hashed.
    """

    def __init__(self, costs: Costs) -> None:
        self.costs = costs
        self.placement = placement = costs.placement
        self.classes = classes = placement.classes
        graph = placement.graph
        self.contractions = [x for x in graph.products if any(map(classes.has_batch, x.arrays))]
        self._unsplittable = {classes.of_dim[dim] for dim in graph.unsplittable}
        self._layouts: dict[Array, Layout] = {}
        self._regions: dict[Dim, Layout] = {}
        self._options = {x.result: self._possible_layouts(x) for x in self.contractions}
        self._moves: dict[Hashable, float] = {}
        self._iterations = dict(self._in_keeping_loops(graph.scope))
        # The layouts in which matmuls and convolutions have their weights; a tied table is one.
        self._of_matmuls: dict[frozenset[Dim], Layout] = {}

        lookups = [x for x in self.contractions if x.kind == "lookup"]
        others = [x for x in self.contractions if x.kind != "lookup"]
        self._choose(others)
        for product in others:
            for weight in filter(placement.is_of_weights, product.arrays):
                self._of_matmuls[self.signature(weight)] = self.layout_of(weight, product)
        self._choose(lookups)

    def layout(self, product: Product) -> Layout:
        """The working layout of a contraction; empty if it has no samples."""
        return self._layouts.get(product.result, {})

    def layout_of(self, array: Array, product: Product) -> Layout:
        """The axes that split one of a contraction's arrays while it runs."""
        return self._split(array, product, self.layout(product))

    def region_of(self, array: Array) -> Layout | None:
        """The layout of an activation that stays in a region between contractions."""
        classes = self.classes.of(array)
        regions = (self._regions[c] for c in classes if c in self._regions)
        return next((layout for layout in regions if self._stays(array, layout)), None)

    def staying_weights(self) -> dict[Array, Layout]:
        """The stored weights that a contraction uses without gathering them, and how it does."""
        staying: dict[Array, Layout] = {}
        # A tied table counts with its matmul, because a look-up can do with any layout.
        for product in sorted(self.contractions, key=lambda x: x.kind == "lookup"):
            for array in filter(self.placement.is_of_weights, product.arrays):
                if layout := self.layout_of(array, product):
                    staying = dict.fromkeys(self.placement.weights_like(array), layout) | staying
        return staying

    def is_in_keeping_loop(self, product: Product) -> bool:
        """Whether a loop around the contraction brings its weight to the working layout."""
        return product.result in self._iterations

    def signature(self, weight: Array) -> frozenset[Dim]:
        """What a weight has in common with its transposes and its gradient."""
        return frozenset(self.classes.of(weight))

    def sent_bytes(self, product: Product) -> float:
        """Bytes that a device sends in a step for a contraction and those of its gradients."""
        moving = [array for array in product.arrays if self.region_of(array) is None]
        return self._bytes(product, self.layout(product), moving)

    def kept_weights(self, loop: Loop) -> list[Array]:
        """The weights that all iterations share, and their gradients, if the loop can keep them."""
        placement = self.placement

        def is_sharded_weight(array: Array) -> bool:
            return placement.is_of_weights(array) and bool(placement.resting(array))

        if loop.turns < _MIN_ITERATIONS or any(map(is_sharded_weight, loop.stacked)):  # layers
            return []
        weights = list(filter(placement.is_of_weights, (*loop.operands, *loop.results)))
        if not any(map(is_sharded_weight, weights)):
            return []
        # FSDP has room for one gathered weight, such as the head of a loss in chunks.
        largest = self.signature(max(weights, key=lambda x: placement.shard_bytes(x, {})))
        added = sum(placement.shard_bytes(x, {}) for x in weights if self.signature(x) != largest)
        return weights if added <= _MAX_LOOP_BYTES else []

    def _in_keeping_loops(self, scope: Scope, iterations: int = 1) -> Iterator[tuple[Array, int]]:
        """Each contraction in loops that keep their weights, with the iterations of those loops."""
        if iterations > 1:
            yield from ((product.result, iterations) for product in scope.products.values())
        for (number, _, _), inner in scope.inner.items():
            loop = scope.loops.get(number)
            if loop is not None and (iterations > 1 or self.kept_weights(loop)):
                yield from self._in_keeping_loops(inner, iterations * loop.turns)
            else:
                yield from self._in_keeping_loops(inner, iterations)

    # The search

    def _choose(self, products: Sequence[Product]) -> None:
        """Takes the best layout for each contraction alone, and then the regions that save more."""
        sharing: dict[Dim, list[Product]] = collections.defaultdict(list)
        for product in products:
            self._layouts[product.result] = min(
                self._options[product.result],
                key=lambda layout: self._price(product, layout, product.arrays),
                default={},
            )
        for product in self.contractions:
            activations = filter(self.classes.has_batch, product.arrays)
            for c in {c for array in activations for c in self.classes.of(array)}:
                sharing[c].append(product)
        # A region has all contractions of its class. Small ones come first, as they cost least.
        chosen = {product.result for product in products}
        taken: set[Array] = set()
        for c, group in sorted(sharing.items(), key=lambda pair: (len(pair[1]), pair[0])):
            results = {product.result for product in group}
            if results <= chosen and not results & taken and (layout := self._region(c, group)):
                self._regions[c] = layout
                self._layouts |= dict.fromkeys(results, layout)
                taken |= results

    def _region(self, c: Dim, group: Sequence[Product]) -> Layout | None:
        """The layout in which the activations of this class best stay, if any saves bytes."""

        def stays(array: Array, layout: Layout) -> bool:
            return c in self.classes.of(array) and self._stays(array, layout)

        def price(layout: Layout) -> float:
            return sum(
                self._price(x, layout, [array for array in x.arrays if not stays(array, layout)])
                for x in group
            )

        def is_possible(layout: Layout) -> bool:
            # The batch lies split by its samples, and a sort or a slice may need the class whole.
            fixed = [*self.placement.graph.scope.arguments]
            fixed += (
                x.array
                for x in self.classes.exchanges
                if not x.is_sum and self.classes.of_dim[x.dim] in self._apart(layout)
            )
            return not any(stays(array, layout) for array in fixed)

        first, *others = (self._options[product.result] for product in group)
        options = [x for x in first if self._apart(x) and all(x in other for other in others)]
        if not options:
            return None
        alone = sum(self._price(x, self.layout(x), x.arrays) for x in group)
        cheaper = (layout for layout in options if price(layout) < alone and is_possible(layout))
        return min(cheaper, key=price, default=None)

    def _possible_layouts(self, product: Product) -> list[Layout]:
        """The possible working layouts of a contraction, those that split samples first."""
        placement = self.placement
        counts = collections.Counter(c for x in product.arrays for c in set(self.classes.of(x)))
        samples = [c for c in counts if c in self.classes.batch]
        # A class divides a matmul if two of its arrays have it, and a look-up also by its rows.
        others = [
            c
            for c in counts
            if c not in samples
            and c not in self._unsplittable
            and (counts[c] > 1 or product.kind == "lookup")
            and all(self.classes.of(array).count(c) < 2 for array in product.arrays)
        ]
        options = [dict.fromkeys(placement.batch_axes, c) for c in samples]
        by_weights = [dict.fromkeys(placement.fsdp_axes, c) for c in others]
        options += [options[0] | layout for layout in by_weights if layout]
        if product.kind == "lookup":
            # It has no arithmetic, so axes may repeat it instead of summing the table's gradient.
            options += by_weights
        if product.kind == "lookup" or product.whole:
            options += [dict.fromkeys(placement.batch_axes, c) for c in others]
        whole = {self.classes.of_dim[dim] for dim in product.whole}
        return [
            layout
            for layout in options
            if whole.isdisjoint(layout.values())
            and all(layout.get(axis) in samples for axis in self.costs.worker_axes)
            and all(placement.divides(layout, array) for array in product.arrays)
        ]

    def _split(self, array: Array, product: Product, layout: Layout) -> Layout:
        split = self.placement.restricted(layout, array)
        if product.kind == "lookup" and array is product.operands.get(0, product.result):
            # An index may name any row of the table, also if both have one class, as in x[order].
            of_indices = self.classes.of(product.operands[1])
            return {axis: c for axis, c in split.items() if c not in of_indices}
        return split

    def _apart(self, layout: Layout) -> set[Dim]:
        """The classes of a layout that are no samples."""
        return set(layout.values()) - self.classes.batch

    def _stays(self, array: Array, layout: Layout) -> bool:
        """Whether the array is an activation that has what this layout splits."""
        return self.classes.has_batch(array) and self._apart(layout) <= {*self.classes.of(array)}

    def _price(self, product: Product, layout: Layout, moving: Iterable[Array]) -> float:
        is_usual = layout and not self._apart(layout)
        return self._bytes(product, layout, moving) * (_MARGIN if is_usual else 1)

    def _bytes(self, product: Product, layout: Layout, moving: Iterable[Array]) -> float:
        total, axes = 0.0, tuple(layout.items())
        for array in moving:
            # Each region prices its contractions again.
            if (key := (array, product.result, axes)) not in self._moves:
                self._moves[key] = self._bytes_of_array(array, product, layout)
            total += self._moves[key]
        return total

    def _bytes_of_array(self, array: Array, product: Product, layout: Layout) -> float:
        split = self._split(array, product, layout)
        there, back = self.costs.move(array, split, layout)
        # A loop keeps no gathered array for its backward pass, which gathers it again.
        moves = product.repeats * (2 if product.repeats > 1 else 1)
        sums = product.repeats
        if self.placement.is_of_weights(array):
            if iterations := self._iterations.get(product.result):
                moves = sums = product.repeats // iterations
            # XLA adds the two gradients of a tied table before it sums them over the devices.
            is_tied = self._of_matmuls.get(self.signature(array)) == split
            if product.kind == "lookup" and is_tied and not self.costs.on_cpus:
                sums = 0
        return moves * there + sums * back
