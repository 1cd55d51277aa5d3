"""Builds the runnable segments of a pipelined model, and groups the layers that are identical.

``find_layers`` assigns each segment the instructions (jaxpr equations) that compute its
activations. This module adds the instructions that these depend on, such as mask construction.

Besides the batch and earlier activations, a segment takes *inputs* that are computed before the
pipeline runs: weights, state, constants, and the PRNG keys and scalars derived from them. A layer's
dropout key is therefore stacked like its weights, and an L2 penalty reaches the last segment as one
scalar. A nonlinear custom derivative of a weight also runs outside the pipeline, so that it
receives the full gradient.
"""

import collections
import dataclasses
import itertools
from collections.abc import Hashable, Sequence
from typing import Any

import jax
from jax.extend.core import Var

from jdml.compiler.analysis.flat_program import CheckpointCall, FlatInstruction, FlatProgram
from jdml.tracing.dataflow import collect_inputs, collect_outputs, find_dependents
from jdml.tracing.interpret import Environment, run_equations
from jdml.tracing.signature import (
    dataflow_signature,
    equation_signature,
    get_shape_and_dtype,
    is_prng_key,
)
from jdml.tracing.walk import get_size


@dataclasses.dataclass(eq=False)
class ModelSegment:
    """The code before the layers, one layer, or the code after the layers.

    Identical layers list their instructions and variables in the same order.

    Attributes:
      instructions: The instructions in order, each mapped to its ``jax.checkpoint`` call or None.
      inputs: The variables that are computed before the pipeline runs.
      reads: The activations that the segment reads from earlier segments.
    """

    instructions: dict[FlatInstruction, CheckpointCall | None] = dataclasses.field(
        default_factory=dict
    )
    inputs: list[Var] = dataclasses.field(default_factory=list)
    reads: list[Var] = dataclasses.field(default_factory=list)

    @property
    def results(self) -> list[Var]:
        """All variables that the segment computes."""
        return collect_outputs(self.instructions)

    def run(
        self, values: Environment, wanted: Sequence[Var], checkpoints: bool = True
    ) -> list[Any]:
        """Evaluates the segment on ``values`` and returns the ``wanted`` variables.

        If ``checkpoints`` is False, the model's ``jax.checkpoint`` calls are not reapplied.
        """
        values = dict(values)
        groups = [list(x) for _, x in itertools.groupby(self.instructions, self.instructions.get)]
        for index, group in enumerate(groups):
            if (checkpoint := self.instructions[group[0]]) is None or not checkpoints:
                run_equations(group, values)
                continue
            needed_later = set(
                collect_inputs([x for rest in groups[index + 1 :] for x in rest], wanted)
            )
            outputs = [x for instruction in group for x in instruction.outvars if x in needed_later]
            values |= _run_checkpointed(group, values, outputs, checkpoint)
        return [values[x] for x in wanted]


def _run_checkpointed(
    group: list[FlatInstruction],
    values: Environment,
    outputs: list[Var],
    checkpoint: CheckpointCall,
) -> Environment:
    def block() -> list[Any]:
        computed = run_equations(group, dict(values))
        return [computed[x] for x in outputs]

    return dict(zip(outputs, jax.checkpoint(block, policy=checkpoint.policy)(), strict=True))


def build_segments(
    program: FlatProgram, assigned: list[list[FlatInstruction]], results: Sequence[Var]
) -> list[ModelSegment]:
    """Builds each segment from its ``assigned`` instructions and their dependencies.

    The last segment also computes ``results``.
    """
    owners = {
        x: i for i, segment in enumerate(assigned) for member in segment for x in member.outvars
    }
    inputs = _find_precomputed_inputs(program, assigned)
    segments = []
    for index, instructions in enumerate(assigned):
        segment, known = ModelSegment(), set()
        goals = [(x.outvars[0], x.checkpoint) for x in instructions]
        goals += [(x, None) for x in results if index == len(assigned) - 1]
        # A depth-first search emits a value such as a mask just before its first use, regardless of
        # where the model computed it. Identical layers thus get the same instruction order.
        pending = goals[::-1]
        while pending:
            x, checkpoint = pending.pop()
            producer = program.producers.get(x)
            if x in known:
                continue
            if owners.get(x, index) < index:  # An earlier segment computes x.
                segment.reads.append(x)
            elif x in inputs and x not in owners:
                segment.inputs.append(x)
            elif producer is not None:
                if missing := [y for y in producer.invars if y not in known]:
                    # Visit the missing operands first, and then x again.
                    pending += [(y, checkpoint) for y in (x, *reversed(missing))]
                    continue
                segment.instructions[producer] = checkpoint
                known.update(producer.outvars)
            known.add(x)
        segments.append(segment)
    return segments


def _find_precomputed_inputs(
    program: FlatProgram, assigned: list[list[FlatInstruction]]
) -> set[Var]:
    """Returns the variables to compute before the pipeline instead of in the segments."""
    from_arguments = find_dependents(program.instructions, program.inputs)
    precomputed = {*program.inputs, *program.constants, *program.nonlinear_rule_results}
    precomputed |= {x for x in program.producers if is_prng_key(x.aval)}
    precomputed |= {x for x in from_arguments if get_size(x) == 1}
    precomputed -= program.from_batch

    # Find the indices of the segments that need each variable, directly or through unassigned
    # instructions.
    readers: dict[Var, set[int]] = collections.defaultdict(set)
    owners = {instruction: i for i, segment in enumerate(assigned) for instruction in segment}
    for instruction in reversed(program.instructions):
        if instruction in owners:
            segments = {owners[instruction]}
        else:
            segments = set().union(
                *(readers[x] for x in instruction.outvars if x not in precomputed)
            )
        for x in instruction.invars:
            readers[x] |= segments
    # If other segments also read a stacked array, pass a layer only its slice of the array.
    for x in program.producers.keys() - program.from_batch:
        if (indexing := program.match_indexing(x)) and readers[x] < readers[indexing[0]]:
            precomputed.add(x)
    return precomputed


def group_identical_layers(
    layers: Sequence[ModelSegment], batch: Sequence[Var], differentiated: set[Var]
) -> list[list[int]]:
    """Returns lists of the indices of layers that have identical forward and backward passes."""
    signatures: dict[int, Hashable] = {}

    def get_signature(instruction: FlatInstruction) -> Hashable:
        key = id(instruction.equation)  # The layers of a scan share their equations.
        if key not in signatures:
            signatures[key] = equation_signature(instruction.equation, with_gradient=True)
        return signatures[key], differentiated.isdisjoint(instruction.outvars)

    groups: dict[Hashable, list[int]] = collections.defaultdict(list)
    for index, layer in enumerate(layers):
        arguments = (*batch, *layer.inputs, *layer.reads)
        program = dataflow_signature(arguments, list(layer.instructions), (), get_signature)
        groups[tuple(map(get_shape_and_dtype, layer.inputs)), program].append(index)
    return list(groups.values())
