"""Hashes a traced step and its options, as the key of its stored plans.

A restart with the same key reuses the result of a slow search, such as for a mesh or for memory
savings.
"""

import functools
from typing import Any

import jax
import numpy as np

from jdml.custom_step.analysis.roles import StepAnalysis
from jdml.custom_step.gradient_call import find_gradient_calls
from jdml.custom_step.options import JitOptions
from jdml.runtime.plan_store import PlanStore, digest
from jdml.tracing.signature import digest_constant, fingerprint, get_shape_and_dtype
from jdml.tracing.trace_cache import digest_custom_derivatives

_COVERED_OPTIONS = ("static", "donated", "devices", "host_batch")
"""Options that are not hashed, since the trace, its arguments or the devices already show them."""

_MAX_HASHED_SIZE = 2**24
"""Of a closed-over array with more elements, such as a frozen weight, only the type counts."""


def make_plan_store(analysis: StepAnalysis, options: JitOptions) -> PlanStore:
    """Returns the store for a traced step. It hashes the step once, when that is needed."""
    return PlanStore(functools.cache(lambda: _digest_step(analysis, options)))


def _digest_step(analysis: StepAnalysis, options: JitOptions) -> str:
    step = analysis.trace.jaxpr
    # Each `jdml.grad` keeps its loss in a separate jaxpr.
    losses = [call.params["loss"].jaxpr for call in find_gradient_calls(step)]
    programs: list[Any] = []
    for program in (step, *losses):
        programs += map(get_shape_and_dtype, (*program.jaxpr.constvars, *program.jaxpr.invars))
        programs.append(fingerprint(program, with_consts=False))
        programs += map(digest_constant, filter(_is_small_array, program.consts))
        programs += digest_custom_derivatives(program)
    settings = {name: x for name, x in vars(options).items() if name not in _COVERED_OPTIONS}
    return digest(programs, settings, analysis.step.infos, sorted(analysis.batch_dims.items()))


def _is_small_array(constant: Any) -> bool:
    return not isinstance(constant, jax.Ref) and np.size(constant) <= _MAX_HASHED_SIZE
