"""Applies ``precision=`` to the layers of a training step that stay outside of its losses.

A policy must round in a rollout as it does in its loss. The other matmuls out there keep float32:
they belong to an optimizer such as Muon, a simulator or a metric.
"""

from collections.abc import Callable

from jax.extend.core import ClosedJaxpr, JaxprEqn

from jdml._checks import abridged
from jdml.custom_step.analysis.roles import StepAnalysis
from jdml.custom_step.gradient_call import find_gradient_calls
from jdml.custom_step.outer_code.examples import ExampleFlow
from jdml.rewrite.precision import cast_contractions, plan_precision
from jdml.tracing.dataflow import collect_outputs, filter_variables
from jdml.tracing.primitives import OpKind, get_op_kind
from jdml.tracing.walk import describe_location, source_line, walk_equations


def cast_outer_layers(step: ClosedJaxpr, analysis: StepAnalysis) -> ClosedJaxpr:
    """Casts the layers in any trace of the analyzed step, except in its gradient calls."""
    precision = analysis.step.options.precision
    if precision is None or not analysis.outer_layer_shapes or not _can_find_layers(analysis):
        return step
    is_in_model = _make_model_check(step, ExampleFlow(step, analysis))
    return cast_contractions(step, analysis.weight_flags, precision, is_in_model)


def describe_outer_precision(step: ClosedJaxpr, analysis: StepAnalysis) -> list[str]:
    """Returns a message on the matmuls with examples that :func:`cast_outer_layers` leaves."""
    if analysis.step.options.precision is None or not analysis.sites:
        return []
    step = cast_outer_layers(step, analysis)
    examples = ExampleFlow(step, analysis).arrays
    lines = []
    for equation in plan_precision(step, analysis.weight_flags).to_cast:
        if not examples.isdisjoint(filter_variables(equation.invars)):
            lines.append(describe_location(equation))
    if not lines:
        return []
    return [f"float32 stays at {abridged(dict.fromkeys(lines), 3)}, outside of the losses"]


def _can_find_layers(analysis: StepAnalysis) -> bool:
    """Checks that gradient calls alone separate the optimizer from the examples."""
    return bool(analysis.sites) and not analysis.plain_gradient_lines


def _make_model_check(step: ClosedJaxpr, flow: ExampleFlow) -> Callable[[JaxprEqn], bool]:
    """Returns a check for layers, and for matmuls that a loss has too, such as attention's."""
    layer_results = set(collect_outputs(flow.layers))
    lines_in_losses = set()
    for call in find_gradient_calls(step):
        for equation in walk_equations(call.params["loss"].jaxpr):
            if get_op_kind(equation) in (OpKind.MATMUL, OpKind.CONVOLUTION):
                lines_in_losses.add(source_line(equation))

    def is_in_model(equation: JaxprEqn) -> bool:
        if equation.outvars[0] in layer_results:
            return True
        reads_examples = not flow.arrays.isdisjoint(filter_variables(equation.invars))
        return reads_examples and describe_location(equation) in lines_in_losses

    return is_in_model
