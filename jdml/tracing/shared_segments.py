"""Evaluates a jaxpr so that JAX differentiates equal layers only once.

JAX caches the derivative of a jitted function. So the equations are cut into *segments*, each of
which ends with a matmul, and equal segments become calls of one function::

    h = tanh(x) @ w1; y = tanh(h) @ w2        # before
    h = segment(x, w1); y = segment(h, w2)    # after

Layers that differ in a mask still share most segments. This is for analyses: the calls keep the
source lines, but share the named scopes of the first layer.
"""

import collections
import functools
from collections.abc import Callable, Hashable, Iterator, Sequence
from typing import Any, NamedTuple

import jax
from jax.extend.core import ClosedJaxpr, JaxprEqn, Var

from jdml.tracing.call import trace_call
from jdml.tracing.dataflow import collect_inputs, collect_outputs, filter_variables
from jdml.tracing.interpret import get_constants, is_pure_operation, read_values, run_equations
from jdml.tracing.primitives import OpKind, get_op_kind
from jdml.tracing.signature import program_signature

SEGMENT_NAME = "jdml_segment"

_MIN_COPIES = 4
"""With fewer copies of a segment, tracing the call takes longer than it saves."""


class _Segment(NamedTuple):
    inputs: list[Var]
    equations: list[JaxprEqn]
    outputs: list[Var]

    def make_key(self) -> Hashable:
        if len(self.equations) == 1:  # This includes each equation with effects or custom rules.
            return id(self.equations)
        lines = [x.source_info.traceback for x in self.equations]
        return program_signature(*self), *lines

    def make_function(self) -> Callable[..., list[Any]]:
        def run(*operands: Any) -> list[Any]:
            values = dict(zip(self.inputs, operands, strict=True))
            return read_values(run_equations(self.equations, values), self.outputs)

        run.__name__ = SEGMENT_NAME
        return jax.jit(run)


def with_shared_segments(function: Callable[..., Any]) -> Callable[..., Any]:
    """Returns an equivalent function of pytrees, whose equal segments share a jitted function."""

    def shared(*arguments: Any) -> Any:
        traced = trace_call(function, *arguments)
        return traced.rebuild(_evaluate(traced.jaxpr, traced.inputs))

    return shared


def _evaluate(jaxpr: ClosedJaxpr, arguments: Sequence[Any]) -> list[Any]:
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
            results = get_function(first)(*read_values(values, segment.inputs))
            values.update(zip(segment.outputs, results, strict=True))
    return read_values(values, jaxpr.jaxpr.outvars)


def _list_segments(jaxpr: ClosedJaxpr) -> list[_Segment]:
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
        elif get_op_kind(equation) in (OpKind.MATMUL, OpKind.CONVOLUTION):
            yield list(equations[start:end])
            start = end
    yield list(equations[start:])
