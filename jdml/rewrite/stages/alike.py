"""Finds layers that use their weights alike, and differ between these uses, as in their window.

Their instructions do not repeat one by one. But each use of a weight is reached by the same calls
of Python in all of them. A wrong guess here only costs memory, because any cut has the same result.
"""

import collections
import itertools
from collections.abc import Hashable, Sequence

from jdml.tracing.flat import FlatProgram, Instruction
from jdml.tracing.primitives import name_of
from jdml.tracing.repeats import Repeat, live_bytes
from jdml.tracing.residuals import num_matmuls
from jdml.tracing.walk import frames_of, is_users_file, shape_of, size_of

_LEAST_MATMULS = 2
"""A layer has at least so many matmuls with weights."""


def find_alike(program: FlatProgram, run: Sequence[Instruction]) -> list[range]:
    """The positions of each layer of the longest such stack in a run; empty if there is none."""
    # Masks and rotary tables need no weights, and may be computed anywhere.
    positions = [i for i, x in enumerate(run) if x.outvars[0] in program.from_weights]
    active = [run[i] for i in positions]
    uses = [i for i, x in enumerate(active) if program.has_weight(x.invars)]
    repeat = _longest_repeat([_place_of(active[i]) for i in uses])
    if (
        repeat is None
        or sum(num_matmuls(active[uses[i]]) for i in repeat.copies[0]) < _LEAST_MATMULS
    ):
        return []
    # A layer ends where least is passed on, between its last use of a weight and the next one.
    live = live_bytes(active, size=size_of)
    last, following = uses[repeat.copies[0][-1]], uses[repeat.copies[1][0]]
    cut = min(range(following, last, -1), key=live.__getitem__)
    earliest = uses[repeat.start - 1] + 1 if repeat.start else 0
    start, uses = max(uses[repeat.start] - (following - cut), earliest), [*uses, len(active)]
    ends = [min(uses[copy[-1]] + cut - last, uses[copy.stop]) for copy in repeat.copies]
    borders = [positions[start], *(positions[end - 1] + 1 for end in ends)]
    return [range(*pair) for pair in itertools.pairwise(borders)]


def _place_of(instruction: Instruction) -> Hashable:
    frames = frames_of(instruction)
    calls = tuple((x.file_name, x.line_num) for x in frames if is_users_file(x.file_name))
    return name_of(instruction), calls, *map(shape_of, instruction.invars)


def _longest_repeat(places: list[Hashable]) -> Repeat | None:
    """The longest run of equal copies that begins with a new place, with its shortest period."""
    occurrences = collections.defaultdict(list)
    for number, place in enumerate(places):
        occurrences[place].append(number)
    found = []
    for start, *later in occurrences.values():
        for period in (number - start for number in later):
            first, count = places[start : start + period], 1
            while places[start + count * period : start + (count + 1) * period] == first:
                count += 1
            if count > 1:
                found.append(Repeat(start, period, count))
    return max(found, key=lambda x: (x.period * x.count, x.count, -x.start), default=None)
