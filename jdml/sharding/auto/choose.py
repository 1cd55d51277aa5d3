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

from jdml.sharding.auto.costs import Costs
from jdml.sharding.auto.division import Division
from jdml.sharding.auto.placement import Placement
from jdml.sharding.rules import entry_of
from jdml.tracing.graph import Array, Classes, Dim, Exchange, Graph, Product

MIN_SIZE = 2**16
"""FSDP leaves weights with fewer elements whole, as ``infer_fsdp`` does."""

_MAX_PRICE = 2.5
"""A class stays whole if its share of the bytes is more than this many times its share of the work
and the weights. This excludes the width of the residual stream once the layers are split."""

_MAX_EXPANSION = 8
"""A product whose result is this many times its input is never split by its terms, which would sum
that result. This is the head of a vocabulary that the axis does not divide."""


class WeightPart(NamedTuple):
    """A device's part of a weight under ``model``; ``sizes`` has 1 for dims that stay whole."""

    num_bytes: float
    sizes: tuple[int, ...]

    def fsdp_dims(self, fsdp: int) -> list[int]:
        """The dims that an axis ``fsdp`` of this size can split."""
        return [i for i, size in enumerate(self.sizes) if fsdp > 1 and size % fsdp == 0]


@dataclasses.dataclass(frozen=True)
class Choice:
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
    divided_flops: int
    exchanges: list[Exchange]
    classes: Classes
    split: dict[Dim, int]
    weight_parts: list[WeightPart]
    _roles: dict[Array, tuple[str | None, ...]] = dataclasses.field(default_factory=dict)

    def roles(self, array: Array) -> tuple[str | None, ...]:
        """``"batch"``, ``"model"`` or None for each dim of an activation."""
        if array not in self._roles:
            self._roles[array] = tuple(self._find_roles(array))
        return self._roles[array]

    def _find_roles(self, array: Array) -> list[str | None]:
        classes = self.classes.of(array)
        roles: list[str | None] = [None] * len(classes)
        if (position := _model_position(classes, self.split)) is not None:
            roles[position] = "model"
        if self.classes.has_batch(array):
            roles[[c in self.classes.batch for c in classes].index(True)] = "batch"
        return roles


def choose(graph: Graph, sizes: Mapping[str, int], min_size: int = MIN_SIZE) -> Choice:
    """Divides a graph for these sizes of ``"data"``, ``"fsdp"`` and ``"model"``; 1 if absent."""
    search, fsdp = _Search(graph, sizes.get("model", 1)), sizes.get("fsdp", 1)
    specs = [search.spec(weight, fsdp, min_size) for weight in graph.weights]
    if fsdp > 1:
        wanted = _wanted_dims(Placement(graph, specs, sizes, ["fsdp"], sizes.get("data", 1)))
        specs = [search.spec(x, fsdp, min_size, wanted.get(x)) for x in graph.weights]
    divided = search.divided_flops()
    parts = [search.part(weight, min_size) for weight in graph.weights]
    return Choice(
        specs, search.flops, divided, search.exchanges, search.classes, search.split, parts
    )


def model_exchanges(graph: Graph, parts: int) -> list[Exchange]:
    """The ``exchanges`` of the choice for an axis ``model`` of this size."""
    return _Search(graph, parts).exchanges


def _wanted_dims(placement: Placement) -> dict[Array, int]:
    """For each weight that is not gathered, the dim along which ``fsdp`` should store it."""
    staying = Division(Costs(placement, places_weights=True)).staying_weights()
    return {
        weight: position
        for weight, layout in staying.items()
        for position, c in enumerate(placement.classes.of(weight))
        if c == layout["fsdp"]
    }


def sent_bytes(exchanges: Iterable[Exchange]) -> int:
    """Bytes of the exchanges on many devices: an all-reduce sends twice what a gather sends."""
    return sum(x.array.num_bytes * x.repeats * (2 if x.is_sum else 1) for x in exchanges)


def _model_position(classes: Sequence[Dim], split: Mapping[Dim, int]) -> int | None:
    """The dim whose class was chosen first; of two in one class, the last, a kernel's output."""
    ranked = [(split[c], -position) for position, c in enumerate(classes) if c in split]
    return -min(ranked)[1] if ranked else None


