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

from jdml.sharding.auto.costs import ReshardCosts
from jdml.sharding.auto.placement import BatchAxisLayout
from jdml.tracing.graph import DimId, GraphArray, GraphScope, MatmulOp, ScanOp

_BATCH_SHARDING_DISCOUNT = 0.9
"""A contraction leaves its samples only to send less than this share. The gather of a weight can
overlap with earlier work, and the exchange of an activation cannot."""

_MIN_ITERATIONS, _MAX_LOOP_BYTES = 8, 2**28
"""A loop of this many iterations may keep its weights gathered, up to this size. The size admits
recurrent cells, but not the large model in a loop over micro-batches, which FSDP has to divide."""


class ContractionPartitioning:
    """How the batch axes divide each contraction of a graph.

    Contractions are known by their result, because a ``Product`` cannot be hashed.
    """

    def __init__(self, costs: ReshardCosts) -> None:
        self.costs = costs
        self.placement = placement = costs.placement
        self.dim_groups = classes = placement.dim_groups
        graph = placement.graph
        self.contractions = [x for x in graph.matmuls if any(map(classes.has_batch_dim, x.arrays))]
        self._unsplittable = {classes.group_by_dim[dim] for dim in graph.unshardable_dims}
        self._layouts: dict[GraphArray, BatchAxisLayout] = {}
        self._regions: dict[DimId, BatchAxisLayout] = {}
        self._options = {x.result: self._list_layouts(x) for x in self.contractions}
        self._bytes_cache: dict[Hashable, float] = {}
        self._hoisted_iterations = dict(self._find_hoisted_contractions(graph.scope))
        # The layouts in which matmuls and convolutions have their weights; a tied table is one.
        self._matmul_weight_layouts: dict[frozenset[DimId], BatchAxisLayout] = {}

        lookups = [x for x in self.contractions if x.kind == "lookup"]
        others = [x for x in self.contractions if x.kind != "lookup"]
        self._choose_layouts(others)
        for product in others:
            for weight in filter(placement.is_weight_like, product.arrays):
                self._matmul_weight_layouts[self.get_weight_key(weight)] = self.get_array_layout(
                    weight, product
                )
        self._choose_layouts(lookups)

    def get_compute_layout(self, product: MatmulOp) -> BatchAxisLayout:
        """The working layout of a contraction; empty if it has no samples."""
        return self._layouts.get(product.result, {})

    def get_array_layout(self, array: GraphArray, product: MatmulOp) -> BatchAxisLayout:
        """The axes that split one of a contraction's arrays while it runs."""
        return self._restrict_layout(array, product, self.get_compute_layout(product))

    def get_region_layout(self, array: GraphArray) -> BatchAxisLayout | None:
        """The layout of an activation that stays in a region between contractions."""
        classes = self.dim_groups.get_groups(array)
        regions = (self._regions[c] for c in classes if c in self._regions)
        return next((layout for layout in regions if self._can_stay_in_layout(array, layout)), None)

    def find_stationary_weights(self) -> dict[GraphArray, BatchAxisLayout]:
        """The stored weights that a contraction uses without gathering them, and how it does."""
        staying: dict[GraphArray, BatchAxisLayout] = {}
        # A tied table counts with its matmul, because a look-up can do with any layout.
        for product in sorted(self.contractions, key=lambda x: x.kind == "lookup"):
            for array in filter(self.placement.is_weight_like, product.arrays):
                if layout := self.get_array_layout(array, product):
                    staying = (
                        dict.fromkeys(self.placement.find_matching_weights(array), layout) | staying
                    )
        return staying

    def has_hoisted_weights(self, product: MatmulOp) -> bool:
        """Whether a loop around the contraction brings its weight to the working layout."""
        return product.result in self._hoisted_iterations

    def get_weight_key(self, weight: GraphArray) -> frozenset[DimId]:
        """What a weight has in common with its transposes and its gradient."""
        return frozenset(self.dim_groups.get_groups(weight))

    def count_sent_bytes(self, product: MatmulOp) -> float:
        """Bytes that a device sends in a step for a contraction and those of its gradients."""
        moving = [array for array in product.arrays if self.get_region_layout(array) is None]
        return self._count_bytes(product, self.get_compute_layout(product), moving)

    def find_hoisted_weights(self, loop: ScanOp) -> list[GraphArray]:
        """The weights that all iterations share, and their gradients, if the loop can keep them."""
        placement = self.placement

        def is_sharded_weight(array: GraphArray) -> bool:
            return placement.is_weight_like(array) and bool(placement.get_default_layout(array))

        if loop.length < _MIN_ITERATIONS or any(map(is_sharded_weight, loop.stacked)):  # layers
            return []
        weights = list(filter(placement.is_weight_like, (*loop.operands, *loop.results)))
        if not any(map(is_sharded_weight, weights)):
            return []
        # FSDP has room for one gathered weight, such as the head of a loss in chunks.
        largest = self.get_weight_key(max(weights, key=lambda x: placement.shard_bytes(x, {})))
        added = sum(
            placement.shard_bytes(x, {}) for x in weights if self.get_weight_key(x) != largest
        )
        return weights if added <= _MAX_LOOP_BYTES else []

    def _find_hoisted_contractions(
        self, scope: GraphScope, iterations: int = 1
    ) -> Iterator[tuple[GraphArray, int]]:
        """Each contraction in loops that keep their weights, with the iterations of those loops."""
        if iterations > 1:
            yield from ((product.result, iterations) for product in scope.matmuls.values())
        for (number, _, _), inner in scope.inner.items():
            loop = scope.loops.get(number)
            if loop is not None and (iterations > 1 or self.find_hoisted_weights(loop)):
                yield from self._find_hoisted_contractions(inner, iterations * loop.length)
            else:
                yield from self._find_hoisted_contractions(inner, iterations)

    # The search

    def _choose_layouts(self, products: Sequence[MatmulOp]) -> None:
        """Takes the best layout for each contraction alone, and then the regions that save more."""
        sharing: dict[DimId, list[MatmulOp]] = collections.defaultdict(list)
        for product in products:
            self._layouts[product.result] = min(
                self._options[product.result],
                key=lambda layout: self._compute_cost(product, layout, product.arrays),
                default={},
            )
        for product in self.contractions:
            activations = filter(self.dim_groups.has_batch_dim, product.arrays)
            for c in {c for array in activations for c in self.dim_groups.get_groups(array)}:
                sharing[c].append(product)
        # A region has all contractions of its class. Small ones come first, as they cost least.
        chosen = {product.result for product in products}
        taken: set[GraphArray] = set()
        for c, group in sorted(sharing.items(), key=lambda pair: (len(pair[1]), pair[0])):
            results = {product.result for product in group}
            if (
                results <= chosen
                and not results & taken
                and (layout := self._choose_region_layout(c, group))
            ):
                self._regions[c] = layout
                self._layouts |= dict.fromkeys(results, layout)
                taken |= results

    def _choose_region_layout(self, c: DimId, group: Sequence[MatmulOp]) -> BatchAxisLayout | None:
        """The layout in which the activations of this class best stay, if any saves bytes."""

        def stays(array: GraphArray, layout: BatchAxisLayout) -> bool:
            return c in self.dim_groups.get_groups(array) and self._can_stay_in_layout(
                array, layout
            )

        def price(layout: BatchAxisLayout) -> float:
            return sum(
                self._compute_cost(
                    x, layout, [array for array in x.arrays if not stays(array, layout)]
                )
                for x in group
            )

        def is_possible(layout: BatchAxisLayout) -> bool:
            # The batch lies split by its samples, and a sort or a slice may need the class whole.
            fixed = [*self.placement.graph.scope.arguments]
            fixed += (
                x.array
                for x in self.dim_groups.collectives
                if not x.is_sum
                and self.dim_groups.group_by_dim[x.dim] in self._get_non_batch_groups(layout)
            )
            return not any(stays(array, layout) for array in fixed)

        first, *others = (self._options[product.result] for product in group)
        options = [
            x
            for x in first
            if self._get_non_batch_groups(x) and all(x in other for other in others)
        ]
        if not options:
            return None
        alone = sum(self._compute_cost(x, self.get_compute_layout(x), x.arrays) for x in group)
        cheaper = (layout for layout in options if price(layout) < alone and is_possible(layout))
        return min(cheaper, key=price, default=None)

    def _list_layouts(self, product: MatmulOp) -> list[BatchAxisLayout]:
        """The possible working layouts of a contraction, those that split samples first."""
        placement = self.placement
        counts = collections.Counter(
            c for x in product.arrays for c in set(self.dim_groups.get_groups(x))
        )
        samples = [c for c in counts if c in self.dim_groups.batch]
        # A class divides a matmul if two of its arrays have it, and a look-up also by its rows.
        others = [
            c
            for c in counts
            if c not in samples
            and c not in self._unsplittable
            and (counts[c] > 1 or product.kind == "lookup")
            and all(self.dim_groups.get_groups(array).count(c) < 2 for array in product.arrays)
        ]
        options = [dict.fromkeys(placement.batch_axes, c) for c in samples]
        by_weights = [dict.fromkeys(placement.fsdp_axes, c) for c in others]
        options += [options[0] | layout for layout in by_weights if layout]
        if product.kind == "lookup":
            # It has no arithmetic, so axes may repeat it instead of summing the table's gradient.
            options += by_weights
        if product.kind == "lookup" or product.unshardable_dims:
            options += [dict.fromkeys(placement.batch_axes, c) for c in others]
        whole = {self.dim_groups.group_by_dim[dim] for dim in product.unshardable_dims}
        return [
            layout
            for layout in options
            if whole.isdisjoint(layout.values())
            and all(layout.get(axis) in samples for axis in self.costs.worker_axes)
            and all(placement.is_divisible(layout, array) for array in product.arrays)
        ]

    def _restrict_layout(
        self, array: GraphArray, product: MatmulOp, layout: BatchAxisLayout
    ) -> BatchAxisLayout:
        split = self.placement.restrict_layout(layout, array)
        if product.kind == "lookup" and array is product.operands.get(0, product.result):
            # An index may name any row of the table, also if both have one class, as in x[order].
            of_indices = self.dim_groups.get_groups(product.operands[1])
            return {axis: c for axis, c in split.items() if c not in of_indices}
        return split

    def _get_non_batch_groups(self, layout: BatchAxisLayout) -> set[DimId]:
        """The classes of a layout that are no samples."""
        return set(layout.values()) - self.dim_groups.batch

    def _can_stay_in_layout(self, array: GraphArray, layout: BatchAxisLayout) -> bool:
        """Whether the array is an activation that has what this layout splits."""
        return self.dim_groups.has_batch_dim(array) and self._get_non_batch_groups(layout) <= {
            *self.dim_groups.get_groups(array)
        }

    def _compute_cost(
        self, product: MatmulOp, layout: BatchAxisLayout, moving: Iterable[GraphArray]
    ) -> float:
        is_usual = layout and not self._get_non_batch_groups(layout)
        return self._count_bytes(product, layout, moving) * (
            _BATCH_SHARDING_DISCOUNT if is_usual else 1
        )

    def _count_bytes(
        self, product: MatmulOp, layout: BatchAxisLayout, moving: Iterable[GraphArray]
    ) -> float:
        total, axes = 0.0, tuple(layout.items())
        for array in moving:
            # Each region prices its contractions again.
            if (key := (array, product.result, axes)) not in self._bytes_cache:
                self._bytes_cache[key] = self._count_array_bytes(array, product, layout)
            total += self._bytes_cache[key]
        return total

    def _count_array_bytes(
        self, array: GraphArray, product: MatmulOp, layout: BatchAxisLayout
    ) -> float:
        split = self._restrict_layout(array, product, layout)
        there, back = self.costs.compute_bytes(array, split, layout)
        # A loop keeps no gathered array for its backward pass, which gathers it again.
        moves = product.repeats * (2 if product.repeats > 1 else 1)
        sums = product.repeats
        if self.placement.is_weight_like(array):
            if iterations := self._hoisted_iterations.get(product.result):
                moves = sums = product.repeats // iterations
            # XLA adds the two gradients of a tied table before it sums them over the devices.
            is_tied = self._matmul_weight_layouts.get(self.get_weight_key(array)) == split
            if product.kind == "lookup" and is_tied and not self.costs.on_cpus:
                sums = 0
        return moves * there + sums * back
