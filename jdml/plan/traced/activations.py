"""What one chip keeps of a traced loss for the backward pass, with some blocks recomputed."""

import collections
import copy
import dataclasses
import functools
import math
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, Literal, NamedTuple

from jax.extend.core import JaxprEqn

from jdml.plan.layout import Layout
from jdml.rewrite.remat import RematGroup, choose_remat_groups, dots_policy, find_remat_groups
from jdml.sharding.auto.sequence_dims import SequenceDims
from jdml.sharding.auto.weight_sharding import WeightSharding
from jdml.tracing.graph import DataflowGraph, GraphArray
from jdml.tracing.primitives import OpKind, get_op_kind
from jdml.tracing.remat_blocks import split_weights_and_data
from jdml.tracing.residuals import (
    Residual,
    estimate_residuals,
    find_largest_remat,
    find_pass_through_results,
    num_bytes,
)
from jdml.tracing.walk import AnyJaxpr, get_bodies, get_dtype, get_shape, open_jaxpr, walk_equations

_MAX_FRACTIONS = 64

_PASSES_IF_STACKED = 4
"""A scan reads and writes what it keeps twice: into the stack of all iterations, and out of it."""

_PASSES_IF_RECOMPUTED = 2
"""What an element-wise operation computes again is written and read once more."""


class GroupFlops(NamedTuple):
    """The operations of a group's matmuls on all chips, and those that each policy repeats."""

    forward: float
    full: float
    dots: float


class RecomputableBlocks:
    """The residuals of a graph's loss, and the blocks that ``remat_blocks`` would recompute.

    Attributes:
      groups: The blocks, in the order in which they are chosen.
      count: Their number; each iteration of a scan counts.
      kept: What the backward pass needs if none of them is recomputed.
      kept_by: The part of that which each group keeps.
      recomputed: What the largest of the model's own checkpoints recomputes.
      dots_of: The part of ``kept_by`` that the policy ``"dots"`` keeps.
      work: The operations of each group.
      others: The policy of the blocks that are not recomputed as a whole.
    """

    def __init__(self, graph: DataflowGraph) -> None:
        weights = set(graph.weights)
        is_weight = [x in weights for x in graph.scope.arguments]
        self.groups = find_remat_groups(graph.jaxpr, is_weight)
        self.count = sum(group.iterations for group in self.groups)
        _, data = split_weights_and_data(graph.jaxpr, is_weight)
        by_equation = estimate_residuals(graph.jaxpr, data)
        self.kept = [x for listed in by_equation for x in listed if not x.is_recomputed]
        self.kept_by = _assign_residuals_to_groups(graph.jaxpr, self.groups, self.kept)
        self.recomputed = find_largest_remat(by_equation)
        flops = {product.result: product.flops for product in graph.matmuls}
        self.others: Literal["none", "dots"] = "none"
        self.dots_of: dict[RematGroup, list[Residual]] = {}
        self.work: dict[RematGroup, GroupFlops] = {}

        def flops_of(found: Iterable[JaxprEqn]) -> float:
            results = (graph.array_by_var.get(x) for equation in found for x in equation.outvars)
            return sum(flops.get(x, 0) for x in results if x)

        for group in self.groups:
            listed = [equation for block in group.blocks for equation in block.equations]
            inner = list(walk_equations(open_jaxpr(graph.jaxpr).replace(eqns=listed)))
            unneeded = {
                x for block in group.blocks for x in find_pass_through_results(block.equations)
            }
            again = [x for x in inner if not unneeded.issuperset(x.outvars)]
            dots = {x for equation in again if _is_dot(equation) for x in equation.outvars}
            self.dots_of[group] = [x for x in self.kept_by[group] if x.variable in dots]
            beside_dots = (x for x in again if dots.isdisjoint(x.outvars))
            self.work[group] = GroupFlops(flops_of(inner), flops_of(again), flops_of(beside_dots))

    @functools.cached_property
    def with_dots(self) -> "RecomputableBlocks":
        """The same, if the blocks beyond a fraction have the policy ``"dots"``."""
        blocks = copy.copy(self)
        blocks.others = "dots"
        return blocks

    def shares(self, fraction: float) -> Iterator[tuple[RematGroup, float, float]]:
        """Each group with a checkpoint, and its shares of iterations with "full" and "dots"."""
        chosen, has_dots = choose_remat_groups(self.groups, fraction), self.others == "dots"
        for group in self.groups if has_dots else chosen:
            full = chosen.get(group, 0) / group.iterations
            yield group, full, 1 - full if has_dots else 0

    @property
    def fractions(self) -> list[float]:
        """The values of ``fraction`` that a search tries, from 0 to 1; only 0 without blocks."""
        steps = min(self.count, _MAX_FRACTIONS)
        return [0.0, *(math.ceil(self.count * (i + 1) / steps) / self.count for i in range(steps))]

    def flops(self, fraction: float) -> float:
        """The operations of the recomputed blocks, on all chips together."""
        work, shares = self.work, self.shares(fraction)
        return sum(full * work[x].forward + dots * work[x].dots for x, full, dots in shares)


