"""The entry ``plan`` of a checkpoint's record, with which a restart skips the search for memory.

A plan changes no result. One of another format, program or device is therefore just made again.
"""

import dataclasses
import hashlib
import os
import re
from collections.abc import Iterator
from typing import Any

import jax
from jax.extend.core import ClosedJaxpr, Jaxpr, Literal

from jdml import __version__
from jdml.plan.step_plan import Decision, RematLevel, StepMemory, StepPlan
from jdml.runtime.messages import all_gather
from jdml.sharding.platforms import first_device
from jdml.tracing.primitives import name_of
from jdml.tracing.walk import walk_equations
from jdml.train.saving.record import Json
from jdml.trainer.compilation.step import BuiltStep

FORMAT = "jdml.plan.2"

_SAVED_DECISIONS = ("accumulate", "remat", "pieces")
"""The decisions that a restart takes over. It makes the others again, which compiles nothing."""

_UNHASHED_OPTIONS = ("key", "frozen", "mesh", "devices", "specs", "privacy")
"""Options that count through the training state and the mesh, or whose values take no memory."""

_ADDRESS = re.compile(r" at 0x[0-9a-f]+")


def fingerprint(built: BuiltStep) -> str:
    """A digest of the shapes, operations, options and devices; every process must call it."""
    task, options, mesh = built.task, built.task.options, built.mesh
    parts = (
        (__version__, jax.__version__, os.environ.get("XLA_FLAGS"), task.behavior.version),
        (first_device(mesh).device_kind, mesh.shape_tuple, options.budget([*mesh.devices.flat])),
        {name: x for name, x in vars(options).items() if name not in _UNHASHED_OPTIONS},
        (options.privacy is None, task.has_workers, task.loss_per_worker),
        jax.tree.leaves(built.plan.specs.value),
        [(x.shape, x.dtype) for x in jax.tree.leaves((task.params, built.abstract, task.batch))],
        list(_summarize_equations(task.jaxpr)),
    )
    return hashlib.sha256(_ADDRESS.sub("", repr(parts)).encode()).hexdigest()


def _summarize_equations(jaxpr: ClosedJaxpr) -> Iterator[Any]:
    """Each equation with its parameters, such as axes, and with the origins of its operands.

    The values of constants are left out, because they change neither the memory nor a proof.
    """
    numbers: dict[Any, int] = {}
    for x in walk_equations(jaxpr):
        operands = [None if isinstance(one, Literal) else numbers.get(one) for one in x.invars]
        numbers |= {result: len(numbers) + i for i, result in enumerate(x.outvars)}
        settings = {name: value for name, value in x.params.items() if not _has_jaxpr(value)}
        yield name_of(x), settings, operands, [result.aval for result in x.outvars]


def _has_jaxpr(value: Any) -> bool:
    values = value if isinstance(value, tuple | list) else [value]
    return any(isinstance(x, ClosedJaxpr | Jaxpr) for x in values)


def as_json(plan: StepPlan, program: str) -> Json:
    """The record of a plan for the program with this fingerprint; empty without a search."""
    if plan.memory is None:
        return {}
    mesh = Decision(dict(plan.mesh.value.shape), plan.mesh.chosen_by, plan.mesh.reason)
    decisions = {"mesh": mesh, **{name: getattr(plan, name) for name in _SAVED_DECISIONS}}
    return {
        "format": FORMAT,
        "program": program,
        "memory": plan.memory._asdict(),
        **{name: vars(decision) for name, decision in decisions.items()},
    }


def read_plan(record: Json, program: str, baseline: StepPlan) -> StepPlan | None:
    """``first`` with the record's decisions, if they are for this program in all processes.

    Every process must call it.
    """
    holds = (record.get("format"), record.get("program")) == (FORMAT, program)
    if not all(all_gather(holds, "reading the plan")):
        return None

    def decision(name: str, value: Any) -> Decision[Any]:
        kept = record[name]
        return Decision(value, kept["chosen_by"], kept["reason"], tuple(kept["effects"]))

    return dataclasses.replace(
        baseline,
        accumulate=decision("accumulate", record["accumulate"]["value"]),
        remat=decision("remat", RematLevel(*record["remat"]["value"])),
        pieces=decision("pieces", record["pieces"]["value"]),
        memory=StepMemory(**record["memory"]),
    )
