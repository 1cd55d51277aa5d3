"""Applies ``precision=`` to the layers of a training step that stay outside of its losses.

In reinforcement learning, for example, a policy must round in a rollout as it does in its loss.
A *layer* is a matmul or convolution of examples with a network's weight. Other matmuls outside of
the losses keep float32, such as Muon's or a simulator's.
"""

from collections.abc import Callable

from jax.extend.core import Jaxpr, JaxprEqn

from jdml._checks import abridged
from jdml.compiler.loss_passes.precision import cast_contractions, get_16_bit_dtype, plan_precision
from jdml.custom_step.analysis.roles import StepAnalysis
from jdml.custom_step.gradient_call import find_gradient_calls
from jdml.custom_step.outer_code.examples import ExampleFlow
from jdml.custom_step.outer_code.float8 import Float8Alignment, Sites
from jdml.tracing.dataflow import collect_outputs, filter_variables
from jdml.tracing.primitives import is_contraction
from jdml.tracing.walk import describe_location, source_line, walk_equations


def cast_outer_layers(step: Jaxpr, analysis: StepAnalysis) -> Jaxpr:
    """Casts the layers in any trace of the analyzed step, except in its gradient calls."""
    precision = analysis.step.options.precision
    if precision is None or not analysis.outer_layer_shapes or not _casts_layers(analysis):
        return step
    is_in_model = _make_model_check(step, ExampleFlow(step, analysis))
    return cast_contractions(step, analysis.weight_flags, get_16_bit_dtype(precision), is_in_model)


def describe_outer_precision(step: Jaxpr, analysis: StepAnalysis, sites: Sites) -> list[str]:
    """Returns the messages on matmuls outside of the losses, after code has moved into these."""
    if analysis.step.options.precision is None or not analysis.sites:
        return []
    aligned = Float8Alignment(cast_outer_layers(step, analysis), analysis, sites)
    float32_messages = _describe_float32_matmuls(aligned.step, analysis)
    return [*_describe_cast_layers(analysis), *aligned.describe(), *float32_messages]


def _describe_cast_layers(analysis: StepAnalysis) -> list[str]:
    """Names these layers, because a nonlinear simulator, say, may look like a frozen network."""
    if not _casts_layers(analysis):
        return []
    written = analysis.trace.jaxpr
    layers = ExampleFlow(written, analysis).layers
    cast = filter(layers.__contains__, plan_precision(written, analysis.weight_flags).to_cast)
    lines = dict.fromkeys(map(describe_location, cast))
    if not lines:
        return []
    return [
        f"precision= also applies outside of the losses, at {abridged(lines, 3)}; "
        "jax.default_matmul_precision('float32') exempts a block of code"
    ]


def _describe_float32_matmuls(step: Jaxpr, analysis: StepAnalysis) -> list[str]:
    examples = ExampleFlow(step, analysis).arrays
    lines = []
    for equation in plan_precision(step, analysis.weight_flags).to_cast:
        if not examples.isdisjoint(filter_variables(equation.invars)):
            lines.append(describe_location(equation))
    if not lines:
        return []
    return [f"float32 stays at {abridged(dict.fromkeys(lines), 3)}, outside of the losses"]


def _casts_layers(analysis: StepAnalysis) -> bool:
    """Checks whether it is safe to cast layers outside of the losses."""
    if analysis.step.options.precision == "float16":  # Only a loss is repeated after an overflow.
        return False
    # Only the gradients of `jdml.grad` let the optimizer's matmuls be told from layers.
    return bool(analysis.sites) and not analysis.plain_gradient_lines


def _make_model_check(step: Jaxpr, flow: ExampleFlow) -> Callable[[JaxprEqn], bool]:
    """Returns a check for layers, and for matmuls that a loss has too, such as attention's."""
    layer_results = set(collect_outputs(flow.layers))
    lone_results = set(collect_outputs(flow.lone_products))
    lines_in_losses = set()
    for call in find_gradient_calls(step):
        for equation in walk_equations(call.params["loss"].jaxpr):
            if is_contraction(equation):
                lines_in_losses.add(source_line(equation))

    def is_in_model(equation: JaxprEqn) -> bool:
        if equation.outvars[0] in layer_results:
            return True
        if equation.outvars[0] in lone_results:
            return False
        reads_examples = not flow.arrays.isdisjoint(filter_variables(equation.invars))
        return reads_examples and describe_location(equation) in lines_in_losses

    return is_in_model
