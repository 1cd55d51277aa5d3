"""Splits a traced loss into blocks, which ``loss_passes.remat`` wraps in ``jax.checkpoint``.

Each layer of a Python loop, and the body of a scan over layers, is normally one block::

    for w1, w2 in layers:
        x = x + gelu(x @ w1) @ w2   # One block per iteration, whose only saved input is x.

Other code, and any layer with very large residuals, is split between matmuls. The boundaries
minimize the memory of gradient checkpointing (Chen et al., 2016): the inputs of all blocks plus the
residuals of the largest block. A skip connection is an input only of the blocks that read it.

The search uses these terms:

- *Main* equations depend on both weights and data. Only they are split into blocks.
- *Helpers* are the other equations, which prepare a weight, a mask or a key. A helper joins a block
  if only that block uses its results.
- A *section* is a run of main equations between two mandatory boundaries, such as a layer's ends.
- A *segment* is the part of a section around one matmul. A block is a run of segments.

An unknown primitive is placed in a block like any other equation, unless it has side effects.
"""

import dataclasses
import itertools
import math
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, NamedTuple

from jax.extend.core import Jaxpr, JaxprEqn, Var

from jdml.compiler.analysis.repeated_layers import compute_live_bytes, find_repeated_layers
from jdml.compiler.analysis.residuals import (
    Residual,
    activation_bytes,
    estimate_residuals,
    find_body_arguments,
    num_bytes,
    num_matmuls,
)
from jdml.tracing.dataflow import collect_inputs, collect_outputs, filter_variables, find_dependents
from jdml.tracing.primitives import (
    OpKind,
    get_op_kind,
    get_primitive_name,
    has_effects,
    is_checkpoint,
)
from jdml.tracing.walk import get_bodies, get_name_stack, get_scan_counts, get_shape, walk_bodies

CHUNK_LOOP_SCOPE = "jdml_pieces"
"""The named scope of the loops in which ``loss_passes.chunking`` computes large arrays."""

_MAX_MATMULS_PER_BLOCK = 24
"""A limit that keeps the search linear, and bounds the weights that one block all-gathers."""

_MAX_MATMULS_PER_LAYER = 12
"""A call with more matmuls is searched for blocks; a smaller one is normally a single operation."""


class EnclosingEquation(NamedTuple):
    """A call, loop or branch that contains a block.

    Attributes:
      equation_index: The index of the equation in its jaxpr.
      body_index: The index, among the equation's nested jaxprs, of the one with the block.
      length: The number of iterations of a scan, and otherwise None.
    """

    equation_index: int
    body_index: int
    length: int | None


@dataclasses.dataclass(frozen=True, eq=False)
class TracedBlock:
    """Equations of one jaxpr that a single call can replace, at the position of the last one.

    Attributes:
      path: The equations that enclose that jaxpr, outermost first.
      indices: The indices of the block's equations in that jaxpr.
      equations: The block's equations.
      inputs: The activations that the block reads from outside.
      residuals: The arrays that one run saves for the backward pass, without rematerialization.
      is_layer: Whether the block is all or part of a layer in a Python loop or a scan.
    """

    path: tuple[EnclosingEquation, ...]
    indices: tuple[int, ...]
    equations: tuple[JaxprEqn, ...]
    inputs: tuple[Residual, ...]
    residuals: tuple[Residual, ...]
    is_layer: bool

    @property
    def num_runs(self) -> int:
        """The number of times that the enclosing scans run the block."""
        return _count_runs(self.path)


def find_blocks(jaxpr: Jaxpr, is_weight: Sequence[bool]) -> list[TracedBlock]:
    """Returns the blocks of a forward pass, in execution order.

    Every block contains a matmul, a convolution or a kernel. No block contains a side effect, such
    as printing, or a layer that the model already checkpoints.

    Args:
      jaxpr: The traced loss.
      is_weight: For each argument, whether it belongs to the model.
    """
    weights, data = split_weights_and_data(jaxpr, is_weight)
    top = _BlockSearch(jaxpr, (), weights, data)
    sections = list(top.find_sections(total_bytes=sum(map(activation_bytes, top.residuals))))
    # Try several limits on a block's residuals, and use the one that needs the least memory.
    limits = _list_residual_limits(sections)
    best = min(
        ([section.choose_blocks(limit) for section in sections] for limit in limits),
        key=_estimate_memory,
        default=[],
    )
    blocks = [block for section_blocks in best for block in section_blocks]
    # Assign the helper equations one jaxpr at a time. The keys are ``id(block)``.
    helpers: dict[int, list[int]] = {}
    for search in dict.fromkeys(block.section.search for block in blocks):
        in_jaxpr = [block for block in blocks if block.section.search is search]
        helpers.update(
            zip(
                map(id, in_jaxpr), search.assign_helpers([x.indices for x in in_jaxpr]), strict=True
            )
        )
    return [block.to_block(helpers[id(block)]) for block in blocks]