def _is_dot(equation: JaxprEqn) -> bool:
    """Whether the policy ``"dots"`` keeps the equation's results."""
    kind = get_op_kind(equation)
    if kind in (OpKind.MATMUL, OpKind.CONVOLUTION):
        operands = (x.aval for x in equation.invars)
        return dots_policy(equation.primitive, *operands, **equation.params)
    # Fused attention is a custom derivative around a kernel.
    inner = (x for body in get_bodies(equation) for x in body.jaxpr.eqns)
    return any(get_op_kind(x) is OpKind.KERNEL for x in (equation, *inner))


def _assign_residuals_to_groups(
    jaxpr: AnyJaxpr, groups: Sequence[RematGroup], residuals: Iterable[Residual]
) -> dict[RematGroup, list[Residual]]:
    """Gives each residual to at most one group, so that groups never save more than is stored."""
    owners = {}  # by all equations around one, because several calls may share a body
    for group in groups:
        for block in group.blocks:
            inner, around = jaxpr, list[Any]()
            for step in block.path:
                around.insert(0, inner.eqns[step.equation_index])
                inner = get_bodies(around[0])[step.body_index].jaxpr
            owners.update({(x, *around): group for x in block.equations})
    found: dict[RematGroup, list[Residual]] = {group: [] for group in groups}
    for x in residuals:
        places = (x.calls[depth:] for depth in range(len(x.calls)))
        if owner := next(filter(None, map(owners.get, places)), None):
            found[owner].append(x)
    return found


class ActivationBytes(NamedTuple):
    """Bytes on a chip: from the forward pass, and while the largest block is recomputed."""

    stored: float
    recomputed: float


