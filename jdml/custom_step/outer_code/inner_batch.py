"""Finds the batch that a step without gradients builds for its model.

A step may flatten the frames of two videos, or sample from a buffer::

    frames = videos.reshape(256, ...)    # the *inner batch*, which allows 256 micro-batches
    return model(frames).mean()

A training step passes that batch to its loss, which is split along it. An evaluation has no loss to
mark that point, but should fit in memory wherever training does. So its jaxpr is cut there, and the
second part runs in micro-batches.
"""

from typing import Any

import jax
from jax.extend.core import Jaxpr, JaxprEqn, Var

from jdml.custom_step.analysis.roles import StepAnalysis
from jdml.custom_step.outer_code.examples import ExampleFlow
from jdml.tracing.dataflow import (
    collect_outputs,
    filter_variables,
    find_dependents,
    find_needed_equations,
)
from jdml.tracing.interpret import bind, evaluate, get_constants, read_values, run_equations
from jdml.tracing.primitives import has_effects
from jdml.tracing.walk import get_shape


def cut_at_inner_batch(step: Jaxpr, analysis: StepAnalysis) -> tuple[Jaxpr, Jaxpr]:
    """Returns two jaxprs: ``leaves → inner batch`` and ``(*leaves, *inner batch) → results``."""
    batch = _find_inner_batch(step, ExampleFlow(step, analysis), analysis.inner_batch_size)

    def prepare(*leaves: Any) -> list[Any]:
        values = get_constants(step) | dict(zip(step.jaxpr.invars, leaves, strict=True))
        return read_values(run_equations(find_needed_equations(step.eqns, batch), values), batch)

    def finish(leaves: list[Any], arrays: list[Any]) -> list[Any]:
        given = dict(zip(batch, arrays, strict=True))

        def substitute(equation: JaxprEqn, operands: list[Any]) -> list[Any]:
            return list(map(given.get, equation.outvars, bind(equation, operands)))

        return evaluate(step, leaves, substitute)  # The replaced arrays become dead code.

    preparation = jax.make_jaxpr(prepare)(*step.in_avals)
    return preparation, jax.make_jaxpr(finish)(step.in_avals, preparation.out_avals)


def _find_inner_batch(step: Jaxpr, flow: ExampleFlow, size: int) -> list[Var]:
    """Returns the earliest arrays of examples that have ``size`` rows, and precede all layers."""
    effects = filter(has_effects, step.eqns)  # They must not run in both parts.
    too_late = find_dependents(step.eqns, collect_outputs([*flow.layers, *effects]))
    batch = []
    derived: set[Var] = set()
    for equation in step.eqns:
        if not derived.isdisjoint(filter_variables(equation.invars)):
            derived.update(equation.outvars)
            continue
        for result in equation.outvars:
            is_input = result in flow.arrays and result not in too_late
            if is_input and get_shape(result)[:1] == (size,):
                batch.append(result)
                derived.add(result)
    return batch