def split_weights_and_data(jaxpr: Jaxpr, is_weight: Sequence[bool]) -> tuple[list[Var], list[Var]]:
    """Splits the arguments and constants of a jaxpr into ``(weights, data)``.

    A model's random keys and scalars, such as counters, count as data. So do the constants, because
    a loss may close over its batch.
    """

    def can_be_weight(x: Any) -> bool:
        return bool(get_shape(x)) and not x.aval.dtype.name.startswith("key")

    weights = [
        x for x, flag in zip(jaxpr.invars, is_weight, strict=True) if flag and can_be_weight(x)
    ]
    others = set(jaxpr.invars) - set(weights)
    return weights, [*(x for x in jaxpr.invars if x in others), *jaxpr.constvars]


class _BlockSearch:
    """The search for blocks in one jaxpr, which ``path`` locates within the loss.

    Attributes:
      activations: The variables that depend on both weights and data.
      residuals: For each equation, the arrays that it saves for the backward pass.
      main: The indices of the main equations.
    """

    def __init__(
        self,
        jaxpr: Jaxpr,
        path: tuple[EnclosingEquation, ...],
        weights: Iterable[Var],
        data: Iterable[Var],
    ) -> None:
        self.jaxpr, self.path = jaxpr, path
        # Everything that depends on a side effect counts as main, so that it stays after the
        # effect.
        pinned = [
            x for equation in jaxpr.eqns if _must_run_once(equation) for x in equation.outvars
        ]
        # A model without a batch may compute its inputs, such as the coordinates of a grid.
        grids = [x.outvars[0] for x in jaxpr.eqns if get_primitive_name(x) == "iota"]
        self.from_weights = find_dependents(jaxpr.eqns, [*weights, *pinned])
        self.from_data = find_dependents(jaxpr.eqns, [*data, *pinned, *grids])
        self.activations = self.from_weights & self.from_data
        self.residuals = estimate_residuals(jaxpr, self.from_data, _count_runs(path) > 1)
        self.main = [
            index
            for index, equation in enumerate(jaxpr.eqns)
            if _must_run_once(equation) or not self.activations.isdisjoint(equation.outvars)
        ]

    def find_sections(self, total_bytes: int) -> Iterator[_MatmulSection]:
        """Yields the sections of this jaxpr and its large nested jaxprs, in execution order.

        ``total_bytes`` is the size of the activations that the entire loss saves.
        """
        main = [self.jaxpr.eqns[index] for index in self.main]
        # All positions below index ``main``; ``self.main`` maps them to indices in the jaxpr.
        layers = [copy for repeat in find_repeated_layers(main) for copy in repeat.copies]
        in_layer = {position for layer in layers for position in layer}
        nested = {
            i for i, index in enumerate(self.main) if self._should_search_bodies(index, total_bytes)
        }
        # A section ends at each layer boundary, and at each equation that cannot join a block.
        isolated = nested | {i for i, equation in enumerate(main) if self._is_excluded(equation)}
        boundaries = {0, len(main), *isolated, *(i + 1 for i in isolated)}
        boundaries.update(i for layer in layers for i in (layer.start, layer.stop))
        live = compute_live_bytes(main)
        for start, end in itertools.pairwise(sorted(boundaries)):
            if start in nested:
                for inner in self._make_body_searches(self.main[start]):
                    yield from inner.find_sections(total_bytes)
            elif start not in isolated:
                matmuls = [i for i in range(start, end) if num_matmuls(main[i])]
                # Between two matmuls, split at the point where the fewest bytes are live.
                gaps = (range(a + 1, b + 1) for a, b in itertools.pairwise(matmuls))
                edges = [start, *(min(gap, key=live.__getitem__) for gap in gaps), end]
                segments = [self.main[a:b] for a, b in itertools.pairwise(edges)]
                if matmuls:
                    in_scan = any(x.length is not None for x in self.path)
                    yield _MatmulSection(self, segments, is_layer=in_scan or start in in_layer)

    def assign_helpers(self, blocks: Sequence[Sequence[int]]) -> list[list[int]]:
        """Returns, for each block, the indices of the helper equations that only it uses."""
        owners = {index: i for i, block in enumerate(blocks) for index in block}
        # Track which blocks read each variable. None stands for a reader outside of all blocks.
        readers: dict[Var, set[int | None]] = {
            x: {None} for x in filter_variables(self.jaxpr.outvars)
        }
        helpers: list[list[int]] = [[] for _ in blocks]
        main = set(self.main)
        for index, equation in reversed(list(enumerate(self.jaxpr.eqns))):
            owner = owners.get(index)
            users = set().union(*(readers.get(x, ()) for x in equation.outvars))
            # A frozen network that the loss closes over has no backward pass, and runs only once.
            is_frozen = self.from_weights.isdisjoint(equation.outvars) and num_matmuls(equation)
            if index not in main and len(users) == 1 and not is_frozen:
                (owner,) = users
                if owner is not None:
                    helpers[owner].append(index)
            for x in filter_variables(equation.invars):
                readers.setdefault(x, set()).add(owner)
        return helpers

    def _should_search_bodies(self, index: int, total_bytes: int) -> bool:
        """Checks whether to search inside a call or loop, rather than treat it as a unit."""
        equation = self.jaxpr.eqns[index]
        kind, matmuls = get_op_kind(equation), num_matmuls(equation)
        is_call = get_primitive_name(equation) in ("jit", "eval_jaxpr")
        if not matmuls or not (is_call or kind in (OpKind.SCAN, OpKind.COND, OpKind.SHARD_MAP)):
            return False
        # The iterations of a chunk loop are not layers, and are already rematerialized.
        if CHUNK_LOOP_SCOPE in get_name_stack(equation):
            return False
        # An equation is large if it saves over a third of all activation bytes.
        is_large = 3 * activation_bytes(self.residuals[index]) > total_bytes
        if matmuls > _MAX_MATMULS_PER_LAYER or has_effects(equation):
            return True
        if kind is OpKind.SCAN:
            stacked = filter_variables(equation.invars[sum(get_scan_counts(equation)) :])
            return is_large or any(map(self._is_weight, stacked))
        return (is_large and matmuls > 1) or any(map(_may_contain_layers, walk_bodies(equation)))

    def _is_excluded(self, equation: JaxprEqn) -> bool:
        """Checks whether an equation must stay outside of all blocks.

        Side effects must not run twice, and layers that the model checkpoints must keep their
        policy.
        """
        has_weights = any(map(self._is_weight, filter_variables(equation.invars)))
        is_layer = is_checkpoint(equation) and has_weights and num_matmuls(equation) > 0
        return is_layer or _must_run_once(equation)

    def _is_weight(self, variable: Var) -> bool:
        return variable in self.from_weights and variable not in self.from_data

    def _make_body_searches(self, index: int) -> Iterator[_BlockSearch]:
        """Yields a search for each nested jaxpr of the equation at ``index``."""
        equation = self.jaxpr.eqns[index]
        length = equation.params["length"] if get_op_kind(equation) is OpKind.SCAN else None
        for position, body in enumerate(get_bodies(equation)):
            inner = body.jaxpr
            weights = find_body_arguments(equation, inner, self.from_weights)
            data = [*find_body_arguments(equation, inner, self.from_data), *inner.constvars]
            path = (*self.path, EnclosingEquation(index, position, length))
            yield _BlockSearch(inner, path, weights, data)


