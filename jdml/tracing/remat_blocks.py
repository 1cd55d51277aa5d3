"""Divides a traced loss into blocks: runs of equations that exchange few bytes with the rest.

The layers of a Python loop (``repeats``) and the body of a scan over layers are blocks. Everything
else, and a layer whose residuals are very large, is cut between matmuls. The cuts minimize the
memory of gradient checkpointing (Chen et al., 2016): the inputs of all blocks, plus the residuals
of the largest. A skip connection passes by the blocks that do not read it.

Only the *main* equations are cut, those that depend on both weights and data. The others prepare a
weight, a mask or a key. They join a block if only that block uses their results.
"""

import dataclasses
import itertools
import math
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, NamedTuple

from jax.extend.core import JaxprEqn, Var

from jdml.tracing.dataflow import collect_inputs, collect_outputs, filter_variables, find_dependents
from jdml.tracing.primitives import OpKind, get_op_kind, has_effects, is_checkpoint, name_of
from jdml.tracing.repeated_layers import compute_live_bytes, find_repeated_layers
from jdml.tracing.residuals import (
    Residual,
    activation_bytes,
    estimate_residuals,
    find_body_arguments,
    num_bytes,
    num_matmuls,
)
from jdml.tracing.walk import (
    AnyJaxpr,
    get_bodies,
    get_name_stack,
    get_scan_counts,
    get_shape,
    open_jaxpr,
    walk_equations,
)

CHUNK_LOOP_SCOPE = "jdml_pieces"
"""The named scope of a loop over the pieces of a huge array."""

_MAX_MATMULS_PER_BLOCK = 24
"""No block has more, which keeps the search linear, and the gathered weights of a block few."""

_MAX_MATMULS_PER_LAYER = 12
"""A call with more is searched for blocks. A smaller one counts as one operation."""


class EnclosingEquation(NamedTuple):
    """An equation around a block: its number, that of its body, and its iterations if it loops."""

    equation_index: int
    body_index: int
    length: int | None


@dataclasses.dataclass(frozen=True, eq=False)
class TracedBlock:
    """Equations of one jaxpr that can be taken out as one call, in the place of the last.

    Attributes:
      path: The equations around that jaxpr, the outermost first.
      numbers: The positions of the block's equations in it.
      equations: The equations themselves.
      inputs: The activations that it reads from other equations.
      residuals: What one run of it keeps for the backward pass, unless it is recomputed.
      is_layer: Whether it is a layer of a Python loop or a scan, or a part of one.
    """

    path: tuple[EnclosingEquation, ...]
    indices: tuple[int, ...]
    equations: tuple[JaxprEqn, ...]
    inputs: tuple[Residual, ...]
    residuals: tuple[Residual, ...]
    is_layer: bool

    @property
    def num_runs(self) -> int:
        """How often the scans around the block run it."""
        return _count_runs(self.path)


def find_blocks(jaxpr: AnyJaxpr, is_weight: Sequence[bool]) -> list[TracedBlock]:
    """The blocks of a forward pass, in the order in which they run.

    Each has a matmul, a convolution or a kernel. None has an effect, such as printing, or a layer
    that the model checkpoints itself.

    Args:
      jaxpr: The traced loss.
      is_weight: For each of its arguments, whether it is a part of the model.
    """
    weights, data = split_weights_and_data(jaxpr, is_weight)
    top = _BlockSearch(open_jaxpr(jaxpr), (), weights, data)
    sections = list(top.find_sections(total_bytes=sum(map(activation_bytes, top.residuals))))
    limits = _list_residual_limits(sections)
    best = min(
        ([one.choose_blocks(limit) for one in sections] for limit in limits),
        key=_estimate_memory,
        default=[],
    )
    spans = [span for of_section in best for span in of_section]
    helpers: dict[int, list[int]] = {}
    for scope in dict.fromkeys(span.section.search for span in spans):
        own = [span for span in spans if span.section.search is scope]
        helpers.update(
            zip(map(id, own), scope.assign_helpers([x.indices for x in own]), strict=True)
        )
    return [span.to_block(helpers[id(span)]) for span in spans]


def split_weights_and_data(
    jaxpr: AnyJaxpr, is_weight: Sequence[bool]
) -> tuple[list[Var], list[Var]]:
    """The arguments that are weights, and the other arguments with the constants.

    A model's random keys and counters are no weights. The constants count as data, because a loss
    may close over its batch.
    """
    inner = open_jaxpr(jaxpr)

    def is_array(x: Any) -> bool:
        return bool(get_shape(x)) and not x.aval.dtype.name.startswith("key")

    weights = [x for x, flag in zip(inner.invars, is_weight, strict=True) if flag and is_array(x)]
    others = set(inner.invars) - set(weights)
    return weights, [*(x for x in inner.invars if x in others), *inner.constvars]


