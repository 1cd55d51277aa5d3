"""Separates the work that depends only on weights from a function that is not differentiated.

A sampler casts the same weights for each token. :class:`WeightWork` moves such work out of all
calls, loops and branches, so that it can run once::

    # before                                   # after
    def layer(x, w):                           prepared = stack.astype(bfloat16)      # prepare
        return x @ w.astype(bfloat16), None    x, _ = scan(lambda x, w: (x @ w, None),
    x, _ = scan(layer, x, stack)                           x, prepared)               # finish

The values stay the same. An array is *prepared* only if it is no larger than the weights that it
comes from, so a merged LoRA kernel is, but a dequantized one is not. A *view*, such as a transpose,
is never prepared, because XLA fuses it into its reader.
"""

import enum
import functools
from collections.abc import Callable, Container, Hashable, Sequence
from typing import Any, NamedTuple

import jax
from jax.extend.core import Jaxpr, JaxprEqn, Literal, Var

from jdml.compiler.analysis.residuals import num_bytes
from jdml.tracing.dataflow import (
    collect_inputs,
    filter_variables,
    find_needed_equations,
    remove_dead_code,
)
from jdml.tracing.interpret import (
    bind,
    bind_while,
    get_constants,
    is_plain_call,
    read_values,
    run_equations,
    use_source_info,
)
from jdml.tracing.primitives import OpKind, get_op_kind, get_primitive_name, is_checkpoint
from jdml.tracing.signature import (
    dataflow_signature,
    digest_constant,
    equation_signature,
    get_shape_and_dtype,
)
from jdml.tracing.walk import get_bodies, get_scan_counts, substitute_variables

_VIEWS = {
    "broadcast_in_dim",
    "CheckpointName",
    "copy",
    "dynamic_slice",
    "name",
    "reshape",
    "rev",
    "slice",
    "split",
    "squeeze",
    "stop_gradient",
    "transpose",
    "unstack",
}
_MOVABLE_KINDS = (OpKind.ELEMENTWISE, OpKind.REARRANGE, OpKind.REDUCTION)


