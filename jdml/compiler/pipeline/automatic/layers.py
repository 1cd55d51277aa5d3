"""Finds the repeated layers of a traced loss, so that a pipeline can assign them to stages.

The input is a ``FlatProgram``: a list of instructions (jaxpr equations), with calls inlined and
scans over layers unrolled. The output divides the instructions into segments::

    head(block2(block1(embed(x))))   ->   [embed], [block1], [block2], [head]

A *stack* is a run of repeated layers. Code between two stacks, such as an encoder's final
normalization, counts as a layer too. Layers are found by repetition and dataflow, so unknown
primitives need no special handling.

Only instructions that compute *activations* are assigned to a segment. These are mainly the arrays
that depend on both weights and batch, and they are computed once and sent to later segments. Other
arrays, such as masks, rotary tables and casts of weights, are recomputed wherever they are needed.

``program.from_batch`` and ``program.from_weights`` are the sets of variables that depend on the
batch and on the weights.
"""

import collections
import itertools
from collections.abc import Iterator, Sequence
from typing import Any

import jax
from jax.extend.core import Var

from jdml.compiler.analysis.flat_program import FlatInstruction, FlatProgram
from jdml.compiler.analysis.repeated_layers import find_repeated_layers
from jdml.compiler.analysis.residuals import num_matmuls
from jdml.compiler.pipeline.automatic.similar_layers import find_similar_layers
from jdml.tracing.dataflow import collect_outputs, find_needed_equations
from jdml.tracing.primitives import get_primitive_name
from jdml.tracing.signature import get_shape_and_dtype, is_prng_key
from jdml.tracing.walk import get_size

_MIN_WEIGHT_SHARE = 0.1
"""The minimum weight count of a stack relative to the largest. It excludes the MLP of a head."""

StackInstructions = list[list[FlatInstruction]]
"""The instructions of each layer of a stack."""


def find_layers(program: FlatProgram) -> list[list[FlatInstruction]]:
    """Returns the instructions that compute each segment's activations, or [] without layers.

    The first segment precedes the layers, and the last one follows them. This function may insert
    copies into ``program`` to make the first layer of a stack identical to the others.
    """
    # Each layer derives its per-example PRNG keys differently. Deriving all of them in segment 0
    # keeps the layers identical.
    keys = {x for x in program.from_batch - program.from_weights if is_prng_key(x.aval)}
    live = find_needed_equations(program.instructions, program.outputs, keys)
    from_batch = [x for x in live if x.outvars[0] in program.from_batch]
    stacks = _keep_stacks_with_unshared_weights(program, list(_find_stacks(program, from_batch)))
    if not stacks:
        return []
    read = (x for instruction in from_batch for x in instruction.invars)
    key_producers = list(
        dict.fromkeys(program.producers[x] for x in read if x in keys and x in program.producers)
    )
    # First, divide all batch-dependent instructions into segments. `assigned` collects those that
    # will stay there, and `end` is the position after the previous stack.
    positions = {instruction: i for i, instruction in enumerate(from_batch)}
    segments = [key_producers]
    assigned = set(key_producers)
    end = 0
    for stack in stacks:
        between = from_batch[end : positions[stack[0][0]]]
        end = positions[stack[-1][-1]] + 1
        added = [*_hoist_per_layer_slices(stack), *_copy_initial_carries(program, stack)]
        assigned.update(added)
        before = [*between, *added]
        # Code that depends on no earlier layer, such as a decoder's embedding lookup, moves to
        # segment 0. The remaining code between two stacks becomes a bridging layer.
        layer_outputs = {
            x for segment in segments[1:] for member in segment for x in member.outvars
        }
        bridge = _find_dependents(before, layer_outputs)
        segments[0] += [x for x in before if x not in bridge]
        segments += [bridge, *stack] if bridge else stack
    segments.append(from_batch[end:])

    # Then keep only the instructions that compute activations. These include matmuls without
    # trainable weights, because a frozen network that the loss closes over is too expensive to
    # recompute.
    assigned.update(x for x in from_batch if x.outvars[0] in program.from_weights or num_matmuls(x))
    activations = set(collect_outputs(assigned))
    assigned.update(
        _find_dependents([x for segment in segments for x in segment], activations - keys)
    )
    return [[x for x in segment if x in assigned] for segment in segments]


def _find_dependents(
    instructions: Sequence[FlatInstruction], sources: set[Var]
) -> list[FlatInstruction]:
    """Returns the instructions that depend, directly or indirectly, on ``sources``."""
    reached, dependents = set(sources), []
    for instruction in instructions:
        if not reached.isdisjoint(instruction.invars):
            reached.update(instruction.outvars)
            dependents.append(instruction)
    return dependents


