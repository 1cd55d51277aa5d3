"""Recovers the arrays and the function of ``jax.lax.associative_scan`` from its equations.

Each *level* of JAX's recursion combines pairs of neighbors, and has them scanned by the next::

    totals = combine(inputs[0:-1:2], inputs[1::2])    # the inputs of the next level
    results = interleave(concatenate([inputs[:1], ...]), scan(totals))

The function comes from the last level that is complete. Later ones may have lost a part of it as
dead code. A scan only matches if the levels compute the same, from the same closed-over arrays.
"""

from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np
from jax.extend.core import JaxprEqn, Literal, Var

from jdml._internals.associative_scans import ScanOrigin, find_scan_origin
from jdml.tracing.components import find_components
from jdml.tracing.dataflow import collect_inputs, filter_variables, find_needed_equations
from jdml.tracing.primitives import OpKind, get_equation_params, get_op_kind, get_primitive_name
from jdml.tracing.walk import Atom, get_bodies, get_shape

_PARAMS_WITH_LENGTH = ("shape", "new_sizes", "limit_indices", "slice_sizes")


class ScannedArray(NamedTuple):
    """An input or a result of a scan.

    Attributes:
      variable: The array.
      leaf: Its position among the operands of the function.
      dims: Its dims in the order in which the function has them. ``vmap`` may have moved them.
    """

    variable: Var
    leaf: int
    dims: tuple[int, ...]


class CombineCall(NamedTuple):
    """One call of the scan's function, whose leaves are scanned along the dims ``axes``."""

    equations: list[JaxprEqn]
    first: list[Var]
    second: list[Var]
    results: list[Var]
    axes: list[int]

    @property
    def closed_over(self) -> list[Var]:
        """The other arrays that the function reads."""
        operands = {*self.first, *self.second}
        return [x for x in collect_inputs(self.equations, self.results) if x not in operands]


class ScanMatch(NamedTuple):
    """A forward scan. ``results`` lacks the leaves that were removed as dead code."""

    inputs: list[ScannedArray]
    results: list[ScannedArray]
    combine: CombineCall


def match_scans(equations: Sequence[JaxprEqn]) -> Iterator[ScanMatch]:
    """Yields the scans among the equations of one jaxpr. Independent leaves are separate scans."""
    origins = {}
    for equation in equations:
        if (origin := find_scan_origin(equation)) and origin.depth:
            origins[equation] = origin
    for members in _group_by_scan(origins):
        if match := _ScanEquations({x: origins[x] for x in members}).match():
            yield match


def _group_by_scan(origins: dict[JaxprEqn, ScanOrigin]) -> list[list[JaxprEqn]]:
    """Groups the equations that are connected by anything but the result of a whole scan."""
    producers: dict[Atom, JaxprEqn] = {}
    links = []
    for equation, origin in origins.items():
        operands = filter_variables(equation.invars)
        links.append([equation, *(producers[x] for x in operands if x in producers)])
        if not _is_level_result(equation, origin, depth=1):
            producers.update(dict.fromkeys(equation.outvars, equation))
    return find_components(list(origins), links)


def _is_level_result(equation: JaxprEqn, origin: ScanOrigin, depth: int) -> bool:
    return origin == (depth, "interleave") and equation.primitive.name in ("add", "or")


