"""Chooses the classes of dims that the axis ``model`` splits, and a dim for ``fsdp``.

Splitting a class divides the products and the weights that have it. In each such product, the one
array without the class is summed over the devices: the result in the forward pass, or an operand's
gradient in the backward pass. Megatron's pairs (Shoeybi et al., 2019) are the classes for which
these arrays are smallest, so a greedy choice by benefit for each byte finds them.
"""

import collections
import dataclasses
import heapq
import math
import statistics
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from jax.sharding import PartitionSpec as P

from jdml.sharding.auto.costs import ReshardCosts
from jdml.sharding.auto.partitioning import ContractionPartitioning
from jdml.sharding.auto.placement import ArrayPlacement
from jdml.sharding.rules import axes_to_entry
from jdml.tracing.graph import (
    DataflowGraph,
    DimGroups,
    DimId,
    GraphArray,
    ImpliedCollective,
    MatmulOp,
)

MIN_SIZE = 2**16
"""FSDP leaves weights with fewer elements whole, as ``infer_fsdp`` does."""

_MAX_RELATIVE_COST = 2.5
"""A class stays whole if its share of the bytes is more than this many times its share of the work
and the weights. This excludes the width of the residual stream once the layers are split."""

_MAX_EXPANSION = 8
"""A product whose result is this many times its input is never split by its terms, which would sum
that result. This is the head of a vocabulary that the axis does not divide."""


class WeightShard(NamedTuple):
    """A device's part of a weight under ``model``; ``sizes`` has 1 for dims that stay whole."""

    num_bytes: float
    sizes: tuple[int, ...]

    def fsdp_dims(self, fsdp: int) -> list[int]:
        """The dims that an axis ``fsdp`` of this size can split."""
        return [i for i, size in enumerate(self.sizes) if fsdp > 1 and size % fsdp == 0]


@dataclasses.dataclass(frozen=True)
class WeightSharding:
    """How a graph is divided on one mesh.

    Attributes:
      specs: The spec of each of the graph's weights.
      flops: Operations of all products in the traced function, on all devices together.
      divided_flops: Those of them that ``model`` divides.
      exchanges: What is summed or gathered over ``model``, in the forward and the backward pass.
      classes: The classes for this mesh.
      split: The classes that ``model`` splits, the best first.
      weight_parts: What ``model`` leaves of each weight.
    """

    specs: list[P]
    flops: int
    sharded_flops: int
    exchanges: list[ImpliedCollective]
    dim_groups: DimGroups
    sharded_groups: dict[DimId, int]
    weight_shards: list[WeightShard]
    _roles: dict[GraphArray, tuple[str | None, ...]] = dataclasses.field(default_factory=dict)

    def get_dim_roles(self, array: GraphArray) -> tuple[str | None, ...]:
        """``"batch"``, ``"model"`` or None for each dim of an activation."""
        if array not in self._roles:
            self._roles[array] = tuple(self._find_roles(array))
        return self._roles[array]

    def _find_roles(self, array: GraphArray) -> list[str | None]:
        classes = self.dim_groups.get_groups(array)
        roles: list[str | None] = [None] * len(classes)
        if (position := _find_model_dim(classes, self.sharded_groups)) is not None:
            roles[position] = "model"
        if self.dim_groups.has_batch_dim(array):
            roles[[c in self.dim_groups.batch for c in classes].index(True)] = "batch"
        return roles


def choose_weight_sharding(
    graph: DataflowGraph, sizes: Mapping[str, int], min_size: int = MIN_SIZE
) -> WeightSharding:
    """Divides a graph for these sizes of ``"data"``, ``"fsdp"`` and ``"model"``; 1 if absent."""
    search, fsdp = _TensorParallelSearch(graph, sizes.get("model", 1)), sizes.get("fsdp", 1)
    specs = [search.make_spec(weight, fsdp, min_size) for weight in graph.weights]
    if fsdp > 1:
        wanted = _find_preferred_fsdp_dims(
            ArrayPlacement(graph, specs, sizes, ["fsdp"], sizes.get("data", 1))
        )
        specs = [search.make_spec(x, fsdp, min_size, wanted.get(x)) for x in graph.weights]
    divided = search.count_sharded_flops()
    parts = [search.get_weight_shard(weight, min_size) for weight in graph.weights]
    return WeightSharding(
        specs,
        search.flops,
        divided,
        search.exchanges,
        search.dim_groups,
        search.sharded_groups,
        parts,
    )


def find_model_exchanges(graph: DataflowGraph, axis_size: int) -> list[ImpliedCollective]:
    """The ``exchanges`` of the choice for an axis ``model`` of this size."""
    return _TensorParallelSearch(graph, axis_size).exchanges


def _find_preferred_fsdp_dims(placement: ArrayPlacement) -> dict[GraphArray, int]:
    """For each weight that is not gathered, the dim along which ``fsdp`` should store it."""
    staying = ContractionPartitioning(
        ReshardCosts(placement, can_place_weights=True)
    ).find_stationary_weights()
    return {
        weight: position
        for weight, layout in staying.items()
        for position, c in enumerate(placement.dim_groups.get_groups(weight))
        if c == layout["fsdp"]
    }


