"""Finds layer boundaries when the layers of a Python loop are similar but not identical.

Automatic pipelining normally finds layers as exact repeats in the traced list of instructions
(jaxpr equations). That fails if, for example, only some layers use a sliding window. This module
compares only the *uses* of weights, that is, the instructions that read a weight. Each use is
identified by its Python call stack and operand shapes, which are the same in every layer::

    instructions:  qkv window softmax out | qkv softmax out | qkv window softmax out
    weight uses:   qkv                out | qkv         out | qkv                out

Attention fusion also makes identical layers differ, because it shares their masks and chooses a
kernel for each layer. It preserves the order of weight uses and attention, so that order is matched
as well if the program contains kernels.

This is a heuristic, which ignores all other instructions. A poor boundary only costs memory,
because any split of the program computes the same result.
"""

import itertools
from collections.abc import Hashable, Iterator, Sequence

from jdml.compiler.analysis.flat_program import FlatInstruction, FlatProgram
from jdml.compiler.analysis.repeated_layers import RepeatedLayers, compute_live_bytes
from jdml.compiler.analysis.residuals import num_matmuls
from jdml.tracing.components import group_by
from jdml.tracing.primitives import OpKind, get_op_kind, get_primitive_name
from jdml.tracing.walk import get_frames, get_shape, get_size, is_user_file, walk_bodies

_MIN_MATMULS_PER_LAYER = 2
"""The minimum number of matmuls for a repeating unit to count as a layer."""


def find_similar_layers(
    program: FlatProgram, instructions: Sequence[FlatInstruction]
) -> list[range]:
    """Finds the longest sequence of similar layers among consecutive instructions.

    Returns:
      One range of indices into ``instructions`` per layer, or an empty list if none are found.
    """
    # Ignore values that do not depend on weights, such as masks and rotary tables, because the
    # model may compute them anywhere.
    positions = [i for i, x in enumerate(instructions) if x.outvars[0] in program.from_weights]
    dependent = [instructions[i] for i in positions]
    candidates = [
        (repeat, uses)
        for repeat, uses in _find_candidate_repeats(program, dependent)
        if repeat
        and sum(num_matmuls(dependent[uses[i]]) for i in repeat.copies[0]) >= _MIN_MATMULS_PER_LAYER
    ]
    if not candidates:
        return []
    # ``repeat`` indexes ``uses``, whose entries index ``dependent``. At the end, ``positions``
    # converts these to indices into ``instructions``.
    repeat, uses = max(candidates, key=lambda pair: pair[0].count)
    # Between the first layer's last use and the second layer's first use, place the boundary where
    # the fewest array elements are live.
    live_sizes = compute_live_bytes(dependent, size=get_size)
    last_use, next_use = uses[repeat.copies[0][-1]], uses[repeat.copies[1][0]]
    boundary = min(range(next_use, last_use, -1), key=live_sizes.__getitem__)
    # Apply the same offsets to the other boundaries, without crossing a neighboring use.
    earliest = uses[repeat.start - 1] + 1 if repeat.start else 0
    start = max(uses[repeat.start] - (next_use - boundary), earliest)
    uses = [*uses, len(dependent)]  # The sentinel gives the last layer a following use.
    ends = [min(uses[layer[-1]] + boundary - last_use, uses[layer.stop]) for layer in repeat.copies]
    boundaries = [positions[start], *(positions[end - 1] + 1 for end in ends)]
    return [range(*pair) for pair in itertools.pairwise(boundaries)]


def _find_candidate_repeats(
    program: FlatProgram, instructions: Sequence[FlatInstruction]
) -> Iterator[tuple[RepeatedLayers | None, list[int]]]:
    """Yields ``(repeat, uses)`` candidates, the most reliable first.

    ``uses`` holds the indices of the instructions that were compared. ``repeat`` is the repeating
    pattern found among them, or None; its ``copies`` are ranges of indices into ``uses``.
    """
    weight_uses = [i for i, x in enumerate(instructions) if program.has_weight(x.invars)]
    yield _find_longest_repeat([_get_call_site(instructions[i]) for i in weight_uses]), weight_uses
    if not any(map(_has_kernel, instructions)):
        return
    # The matmuls between two uses of weights count as one attention, whether it is fused or not.
    gaps = itertools.pairwise([*weight_uses, len(instructions)])
    gap_matmuls = (
        [i for i in range(start + 1, end) if num_matmuls(instructions[i])] for start, end in gaps
    )
    attention = {matmuls[-1] for matmuls in gap_matmuls if matmuls}
    uses = sorted({*weight_uses, *attention})
    # Retry without source lines, because each layer may be called from a different line.
    for with_lines in (True, False):
        sites = [
            None if i in attention else _get_call_site(instructions[i], with_lines) for i in uses
        ]
        repeat = _find_longest_repeat(sites, sites.index(None) if attention else 0)
        if repeat and any(uses[i] in attention for i in repeat.copies[0]):
            yield repeat, uses


def _has_kernel(instruction: FlatInstruction) -> bool:
    """Checks whether the instruction is, or contains, a kernel call such as fused attention."""
    return any(get_op_kind(x) is OpKind.KERNEL for x in (instruction, *walk_bodies(instruction)))


def _get_call_site(instruction: FlatInstruction, with_lines: bool = True) -> Hashable:
    """Returns a key made of the primitive, the user's call stack, and the operand shapes."""
    frames = get_frames(instruction) if with_lines else ()
    call_stack = tuple((x.file_name, x.line_num) for x in frames if is_user_file(x.file_name))
    return get_primitive_name(instruction), call_stack, *map(get_shape, instruction.invars)


def _find_longest_repeat(sites: Sequence[Hashable], start_before: int = 0) -> RepeatedLayers | None:
    """Finds the longest back-to-back repetition in ``sites``, preferring the shortest period.

    For example, ``x a b a b a b y`` gives start 1, period 2 and count 3. A repetition must start at
    the first occurrence of an element, or at any index below ``start_before``.
    """
    occurrences = group_by(range(len(sites)), lambda index: sites[index])
    candidates = []
    for start in sorted({*range(start_before), *(indices[0] for indices in occurrences.values())}):
        for period in (index - start for index in occurrences[sites[start]] if index > start):
            pattern, count = sites[start : start + period], 1
            while sites[start + count * period : start + (count + 1) * period] == pattern:
                count += 1
            if count > 1:
                candidates.append(RepeatedLayers(start, period, count))
    return max(candidates, key=lambda x: (x.period * x.count, x.count, -x.start), default=None)
