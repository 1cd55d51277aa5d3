"""Separates the nonlinear end of a custom backward rule from its sum over the batch.

A rule that clips a weight's gradient cannot run on each chunk of the batch separately. This pass
moves the clipping to an identity function of the weight, which does not depend on the batch::

    # Before
    y = f(x, w)             # backward: dw = clip(x.T @ dy)
    # After
    v = deferred_rule(w)    # identity; backward: dw = clip(dv)
    y = h(x, v)             # backward: dv = x.T @ dy, which can be summed over chunks

The gradient is unchanged, provided that the caller moves the deferred rule out of the loop over the
chunks. If the nonlinear end also needs examples or cotangents, the call is not split.
``derivatives.split_with_derivatives`` calls this module and builds ``h``.
"""

from collections.abc import Callable, Sequence
from typing import Any

import jax
from jax.extend.core import Var

from jdml.compiler.analysis.batch_splitting.analysis import CannotSplitError, SplitAnalysis
from jdml.compiler.analysis.batch_splitting.forms import ChunkForms, PartialReduction
from jdml.compiler.analysis.batch_splitting.program import get_operand_forms
from jdml.tracing.custom_derivatives import TracedDerivative
from jdml.tracing.dataflow import collect_inputs, filter_variables, find_needed_equations
from jdml.tracing.interpret import get_constants, read_values, run_equations
from jdml.tracing.signature import get_shape_and_dtype
from jdml.tracing.walk import Atom

DeferredRule = Callable[[Any, Sequence[Any]], Any]
"""A function ``(weight, call_operands) -> weight`` whose backward pass finishes the gradient."""


def find_deferrable_gradients(analysis: SplitAnalysis, gradients: Sequence[Atom]) -> dict[int, Var]:
    """Finds the gradients that only post-process one sum over the chunks.

    The sum must have the gradient's shape and dtype, so that the rule can return it instead.

    Args:
      analysis: The analysis of the backward jaxpr.
      gradients: The results of the backward jaxpr.

    Returns:
      A mapping from the position of each such gradient to the variable of its sum.
    """
    # Find the end of the rule: equations that need an operand in another form than the chunks
    # produce, such as a completed sum, and everything that depends on them.
    needs_all_chunks: set[Var] = set()
    for equation in analysis.equations:
        operands = get_operand_forms(equation, analysis.splits.get(equation))
        assembles = any(analysis.get_form(x) not in (None, form) for x, form in operands)
        if assembles or not needs_all_chunks.isdisjoint(filter_variables(equation.invars)):
            needs_all_chunks.update(equation.outvars)
    final_equations = [x for x in analysis.equations if not needs_all_chunks.isdisjoint(x.outvars)]
    deferrable = {}
    for position, gradient in enumerate(gradients):
        inputs = collect_inputs(find_needed_equations(final_equations, [gradient]))
        chunked = list(filter(analysis.get_form, inputs))
        input_types = [(analysis.get_form(x), get_shape_and_dtype(x)) for x in chunked]
        if input_types == [(PartialReduction.SUM, get_shape_and_dtype(gradient))]:
            deferrable[position] = chunked[0]
    return deferrable


def make_deferred_rule(
    derivative: TracedDerivative, forms: ChunkForms, gradient: Atom, total: Var
) -> DeferredRule:
    """Returns an identity function whose backward pass computes ``gradient`` from ``total``.

    Args:
      derivative: The traced passes of the original custom derivative.
      forms: For each operand of the call, how it is chunked, or None for a full array.
      gradient: A result of the backward jaxpr.
      total: The variable of the backward jaxpr that holds the sum over all chunks.

    Raises:
      CannotSplitError: The gradient also needs a cotangent or a chunked operand.
    """
    forward, backward = derivative.forward, derivative.backward
    # Work backward from the gradient: to the residuals that it needs besides `total`, and from
    # these to the call's operands.
    backward_equations = find_needed_equations(backward.eqns, [gradient], [total])
    saved = [
        x for x in collect_inputs(backward_equations) if x in backward.invars and x is not total
    ]
    if not set(saved) <= set(backward.invars[: derivative.num_residuals]):
        raise CannotSplitError
    # The residuals are the first inputs of `backward` and the last outputs of `forward`, so the
    # index is negative.
    residuals = [
        forward.outvars[backward.invars.index(x) - derivative.num_residuals] for x in saved
    ]
    forward_equations = find_needed_equations(forward.eqns, residuals)
    used_operands = [
        i for i, x in enumerate(forward.invars) if x in collect_inputs(forward_equations, residuals)
    ]
    if any(forms[i] for i in used_operands):
        raise CannotSplitError

    def rule_fwd(weight: Any, operands: list[Any]) -> tuple[Any, list[Any]]:
        inputs = {forward.invars[i]: x for i, x in zip(used_operands, operands, strict=True)}
        values = run_equations(forward_equations, get_constants(derivative.forward) | inputs)
        return weight, read_values(values, residuals)

    def rule_bwd(arrays: list[Any], summed: Any) -> tuple[Any, None]:
        inputs = dict(zip((*saved, total), (*arrays, summed), strict=True))
        return run_equations(backward_equations, get_constants(derivative.backward) | inputs)[
            gradient
        ], None

    rule = jax.custom_vjp(lambda weight, _: weight)
    rule.defvjp(rule_fwd, rule_bwd)
    return lambda weight, operands: rule(weight, [operands[i] for i in used_operands])
