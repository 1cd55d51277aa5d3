"""Traces a loss whose custom derivative rule returns other metrics than its function does.

Under ``jax.grad``, JAX runs only the rule of a ``custom_jvp`` or ``custom_vjp`` function, so the
two may return different shapes or pytrees, as in variational Monte Carlo. Once the function is in a
jaxpr, JAX refuses to differentiate it. Here it is replaced with the primal half of its rule::

    loss, metrics = energy(w, x)                          # before
    loss, metrics = energy_jvp((w, x), zero_tangents)[0]  # after, with the same rule

The loss then has the results that it has under ``jax.value_and_grad``, and the passes treat the
call like any other custom derivative. A call that is not differentiated keeps its function.
"""

import collections
import contextlib
import functools
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Protocol

import jax
from jax.extend.core import Jaxpr

from jdml._internals.custom_calls import CustomCall, FlatFunction, replacing_custom_functions
from jdml._typing import PyTree
from jdml.tracing.call import replace_leaves, trace_call
from jdml.tracing.custom_derivatives import trace_custom_derivative
from jdml.tracing.inlining import InlinedJaxpr
from jdml.tracing.interpret import evaluate
from jdml.tracing.trace_cache import has_user_derivative
from jdml.tracing.walk import describe_location

_CallId = tuple[str, int]
"""A function's name, and the number of its earlier calls in the loss."""

DifferingCalls = Mapping[_CallId, tuple[bool, ...]]
"""The calls whose rule returns other types than their function, with their perturbed operands."""


class _Traced(Protocol):
    @property
    def jaxpr(self) -> Jaxpr: ...


def trace_as_differentiated[TracedT: _Traced](
    trace: Callable[[DifferingCalls], TracedT],
    loss: Callable[..., Any],
    arguments: Sequence[PyTree],
    is_differentiated: Sequence[bool],
    axis_names: Sequence[str] = (),
) -> TracedT:
    """Traces a loss, and if its rules return other types than their functions, traces it again.

    Args:
      trace: Traces the loss inside :func:`using_rule_results`.
      loss: The loss itself, a function of pytrees. It is rarely called.
      arguments: Its arguments, which may be abstract.
      is_differentiated: A flag for each leaf of the arguments.
      axis_names: Axes of size 1 that the loss may use in collectives.
    """
    find_calls = functools.partial(
        _find_differing_calls, loss, arguments, is_differentiated, axis_names
    )
    try:
        traced = trace({})
    except Exception:  # The loss may read a metric that only a rule returns.
        if not (calls := find_calls()):
            raise
        return trace(calls)
    # One call from each line suffices, and a deep model has many.
    custom_calls = {describe_location(x): x for x in filter(has_user_derivative, traced.jaxpr.eqns)}
    if all(map(trace_custom_derivative, custom_calls.values())):
        return traced
    calls = find_calls()
    return trace(calls) if calls else traced


def _find_differing_calls(
    loss: Callable[..., Any],
    arguments: Sequence[PyTree],
    is_differentiated: Sequence[bool],
    axis_names: Sequence[str],
) -> DifferingCalls:
    """Differentiates a loss abstractly, and returns its differing calls; none if that fails."""
    calls = {}

    def observe(call_id: _CallId, call: CustomCall) -> None:
        if any(call.is_perturbed) and _has_other_results(call):
            calls[call_id] = call.is_perturbed

    def differentiate(*arguments: PyTree) -> None:
        leaves, structure = jax.tree.flatten(arguments)

        def run(params: list[Any]) -> None:
            with_params = replace_leaves(leaves, is_differentiated, params)
            with _replacing_by_id(observe):
                loss(*jax.tree.unflatten(structure, with_params))

        jax.vjp(run, [x for x, flag in zip(leaves, is_differentiated, strict=True) if flag])

    try:
        trace_call(differentiate, *arguments, axis_names=axis_names)
    except Exception:  # The caller's trace, or its gradient, raises the error in its own context.
        return {}
    return calls


def using_rule_results(calls: DifferingCalls) -> contextlib.AbstractContextManager[None]:
    """Returns a context for one run of a loss, in which these calls have their rules' results."""
    if not calls:
        return contextlib.nullcontext()

    def get_replacement(call_id: _CallId, call: CustomCall) -> FlatFunction | None:
        if call_id not in calls:
            return None
        return functools.partial(_run_primal_half, call, calls[call_id])

    return _replacing_by_id(get_replacement)


def _replacing_by_id(
    get_replacement: Callable[[_CallId, CustomCall], FlatFunction | None],
) -> contextlib.AbstractContextManager[None]:
    counts: collections.Counter[str] = collections.Counter()

    def identify(call: CustomCall) -> FlatFunction | None:
        call_id = call.name, counts[call.name]
        counts[call.name] += 1
        return get_replacement(call_id, call)

    return replacing_custom_functions(identify)


def _has_other_results(call: CustomCall) -> bool:
    """Checks whether JAX accepts the rule alone, but not after it has seen the function."""
    run_rule = functools.partial(call.run_rule, call.is_perturbed)

    def can_trace(*functions: FlatFunction) -> bool:
        try:
            for function in functions:
                jax.make_jaxpr(function)(*map(jax.typeof, call.operands))
        except Exception:
            return False
        finally:
            call.forget_runs()
        return True

    return not can_trace(call.run_function, run_rule) and can_trace(run_rule)


def _run_primal_half(call: CustomCall, is_perturbed: Sequence[bool], *operands: Any) -> list[Any]:
    """Returns the rule's primal results, without computing its tangents or residuals."""
    jaxpr = jax.make_jaxpr(functools.partial(call.run_rule, is_perturbed))(*operands)
    live = InlinedJaxpr(jaxpr, should_inline=lambda _: False)
    return evaluate(live.rebuild(live.equations), operands)
