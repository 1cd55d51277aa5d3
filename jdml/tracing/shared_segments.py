"""Evaluates a jaxpr so that JAX differentiates equal layers only once.

JAX caches the derivative of a jitted function. So the equations are cut into *segments*, each of
which ends with a matmul, and equal segments become calls of one function::

    h = tanh(x) @ w1; y = tanh(h) @ w2        # before
    h = segment(x, w1); y = segment(h, w2)    # after

Layers that differ in a mask still share most segments. Inlining the calls after differentiation
restores each equation's source line and named scopes. Gradients change only in the order of sums.
"""

import collections
import dataclasses
import functools
import itertools
from collections.abc import Callable, Hashable, Iterator, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend import source_info_util
from jax.extend.core import Jaxpr, JaxprEqn, Var

from jdml.tracing.call import trace_call
from jdml.tracing.dataflow import collect_inputs, collect_outputs, filter_variables
from jdml.tracing.interpret import get_constants, is_pure_operation, read_values, run_equations
from jdml.tracing.primitives import is_contraction
from jdml.tracing.signature import dataflow_signature, program_signature
from jdml.tracing.trace_cache import has_user_derivative
from jdml.tracing.walk import walk_equations

_SEGMENT_NAME = "jdml_segment"

_MIN_EQUATIONS = 500
"""A shorter loss is differentiated in a fraction of a second."""

_MIN_COPIES = 4
"""With fewer copies of a segment, tracing the call takes longer than it saves."""


@dataclasses.dataclass(frozen=True)
class _Segment:
    inputs: list[Var]
    equations: list[JaxprEqn]
    outputs: list[Var]

    @functools.cached_property
    def scopes(self) -> tuple[Any, ...]:
        """The named scopes around all equations, such as the name of their layer."""
        stacks = [x.source_info.name_stack.stack for x in self.equations]
        levels = itertools.takewhile(lambda x: len(set(x)) == 1, zip(*stacks, strict=False))
        return tuple(level[0] for level in levels)

    def make_key(self) -> Hashable:
        """Returns a key that is equal for segments that can share a function."""
        first = self.equations[0]
        if is_pure_operation(first):
            return self._describe(len(self.scopes))
        if first.primitive.name != "remat2" or first.effects:
            return id(self)
        body = first.params["jaxpr"]
        settings = (item for item in first.params.items() if item[0] != "jaxpr")
        wiring = dataflow_signature(self.inputs, [first], self.outputs, lambda x: x.ctx)
        return wiring, *settings, _Segment(body.invars, body.eqns, body.outvars)._describe(0)

    def _describe(self, num_outer_scopes: int) -> Hashable:
        sources = (x.source_info for x in self.equations)
        places = ((x.traceback, x.name_stack.stack[num_outer_scopes:]) for x in sources)
        return program_signature(self.inputs, self.equations, self.outputs), *places

    def make_function(self) -> Callable[..., list[Any]]:
        """Returns the jitted equations, which are to be called inside ``scopes``."""
        equations = []
        for equation in self.equations:
            source = equation.source_info
            source = source.replace(name_stack=source.name_stack[len(self.scopes) :])
            equations.append(equation.replace(source_info=source))

        def run(*operands: Any) -> list[Any]:
            values = dict(zip(self.inputs, operands, strict=True))
            return read_values(run_equations(equations, values), self.outputs)

        run.__name__ = _SEGMENT_NAME
        return jax.jit(run)


def is_segment(equation: JaxprEqn) -> bool:
    """Checks for a call of a shared function, or of its derivative."""
    return equation.primitive.name == "jit" and equation.params["name"] == _SEGMENT_NAME


def is_worth_sharing(jaxpr: Jaxpr) -> bool:
    """Checks that a loss is long, and has no derivative rule that needs its original trace."""
    if len(jaxpr.eqns) < _MIN_EQUATIONS:
        return False
    return not any(map(has_user_derivative, walk_equations(jaxpr)))


def with_shared_segments(function: Callable[..., Any]) -> Callable[..., Any]:
    """Returns an equivalent function of pytrees, whose equal segments share a jitted function."""

    def shared(*arguments: Any) -> Any:
        traced = trace_call(function, *arguments)
        outputs = _evaluate(traced.jaxpr, traced.inputs)
        # A jaxpr returns its literals as Python numbers.
        return traced.rebuild([x if isinstance(x, jax.Array) else jnp.asarray(x) for x in outputs])

    return shared


def _evaluate(jaxpr: Jaxpr, arguments: Sequence[Any]) -> list[Any]:
    segments = _list_segments(jaxpr)
    first_by_key: dict[Hashable, int] = {}
    firsts = [first_by_key.setdefault(x.make_key(), i) for i, x in enumerate(segments)]
    num_copies = collections.Counter(firsts)
    get_function = functools.cache(lambda first: segments[first].make_function())

    values = get_constants(jaxpr) | dict(zip(jaxpr.jaxpr.invars, arguments, strict=True))
    for segment, first in zip(segments, firsts, strict=True):
        if num_copies[first] < _MIN_COPIES:
            run_equations(segment.equations, values)
        else:
            scopes = source_info_util.NameStack(segment.scopes)
            with source_info_util.set_name_stack(source_info_util.current_name_stack() + scopes):
                results = get_function(first)(*read_values(values, segment.inputs))
            values.update(zip(segment.outputs, results, strict=True))
    return read_values(values, jaxpr.jaxpr.outvars)


def _list_segments(jaxpr: Jaxpr) -> list[_Segment]:
    read_later = set(filter_variables(jaxpr.jaxpr.outvars))
    segments = []
    for equations in reversed(list(filter(None, _cut(jaxpr.eqns)))):
        outputs = [x for x in collect_outputs(equations) if x in read_later]
        segments.append(_Segment(collect_inputs(equations), equations, outputs))
        read_later.update(segments[-1].inputs)
    return segments[::-1]


def _cut(equations: Sequence[JaxprEqn]) -> Iterator[list[JaxprEqn]]:
    """Yields the equations of each segment; some are empty."""
    start = 0
    for end, equation in enumerate(equations, start=1):
        if not is_pure_operation(equation):
            yield list(equations[start : end - 1])
            yield [equation]
            start = end
        elif is_contraction(equation):
            yield list(equations[start:end])
            start = end
    yield list(equations[start:])
