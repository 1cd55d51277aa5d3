"""What one chip keeps of a traced loss for the backward pass, with some blocks recomputed."""

import collections
import dataclasses
import functools
import math
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from jdml.plan.layout import Layout
from jdml.rewrite.remat import Group, choose_blocks, recomputable
from jdml.sharding.auto.choose import Choice
from jdml.sharding.auto.positions import Positions
from jdml.tracing.blocks import weights_and_data
from jdml.tracing.graph import Array, Graph
from jdml.tracing.residuals import Residual, largest_recomputed, num_bytes, residuals_by_equation
from jdml.tracing.walk import AnyJaxpr, bodies, dtype_of, equations, open_jaxpr, shape_of

_MOST_FRACTIONS = 64


class Blocks:
    """The residuals of a graph's loss, and the blocks that ``remat_blocks`` would recompute.

    Attributes:
      groups: The blocks, in the order in which they are chosen.
      count: Their number; each iteration of a scan counts.
      kept: What the backward pass needs if none of them is recomputed.
      kept_by: The part of that which each group keeps.
      recomputed: What the largest of the model's own checkpoints recomputes.
    """

    def __init__(self, graph: Graph) -> None:
        weights = set(graph.weights)
        is_weight = [x in weights for x in graph.scope.arguments]
        self.groups = recomputable(graph.jaxpr, is_weight)
        self.count = sum(group.iterations for group in self.groups)
        _, data = weights_and_data(graph.jaxpr, is_weight)
        by_equation = residuals_by_equation(graph.jaxpr, data)
        self.kept = [x for listed in by_equation for x in listed if not x.is_recomputed]
        self.kept_by = _by_group(graph.jaxpr, self.groups, self.kept)
        self.recomputed = largest_recomputed(by_equation)
        flops = {product.result: product.flops for product in graph.products}
        self._flops = {}
        for group in self.groups:
            listed = [equation for block in group.blocks for equation in block.equations]
            inner = equations(open_jaxpr(graph.jaxpr).replace(eqns=listed))
            results = (graph.array_of.get(x) for equation in inner for x in equation.outvars)
            self._flops[group] = sum(flops.get(x, 0) for x in results if x)

    @property
    def fractions(self) -> list[float]:
        """The values of ``fraction`` that a search tries, from 0 to 1; only 0 without blocks."""
        steps = min(self.count, _MOST_FRACTIONS)
        return [0.0, *(math.ceil(self.count * (i + 1) / steps) / self.count for i in range(steps))]

    def flops(self, fraction: float) -> float:
        """The operations of the recomputed blocks, on all chips together."""
        chosen = choose_blocks(self.groups, fraction)
        return sum(self._flops[group] * n / group.iterations for group, n in chosen.items())


def _by_group(
    jaxpr: AnyJaxpr, groups: Sequence[Group], residuals: Iterable[Residual]
) -> dict[Group, list[Residual]]:
    """Gives each residual to at most one group, so that groups never save more than is stored."""
    owners = {}  # by all equations around one, because several calls may share a body
    for group in groups:
        for block in group.blocks:
            inner, around = jaxpr, list[Any]()
            for step in block.path:
                around.insert(0, inner.eqns[step.number])
                inner = bodies(around[0])[step.body].jaxpr
            owners.update({(x, *around): group for x in block.equations})
    found: dict[Group, list[Residual]] = {group: [] for group in groups}
    for x in residuals:
        places = (x.calls[depth:] for depth in range(len(x.calls)))
        if owner := next(filter(None, map(owners.get, places)), None):
            found[owner].append(x)
    return found


class Kept(NamedTuple):
    """Bytes on a chip: from the forward pass, and while the largest block is recomputed."""

    stored: float
    recomputed: float


