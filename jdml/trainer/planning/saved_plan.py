"""Identifies the Trainer's step, so that a restart can tell whether a stored plan is for it."""

import os
from collections.abc import Iterator
from typing import Any

import jax
from jax.extend.core import ClosedJaxpr, Jaxpr, Literal

from jdml import __version__
from jdml.compiler.plan_store import describe_optimizations, digest
from jdml.compiler.planning.loop.stored import StoredPlan
from jdml.compiler.planning.pipeline import get_micro_batches
from jdml.runtime.messages import all_gather
from jdml.sharding.platforms import first_device
from jdml.tracing.primitives import get_primitive_name
from jdml.tracing.walk import walk_equations
from jdml.trainer.compilation.step import BuiltStep

_UNHASHED_OPTIONS = ("key", "frozen", "mesh", "axis_roles", "devices", "specs", "privacy")
"""Options that do not affect memory, or that are covered by the state's shapes and the mesh."""


def fingerprint(built: BuiltStep) -> str:
    """Hashes the step's shapes, operations, options and devices. Every process must call this."""
    task, options, mesh = built.task, built.task.options, built.mesh
    fields = vars(options) | {"micro_batches": get_micro_batches(task, built.plan)}
    parts = (
        (__version__, jax.__version__, os.environ.get("XLA_FLAGS")),
        (first_device(mesh).device_kind, mesh.shape_tuple, options.budget([*mesh.devices.flat])),
        {name: x for name, x in fields.items() if name not in _UNHASHED_OPTIONS},
        (options.privacy is None, task.has_workers, task.loss_per_worker),
        jax.tree.leaves(built.weight_specs),
        [(x.shape, x.dtype) for x in jax.tree.leaves((task.params, built.abstract, task.batch))],
        list(_summarize_equations(task.jaxpr)),
    )
    return digest(*parts, *describe_optimizations(first_device(mesh)))


def _summarize_equations(jaxpr: ClosedJaxpr) -> Iterator[Any]:
    """Yields each equation's primitive, parameters, operand ids and output types.

    The values of constants are omitted. They affect neither memory nor the validity of a rewrite.
    """
    var_ids: dict[Any, int] = {}
    for x in walk_equations(jaxpr):
        operands = [None if isinstance(var, Literal) else var_ids.get(var) for var in x.invars]
        var_ids |= {result: len(var_ids) + i for i, result in enumerate(x.outvars)}
        settings = {name: value for name, value in x.params.items() if not _has_jaxpr(value)}
        yield get_primitive_name(x), settings, operands, [result.aval for result in x.outvars]


def _has_jaxpr(value: Any) -> bool:
    values = value if isinstance(value, tuple | list) else [value]
    return any(isinstance(x, ClosedJaxpr | Jaxpr) for x in values)


def matches(stored: StoredPlan, program: str) -> bool:
    """Checks that a plan has this fingerprint in all processes. Every process must call this."""
    return all(all_gather(stored.program == program, "reading the plan"))
