"""Moves the code around each call of ``jdml.grad`` into its loss.

The compiler's passes, such as micro-batching and attention fusion, see only the loss::

    targets = teacher(x)                                             # before
    grads, logits = grad(lambda w: loss(w, x, targets), has_aux=True)(w)
    predictions = logits.argmax(-1)

    def merged(w):                                                   # after
        value, logits = loss(w, x, teacher(x))
        return value, stop_gradient(logits).argmax(-1)
    grads, predictions = grad(merged, has_aux=True)(w)

The moved code reads the parameters through ``stop_gradient``, and the call returns whatever the
step still needs of it. Values, gradients, random numbers and the order of side effects are
preserved. Code never enters or leaves a loop, a branch or a nested ``jit``.
"""

import dataclasses
from collections.abc import Callable, Sequence
from typing import Any

import jax
from jax.extend.core import Jaxpr, JaxprEqn, Var

from jdml.custom_step.gradient_call import gradient_p
from jdml.custom_step.outer_code.examples import ExampleFlow
from jdml.custom_step.outer_code.selection import Selection, Selector
from jdml.tracing.dataflow import (
    collect_inputs,
    collect_outputs,
    filter_variables,
    find_needed_equations,
    remove_dead_code,
)
from jdml.tracing.interpret import Environment, get_constants, read_values, run_equations
from jdml.tracing.primitives import has_effects
from jdml.tracing.walk import Atom, map_bodies, replace_equations

MergeCheck = Callable[[JaxprEqn, JaxprEqn, Selection], bool]
"""``(call, merged call, selection)`` → whether to use the merged call."""


def merge_into_losses(step: Jaxpr, flow: ExampleFlow, accept: MergeCheck) -> Jaxpr:
    """Merges each call that ``accept`` allows. The new calls reuse the variables of ``step``."""
    rewritten: dict[int, Any] = {}  # All calls of a jitted function keep sharing one loss.

    def rewrite(jaxpr: Jaxpr) -> Any:
        if id(jaxpr) not in rewritten:
            equations = [map_bodies(equation, rewrite) for equation in jaxpr.eqns]
            for call in jaxpr.eqns:
                if call.primitive is gradient_p:
                    equations = _merge(jaxpr, equations, call, flow, accept) or equations
            rewritten[id(jaxpr)] = replace_equations(jaxpr, equations)
        return rewritten[id(jaxpr)]

    return rewrite(step)


def _merge(
    scope: Jaxpr,
    equations: Sequence[JaxprEqn],
    call: JaxprEqn,
    flow: ExampleFlow,
    accept: MergeCheck,
) -> list[JaxprEqn] | None:
    """Returns the equations of ``scope`` with one call merged, or None to leave them."""
    # The effects of a loss on a `jax.Ref` name that operand by its position.
    if not all(isinstance(operand.aval, jax.core.ShapedArray) for operand in call.invars):
        return None
    results = scope.outvars
    live = remove_dead_code(equations, results, _must_stay)
    selection = Selector(live, results, get_constants(scope), call, flow).select()
    if selection is None:
        return None
    merged = _make_call(scope, call, selection)
    if not accept(call, merged, selection):
        return None
    return _insert(merged, selection.outside, earlier=set(live[: live.index(call)]))


def _must_stay(equation: JaxprEqn) -> bool:
    return has_effects(equation) or equation.primitive is gradient_p


def _make_call(scope: Jaxpr, call: JaxprEqn, selection: Selection) -> JaxprEqn:
    """Returns a gradient call whose loss runs all of ``selection.inside``."""
    loss = call.params["loss"]
    params = call.invars[: loss.num_params]
    gradients_and_value = call.outvars[: loss.num_params + 1]
    # The loss closes over constants, so that attention fusion can read the values of a mask.
    constants = get_constants(scope)
    read = set(collect_inputs(selection.inside)).difference(filter_variables(params))
    # Unlike the order of first use, this order is the same with and without sharding constraints.
    defined = [*scope.invars, *collect_outputs(selection.outside)]
    others = [array for array in defined if array in read]
    results = scope.outvars
    wanted = set(collect_inputs(selection.outside, results)).difference(gradients_and_value)
    returned = [array for array in collect_outputs(selection.inside) if array in wanted]
    position = selection.inside.index(call)
    before = selection.inside[:position]
    after = selection.inside[position + 1 :]
    read_as_data = set(collect_inputs(before + after, call.invars[loss.num_params :]))

    def detach(variables: Sequence[Atom], arrays: Sequence[Any]) -> Environment:
        values = {}
        for variable, array in zip(variables, arrays, strict=True):
            if isinstance(variable, Var):
                is_read = variable in read_as_data
                values[variable] = jax.lax.stop_gradient(array) if is_read else array
        return values

    def merged_loss(trained: list[Any], arrays: list[Any]) -> list[Any]:
        values = constants | detach(params, trained) | dict(zip(others, arrays, strict=True))
        run_equations(before, values)
        outputs = loss.evaluate(*trained, *read_values(values, call.invars[loss.num_params :]))
        values |= detach(call.outvars[loss.num_params :], outputs)
        run_equations(after, values)
        return [outputs[0], *read_values(values, returned)]

    with call.ctx.manager:
        jaxpr = jax.make_jaxpr(merged_loss)([x.aval for x in params], [x.aval for x in others])
    return call.replace(
        invars=[*params, *others],
        outvars=[*gradients_and_value, *returned],
        params={**call.params, "loss": dataclasses.replace(loss, jaxpr=jaxpr)},
    )


def _insert(call: JaxprEqn, others: Sequence[JaxprEqn], earlier: set[JaxprEqn]) -> list[JaxprEqn]:
    """Puts the merged call after its operands, and after the ``earlier`` equations if possible."""
    needed = set(find_needed_equations(others, call.invars))
    before = []
    after = []
    late = set(call.outvars)
    has_late_effect = False
    for equation in others:
        must_wait = not late.isdisjoint(filter_variables(equation.invars))
        must_wait |= has_late_effect and has_effects(equation)
        if not must_wait and (equation in earlier or equation in needed):
            before.append(equation)
            continue
        assert equation not in needed
        after.append(equation)
        late.update(equation.outvars)
        has_late_effect |= has_effects(equation)
    return [*before, call, *after]