class WeightWork:
    """A jaxpr in two parts: ``finish(prepare(weights), others)`` gives its results.

    Args:
      jaxpr: The function.
      weight_counts: Position → 1 for each argument that is a weight. For a row of a stacked weight
        in the body of a scan, it is the number of rows.

    Attributes:
      prepared: The variables that ``prepare`` returns. Some may be unchanged weights.
      sources: For each of them, the positions of the weights that it depends on.
      unchanged: Index in ``prepared`` → position, for those that are unchanged weights.
    """

    def __init__(self, jaxpr: Jaxpr, weight_counts: dict[int, int]) -> None:
        self._jaxpr = jaxpr = _flatten(jaxpr, weight_counts.keys())
        self._counts = weight_counts
        weights = {jaxpr.invars[position]: position for position in weight_counts}
        self._sources = {weight: frozenset([position]) for weight, position in weights.items()}
        equations, movable = self._find_movable_equations()
        storable = {x for step in movable for x in step.outvars if self._is_storable(x, step)}
        available = storable | weights.keys()
        fixed = set(equations).difference(movable)
        needed = collect_inputs(list(fixed), self._results)
        kept = fixed.union(find_needed_equations(movable, needed, available))
        self._finishing = [equation for equation in equations if equation in kept]
        read = collect_inputs(self._finishing, self._results)
        self.prepared = [variable for variable in read if variable in available]
        self._preparing = find_needed_equations(movable, self.prepared)
        self.sources = [self._sources[variable] for variable in self.prepared]
        self.unchanged = {i: weights[x] for i, x in enumerate(self.prepared) if x in weights}

    def prepare(self, weights: dict[int, Any], indices: Sequence[int] | None = None) -> list[Any]:
        """Returns the prepared arrays, or those at ``indices``, given weights by their position."""
        wanted = self.prepared if indices is None else [self.prepared[index] for index in indices]
        values = {self._jaxpr.invars[position]: weight for position, weight in weights.items()}
        equations = find_needed_equations(self._preparing, wanted)
        return read_values(run_equations(equations, values), wanted)

    def finish(self, prepared: Sequence[Any], others: dict[int, Any]) -> list[Any]:
        """Returns the function's results, given its other arguments by their position."""
        values = {x: others[i] for i, x in enumerate(self._jaxpr.invars) if i in others}
        values |= get_constants(self._jaxpr) | dict(zip(self.prepared, prepared, strict=True))
        return read_values(run_equations(self._finishing, values), self._results)

    @functools.cached_property
    def signature(self) -> Hashable:
        """A key that is equal only if ``prepare`` computes the same from the same weights."""
        weights = [self._jaxpr.invars[position] for position in sorted(self._counts)]
        dataflow = dataflow_signature(weights, self._preparing, self.prepared, equation_signature)
        return tuple(map(get_shape_and_dtype, weights)), dataflow

    def _find_movable_equations(self) -> tuple[list[JaxprEqn], list[JaxprEqn]]:
        """Returns all live equations, and those that read only weights and literals.

        Equal ones of the latter are merged, so that a prompt and the new tokens share their casts.
        """
        equations, movable = [], []
        merged: dict[Var, Var] = {}
        first_by_key: dict[Hashable, JaxprEqn] = {}
        for equation in remove_dead_code(self._jaxpr.eqns, self._jaxpr.outvars):
            if not merged.keys().isdisjoint(filter_variables(equation.invars)):
                equation = substitute_variables(equation, merged)
            operands = filter_variables(equation.invars)
            if _is_movable(equation) and all(operand in self._sources for operand in operands):
                first = first_by_key.setdefault(_identify(equation), equation)
                if first is not equation:
                    merged.update(zip(equation.outvars, first.outvars, strict=True))
                    continue
                sources = frozenset().union(*(self._sources[operand] for operand in operands))
                self._sources |= dict.fromkeys(equation.outvars, sources)
                movable.append(equation)
            equations.append(equation)
        self._results = [merged.get(x, x) if isinstance(x, Var) else x for x in self._jaxpr.outvars]
        return equations, movable

    def _is_storable(self, variable: Var, producer: JaxprEqn) -> bool:
        sources = self._sources[variable]
        if not sources or get_primitive_name(producer) in _VIEWS:
            return False
        num_rows = max(self._counts[position] for position in sources)
        weight_bytes = (self._counts[i] * num_bytes(self._jaxpr.invars[i]) for i in sources)
        return num_rows * num_bytes(variable) <= sum(weight_bytes)


def _identify(equation: JaxprEqn) -> Hashable:
    operands = (digest_constant(x.val) if isinstance(x, Literal) else x for x in equation.invars)
    return equation_signature(equation), *operands, *(x.aval for x in equation.outvars)


def _is_movable(equation: JaxprEqn) -> bool:
    name = get_primitive_name(equation)
    if equation.effects or (len(equation.outvars) > 1 and name not in _VIEWS):
        return False
    return get_op_kind(equation) in _MOVABLE_KINDS or name in (*_VIEWS, "dot_general", "iota")


# Bringing the work on weights to the top level of a jaxpr


class _Origin(enum.IntEnum):
    """What an array depends on; a result has the highest origin of its operands."""

    LITERALS = 0
    WEIGHTS = 1
    OTHER = 2


class _Value(NamedTuple):
    array: Any
    origin: _Origin


def _flatten(jaxpr: Jaxpr, weight_positions: Container[int]) -> Jaxpr:
    """Inlines the calls that get weights, and starts each loop and branch with prepared arrays."""

    def flat(*arguments: Any) -> list[Any]:
        values = [
            _Value(argument, _Origin.WEIGHTS if position in weight_positions else _Origin.OTHER)
            for position, argument in enumerate(arguments)
        ]
        return [result.array for result in _evaluate(jaxpr, values)]

    return jax.make_jaxpr(flat)(*jaxpr.in_avals)


def _evaluate(jaxpr: Jaxpr, arguments: Sequence[_Value]) -> list[_Value]:
    values = {x: _Value(constant, _Origin.OTHER) for x, constant in get_constants(jaxpr).items()}
    values.update(zip(jaxpr.invars, arguments, strict=True))

    def read(atom: Any) -> _Value:
        return _Value(atom.val, _Origin.LITERALS) if isinstance(atom, Literal) else values[atom]

    for equation in jaxpr.eqns:
        results = _evaluate_equation(equation, list(map(read, equation.invars)))
        values.update(zip(equation.outvars, results, strict=True))
    return list(map(read, jaxpr.outvars))


