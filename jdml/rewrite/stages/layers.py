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

from jdml.rewrite.stages.similar_layers import find_similar_layers
from jdml.tracing.dataflow import collect_outputs, find_needed_equations
from jdml.tracing.flat_program import FlatInstruction, FlatProgram
from jdml.tracing.primitives import name_of
from jdml.tracing.repeated_layers import find_repeated_layers
from jdml.tracing.residuals import num_matmuls
from jdml.tracing.signature import get_shape_and_dtype, is_prng_key
from jdml.tracing.walk import get_size

_MIN_WEIGHT_SHARE = 0.1
"""A stack counts if it has this share of the largest one's weights, unlike the MLP of a head."""

StackInstructions = list[list[FlatInstruction]]
"""The instructions of each layer of a stack."""


def find_layers(program: FlatProgram) -> list[list[FlatInstruction]]:
    """For each part, the instructions that compute its activations; empty without layers.

    It inserts copies into the program, where these make a first layer equal to the later ones.
    """
    # Keys of single samples are derived in another way for each layer, so part 0 derives them all.
    keys = {x for x in program.from_batch - program.from_weights if is_prng_key(x.aval)}
    live = find_needed_equations(program.instructions, program.outputs, keys)
    main = [x for x in live if x.outvars[0] in program.from_batch]
    stacks = _keep_stacks_with_unshared_weights(program, list(_find_stacks(program, main)))
    if not stacks:
        return []
    read = (x for instruction in main for x in instruction.invars)
    early = list(
        dict.fromkeys(program.producers[x] for x in read if x in keys and x in program.producers)
    )
    positions = {instruction: i for i, instruction in enumerate(main)}
    parts, sent, end = [early], set(early), 0
    for stack in stacks:
        between, end = main[end : positions[stack[0][0]]], positions[stack[-1][-1]] + 1
        added = [*_hoist_per_layer_slices(stack), *_copy_initial_carries(program, stack)]
        sent.update(added)
        before = [*between, *added]
        # A decoder's embedding needs no layer of the encoder, and moves to part 0 with its table.
        of_layers = {x for part in parts[1:] for one in part for x in one.outvars}
        bridge = _find_dependents(before, of_layers)
        parts[0] += [x for x in before if x not in bridge]
        parts += [bridge, *stack] if bridge else stack
    parts.append(main[end:])

    # A frozen network that the loss closes over has no weights, but is too costly to repeat.
    sent.update(x for x in main if x.outvars[0] in program.from_weights or num_matmuls(x))
    activations = set(collect_outputs(sent))
    sent.update(_find_dependents([x for part in parts for x in part], activations - keys))
    return [[x for x in part if x in sent] for part in parts]


def _find_dependents(
    instructions: Sequence[FlatInstruction], sources: set[Var]
) -> list[FlatInstruction]:
    """The instructions that depend on these variables."""
    reached, found = set(sources), []
    for instruction in instructions:
        if not reached.isdisjoint(instruction.invars):
            reached.update(instruction.outvars)
            found.append(instruction)
    return found


def _find_stacks(
    program: FlatProgram, main: Sequence[FlatInstruction]
) -> Iterator[StackInstructions]:
    """The iterations of each scan, and the repeats of Python loops between the scans."""
    for scan, group in itertools.groupby(main, lambda x: x.iteration and x.iteration[0]):
        run = list(group)
        if scan is not None:
            yield [list(copy) for _, copy in itertools.groupby(run, lambda x: x.iteration)]
        else:
            yield from _find_python_loop_stacks(program, run)


def _find_python_loop_stacks(
    program: FlatProgram, run: list[FlatInstruction]
) -> list[StackInstructions]:
    """Equal layers, unless layers that are only alike divide the same instructions more finely."""
    equal = [repeat.copies for repeat in find_repeated_layers(run, min_matmuls_if_two_copies=1)]
    if alike := find_similar_layers(program, run):
        start, end = alike[0].start, alike[-1].stop
        counts = [len(x) for x in equal if x[0].start < end and start < x[-1].stop]
        if len(alike) > max(counts, default=0):
            stack = [run[copy.start : copy.stop] for copy in alike]
            return [
                *_find_python_loop_stacks(program, run[:start]),
                stack,
                *_find_python_loop_stacks(program, run[end:]),
            ]
    return [[run[copy.start : copy.stop] for copy in copies] for copies in equal]


def _keep_stacks_with_unshared_weights(
    program: FlatProgram, stacks: list[StackInstructions]
) -> list[StackInstructions]:
    """The stacks with many weights that only one of their layers reads, unlike an unrolled RNN."""

    def weights_of(copy: list[FlatInstruction]) -> set[Var]:
        found, seen = set(), set()
        waiting = [x for instruction in copy for x in instruction.invars]
        while waiting:
            x = waiting.pop()
            if x in seen or x in program.from_batch or x not in program.from_weights:
                continue
            seen.add(x)
            maker = program.producers.get(x)
            # One custom derivative may take the weights of all layers, and return each to its own.
            if maker and not (
                program.match_indexing(x)
                or (maker.outvars[1:] and x in program.nonlinear_rule_results)
            ):
                waiting += maker.invars
            else:
                found.add(x)
        return found

    def own_size(stack: StackInstructions) -> int:
        readers = collections.Counter(x for copy in stack for x in weights_of(copy))
        return sum(get_size(x) for x, number in readers.items() if number < len(stack))

    sizes = list(map(own_size, stacks))
    return [
        x for x, size in zip(stacks, sizes, strict=True) if size > _MIN_WEIGHT_SHARE * max(sizes)
    ]


def _are_aligned(copies: StackInstructions) -> bool:
    """Whether the layers have the same primitives in the same order, as most scans' do."""
    return len({tuple((name_of(x), len(x.invars)) for x in copy) for copy in copies}) == 1


def _hoist_per_layer_slices(stack: StackInstructions) -> list[FlatInstruction]:
    """Takes the instructions out of the layers by which each cuts its own slice of one array."""
    if not _are_aligned(stack):
        return []
    found: list[FlatInstruction] = []
    for peers in list(zip(*stack, strict=True)):
        is_slice = name_of(peers[0]) == "slice" and len({x.invars[0] for x in peers}) == 1
        if is_slice and len({tuple(x.params["start_indices"]) for x in peers}) > 1:
            found += peers
            for copy, instruction in zip(stack, peers, strict=True):
                copy.remove(instruction)
    return found


def _copy_initial_carries(program: FlatProgram, stack: StackInstructions) -> list[FlatInstruction]:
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
            if (
                carried in made
                and start not in made
                and get_shape_and_dtype(start) == get_shape_and_dtype(carried)
            ):
                if (start, carried) not in copies:
                    (copies[start, carried],) = program.append_call(jax.lax.copy_p.bind, start)
                first.invars[position] = copies[start, carried]
    return [program.producers[x] for x in copies.values()]