def _count_runs(path: Iterable[EnclosingEquation]) -> int:
    return math.prod(x.length for x in path if x.length is not None)


def _must_run_once(equation: JaxprEqn) -> bool:
    """Checks whether recomputing would repeat a side effect or a stateful XLA random draw."""
    return has_effects(equation) or any(
        get_primitive_name(x) == "rng_uniform" for x in (equation, *walk_bodies(equation))
    )


def _may_contain_layers(equation: JaxprEqn) -> bool:
    is_loop_or_checkpoint = get_op_kind(equation) is OpKind.SCAN or is_checkpoint(equation)
    return is_loop_or_checkpoint and num_matmuls(equation) > 0


class _CandidateBlock(NamedTuple):
    """The segments ``start:end`` of a section, with their memory cost as one block."""

    section: _MatmulSection
    start: int
    end: int
    input_bytes: int
    residual_bytes: int

    @property
    def indices(self) -> list[int]:
        return [i for segment in self.section.segments[self.start : self.end] for i in segment]

    def to_block(self, helpers: Sequence[int]) -> TracedBlock:
        """Returns the final block, including the helper equations at the indices ``helpers``."""
        search, indices = self.section.search, sorted([*self.indices, *helpers])
        equations = tuple(search.jaxpr.eqns[index] for index in indices)
        first_reader = {
            x: equation for equation in equations[::-1] for x in filter_variables(equation.invars)
        }
        inputs = [
            Residual(x, True, (first_reader[x],))
            for x in collect_inputs(equations)
            if x in search.activations
        ]
        residuals = tuple(x for index in indices for x in search.residuals[index])
        is_layer = self.section.is_layer
        return TracedBlock(
            search.path, tuple(indices), equations, tuple(inputs), residuals, is_layer
        )