class _BlockSearch:
    """One jaxpr that is searched for blocks."""

    def __init__(
        self,
        jaxpr: AnyJaxpr,
        path: tuple[EnclosingEquation, ...],
        weights: Iterable[Var],
        data: Iterable[Var],
    ) -> None:
        self.jaxpr, self.path = jaxpr, path
        # All that follows an effect is main, so that it stays behind the effect.
        pinned = [
            x for equation in jaxpr.eqns if _must_run_once(equation) for x in equation.outvars
        ]
        # A model without a batch may compute its inputs, such as the coordinates of a grid.
        grids = [x.outvars[0] for x in jaxpr.eqns if name_of(x) == "iota"]
        self.from_weights = find_dependents(jaxpr.eqns, [*weights, *pinned])
        self.from_data = find_dependents(jaxpr.eqns, [*data, *pinned, *grids])
        self.activations = self.from_weights & self.from_data
        self.residuals = estimate_residuals(jaxpr, self.from_data, _count_runs(path) > 1)
        self.main = [
            number
            for number, equation in enumerate(jaxpr.eqns)
            if _must_run_once(equation) or not self.activations.isdisjoint(equation.outvars)
        ]

    def find_sections(self, total_bytes: int) -> Iterator["_MatmulSection"]:
        """The runs of main equations between the cuts that are certain."""
        main = [self.jaxpr.eqns[number] for number in self.main]
        layers = [copy for repeat in find_repeated_layers(main) for copy in repeat.copies]
        in_layer = {position for layer in layers for position in layer}
        opened = {
            i
            for i, number in enumerate(self.main)
            if self._should_search_bodies(number, total_bytes)
        }
        apart = opened | {i for i, equation in enumerate(main) if self._is_excluded(equation)}
        cuts = {0, len(main), *apart, *(i + 1 for i in apart)}
        cuts.update(i for layer in layers for i in (layer.start, layer.stop))
        live = compute_live_bytes(main)
        for start, end in itertools.pairwise(sorted(cuts)):
            if start in opened:
                for inner in self._make_body_searches(self.main[start]):
                    yield from inner.find_sections(total_bytes)
            elif start not in apart:
                matmuls = [i for i in range(start, end) if num_matmuls(main[i])]
                between = (range(a + 1, b + 1) for a, b in itertools.pairwise(matmuls))
                edges = [start, *(min(gap, key=live.__getitem__) for gap in between), end]
                pieces = [self.main[a:b] for a, b in itertools.pairwise(edges)]
                if matmuls:
                    is_looped = any(x.length is not None for x in self.path)
                    yield _MatmulSection(self, pieces, is_layer=is_looped or start in in_layer)

    def assign_helpers(self, blocks: Sequence[Sequence[int]]) -> list[list[int]]:
        """For each block of main equations, the other equations whose results only it uses."""
        owners = {number: i for i, block in enumerate(blocks) for number in block}
        readers: dict[Var, set[int | None]] = {
            x: {None} for x in filter_variables(self.jaxpr.outvars)
        }
        found: list[list[int]] = [[] for _ in blocks]
        main = set(self.main)
        for number, equation in reversed(list(enumerate(self.jaxpr.eqns))):
            owner = owners.get(number)
            users = set().union(*(readers.get(x, ()) for x in equation.outvars))
            # A frozen network that the loss closes over has no backward pass, and runs only once.
            is_frozen = self.from_weights.isdisjoint(equation.outvars) and num_matmuls(equation)
            if number not in main and len(users) == 1 and not is_frozen:
                (owner,) = users
                if owner is not None:
                    found[owner].append(number)
            for x in filter_variables(equation.invars):
                readers.setdefault(x, set()).add(owner)
        return found

    def _should_search_bodies(self, index: int, total_bytes: int) -> bool:
        """Whether an equation is too large for a block, so that its bodies are searched."""
        equation = self.jaxpr.eqns[index]
        kind, matmuls = get_op_kind(equation), num_matmuls(equation)
        is_call = name_of(equation) in ("jit", "call", "closed_call", "eval_jaxpr")
        if not matmuls or not (is_call or kind in (OpKind.SCAN, OpKind.COND, OpKind.SHARD_MAP)):
            return False
        if CHUNK_LOOP_SCOPE in get_name_stack(
            equation
        ):  # its iterations are no layers, and are recomputed already
            return False
        is_large = 3 * activation_bytes(self.residuals[index]) > total_bytes
        if matmuls > _MAX_MATMULS_PER_LAYER or has_effects(equation):
            return True
        if kind is OpKind.SCAN:
            stacked = filter_variables(equation.invars[sum(get_scan_counts(equation)) :])
            return is_large or any(map(self._is_weight, stacked))
        inner = (x for body in get_bodies(equation) for x in walk_equations(body.jaxpr))
        return (is_large and matmuls > 1) or any(map(_may_contain_layers, inner))

    def _is_excluded(self, equation: JaxprEqn) -> bool:
        """Effects must not run again, and the model's checkpoints of layers keep their policy."""
        has_weights = any(map(self._is_weight, filter_variables(equation.invars)))
        is_layer = is_checkpoint(equation) and has_weights and num_matmuls(equation) > 0
        return is_layer or _must_run_once(equation)

    def _is_weight(self, variable: Var) -> bool:
        return variable in self.from_weights and variable not in self.from_data

    def _make_body_searches(self, index: int) -> Iterator["_BlockSearch"]:
        equation = self.jaxpr.eqns[index]
        length = equation.params["length"] if get_op_kind(equation) is OpKind.SCAN else None
        for position, body in enumerate(get_bodies(equation)):
            inner = open_jaxpr(body.jaxpr)
            weights = find_body_arguments(equation, inner, self.from_weights)
            data = [*find_body_arguments(equation, inner, self.from_data), *inner.constvars]
            yield _BlockSearch(
                inner, (*self.path, EnclosingEquation(index, position, length)), weights, data
            )


