"""The entry ``plan`` of a checkpoint's record, with which a restart skips the search for memory.

A plan changes no result. One of another format, program or device is therefore just made again.
"""

import dataclasses
import hashlib
import os
import re

import jax

from jdml import __version__
from jdml.runtime.messages import all_gather
from jdml.sharding.platforms import first_device
from jdml.tracing.primitives import name_of
from jdml.tracing.walk import equations
from jdml.train.saving.record import Json
from jdml.trainer.build.candidate import Candidate, MemoryChoice

FORMAT = "jdml.plan.1"

_LEFT_OUT = ("key", "frozen", "mesh", "devices", "specs", "privacy")
"""Options that count through the training state and the mesh, or whose values take no memory."""

_ADDRESS = re.compile(r" at 0x[0-9a-f]+")


def fingerprint(plain: Candidate, needs_compiler: bool = False) -> str:
    """A digest of the shapes, operations, options and devices; every process must call it.

    With ``needs_compiler`` it differs from that of jdml 0.5, whose plan may rest on an estimate.
    """
    task, options, mesh = plain.task, plain.task.options, plain.mesh
    parts = (
        (__version__, jax.__version__, os.environ.get("XLA_FLAGS"), task.rules),
        (first_device(mesh).device_kind, mesh.shape_tuple, options.budget([*mesh.devices.flat])),
        {name: x for name, x in vars(options).items() if name not in _LEFT_OUT},
        (options.privacy is None, task.has_workers, jax.tree.leaves(plain.specs)),
        [(x.shape, x.dtype) for x in jax.tree.leaves((task.params, plain.abstract, task.batch))],
        [
            (name_of(x), x.params.get("policy"), [result.aval for result in x.outvars])
            for x in equations(task.jaxpr)
        ],
        *(["compiled"] if needs_compiler else []),
    )
    return hashlib.sha256(_ADDRESS.sub("", repr(parts)).encode()).hexdigest()


def as_json(choice: MemoryChoice, program: str) -> Json:
    """The plan of the program with this fingerprint."""
    return {"format": FORMAT, "program": program, "memory": dataclasses.asdict(choice)}


def choice_in(plan: Json, program: str) -> MemoryChoice | None:
    """The plan's choice, if it is for this program in all processes; every process must call it."""
    holds = (plan.get("format"), plan.get("program")) == (FORMAT, program)
    return MemoryChoice(**plan["memory"]) if all(all_gather(holds, "reading the plan")) else None