class _Search:
    """The greedy choice; ``split`` maps each chosen class to its rank."""

    def __init__(self, graph: Graph, parts: int) -> None:
        self.graph = graph
        self.parts = parts
        self.classes = classes = graph.classes(parts)
        self.split: dict[Dim, int] = {}
        self.exchanges: list[Exchange] = []
        self.flops = sum(product.flops for product in graph.products)
        self.num_weights = sum(weight.size for weight in graph.weights)
        self.unsplittable = {classes.of_dim[dim] for dim in graph.unsplittable}
        self.products: dict[Dim, list[Product]] = collections.defaultdict(list)
        self.weights: dict[Dim, list[Array]] = collections.defaultdict(list)
        self.other_exchanges: dict[Dim, list[Exchange]] = collections.defaultdict(list)
        for product in graph.products:
            for c in {c for array in product.arrays for c in classes.of(array)}:
                self.products[c].append(product)
        for weight in graph.weights:
            for c in set(classes.of(weight)):
                self.weights[c].append(weight)
        for exchange in classes.exchanges:
            self.other_exchanges[classes.of_dim[exchange.dim]].append(exchange)
        for exchange in self._through_cuts():
            self.other_exchanges[classes.of_dim[exchange.dim]].append(exchange)
        if parts > 1:
            self._run()

    def _run(self) -> None:
        """Splits all that can be split, and then again without the classes that cost too much."""
        neighbors = self._neighbors()
        candidates = [c for c in self._candidates() if c not in neighbors[c]]
        prices = self._take_best(candidates, neighbors, max_price=math.inf)
        mean_price = sent_bytes(self.exchanges) * max(self.flops, 1) / max(self.divided_flops(), 1)
        # A large vocabulary is so cheap to split that the mean alone would exclude the layers. So a
        # class also stays split if its price is near the median, as heads are beside hidden units.
        max_price = max(_MAX_PRICE * mean_price, 1.25 * statistics.median_low(prices or [0]))
        self._take_best(candidates, neighbors, max_price)

    def divided_flops(self) -> int:
        """Operations of the products that the chosen classes divide."""
        return sum(product.flops for product in self.graph.products if self.is_divided(product))

    def _take_best(
        self, candidates: list[Dim], neighbors: dict[Dim, set[Dim]], max_price: float
    ) -> list[float]:
        """Chooses classes up to this price, the cheapest first; returns their prices."""
        self.split, self.exchanges, prices = {}, [], []
        queue = sorted((self._price(c), c) for c in candidates)
        while queue:
            known_price, c = heapq.heappop(queue)
            price = self._price(c)
            if price > known_price:  # another class has divided some of its products since
                heapq.heappush(queue, (price, c))
            elif price <= max_price and price < math.inf and neighbors[c].isdisjoint(self.split):
                self.exchanges += self._exchanges(c)
                self.split[c] = len(self.split)
                prices.append(price)
        return prices

    def spec(self, weight: Array, fsdp: int, min_size: int, wanted: int | None = None) -> P:
        """``model`` on the weight's best class, and ``fsdp`` on the wanted dim or the largest."""
        classes = self.classes.of(weight)
        axes: list[tuple[str, ...]] = [()] * len(classes)
        if (position := _model_position(classes, self.split)) is not None:
            axes[position] = ("model",)
        if divisible := self.part(weight, min_size).fsdp_dims(fsdp):
            best = max(
                divisible,
                key=lambda i: (
                    i == wanted,
                    not axes[i],
                    classes[i] in self.products,
                    weight.shape[i],
                ),
            )
            axes[best] += ("fsdp",)
        return P(*map(entry_of, axes)) if any(axes) else P()

    def part(self, weight: Array, min_size: int) -> WeightPart:
        """What the chosen classes leave of a weight for ``fsdp``."""
        classes = self.classes.of(weight)
        position = _model_position(classes, self.split)
        shape = [n // self.parts if i == position else n for i, n in enumerate(weight.shape)]
        # A loop would gather all layers in each iteration if the dim that it runs over were split.
        sizes = tuple(
            1 if c in self.unsplittable or weight.size < min_size else size
            for c, size in zip(classes, shape, strict=True)
        )
        return WeightPart(weight.num_bytes / (1 if position is None else self.parts), sizes)

    def is_divided(self, product: Product) -> bool:
        """Whether one of the chosen classes divides the product."""
        return any(c in self.split for array in product.arrays for c in self.classes.of(array))

    def _through_cuts(self) -> Iterator[Exchange]:
        """XLA carries the split of a slice back to the whole, even if no weight has a use for it.

        The low modes of a spectrum are such a slice: the whole spectrum is gathered for its FFT.
        """
        for scope in self.graph.scope.nested():
            for cut in scope.cuts.values():
                *parts, whole = sorted((*cut.operands, *cut.results), key=lambda array: array.size)
                for part in parts:
                    for dim, c in zip(part.dims, self.classes.of(whole), strict=False):
                        if c != self.classes.of_dim[dim] and c not in self.weights:
                            yield Exchange(dim, whole, scope.repeats, is_sum=False)

    def _candidates(self) -> list[Dim]:
        """The classes of weights that take part in a product and can be split."""
        graph, classes = self.graph, self.classes
        indivisible = [dim for dim, size in enumerate(graph.sizes) if size % self.parts]
        excluded = {classes.of_dim[dim] for dim in indivisible} | self.unsplittable | classes.batch
        for product in graph.products:
            weights = [array for array in product.arrays if not classes.has_batch(array)]
            if len(weights) == 1:  # dims that its weight lacks, such as positions, number samples
                excluded |= set(classes.of(product.result)) - set(classes.of(weights[0]))
                smallest = min(x.size for x in product.arrays if x not in weights)
                if product.flops and product.result.size >= _MAX_EXPANSION * smallest:
                    excluded |= set(classes.of(weights[0])) - set(classes.of(product.result))
        return [c for c in self.weights if c in self.products and c not in excluded]

    def _neighbors(self) -> dict[Dim, set[Dim]]:
        """The classes that share an activation with each class; one axis cannot split both."""
        neighbors: dict[Dim, set[Dim]] = collections.defaultdict(set)
        for classes in {tuple(self.classes.of(array)) for array in self.graph.arrays}:
            if not self.classes.batch.isdisjoint(classes):
                for position, c in enumerate(classes):
                    neighbors[c].update(classes[:position], classes[position + 1 :])
        return neighbors

    def _price(self, c: Dim) -> float:
        """Bytes for each share of the work, and of the weights, that only this class divides."""
        undivided = [product for product in self.products[c] if not self.is_divided(product)]
        benefit = sum(product.flops for product in undivided) / max(self.flops, 1)
        # Memory alone is no reason to split a class that other products need whole; FSDP saves it.
        if len(undivided) == len(self.products[c]):
            benefit += sum(weight.size for weight in self.weights[c]) / self.num_weights
        return sent_bytes(self._exchanges(c)) / benefit if benefit else math.inf

    def _exchanges(self, c: Dim) -> list[Exchange]:
        """What splitting this class would add to the exchanges."""
        by_array: dict[Array, Exchange] = {}  # queries, keys and values share their input's sum
        for product in self.products[c]:
            having = [array for array in product.arrays if c in self.classes.of(array)]
            lacking = [array for array in product.arrays if array not in having]
            activations = [array for array in having if self.classes.has_batch(array)]
            if self.is_divided(product):  # by another class, which needs this one whole
                sent, is_sum = activations, False
            elif any(self.classes.of(array).count(c) > 1 for array in having):  # a recurrent kernel
                sent, is_sum = activations[:1], True
            elif product.kind == "lookup" or self.graph.has_gradients:
                # Indices have no gradient, and those of a differentiated graph are results too.
                sent, is_sum = [array for array in lacking if array is product.result], True
            else:
                sent, is_sum = lacking, True
            by_array |= {array: Exchange(c, array, product.repeats, is_sum) for array in sent}
        return [*by_array.values(), *self.other_exchanges[c]]