def count_exchange_bytes(exchanges: Iterable[ImpliedCollective]) -> int:
    """Bytes of the exchanges on many devices: an all-reduce sends twice what a gather sends."""
    return sum(x.array.num_bytes * x.repeats * (2 if x.is_sum else 1) for x in exchanges)


def _find_model_dim(classes: Sequence[DimId], split: Mapping[DimId, int]) -> int | None:
    """The dim whose class was chosen first; of two in one class, the last, a kernel's output."""
    ranked = [(split[c], -position) for position, c in enumerate(classes) if c in split]
    return -min(ranked)[1] if ranked else None


class _TensorParallelSearch:
    """The greedy choice; ``split`` maps each chosen class to its rank."""

    def __init__(self, graph: DataflowGraph, parts: int) -> None:
        self.graph = graph
        self.axis_size = parts
        self.dim_groups = classes = graph.get_dim_groups(parts)
        self.sharded_groups: dict[DimId, int] = {}
        self.exchanges: list[ImpliedCollective] = []
        self.flops = sum(product.flops for product in graph.matmuls)
        self.num_weights = sum(weight.size for weight in graph.weights)
        self.unsplittable = {classes.group_by_dim[dim] for dim in graph.unshardable_dims}
        self.contractions: dict[DimId, list[MatmulOp]] = collections.defaultdict(list)
        self.weights: dict[DimId, list[GraphArray]] = collections.defaultdict(list)
        self.other_exchanges: dict[DimId, list[ImpliedCollective]] = collections.defaultdict(list)
        for product in graph.matmuls:
            for c in {c for array in product.arrays for c in classes.get_groups(array)}:
                self.contractions[c].append(product)
        for weight in graph.weights:
            for c in set(classes.get_groups(weight)):
                self.weights[c].append(weight)
        for exchange in classes.collectives:
            self.other_exchanges[classes.group_by_dim[exchange.dim]].append(exchange)
        for exchange in self._find_slice_exchanges():
            self.other_exchanges[classes.group_by_dim[exchange.dim]].append(exchange)
        if parts > 1:
            self._run()

    def _run(self) -> None:
        """Splits all that can be split, and then again without the classes that cost too much."""
        neighbors = self._find_conflicts()
        candidates = [c for c in self._find_candidates() if c not in neighbors[c]]
        prices = self._choose_cheapest(candidates, neighbors, max_cost=math.inf)
        mean_price = (
            count_exchange_bytes(self.exchanges)
            * max(self.flops, 1)
            / max(self.count_sharded_flops(), 1)
        )
        # A large vocabulary is so cheap to split that the mean alone would exclude the layers. So a
        # class also stays split if its price is near the median, as heads are beside hidden units.
        max_price = max(
            _MAX_RELATIVE_COST * mean_price, 1.25 * statistics.median_low(prices or [0])
        )
        self._choose_cheapest(candidates, neighbors, max_price)

    def count_sharded_flops(self) -> int:
        """Operations of the products that the chosen classes divide."""
        return sum(product.flops for product in self.graph.matmuls if self.is_sharded(product))

    def _choose_cheapest(
        self, candidates: list[DimId], neighbors: dict[DimId, set[DimId]], max_cost: float
    ) -> list[float]:
        """Chooses classes up to this price, the cheapest first; returns their prices."""
        self.sharded_groups, self.exchanges, prices = {}, [], []
        queue = sorted((self._compute_cost(c), c) for c in candidates)
        while queue:
            known_price, c = heapq.heappop(queue)
            price = self._compute_cost(c)
            if price > known_price:  # another class has divided some of its products since
                heapq.heappush(queue, (price, c))
            elif (
                price <= max_cost
                and price < math.inf
                and neighbors[c].isdisjoint(self.sharded_groups)
            ):
                self.exchanges += self._find_exchanges(c)
                self.sharded_groups[c] = len(self.sharded_groups)
                prices.append(price)
        return prices

    def make_spec(
        self, weight: GraphArray, fsdp: int, min_size: int, wanted: int | None = None
    ) -> P:
        """``model`` on the weight's best class, and ``fsdp`` on the wanted dim or the largest."""
        classes = self.dim_groups.get_groups(weight)
        axes: list[tuple[str, ...]] = [()] * len(classes)
        if (position := _find_model_dim(classes, self.sharded_groups)) is not None:
            axes[position] = ("model",)
        if divisible := self.get_weight_shard(weight, min_size).fsdp_dims(fsdp):
            best = max(
                divisible,
                key=lambda i: (
                    i == wanted,
                    not axes[i],
                    classes[i] in self.contractions,
                    weight.shape[i],
                ),
            )
            axes[best] += ("fsdp",)
        return P(*map(axes_to_entry, axes)) if any(axes) else P()

    def get_weight_shard(self, weight: GraphArray, min_size: int) -> WeightShard:
        """What the chosen classes leave of a weight for ``fsdp``."""
        classes = self.dim_groups.get_groups(weight)
        position = _find_model_dim(classes, self.sharded_groups)
        shape = [n // self.axis_size if i == position else n for i, n in enumerate(weight.shape)]
        # A loop would gather all layers in each iteration if the dim that it runs over were split.
        sizes = tuple(
            1 if c in self.unsplittable or weight.size < min_size else size
            for c, size in zip(classes, shape, strict=True)
        )
        return WeightShard(weight.num_bytes / (1 if position is None else self.axis_size), sizes)

    def is_sharded(self, product: MatmulOp) -> bool:
        """Whether one of the chosen classes divides the product."""
        return any(
            c in self.sharded_groups
            for array in product.arrays
            for c in self.dim_groups.get_groups(array)
        )

    def _find_slice_exchanges(self) -> Iterator[ImpliedCollective]:
        """XLA carries the split of a slice back to the whole, even if no weight has a use for it.

        The low modes of a spectrum are such a slice: the whole spectrum is gathered for its FFT.
        """
        for scope in self.graph.scope.walk():
            for cut in scope.slices.values():
                *parts, whole = sorted((*cut.operands, *cut.results), key=lambda array: array.size)
                for part in parts:
                    for dim, c in zip(part.dims, self.dim_groups.get_groups(whole), strict=False):
                        if c != self.dim_groups.group_by_dim[dim] and c not in self.weights:
                            yield ImpliedCollective(dim, whole, scope.repeats, is_sum=False)

    def _find_candidates(self) -> list[DimId]:
        """The classes of weights that take part in a product and can be split."""
        graph, classes = self.graph, self.dim_groups
        indivisible = [dim for dim, size in enumerate(graph.sizes) if size % self.axis_size]
        excluded = (
            {classes.group_by_dim[dim] for dim in indivisible} | self.unsplittable | classes.batch
        )
        for product in graph.matmuls:
            weights = [array for array in product.arrays if not classes.has_batch_dim(array)]
            if len(weights) == 1:  # dims that its weight lacks, such as positions, number samples
                excluded |= set(classes.get_groups(product.result)) - set(
                    classes.get_groups(weights[0])
                )
                smallest = min(x.size for x in product.arrays if x not in weights)
                if product.flops and product.result.size >= _MAX_EXPANSION * smallest:
                    excluded |= set(classes.get_groups(weights[0])) - set(
                        classes.get_groups(product.result)
                    )
        return [c for c in self.weights if c in self.contractions and c not in excluded]

    def _find_conflicts(self) -> dict[DimId, set[DimId]]:
        """The classes that share an activation with each class; one axis cannot split both."""
        neighbors: dict[DimId, set[DimId]] = collections.defaultdict(set)
        for classes in {tuple(self.dim_groups.get_groups(array)) for array in self.graph.arrays}:
            if not self.dim_groups.batch.isdisjoint(classes):
                for position, c in enumerate(classes):
                    neighbors[c].update(classes[:position], classes[position + 1 :])
        return neighbors

    def _compute_cost(self, c: DimId) -> float:
        """Bytes for each share of the work, and of the weights, that only this class divides."""
        undivided = [product for product in self.contractions[c] if not self.is_sharded(product)]
        benefit = sum(product.flops for product in undivided) / max(self.flops, 1)
        # Memory alone is no reason to split a class that other products need whole; FSDP saves it.
        if len(undivided) == len(self.contractions[c]):
            benefit += sum(weight.size for weight in self.weights[c]) / self.num_weights
        return count_exchange_bytes(self._find_exchanges(c)) / benefit if benefit else math.inf

    def _find_exchanges(self, c: DimId) -> list[ImpliedCollective]:
        """What splitting this class would add to the exchanges."""
        by_array: dict[
            GraphArray, ImpliedCollective
        ] = {}  # queries, keys and values share their input's sum
        for product in self.contractions[c]:
            having = [array for array in product.arrays if c in self.dim_groups.get_groups(array)]
            lacking = [array for array in product.arrays if array not in having]
            activations = [array for array in having if self.dim_groups.has_batch_dim(array)]
            if self.is_sharded(product):  # by another class, which needs this one whole
                sent, is_sum = activations, False
            elif any(
                self.dim_groups.get_groups(array).count(c) > 1 for array in having
            ):  # a recurrent kernel
                sent, is_sum = activations[:1], True
            elif product.kind == "lookup" or self.graph.has_gradients:
                # Indices have no gradient, and those of a differentiated graph are results too.
                sent, is_sum = [array for array in lacking if array is product.result], True
            else:
                sent, is_sum = lacking, True
            by_array |= {
                array: ImpliedCollective(c, array, product.repeats, is_sum) for array in sent
            }
        return [*by_array.values(), *self.other_exchanges[c]]