def _count_runs(path: Iterable[EnclosingEquation]) -> int:
    return math.prod(x.length for x in path if x.length is not None)


def _must_run_once(equation: JaxprEqn) -> bool:
    """Whether a second run would repeat an effect, or draw other numbers from XLA's generator."""
    inner = (x for body in get_bodies(equation) for x in walk_equations(body.jaxpr))
    return has_effects(equation) or any(name_of(x) == "rng_uniform" for x in (equation, *inner))


def _may_contain_layers(equation: JaxprEqn) -> bool:
    is_loop_or_checkpoint = get_op_kind(equation) is OpKind.SCAN or is_checkpoint(equation)
    return is_loop_or_checkpoint and num_matmuls(equation) > 0


class _CandidateBlock(NamedTuple):
    """Consecutive pieces of a section, with the bytes of their inputs and of their residuals."""

    section: "_MatmulSection"
    start: int
    end: int
    input_bytes: int
    residual_bytes: int

    @property
    def indices(self) -> list[int]:
        return [
            number for piece in self.section.segments[self.start : self.end] for number in piece
        ]

    def to_block(self, helpers: Sequence[int]) -> TracedBlock:
        scope, numbers = self.section.search, sorted([*self.indices, *helpers])
        own = tuple(scope.jaxpr.eqns[number] for number in numbers)
        reader = {x: equation for equation in own[::-1] for x in filter_variables(equation.invars)}
        inputs = [
            Residual(x, True, (reader[x],)) for x in collect_inputs(own) if x in scope.activations
        ]
        residuals = tuple(x for number in numbers for x in scope.residuals[number])
        is_layer = self.section.is_layer
        return TracedBlock(scope.path, tuple(numbers), own, tuple(inputs), residuals, is_layer)


class _MatmulSection:
    """Main equations in pieces of one matmul each, which are joined to blocks."""

    def __init__(
        self, search: _BlockSearch, segments: Sequence[Sequence[int]], is_layer: bool
    ) -> None:
        self.search, self.segments, self.is_layer = search, segments, is_layer
        listed = [[search.jaxpr.eqns[number] for number in piece] for piece in segments]
        reads = [search.activations.intersection(collect_inputs(piece)) for piece in listed]
        makes = [set(collect_outputs(piece)) for piece in listed]
        sizes = [sum(activation_bytes(search.residuals[i]) for i in piece) for piece in segments]
        self.candidates_by_end: list[list[_CandidateBlock]] = []
        for end in range(1, len(segments) + 1):
            inputs: set[Var] = set()
            self.candidates_by_end.append([])
            for start in reversed(range(max(end - _MAX_MATMULS_PER_BLOCK, 0), end)):
                inputs = (inputs - makes[start]) | reads[start]
                kept = _count_runs(search.path) * sum(map(num_bytes, inputs))
                self.candidates_by_end[-1].append(
                    _CandidateBlock(self, start, end, kept, sum(sizes[start:end]))
                )

    def choose_blocks(self, limit: float) -> list[_CandidateBlock]:
        """The blocks with the smallest inputs, of those whose residuals are within the limit."""
        totals, last = [0], []
        for spans in self.candidates_by_end:
            allowed = [x for x in spans if x.residual_bytes <= limit] or spans[:1]
            last.append(min(reversed(allowed), key=lambda x: totals[x.start] + x.input_bytes))
            totals.append(totals[last[-1].start] + last[-1].input_bytes)
        chosen = [last[-1]]
        while chosen[-1].start:
            chosen.append(last[chosen[-1].start - 1])
        return chosen[::-1]


def _list_residual_limits(sections: Sequence[_MatmulSection]) -> list[float]:
    """Limits on a block's residuals, from the largest span down to the largest single piece."""
    by_end = [spans for section in sections for spans in section.candidates_by_end]
    least = max((spans[0].residual_bytes for spans in by_end), default=0)
    limits = [float(max((spans[-1].residual_bytes for spans in by_end), default=0))]
    while limits[-1] > least:
        limits.append(max(limits[-1] / 1.15, least))
    return limits


def _estimate_memory(blocks_by_section: Sequence[Sequence[_CandidateBlock]]) -> int:
    spans = [span for of_section in blocks_by_section for span in of_section]
    return sum(x.input_bytes for x in spans) + max((x.residual_bytes for x in spans), default=0)