class _ScanEquations:
    """The equations of one scan, in program order."""

    def __init__(self, origins: dict[JaxprEqn, ScanOrigin]) -> None:
        self._origins = origins
        self._producers = {x: equation for equation in origins for x in equation.outvars}

    def match(self) -> ScanMatch | None:
        if any(x.effects or get_op_kind(x) is OpKind.RANDOM for x in self._origins):
            return None
        calls: list[CombineCall] = []
        while call := self._find_combine_call(len(calls) + 1):
            calls.append(call)
        # Under `vmap`, only the first level may see the dims in another order.
        if len(calls) < 3 or any(_describe(call) != _describe(calls[1]) for call in calls[2:]):
            return None
        if _list_arithmetic(calls[0]) != _list_arithmetic(calls[1]):
            return None
        outer = self._find_results(1)
        inner = self._find_results(2)
        if not outer or not inner or not outer.keys() <= inner.keys():
            return None
        inputs = []
        for leaf, variable in enumerate(self._get_inputs(1)):
            dims = tuple(range(len(get_shape(variable))))
            if leaf in outer:
                dims = tuple(outer[leaf].dims.index(dim) for dim in inner[leaf].dims)
            elif _describe(calls[0], leaf) != _describe(calls[1], leaf):
                return None
            inputs.append(ScannedArray(variable, leaf, dims))
        results = [outer[leaf]._replace(dims=inner[leaf].dims) for leaf in outer]
        return ScanMatch(inputs, results, calls[-1])

    def _find_slices(self, depth: int, start: int) -> list[JaxprEqn]:
        """Returns a level's slices ``[start::2]``, in the order of the leaves."""
        slices = []
        for equation, origin in self._origins.items():
            if origin == (depth, "slices") and equation.primitive.name == "slice":
                is_strided = 2 in (equation.params["strides"] or ())
                if is_strided and sum(equation.params["start_indices"]) == start:
                    slices.append(equation)
        return slices

    def _get_inputs(self, depth: int, start: int = 1) -> list[Var]:
        return filter_variables(x.invars[0] for x in self._find_slices(depth, start))

    def _find_combine_call(self, depth: int) -> CombineCall | None:
        """Returns the call that computes a level's totals, if it has all operands and results."""
        first = self._find_slices(depth, 0)
        second = self._find_slices(depth, 1)
        inputs = self._get_inputs(depth)
        results = self._get_inputs(depth + 1)
        if not inputs or not len(set(inputs)) == len(second) == len(results):
            return None
        if self._get_inputs(depth, 0) != inputs or not {*self._get_inputs(depth, 2)} <= {*inputs}:
            return None
        candidates = [x for x, origin in self._origins.items() if origin == (depth, "combine")]
        return CombineCall(
            find_needed_equations(candidates, results),
            first=[x.outvars[0] for x in first],
            second=[x.outvars[0] for x in second],
            results=results,
            axes=[x.params["strides"].index(2) for x in first],
        )

    def _find_results(self, depth: int) -> dict[int, ScannedArray] | None:
        """Returns a level's results by leaf, with their dims in the order of the level's inputs."""
        inputs = self._get_inputs(depth)
        results = {}
        for equation, origin in self._origins.items():
            if _is_level_result(equation, origin, depth):
                source, dims = self._trace_first_element(equation)
                if source is None or source not in inputs:
                    return None
                leaf = inputs.index(source)
                results[leaf] = ScannedArray(equation.outvars[0], leaf, dims)
        return results

    def _trace_first_element(self, result: JaxprEqn) -> tuple[Atom | None, tuple[int, ...]]:
        """Returns the input with which a result starts, and the place of each of its dims."""
        order = list(range(len(get_shape(result.outvars[0]))))
        equation: JaxprEqn | None = result
        while equation and equation.primitive.name != "slice":
            if equation.primitive.name == "transpose":
                order = [equation.params["permutation"][dim] for dim in order]
            elif equation is not result and equation.primitive.name not in ("pad", "concatenate"):
                return None, ()
            operand = equation.invars[0]
            equation = self._producers.get(operand) if isinstance(operand, Var) else None
        if equation is None:
            return None, ()
        return equation.invars[0], tuple(map(order.index, range(len(order))))


def _list_arithmetic(call: CombineCall) -> list[Any]:
    """Returns the part of a call's description that does not depend on the order of the dims."""
    description: list[Any] = [set(call.closed_over)]
    for equation in call.equations:
        if get_op_kind(equation) is not OpKind.REARRANGE:
            description.append(get_primitive_name(equation))
            description += [_to_bytes(x) for x in equation.invars if isinstance(x, Literal)]
    return description


def _describe(call: CombineCall, leaf: int | None = None) -> list[Any]:
    """Returns what a call computes, for all leaves or for one, in a form without the length."""
    results = call.results if leaf is None else [call.results[leaf]]
    axes = call.axes if leaf is None else [call.axes[leaf]]
    equations = find_needed_equations(call.equations, results)
    return [axes, _describe_equations(equations, [*call.first, *call.second], results)]


def _describe_equations(
    equations: Sequence[JaxprEqn], inputs: Sequence[Var], results: Sequence[Atom]
) -> list[Any]:
    numbers = {variable: number for number, variable in enumerate(inputs)}

    def identify(atom: Atom) -> Any:
        if isinstance(atom, Literal):
            return _to_bytes(atom)
        return numbers.get(atom, atom)

    description: list[Any] = []
    for equation in equations:
        description += [get_primitive_name(equation), *map(identify, equation.invars)]
        for name, value in get_equation_params(equation).items():
            if name not in _PARAMS_WITH_LENGTH and all(map(_is_plain, jax.tree.leaves(value))):
                description.append(value)
        for _, _, body in get_bodies(equation):
            arguments = [*body.constvars, *body.invars]
            description.append(_describe_equations(body.eqns, arguments, body.outvars))
        for variable in equation.outvars:
            numbers[variable] = len(numbers)
    return [*description, *map(identify, results)]


def _to_bytes(literal: Literal) -> bytes:
    return np.asarray(literal.val).tobytes()


def _is_plain(value: Any) -> bool:
    return isinstance(value, int | float | str | np.number | np.dtype)
