"""Adds an equation to the current trace without binding it, if its result types are known.

Each pass evaluates the model's jaxpr under a new trace. ``Primitive.bind`` checks its operands and
infers its result types. They are known if the operands have kept their types, or if an equal
equation has been bound in that trace.
"""

import contextlib
import weakref
from collections.abc import Callable, Hashable, Iterator, Sequence
from typing import Any

import jax
from jax.extend import source_info_util
from jax.extend.core import JaxprEqn, Literal, no_effects
from jax.interpreters.partial_eval import DynamicJaxprTracer

# For each trace: the operation and operand types → the result types and the equation's context.
_staged: weakref.WeakKeyDictionary[Any, dict[Hashable, Any]] = weakref.WeakKeyDictionary()


def is_staging() -> bool:
    """Whether operations go straight into a jaxpr, without ``grad`` or ``vmap`` in between."""
    from jax._src import core

    return type(core.trace_ctx.trace).__name__ == "DynamicJaxprTrace"


@contextlib.contextmanager
def unstaging_on_error() -> Iterator[None]:
    """Removes the equations of a block that raises from the current trace, if that is staging."""
    from jax._src import core

    trace: Any = core.trace_ctx.trace
    equations = trace.frame.tracing_eqns if is_staging() else []
    start = len(equations)
    try:
        yield
    except Exception:
        del equations[start:]
        raise


def make_copier() -> Callable[[JaxprEqn, Sequence[Any]], list[Any] | None]:
    """Returns a function that copies an equation without effects into the current trace.

    It returns the results, or None if an operand's type or the context differs from the equation's.
    """
    from jax._src import core

    trace: Any = core.trace_ctx.trace
    context = core.current_jaxpr_eqn_context()
    outer_scopes = source_info_util.current_name_stack()

    def copy(equation: JaxprEqn, operands: Sequence[Any]) -> list[Any] | None:
        if equation.ctx is not context or not _are_staged(trace, equation, operands):
            return None
        types = [x.aval for x in equation.invars]
        for operand, aval in zip(operands, types, strict=True):
            if type(operand) is DynamicJaxprTracer and operand.aval is not aval:
                return None
        # JAX lowers its high-level types only in a jaxpr with this flag, which `bind` would set.
        trace.frame.is_high |= equation.primitive.is_high(*types, **equation.params)
        result_types = [x.aval for x in equation.outvars]
        return _emit(
            trace, equation, operands, equation.params, result_types, context, outer_scopes
        )

    return copy


def stage_or_bind(
    equation: JaxprEqn,
    operands: Sequence[Any],
    params: dict[str, Any] | None,
    bind: Callable[..., list[Any]],
) -> list[Any]:
    """Returns the same as ``bind(equation, operands, params)``, which has no effects."""
    import jax._src.core as core  # ``from`` would take several times as long, for each equation.

    trace: Any = core.trace_ctx.trace
    if not _are_staged(trace, equation, operands):
        return bind(equation, operands, params)
    contexts = core.current_jaxpr_eqn_context(), equation.ctx if params is None else None
    used_params = equation.params if params is None else params
    key = equation.primitive, *contexts, *used_params.items(), *map(jax.typeof, operands)
    known = _staged.setdefault(trace, {})
    if (outcome := known.get(key)) is None:
        results = bind(equation, operands, params)
        emitted = _find_only_equation(operands, results)
        if emitted and emitted.primitive is equation.primitive and emitted.params == used_params:
            known[key] = [x.aval for x in results], emitted.ctx
        return results
    types, context = outcome
    outer_scopes = source_info_util.current_name_stack()
    return _emit(trace, equation, operands, used_params, types, context, outer_scopes)


def _emit(
    trace: Any,
    equation: JaxprEqn,
    operands: Sequence[Any],
    params: dict[str, Any],
    result_types: Sequence[Any],
    context: Any,
    outer_scopes: Any,
) -> list[Any]:
    source = equation.source_info
    if outer_scopes.stack:
        source = source.replace(name_stack=outer_scopes + source.name_stack)
    tracers = [x if type(x) is DynamicJaxprTracer else _stage(trace, x, source) for x in operands]
    return trace.emit_eqn(
        tracers, result_types, equation.primitive, params, no_effects, source, context
    )


def _stage(trace: Any, literal: Any, source: Any) -> Any:
    from jax._src import dtypes

    # A pass may have put a plain NumPy value into a literal, which `bind` would convert too.
    return trace.to_jaxpr_tracer(dtypes.canonicalize_value(literal), source)


def _are_staged(trace: Any, equation: JaxprEqn, operands: Sequence[Any]) -> bool:
    """Checks that the operands are literals or belong to the trace, and are not all constants."""
    has_variable = False
    for atom, operand in zip(equation.invars, operands, strict=False):
        if type(operand) is DynamicJaxprTracer and operand._trace is trace:
            # JAX folds some operations on constants, which depends on more than their types.
            has_variable = has_variable or trace.get_const(operand) is None
        elif type(atom) is not Literal or operand is not atom.val:
            return False
    return has_variable and len(operands) == len(equation.invars)


def _find_only_equation(operands: Sequence[Any], results: Sequence[Any]) -> Any:
    """Returns the equation that ``bind`` has emitted, or None if it has dropped or added any."""
    emitted = getattr(results[0], "parent", None) if results else None
    if emitted is None or emitted.effects or len(emitted.in_tracers) != len(operands):
        return None
    for given, used in zip(operands, emitted.in_tracers, strict=True):
        is_same_literal = type(used.val) is Literal and used.aval == jax.typeof(given)
        if used is not given and not is_same_literal:
            return None
    return emitted if [x.val for x in results] == emitted.outvars else None
