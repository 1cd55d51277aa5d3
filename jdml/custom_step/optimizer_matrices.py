"""Divides an optimizer's matrix operations, such as Muon's, among the devices of a custom step.

This module finds the operations, and ``jdml.compiler.step_passes.whole_matrices`` rewrites them.
They are those that read no examples, unlike the matmuls of a target network.
"""

import functools
from typing import Any

import jax
from jax.extend.core import Jaxpr, JaxprEqn
from jax.sharding import Mesh

from jdml.compiler.step_passes.whole_matrices.operations import get_matrix_sizes
from jdml.compiler.step_passes.whole_matrices.optimizer import MatrixSettings
from jdml.custom_step.analysis.roles import StepAnalysis
from jdml.custom_step.gradient_call import FlatFunction, TracedLoss, gradient_p
from jdml.custom_step.layout import StepPlacement
from jdml.custom_step.outer_code.examples import ExampleFlow
from jdml.sharding.mesh import WORKERS
from jdml.tracing.primitives import OpKind, get_op_kind
from jdml.tracing.scopes import UPDATE_SCOPE
from jdml.tracing.walk import walk_equation_paths


def get_matrix_settings(
    jaxpr: Jaxpr, layout: StepPlacement, mesh: Mesh, hidden: dict[TracedLoss, FlatFunction]
) -> MatrixSettings | None:
    """Returns the settings of the pass, or None if the step's optimizer has no such operations.

    Later passes for activations must not change the code that this pass distributes. They do not
    enter gradient calls, so ``hide`` wraps that code in one without parameters, and adds the
    function that later replaces the call to ``hidden``.
    """
    find_operations = functools.partial(_find_optimizer_operations, analysis=layout.analysis)
    if not find_operations(jaxpr):
        return None

    def hide(function: FlatFunction) -> FlatFunction:
        def call(*operands: Any) -> list[Any]:
            code = TracedLoss(jax.make_jaxpr(function)(*operands), num_params=0)
            hidden[code] = jax.named_scope(UPDATE_SCOPE)(code.evaluate)
            return list(gradient_p.bind(*operands, loss=code))

        return call

    # A user who compresses gradients with `codec=` has a slow network between the replicas.
    slow_axes = () if layout.analysis.step.options.codec is None else (WORKERS,)
    return MatrixSettings(mesh, layout.specs, find_operations, slow_axes, hide)


def _find_optimizer_operations(jaxpr: Jaxpr, analysis: StepAnalysis) -> set[JaxprEqn]:
    """Returns the optimizer's matrix operations, and the equations that enclose them."""
    matrix_paths = []
    around_gradients: set[JaxprEqn] = set()
    for path in walk_equation_paths(jaxpr):
        if path[-1].primitive is gradient_p:
            around_gradients.update(path)
        elif get_matrix_sizes(path[-1]):
            matrix_paths.append(path)
    if not matrix_paths or not around_gradients:
        return set()
    # An equation that reads examples belongs to a model, unless it may also enclose the optimizer:
    # a call, a branch, or a loop around a gradient call.
    in_model = set()
    for equation in ExampleFlow(jaxpr, analysis).readers - around_gradients:
        if get_op_kind(equation) not in (OpKind.CALL, OpKind.COND):
            in_model.add(equation)
    operations: set[JaxprEqn] = set()
    for path in filter(in_model.isdisjoint, matrix_paths):
        operations.update(path)
    return operations