@dataclasses.dataclass(frozen=True, eq=False)
class ActivationMemory:
    """The residuals of a graph on one mesh."""

    graph: DataflowGraph
    blocks: RecomputableBlocks
    choice: WeightSharding
    layout: Layout
    accumulate: int
    positions: SequenceDims | None

    def estimate_bytes(self, fraction: float) -> ActivationBytes:
        """The bytes if ``remat_blocks`` recomputes this fraction of the blocks."""
        stored = self._stored_without_remat
        recomputed = self._count_bytes(self.blocks.recomputed)
        inputs: dict[Any, float] = {}  # blocks share some, such as an encoder's output
        for group, full, dots in self.blocks.shares(fraction):
            share = full + dots
            saved, largest = self._bytes_by_group[group]
            stored -= share * saved
            if dots:
                stored += dots * self._dot_bytes_by_group[group]
            recomputed = max(recomputed, largest)
            for block in group.blocks:
                inputs |= {
                    x.variable: share * block.num_runs * self._count_bytes([x])
                    for x in block.inputs
                }
            if 0 < full < 1:
                stored += self._sliced_bytes(group)
        return ActivationBytes(stored + sum(inputs.values()), recomputed)

    def slowdown(self, fraction: float, flops_per_byte: float) -> float:
        """The time that recomputation adds, relative to that of a step's matmuls.

        It can be negative, because a scan may recompute an array faster than it can keep it.
        """
        flops = moved = 0.0
        for group, full, dots in self.blocks.shares(fraction):
            work, of_dots = self.blocks.work[group], self._dot_bytes_by_group[group]
            rest = self._bytes_by_group[group][0] - of_dots
            flops += full * work.full + dots * work.dots
            moved += _PASSES_IF_RECOMPUTED * (full + dots) * rest
            if group.iterations > 1:
                sliced = self._sliced_bytes(group) if 0 < full < 1 else 0
                moved += _PASSES_IF_STACKED * (sliced - full * of_dots - (full + dots) * rest)
        parts = self.layout.samples * self.layout.model * self.layout.seq * self.accumulate
        return (flops + flops_per_byte * moved * parts) / max(3 * self.choice.flops, 1)

    def find_largest(self, fraction: float, number: int = 3) -> list[tuple[str, float]]:
        """The largest activations, each with its shape and line, and the bytes of all copies."""
        shares = list(self.blocks.shares(fraction))
        chosen = [x for group, _, _ in shares for x in group.blocks]
        dropped = {x.variable for block in chosen for x in block.residuals}
        dropped -= {x.variable for one, _, dots in shares if dots for x in self.blocks.dots_of[one]}
        kept = [x for x in self.blocks.kept if x.variable not in dropped]
        inputs = (x._replace(copies=block.num_runs) for block in chosen for x in block.inputs)
        kept += {x.variable: x for x in inputs}.values()
        kept += max([self.blocks.recomputed, *(x.residuals for x in chosen)], key=self._count_bytes)
        by_name: dict[str, list[Residual]] = collections.defaultdict(list)
        for x in kept:
            if x.has_data:
                line = Path(x.line).name or "an unknown line"
                by_name[f"{get_dtype(x.variable)}{list(get_shape(x.variable))} at {line}"].append(x)
        named = [
            (f"{count} × {name}" if (count := sum(x.copies for x in xs)) > 1 else name, size)
            for name, xs in by_name.items()
            if (size := self._count_bytes(xs))
        ]
        return sorted(named, key=lambda pair: -pair[1])[:number]

    def shard_bytes(self, array: GraphArray) -> float:
        """Bytes of a chip's part of an activation in a micro-batch, or of a gathered weight."""
        parts = {"batch": self.layout.samples * self.accumulate, "model": self.layout.model}
        size = array.num_bytes / math.prod(
            parts[role] for role in self.choice.get_dim_roles(array) if role
        )
        # A model whose own rules split the positions is taken to split every activation.
        has_positions = self.positions.find_dims if self.positions else self.graph.depends_on_batch
        return size / self.layout.seq if has_positions(array) else size

    @functools.cached_property
    def _stored_without_remat(self) -> float:
        return self._count_bytes(self.blocks.kept)

    @functools.cached_property
    def _bytes_by_group(self) -> dict[RematGroup, tuple[float, float]]:
        """What each group keeps unless it is recomputed, and what its largest block keeps."""
        found = {}
        for group in self.blocks.groups:
            # A loop gathers the weights of one layer at a time, recomputed or not.
            runs_once = group.blocks[0].num_runs == 1
            saved = self._count_bytes(
                x for x in self.blocks.kept_by[group] if x.has_data or runs_once
            )
            inside = max(self._count_bytes(block.residuals) for block in group.blocks)
            found[group] = saved, inside
        return found

    @functools.cached_property
    def _dot_bytes_by_group(self) -> dict[RematGroup, float]:
        return {group: self._count_bytes(dots) for group, dots in self.blocks.dots_of.items()}

    def _sliced_bytes(self, group: RematGroup) -> float:
        """A partly recomputed scan becomes two, which get copies of the weights' shards."""
        weights = (x for block in group.blocks for x in block.residuals if not x.has_data)
        arrays = filter(None, (self.graph.array_by_var.get(x.variable) for x in weights))
        elements = sum(self.shard_bytes(x) / x.dtype.itemsize for x in arrays) / self.layout.fsdp
        return group.iterations * elements * max(x.itemsize for x in self._weight_dtypes)

    @functools.cached_property
    def _weight_dtypes(self) -> set[Any]:
        return {x.dtype for x in self.graph.weights}

    def _count_bytes(self, residuals: Iterable[Residual]) -> float:
        total = 0.0
        for x in residuals:
            # Without FSDP a weight is used where it is stored, unless it is cast.
            is_copy = self.layout.fsdp > 1 or get_dtype(x.variable) not in self._weight_dtypes
            if x.has_data or is_copy:
                # The graph lacks the arrays inside a shard_map, which are shards already.
                array = self.graph.array_by_var.get(x.variable)
                total += x.copies * (self.shard_bytes(array) if array else num_bytes(x.variable))
        return total