def _evaluate_equation(equation: JaxprEqn, operands: list[_Value]) -> list[_Value]:
    arrays = [operand.array for operand in operands]
    weights = {i for i, operand in enumerate(operands) if operand.origin is _Origin.WEIGHTS}
    if weights and (is_plain_call(equation) or is_checkpoint(equation)):
        with use_source_info(equation):
            return _evaluate(get_bodies(equation)[0].jaxpr, operands)
    bind_prepared = _CONTROL_FLOW_RULES.get(get_op_kind(equation))
    if weights and bind_prepared and not equation.params.get("branches_platforms"):
        with use_source_info(equation):
            results = bind_prepared(equation, arrays, weights)
    else:
        results = bind(equation, arrays)
    origin = max((operand.origin for operand in operands), default=_Origin.LITERALS)
    return [_Value(x, origin if _is_movable(equation) else _Origin.OTHER) for x in results]


def _prepare_body(
    body: Jaxpr, constants: Sequence[Any], weights: set[int]
) -> Callable[..., list[Any]]:
    """Prepares the weights among a body's first arguments; returns the body, which ignores them."""
    others = dict(enumerate(constants))
    own_weights = {position: others.pop(position) for position in sorted(weights & others.keys())}
    work = WeightWork(body, dict.fromkeys(own_weights, 1))
    prepared = work.prepare(own_weights)
    return lambda *arguments: work.finish(prepared, dict(enumerate(arguments)) | others)


def _bind_cond(equation: JaxprEqn, operands: list[Any], weights: set[int]) -> list[Any]:
    index, *arguments = operands
    weights = {position - 1 for position in weights}
    branches = [_prepare_body(branch, arguments, weights) for branch in equation.params["branches"]]
    return jax.lax.switch(index, branches)


def _bind_while(equation: JaxprEqn, operands: list[Any], weights: set[int]) -> list[Any]:
    start = equation.params["cond_nconsts"]
    end = start + equation.params["body_nconsts"]
    condition = _prepare_body(equation.params["cond_jaxpr"], operands[:start], weights)
    body_weights = {position - start for position in weights}
    body = _prepare_body(equation.params["body_jaxpr"], operands[start:end], body_weights)
    return bind_while(equation, condition, body, operands)


def _bind_scan(equation: JaxprEqn, operands: list[Any], weights: set[int]) -> list[Any]:
    num_constants, num_carries = get_scan_counts(equation)
    num_unstacked = num_constants + num_carries
    length = equation.params["length"]
    constants = dict(enumerate(operands[:num_constants]))
    stacks = dict(enumerate(operands[num_unstacked:], start=num_unstacked))
    shared_weights = {i: constants.pop(i) for i in sorted(weights & constants.keys())}
    stacked_weights = {i: stacks.pop(i) for i in sorted(weights & stacks.keys())}
    counts = dict.fromkeys(shared_weights, 1) | dict.fromkeys(stacked_weights, length)
    work = WeightWork(equation.params["jaxpr"], counts)
    axes = [None if sources.isdisjoint(stacked_weights) else 0 for sources in work.sources]
    prepare = jax.vmap(
        lambda rows: work.prepare(shared_weights | rows), out_axes=axes, axis_size=length
    )
    prepared = dict(enumerate(prepare(stacked_weights)))
    prepared_stacks = {index: prepared[index] for index, axis in enumerate(axes) if axis == 0}

    def iteration(carries: list[Any], rows: tuple[dict[int, Any], dict[int, Any]]) -> Any:
        prepared_rows, other_rows = rows
        others = constants | dict(enumerate(carries, start=num_constants)) | other_rows
        results = work.finish(list((prepared | prepared_rows).values()), others)
        return results[:num_carries], results[num_carries:]

    options = {name: equation.params[name] for name in ("length", "reverse", "unroll")}
    initial = operands[num_constants:num_unstacked]
    carries, stacked = jax.lax.scan(iteration, initial, (prepared_stacks, stacks), **options)
    return [*carries, *stacked]


_CONTROL_FLOW_RULES = {OpKind.COND: _bind_cond, OpKind.WHILE: _bind_while, OpKind.SCAN: _bind_scan}
