"""Stores the result of the memory search in checkpoints, so that a restart can skip the search.

The search may compile several programs. Its decisions are saved under ``plan`` in a checkpoint's
JSON record, with a fingerprint of the program. They do not affect training results, so a plan for
another format, program or device is ignored, and the search runs again.
"""

import dataclasses
import math
import os
from collections.abc import Iterator, Sequence
from typing import Any

import jax
from jax.extend.core import ClosedJaxpr, Jaxpr, Literal
from jax.sharding import Mesh

from jdml import __version__
from jdml.compiler.costs.layout import Layout
from jdml.compiler.plan_store import digest
from jdml.compiler.planning.mesh import build_mesh
from jdml.compiler.step_plan import Decision, RematLevel, StepMemory, StepPlan
from jdml.frontends.trainer.compilation.step import BuiltStep
from jdml.frontends.trainer.planning.pipeline import get_micro_batches
from jdml.runtime.messages import all_gather
from jdml.sharding.platforms import first_device
from jdml.tracing.primitives import get_primitive_name
from jdml.tracing.walk import walk_equations
from jdml.train.saving.record import Json

FORMAT = "jdml.plan.2"

_SAVED_DECISIONS = ("accumulate", "remat", "pieces")
"""The decisions that a restart reuses (``pieces`` is chunking). The rest follow from the mesh."""

_UNHASHED_OPTIONS = ("key", "frozen", "mesh", "axis_roles", "devices", "specs", "privacy")
"""Options that do not affect memory, or that are covered by the state's shapes and the mesh."""


def fingerprint(built: BuiltStep) -> str:
    """Hashes the step's shapes, operations, options and devices. Every process must call this."""
    task, options, mesh = built.task, built.task.options, built.mesh
    fields = options.fingerprint_fields | {"micro_batches": get_micro_batches(task, built.plan)}
    parts = (
        (__version__, jax.__version__, os.environ.get("XLA_FLAGS"), task.behavior.version),
        (first_device(mesh).device_kind, mesh.shape_tuple, options.budget([*mesh.devices.flat])),
        {name: x for name, x in fields.items() if name not in _UNHASHED_OPTIONS},
        (options.privacy is None, task.has_workers, task.loss_per_worker),
        jax.tree.leaves(built.plan.specs.value),
        [(x.shape, x.dtype) for x in jax.tree.leaves((task.params, built.abstract, task.batch))],
        list(_summarize_equations(task.jaxpr)),
    )
    return digest(*parts)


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


def as_json(plan: StepPlan, program: str) -> Json:
    """Serializes a plan with the fingerprint ``program``; empty if memory was not planned."""
    if plan.memory is None:
        return {}
    mesh = Decision(dict(plan.mesh.value.shape), plan.mesh.chosen_by, plan.mesh.reason)
    decisions = {"mesh": mesh, **{name: getattr(plan, name) for name in _SAVED_DECISIONS}}
    return {
        "format": FORMAT,
        "program": program,
        "memory": plan.memory._asdict(),
        "stores_scores": plan.policy.stores_scores,
        **{name: vars(decision) for name, decision in decisions.items()},
    }


def read_mesh(record: Json, devices: Sequence[Any]) -> Decision[Mesh] | None:
    """Returns a plan's mesh, if jdml has chosen it for this number of devices."""
    if record.get("format") != FORMAT or record["mesh"]["chosen_by"] != "jdml":
        return None
    sizes = record["mesh"]["value"]
    if math.prod(sizes.values()) != len(devices):
        return None
    try:
        mesh = build_mesh(Layout(**sizes).sizes, devices)
    except ValueError:  # The devices are now in slices that these sizes cannot span.
        return None
    return Decision(mesh, "jdml", record["mesh"]["reason"])


def read_plan(record: Json, program: str, baseline: StepPlan) -> StepPlan | None:
    """Returns ``baseline`` with the saved decisions applied. Every process must call this.

    Returns None unless the record matches the fingerprint ``program`` in all processes.
    """
    matches = (record.get("format"), record.get("program")) == (FORMAT, program)
    if not all(all_gather(matches, "reading the plan")):
        return None

    def decision(name: str, value: Any) -> Decision[Any]:
        saved = record[name]
        return Decision(value, saved["chosen_by"], saved["reason"], tuple(saved["effects"]))

    policy = baseline.policy._replace(stores_scores=record.get("stores_scores", False))
    return dataclasses.replace(
        baseline.with_policy(policy),
        accumulate=decision("accumulate", record["accumulate"]["value"]),
        remat=decision("remat", RematLevel(*record["remat"]["value"])),
        pieces=decision("pieces", record["pieces"]["value"]),
        memory=StepMemory(**record["memory"]),
    )
