"""Groups matrix operations into regions, during which a device keeps whole matrices.

For Muon, each weight has one region::

    m = beta * m + g             # outside: two arrays would have to move
    x = reshape(m) / norm(m)     # its extension: everything is computed from m alone
    y = scan(newton_schulz, x)   # its core
    u = reshape(y)               # its extension

The extension matters if the reshape merges layers with sharded experts or pipeline stages, because
no ``PartitionSpec`` describes the merged dim.
"""

import collections
from collections.abc import Collection, Sequence
from typing import NamedTuple

from jax.extend.core import JaxprEqn, Var

from jdml.compiler.analysis.batch_splitting.forms import get_atoms
from jdml.tracing.components import find_components
from jdml.tracing.dataflow import (
    collect_inputs,
    collect_outputs,
    filter_variables,
    find_dependents,
    find_needed_equations,
)
from jdml.tracing.inlining import InlinedJaxpr
from jdml.tracing.primitives import OpKind, get_op_kind, get_primitive_name
from jdml.tracing.signature import is_prng_key
from jdml.tracing.walk import get_dtype, get_shape, get_size, walk_bodies

_IMMOVABLE_KINDS = (OpKind.COLLECTIVE, OpKind.SHARD_MAP, OpKind.OPAQUE, OpKind.UNKNOWN)
_RESHAPES = ("reshape", "squeeze", "transpose")


class MatrixRegion(NamedTuple):
    """Equations in program order, with their free variables and the results that others use."""

    inputs: list[Var]
    equations: list[JaxprEqn]
    outputs: list[Var]


class RegionPhase(NamedTuple):
    """Ordinary equations, followed by the cores of regions that do not depend on each other."""

    equations: list[JaxprEqn]
    cores: list[MatrixRegion]


class RegionFinder:
    """The regions of a program.

    Args:
      program: A program whose calls of matrix operations have been inlined.
      operations: Its equations that are matrix operations, or that contain some.
    """

    def __init__(self, program: InlinedJaxpr, operations: Collection[JaxprEqn]) -> None:
        self._program, self._outputs = program, set(program.outputs)
        self._consumers: dict[Var, set[JaxprEqn]] = collections.defaultdict(set)
        for equation in program.equations:
            for x in filter_variables(equation.invars):
                self._consumers[x].add(equation)
        movable = list(filter(_is_movable, program.equations))
        results = collect_outputs(x for x in movable if x in operations)
        dependents = find_dependents(movable, results)
        self._in_cores = {
            x for x in find_needed_equations(movable, results) if x.outvars[0] in dependents
        }
        # For an array that is computed from at most one other array: that array, if any, and the
        # equations that lead from it.
        self._sources: dict[Var, set[Var]] = {}
        self._derivations: dict[Var, list[JaxprEqn]] = {}
        for equation in movable:
            if equation not in self._in_cores and not _shrinks_operand(equation):
                self._record_derivation(equation)

    def list_phases(self) -> list[RegionPhase]:
        """Returns all equations in a valid order, in which each core is contiguous."""
        ordinary, in_cores = collections.defaultdict(list), collections.defaultdict(list)
        # Phase n runs its ordinary equations at time 2n, and its cores at time 2n + 1.
        times: dict[Var, int] = {}
        last_effect = 0
        for equation in self._program.equations:
            time = max((times.get(x, 0) for x in filter_variables(equation.invars)), default=0)
            if equation in self._in_cores:
                time += 1 - time % 2
                in_cores[time // 2].append(equation)
            else:
                time += time % 2
                if equation in self._program.effects:  # Prints and callbacks keep their order.
                    time = last_effect = max(time, last_effect)
                ordinary[time // 2].append(equation)
            times.update(dict.fromkeys(equation.outvars, time))
        numbers = sorted({*ordinary, *in_cores})
        return [RegionPhase(ordinary[n], self._separate_cores(in_cores[n])) for n in numbers]

    def extend(self, core: MatrixRegion) -> MatrixRegion:
        """Adds the equations that derive an input from a single array, or reshape an output."""
        before = self._get_derivations(core.inputs)
        after, outputs = [], []
        for x in core.outputs:
            while len(self._consumers[x]) == 1 and x not in self._outputs:
                (consumer,) = self._consumers[x]
                if get_primitive_name(consumer) not in _RESHAPES or consumer in self._in_cores:
                    break
                after.append(consumer)
                (x,) = consumer.outvars
            outputs.append(x)
        equations = [*before, *core.equations, *after]
        return MatrixRegion(collect_inputs(equations), equations, outputs)

    def _record_derivation(self, equation: JaxprEqn) -> None:
        operands = [x for x in filter_variables(equation.invars) if get_shape(x)]
        sources = {source for x in operands for source in self._sources.get(x, {x})}
        if len(sources) <= 1:
            derivation = [*self._get_derivations(operands), equation]
            for x in filter(get_shape, equation.outvars):
                self._sources[x], self._derivations[x] = sources, derivation

    def _get_derivations(self, arrays: Sequence[Var]) -> list[JaxprEqn]:
        return list(dict.fromkeys(e for x in arrays for e in self._derivations.get(x, ())))

    def _separate_cores(self, equations: Sequence[JaxprEqn]) -> list[MatrixRegion]:
        """Returns the connected components of one phase's core equations."""
        in_phase = set(equations)
        links = [[e, *(self._consumers[x] & in_phase)] for e in equations for x in e.outvars]

        def is_used_later(x: Var) -> bool:
            return x in self._outputs or not self._consumers[x] <= in_phase

        return [
            MatrixRegion(collect_inputs(x), x, list(filter(is_used_later, collect_outputs(x))))
            for x in find_components(equations, links)
        ]


def _is_movable(equation: JaxprEqn) -> bool:
    """Checks whether the equation may run in a region.

    A scalar, such as a global norm, would connect the regions of all weights. A branch gets regions
    inside it, so that no matrix moves in the steps that skip it.
    """
    is_scalar = not any(map(get_shape, equation.outvars))
    if is_scalar or equation.effects or get_op_kind(equation) is OpKind.COND:
        return False
    return not any(
        get_op_kind(x) in _IMMOVABLE_KINDS
        or get_primitive_name(x) in ("sharding_constraint", "device_put", "optimization_barrier")
        or any(is_prng_key(atom.aval) for atom in get_atoms(x))
        for x in (equation, *walk_bodies(equation))
    )


def _shrinks_operand(equation: JaxprEqn) -> bool:
    """Checks for a slice or a downcast, whose result is cheaper to move than its operand."""
    if get_primitive_name(equation) == "convert_element_type":
        before, after = map(get_dtype, get_atoms(equation))
        return bool(after.itemsize < before.itemsize)
    selects = get_op_kind(equation) in (OpKind.REARRANGE, OpKind.GATHER)
    return selects and get_size(equation.outvars[0]) < get_size(equation.invars[0])
