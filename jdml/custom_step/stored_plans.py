"""Identifies a custom step, so that a restart finds the plans that were stored for it."""

import functools
from typing import Any

from jdml.compiler.plan_store import PlanStore, digest
from jdml.custom_step.analysis.roles import StepAnalysis
from jdml.custom_step.gradient_call import find_gradient_calls
from jdml.custom_step.options import JitOptions
from jdml.tracing.signature import fingerprint, get_shape_and_dtype

_COVERED_OPTIONS = ("static", "donated", "devices", "host_batch")
"""Options whose effects show in the trace, in its leaves, or in the devices of an entry."""


def make_plan_store(analysis: StepAnalysis, options: JitOptions) -> PlanStore:
    """Returns the store for a traced step. It hashes the step once, when that is needed."""
    return PlanStore(functools.cache(lambda: _digest_step(analysis, options)))


def _digest_step(analysis: StepAnalysis, options: JitOptions) -> str:
    """Hashes all but the values of closed-over arrays, which may be too large to read."""
    step = analysis.trace.jaxpr
    losses = [call.params["loss"].jaxpr for call in find_gradient_calls(step)]
    programs: list[Any] = []
    for program in (step, *losses):
        programs += map(get_shape_and_dtype, (*program.jaxpr.constvars, *program.jaxpr.invars))
        programs.append(fingerprint(program, with_consts=False))
    settings = {name: x for name, x in vars(options).items() if name not in _COVERED_OPTIONS}
    return digest(programs, settings, analysis.step.infos, sorted(analysis.batch_dims.items()))
