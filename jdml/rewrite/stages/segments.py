"""Completes each part of a model to a function, and finds the layers that are equal.

Besides activations and the batch, a part takes *inputs*, which are known before the pipeline runs:
weights, state, constants, and the random keys and scalars that follow from them. So a layer's
dropout key is stacked like its weights, and an L2 penalty reaches the last part as one number.
A weight's nonlinear custom derivative also runs before the pipeline, to get the whole gradient.
"""

import collections
import dataclasses
import itertools
from collections.abc import Hashable, Sequence
from typing import Any

import jax
from jax.extend.core import Var

from jdml.tracing.dataflow import collect_inputs, collect_outputs, find_dependents
from jdml.tracing.flat_program import CheckpointCall, FlatInstruction, FlatProgram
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
    """What runs before the layers, one layer, or what runs after them.

    Equal layers list their instructions and variables in the same order.

    Attributes:
      instructions: Each with the checkpoint in which it runs.
      inputs: The variables that are known before the pipeline runs.
      reads: The activations of earlier parts.
    """

    instructions: dict[FlatInstruction, CheckpointCall | None] = dataclasses.field(
        default_factory=dict
    )
    inputs: list[Var] = dataclasses.field(default_factory=list)
    reads: list[Var] = dataclasses.field(default_factory=list)

    @property
    def results(self) -> list[Var]:
        """All variables that it computes."""
        return collect_outputs(self.instructions)

    def run(
        self, values: Environment, wanted: Sequence[Var], checkpoints: bool = True
    ) -> list[Any]:
        """The wanted variables, from those that the part takes, with or without its checkpoints."""
        values = dict(values)
        groups = [list(x) for _, x in itertools.groupby(self.instructions, self.instructions.get)]
        for number, group in enumerate(groups):
            if (checkpoint := self.instructions[group[0]]) is None or not checkpoints:
                run_equations(group, values)
                continue
            later = set(collect_inputs([x for rest in groups[number + 1 :] for x in rest], wanted))
            outputs = [x for instruction in group for x in instruction.outvars if x in later]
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
    program: FlatProgram, owned: list[list[FlatInstruction]], results: Sequence[Var]
) -> list[ModelSegment]:
    """The parts that run these instructions and what they need; the last also gives ``results``."""
    owners = {x: i for i, part in enumerate(owned) for one in part for x in one.outvars}
    inputs = _find_precomputed_inputs(program, owned)
    parts = []
    for number, instructions in enumerate(owned):
        part, known = ModelSegment(), set()
        goals = [(x.outvars[0], x.checkpoint) for x in instructions]
        goals += [(x, None) for x in results if number == len(owned) - 1]
        # A search in depth lists a mask where it is first read, wherever the model computes it.
        waiting = goals[::-1]
        while waiting:
            x, checkpoint = waiting.pop()
            maker = program.producers.get(x)
            if x in known:
                continue
            if owners.get(x, number) < number:
                part.reads.append(x)
            elif x in inputs and x not in owners:
                part.inputs.append(x)
            elif maker is not None:
                if missing := [y for y in maker.invars if y not in known]:
                    waiting += [(y, checkpoint) for y in (x, *reversed(missing))]
                    continue
                part.instructions[maker] = checkpoint
                known.update(maker.outvars)
            known.add(x)
        parts.append(part)
    return parts


def _find_precomputed_inputs(program: FlatProgram, owned: list[list[FlatInstruction]]) -> set[Var]:
    """The variables that are computed before the pipeline, and not in the parts that read them."""
    from_arguments = find_dependents(program.instructions, program.inputs)
    found = {*program.inputs, *program.constants, *program.nonlinear_rule_results}
    found |= {x for x in program.producers if is_prng_key(x.aval)}
    found |= {x for x in from_arguments if get_size(x) == 1}
    found -= program.from_batch

    readers: dict[Var, set[int]] = collections.defaultdict(set)
    owners = {instruction: i for i, part in enumerate(owned) for instruction in part}
    for instruction in reversed(program.instructions):
        if instruction in owners:
            parts = {owners[instruction]}
        else:
            parts = set().union(*(readers[x] for x in instruction.outvars if x not in found))
        for x in instruction.invars:
            readers[x] |= parts
    # A layer takes its own row of an array whose other rows go to other layers.
    for x in program.producers.keys() - program.from_batch:
        if (row := program.match_indexing(x)) and readers[x] < readers[row[0]]:
            found.add(x)
    return found


def group_identical_layers(
    layers: Sequence[ModelSegment], batch: Sequence[Var], with_gradient: set[Var]
) -> list[list[int]]:
    """The numbers of the layers, in groups that have the same forward and backward pass."""
    signatures: dict[int, Hashable] = {}

    def operation(instruction: FlatInstruction) -> Hashable:
        key = id(instruction.equation)  # the layers of a scan share their equations
        if key not in signatures:
            signatures[key] = equation_signature(instruction.equation, with_gradient=True)
        return signatures[key], with_gradient.isdisjoint(instruction.outvars)

    kinds: dict[Hashable, list[int]] = collections.defaultdict(list)
    for number, layer in enumerate(layers):
        taken = (*batch, *layer.inputs, *layer.reads)
        program = dataflow_signature(taken, list(layer.instructions), (), operation)
        kinds[tuple(map(get_shape_and_dtype, layer.inputs)), program].append(number)
    return list(kinds.values())