class _MatmulSection:
    """A run of main equations, split into segments of one matmul each.

    Attributes:
      segments: The equation indices of each segment.
      candidates_by_end: For each segment, the candidate blocks that end with it, shortest first.
    """

    def __init__(
        self, search: _BlockSearch, segments: Sequence[Sequence[int]], is_layer: bool
    ) -> None:
        self.search, self.segments, self.is_layer = search, segments, is_layer
        equations = [[search.jaxpr.eqns[index] for index in segment] for segment in segments]
        reads = [search.activations.intersection(collect_inputs(segment)) for segment in equations]
        writes = [set(collect_outputs(segment)) for segment in equations]
        sizes = [
            sum(activation_bytes(search.residuals[i]) for i in segment) for segment in segments
        ]
        self.candidates_by_end: list[list[_CandidateBlock]] = []
        for end in range(1, len(segments) + 1):
            inputs: set[Var] = set()
            self.candidates_by_end.append([])
            for start in reversed(range(max(end - _MAX_MATMULS_PER_BLOCK, 0), end)):
                # Extend the block backward by one segment, whose results stop being inputs.
                inputs = (inputs - writes[start]) | reads[start]
                input_bytes = _count_runs(search.path) * sum(map(num_bytes, inputs))
                self.candidates_by_end[-1].append(
                    _CandidateBlock(self, start, end, input_bytes, sum(sizes[start:end]))
                )

    def choose_blocks(self, limit: float) -> list[_CandidateBlock]:
        """Splits the section into blocks with the fewest input bytes in total.

        A block's residuals must not exceed ``limit`` bytes, unless the block is a single segment.
        """
        # Dynamic programming: totals[i] is the lowest cost of the first i segments, and last[i - 1]
        # is the final block of that solution.
        totals, last = [0], []
        for candidates in self.candidates_by_end:
            allowed = [x for x in candidates if x.residual_bytes <= limit] or candidates[:1]
            last.append(min(reversed(allowed), key=lambda x: totals[x.start] + x.input_bytes))
            totals.append(totals[last[-1].start] + last[-1].input_bytes)
        # Read off the solution, from the last block back to the first.
        chosen = [last[-1]]
        while chosen[-1].start:
            chosen.append(last[chosen[-1].start - 1])
        return chosen[::-1]


def _list_residual_limits(sections: Sequence[_MatmulSection]) -> list[float]:
    """Returns the byte limits to try, from the largest candidate down to the largest segment."""
    by_end = [blocks for section in sections for blocks in section.candidates_by_end]
    lowest = max((blocks[0].residual_bytes for blocks in by_end), default=0)
    limits = [float(max((blocks[-1].residual_bytes for blocks in by_end), default=0))]
    while limits[-1] > lowest:
        limits.append(max(limits[-1] / 1.15, lowest))
    return limits


def _estimate_memory(blocks_by_section: Sequence[Sequence[_CandidateBlock]]) -> int:
    """Returns the input bytes of all blocks plus the residual bytes of the largest block."""
    blocks = [block for section_blocks in blocks_by_section for block in section_blocks]
    return sum(x.input_bytes for x in blocks) + max((x.residual_bytes for x in blocks), default=0)