@dataclasses.dataclass(frozen=True, eq=False)
class Activations:
    """The residuals of a graph on one mesh."""

    graph: Graph
    blocks: Blocks
    choice: Choice
    layout: Layout
    accumulate: int
    positions: Positions | None

    def kept(self, fraction: float) -> Kept:
        """The bytes if ``remat_blocks`` recomputes this fraction of the blocks."""
        stored = self._stored_without_remat
        recomputed = self._bytes(self.blocks.recomputed)
        inputs: dict[Any, float] = {}  # blocks share some, such as an encoder's output
        for group, iterations in choose_blocks(self.blocks.groups, fraction).items():
            share = iterations / group.iterations
            saved, largest = self._of_groups[group]
            stored -= share * saved
            recomputed = max(recomputed, largest)
            for block in group.blocks:
                inputs |= {x.variable: share * block.runs * self._bytes([x]) for x in block.inputs}
            if share < 1:
                stored += self._sliced_bytes(group)
        return Kept(stored + sum(inputs.values()), recomputed)

    def largest(self, fraction: float, number: int = 3) -> list[tuple[str, float]]:
        """The largest activations, each with its shape and line, and the bytes of all copies."""
        chosen = [x for group in choose_blocks(self.blocks.groups, fraction) for x in group.blocks]
        dropped = {x.variable for block in chosen for x in block.residuals}
        kept = [x for x in self.blocks.kept if x.variable not in dropped]
        inputs = (x._replace(copies=block.runs) for block in chosen for x in block.inputs)
        kept += {x.variable: x for x in inputs}.values()
        kept += max([self.blocks.recomputed, *(x.residuals for x in chosen)], key=self._bytes)
        by_name: dict[str, list[Residual]] = collections.defaultdict(list)
        for x in kept:
            if x.has_data:
                line = Path(x.line).name or "an unknown line"
                by_name[f"{dtype_of(x.variable)}{list(shape_of(x.variable))} at {line}"].append(x)
        named = [
            (f"{count} × {name}" if (count := sum(x.copies for x in xs)) > 1 else name, size)
            for name, xs in by_name.items()
            if (size := self._bytes(xs))
        ]
        return sorted(named, key=lambda pair: -pair[1])[:number]

    def shard_bytes(self, array: Array) -> float:
        """Bytes of a chip's part of an activation in a micro-batch, or of a gathered weight."""
        parts = {"batch": self.layout.samples * self.accumulate, "model": self.layout.model}
        size = array.num_bytes / math.prod(parts[role] for role in self.choice.roles(array) if role)
        # A model whose own rules split the positions is taken to split every activation.
        has_positions = self.positions.marked if self.positions else self.graph.has_samples
        return size / self.layout.seq if has_positions(array) else size

    @functools.cached_property
    def _stored_without_remat(self) -> float:
        return self._bytes(self.blocks.kept)

    @functools.cached_property
    def _of_groups(self) -> dict[Group, tuple[float, float]]:
        """What each group keeps unless it is recomputed, and what its largest block keeps."""
        found = {}
        for group in self.blocks.groups:
            # A loop gathers the weights of one layer at a time, recomputed or not.
            runs_once = group.blocks[0].runs == 1
            saved = self._bytes(x for x in self.blocks.kept_by[group] if x.has_data or runs_once)
            inside = max(self._bytes(block.residuals) for block in group.blocks)
            found[group] = saved, inside
        return found

    def _sliced_bytes(self, group: Group) -> float:
        """A partly recomputed scan becomes two, which get copies of the weights' shards."""
        weights = (x for block in group.blocks for x in block.residuals if not x.has_data)
        arrays = filter(None, (self.graph.array_of.get(x.variable) for x in weights))
        elements = sum(self.shard_bytes(x) / x.dtype.itemsize for x in arrays) / self.layout.fsdp
        return group.iterations * elements * max(x.itemsize for x in self._weight_dtypes)

    @functools.cached_property
    def _weight_dtypes(self) -> set[Any]:
        return {x.dtype for x in self.graph.weights}

    def _bytes(self, residuals: Iterable[Residual]) -> float:
        total = 0.0
        for x in residuals:
            # Without FSDP a weight is used where it is stored, unless it is cast.
            is_copy = self.layout.fsdp > 1 or dtype_of(x.variable) not in self._weight_dtypes
            if x.has_data or is_copy:
                # The graph lacks the arrays inside a shard_map, which are shards already.
                array = self.graph.array_of.get(x.variable)
                total += x.copies * (self.shard_bytes(array) if array else num_bytes(x.variable))
        return total