def _find_stacks(
    program: FlatProgram, from_batch: Sequence[FlatInstruction]
) -> Iterator[StackInstructions]:
    """Yields a candidate stack for each unrolled scan and each Python loop between the scans."""
    # `iteration` is None outside of scans, and otherwise its first element identifies the scan.
    for scan, group in itertools.groupby(from_batch, lambda x: x.iteration and x.iteration[0]):
        run = list(group)
        if scan is not None:
            yield [list(layer) for _, layer in itertools.groupby(run, lambda x: x.iteration)]
        else:
            yield from _find_python_loop_stacks(program, run)


def _find_python_loop_stacks(
    program: FlatProgram, run: list[FlatInstruction]
) -> list[StackInstructions]:
    """Returns the stacks in a run of instructions outside of scans.

    Exact repeats are preferred, unless approximate matching finds more layers in the same range.
    """
    identical = [repeat.copies for repeat in find_repeated_layers(run, min_matmuls_if_two_copies=1)]
    if similar := find_similar_layers(program, run):
        start, end = similar[0].start, similar[-1].stop
        counts = [len(x) for x in identical if x[0].start < end and start < x[-1].stop]
        if len(similar) > max(counts, default=0):
            stack = [run[layer.start : layer.stop] for layer in similar]
            return [
                *_find_python_loop_stacks(program, run[:start]),
                stack,
                *_find_python_loop_stacks(program, run[end:]),
            ]
    return [[run[layer.start : layer.stop] for layer in copies] for copies in identical]


def _keep_stacks_with_unshared_weights(
    program: FlatProgram, stacks: list[StackInstructions]
) -> list[StackInstructions]:
    """Drops the stacks with few per-layer weights, such as the time steps of an unrolled RNN."""

    def find_weights(layer: list[FlatInstruction]) -> set[Var]:
        weights, seen = set(), set()
        pending = [x for instruction in layer for x in instruction.invars]
        while pending:
            x = pending.pop()
            if x in seen or x in program.from_batch or x not in program.from_weights:
                continue
            seen.add(x)
            producer = program.producers.get(x)
            # Stop at a slice of stacked weights, and at a custom derivative with several results.
            # Either may take the weights of all layers, which would make them look shared.
            if producer and not (
                program.match_indexing(x)
                or (producer.outvars[1:] and x in program.nonlinear_rule_results)
            ):
                pending += producer.invars
            else:
                weights.add(x)
        return weights

    def count_unshared(stack: StackInstructions) -> int:
        readers = collections.Counter(x for layer in stack for x in find_weights(layer))
        return sum(get_size(x) for x, count in readers.items() if count < len(stack))

    sizes = list(map(count_unshared, stacks))
    return [
        x for x, size in zip(stacks, sizes, strict=True) if size > _MIN_WEIGHT_SHARE * max(sizes)
    ]


def _are_aligned(stack: StackInstructions) -> bool:
    """Checks whether all layers have the same primitives in the same order, as in most scans."""
    return (
        len({tuple((get_primitive_name(x), len(x.invars)) for x in layer) for layer in stack}) == 1
    )


def _hoist_per_layer_slices(stack: StackInstructions) -> list[FlatInstruction]:
    """Removes and returns the instructions with which layers take different slices of one array.

    The slice offsets would otherwise make the layers differ.
    """
    if not _are_aligned(stack):
        return []
    hoisted: list[FlatInstruction] = []
    for peers in list(zip(*stack, strict=True)):
        is_slice = (
            get_primitive_name(peers[0]) == "slice" and len({x.invars[0] for x in peers}) == 1
        )
        if is_slice and len({tuple(x.params["start_indices"]) for x in peers}) > 1:
            hoisted += peers
            for layer, instruction in zip(stack, peers, strict=True):
                layer.remove(instruction)
    return hoisted


def _copy_initial_carries(program: FlatProgram, stack: StackInstructions) -> list[FlatInstruction]:
    """Copies the initial values of the loop carries, and returns the copy instructions.

    Where later layers read an activation of the previous layer, the first layer may read the batch,
    the initial 0.0 of a sum of losses, or an embedding that all layers also use elsewhere. A copy
    turns that value into an activation, so that the first layer can share the others' program.
    """
    if not _are_aligned(stack[:2]):
        return []
    first_outputs = {x for instruction in stack[0] for x in instruction.outvars}
    # Maps (initial value, its counterpart in the second layer) to the copy of the initial value.
    copies: dict[tuple[Any, Any], Any] = {}
    for first, second in zip(stack[0], stack[1], strict=True):
        for position, (start, carried) in enumerate(zip(first.invars, second.invars, strict=True)):
            if (
                carried in first_outputs
                and start not in first_outputs
                and get_shape_and_dtype(start) == get_shape_and_dtype(carried)
            ):
                if (start, carried) not in copies:
                    (copies[start, carried],) = program.append_call(jax.lax.copy_p.bind, start)
                first.invars[position] = copies[start, carried]
    return [program.producers[x] for x in copies.values()]
