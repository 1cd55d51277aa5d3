"""Finds the layers of a flat program, and the part that computes each activation.

Part 0 comes before the layers, and the last part after them. Whatever lies between two stacks of
layers, such as an encoder's final normalization, is a layer too.

An *activation* is computed once, and sent to the later parts that read it. These are the arrays
that depend on both weights and samples. Every part computes the rest again where it needs it:
masks, rotary tables, casts of weights.
"""

import collections
import itertools
from collections.abc import Iterator, Sequence
from typing import Any

import jax
from jax.extend.core import Var

from jdml.rewrite.stages.alike import find_alike
from jdml.tracing.flat import FlatProgram, Instruction
from jdml.tracing.flow import made_by, needed_for
from jdml.tracing.primitives import name_of
from jdml.tracing.repeats import find_repeats
from jdml.tracing.residuals import num_matmuls
from jdml.tracing.signature import is_key, type_of
from jdml.tracing.walk import size_of

_LEAST_SHARE = 0.1
"""A stack counts if it has this share of the largest one's weights, unlike the MLP of a head."""

Copies = list[list[Instruction]]
"""The instructions of each layer of a stack."""


def find_layers(program: FlatProgram) -> list[list[Instruction]]:
    """For each part, the instructions that compute its activations; empty without layers.

    It inserts copies into the program, where these make a first layer equal to the later ones.
    """
    # Keys of single samples are derived in another way for each layer, so part 0 derives them all.
    keys = {x for x in program.from_samples - program.from_weights if is_key(x.aval)}
    live = needed_for(program.instructions, program.outputs, keys)
    main = [x for x in live if x.outvars[0] in program.from_samples]
    stacks = _with_own_weights(program, list(_repeats(program, main)))
    if not stacks:
        return []
    read = (x for instruction in main for x in instruction.invars)
    early = list(
        dict.fromkeys(program.makers[x] for x in read if x in keys and x in program.makers)
    )
    positions = {instruction: i for i, instruction in enumerate(main)}
    parts, sent, end = [early], set(early), 0
    for stack in stacks:
        between, end = main[end : positions[stack[0][0]]], positions[stack[-1][-1]] + 1
        added = [*_own_slices(stack), *_copies_of_carries(program, stack)]
        sent.update(added)
        before = [*between, *added]
        # A decoder's embedding needs no layer of the encoder, and moves to part 0 with its table.
        of_layers = {x for part in parts[1:] for one in part for x in one.outvars}
        bridge = _following(before, of_layers)
        parts[0] += [x for x in before if x not in bridge]
        parts += [bridge, *stack] if bridge else stack
    parts.append(main[end:])

    # A frozen network that the loss closes over has no weights, but is too costly to repeat.
    sent.update(x for x in main if x.outvars[0] in program.from_weights or num_matmuls(x))
    activations = set(made_by(sent))
    sent.update(_following([x for part in parts for x in part], activations - keys))
    return [[x for x in part if x in sent] for part in parts]


def _following(instructions: Sequence[Instruction], sources: set[Var]) -> list[Instruction]:
    """The instructions that depend on these variables."""
    reached, found = set(sources), []
    for instruction in instructions:
        if not reached.isdisjoint(instruction.invars):
            reached.update(instruction.outvars)
            found.append(instruction)
    return found


def _repeats(program: FlatProgram, main: Sequence[Instruction]) -> Iterator[Copies]:
    """The iterations of each scan, and the repeats of Python loops between the scans."""
    for scan, group in itertools.groupby(main, lambda x: x.iteration and x.iteration[0]):
        run = list(group)
        if scan is not None:
            yield [list(copy) for _, copy in itertools.groupby(run, lambda x: x.iteration)]
        else:
            yield from _of_loops(program, run)


def _of_loops(program: FlatProgram, run: list[Instruction]) -> list[Copies]:
    """Equal layers, unless layers that are only alike divide the same instructions more finely."""
    equal = [repeat.copies for repeat in find_repeats(run, matmuls_of_a_pair=1)]
    if alike := find_alike(program, run):
        start, end = alike[0].start, alike[-1].stop
        counts = [len(x) for x in equal if x[0].start < end and start < x[-1].stop]
        if len(alike) > max(counts, default=0):
            stack = [run[copy.start : copy.stop] for copy in alike]
            return [*_of_loops(program, run[:start]), stack, *_of_loops(program, run[end:])]
    return [[run[copy.start : copy.stop] for copy in copies] for copies in equal]


def _with_own_weights(program: FlatProgram, stacks: list[Copies]) -> list[Copies]:
    """The stacks with many weights that only one of their layers reads, unlike an unrolled RNN."""

    def weights_of(copy: list[Instruction]) -> set[Var]:
        found, seen = set(), set()
        waiting = [x for instruction in copy for x in instruction.invars]
        while waiting:
            x = waiting.pop()
            if x in seen or x in program.from_samples or x not in program.from_weights:
                continue
            seen.add(x)
            maker = program.makers.get(x)
            # One custom derivative may take the weights of all layers, and return each to its own.
            if maker and not (program.row_of(x) or (maker.outvars[1:] and x in program.from_rules)):
                waiting += maker.invars
            else:
                found.add(x)
        return found

    def own_size(stack: Copies) -> int:
        readers = collections.Counter(x for copy in stack for x in weights_of(copy))
        return sum(size_of(x) for x, number in readers.items() if number < len(stack))

    sizes = list(map(own_size, stacks))
    return [x for x, size in zip(stacks, sizes, strict=True) if size > _LEAST_SHARE * max(sizes)]


def _are_aligned(copies: Copies) -> bool:
    """Whether the layers have the same primitives in the same order, as most scans' do."""
    return len({tuple((name_of(x), len(x.invars)) for x in copy) for copy in copies}) == 1


def _own_slices(stack: Copies) -> list[Instruction]:
    """Takes the instructions out of the layers by which each cuts its own slice of one array."""
    if not _are_aligned(stack):
        return []
    found: list[Instruction] = []
    for peers in list(zip(*stack, strict=True)):
        is_slice = name_of(peers[0]) == "slice" and len({x.invars[0] for x in peers}) == 1
        if is_slice and len({tuple(x.params["start_indices"]) for x in peers}) > 1:
            found += peers
            for copy, instruction in zip(stack, peers, strict=True):
                copy.remove(instruction)
    return found


def _copies_of_carries(program: FlatProgram, stack: Copies) -> list[Instruction]:
    """Lets the first layer read a new activation wherever the second reads one of the first.

    It may read the batch there, the 0.0 with which a sum of losses begins, or an embedding that all
    layers also read elsewhere. Without the copy it would be a kind of layer of its own.
    """
    if not _are_aligned(stack[:2]):
        return []
    made = {x for instruction in stack[0] for x in instruction.outvars}
    copies: dict[tuple[Any, Any], Any] = {}
    for first, second in zip(stack[0], stack[1], strict=True):
        for position, (start, carried) in enumerate(zip(first.invars, second.invars, strict=True)):
            if carried in made and start not in made and type_of(start) == type_of(carried):
                if (start, carried) not in copies:
                    (copies[start, carried],) = program.call(jax.lax.copy_p.bind, start)
                first.invars[position] = copies[start, carried]
    return [program.makers[x] for x in copies.values()]
