"""Finds layers that use their weights alike, and differ between these uses, as in their window.

Their instructions do not repeat one by one. But each use of a weight is reached by the same calls
of Python in all of them. A wrong guess here only costs memory, because any cut has the same result.

Fusion makes equal layers differ, because it shares their masks and chooses a kernel for each. It
keeps the order of their uses of weights and of their attention.
"""

import collections
import itertools
from collections.abc import Hashable, Iterator, Sequence

from jdml.tracing.flat_program import FlatInstruction, FlatProgram
from jdml.tracing.primitives import OpKind, get_op_kind, name_of
from jdml.tracing.repeated_layers import RepeatedLayers, compute_live_bytes
from jdml.tracing.residuals import num_matmuls
from jdml.tracing.walk import (
    get_bodies,
    get_frames,
    get_shape,
    get_size,
    is_user_file,
    walk_equations,
)

_MIN_MATMULS_PER_LAYER = 2
"""A layer has at least so many matmuls with weights."""


def find_similar_layers(program: FlatProgram, run: Sequence[FlatInstruction]) -> list[range]:
    """The positions of each layer of the longest such stack in a run; empty if there is none."""
    # Masks and rotary tables need no weights, and may be computed anywhere.
    positions = [i for i, x in enumerate(run) if x.outvars[0] in program.from_weights]
    active = [run[i] for i in positions]
    found = [
        (repeat, uses)
        for repeat, uses in _find_candidate_repeats(program, active)
        if repeat
        and sum(num_matmuls(active[uses[i]]) for i in repeat.copies[0]) >= _MIN_MATMULS_PER_LAYER
    ]
    if not found:
        return []
    repeat, uses = max(found, key=lambda pair: pair[0].count)
    # A layer ends where least is passed on, between its last use of a weight and the next one.
    live = compute_live_bytes(active, size=get_size)
    last, following = uses[repeat.copies[0][-1]], uses[repeat.copies[1][0]]
    cut = min(range(following, last, -1), key=live.__getitem__)
    earliest = uses[repeat.start - 1] + 1 if repeat.start else 0
    start, uses = max(uses[repeat.start] - (following - cut), earliest), [*uses, len(active)]
    ends = [min(uses[copy[-1]] + cut - last, uses[copy.stop]) for copy in repeat.copies]
    borders = [positions[start], *(positions[end - 1] + 1 for end in ends)]
    return [range(*pair) for pair in itertools.pairwise(borders)]


def _find_candidate_repeats(
    program: FlatProgram, active: Sequence[FlatInstruction]
) -> Iterator[tuple[RepeatedLayers | None, list[int]]]:
    """The candidates, the best first; each with the positions of the uses that it numbers."""
    of_weights = [i for i, x in enumerate(active) if program.has_weight(x.invars)]
    yield _find_longest_repeat([_get_call_site(active[i]) for i in of_weights]), of_weights
    if not any(map(_has_kernel, active)):
        return
    # The matmuls between two uses of weights count as one attention, whether it is fused or not.
    gaps = itertools.pairwise([*of_weights, len(active)])
    between = ([i for i in range(start + 1, end) if num_matmuls(active[i])] for start, end in gaps)
    attention = {matmuls[-1] for matmuls in between if matmuls}
    uses = sorted({*of_weights, *attention})
    for with_lines in (True, False):  # layers may also be called from lines of their own
        places = [None if i in attention else _get_call_site(active[i], with_lines) for i in uses]
        repeat = _find_longest_repeat(places, places.index(None) if attention else 0)
        if repeat and any(uses[i] in attention for i in repeat.copies[0]):
            yield repeat, uses


def _has_kernel(instruction: FlatInstruction) -> bool:
    inner = (x for body in get_bodies(instruction) for x in walk_equations(body.jaxpr))
    return any(get_op_kind(x) is OpKind.KERNEL for x in (instruction, *inner))


def _get_call_site(instruction: FlatInstruction, with_lines: bool = True) -> Hashable:
    frames = get_frames(instruction) if with_lines else ()
    calls = tuple((x.file_name, x.line_num) for x in frames if is_user_file(x.file_name))
    return name_of(instruction), calls, *map(get_shape, instruction.invars)


def _find_longest_repeat(places: Sequence[Hashable], before: int = 0) -> RepeatedLayers | None:
    """The longest run of equal copies, with its shortest period.

    It begins with a new place, or anywhere ``before`` this position.
    """
    occurrences = collections.defaultdict(list)
    for number, place in enumerate(places):
        occurrences[place].append(number)
    found = []
    for start in sorted({*range(before), *(numbers[0] for numbers in occurrences.values())}):
        for period in (number - start for number in occurrences[places[start]] if number > start):
            first, count = places[start : start + period], 1
            while places[start + count * period : start + (count + 1) * period] == first:
                count += 1
            if count > 1:
                found.append(RepeatedLayers(start, period, count))
    return max(found, key=lambda x: (x.period * x.count, x.count, -x.start), default=None)
