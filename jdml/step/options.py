"""The options of ``compile_step``, which searches for the fastest step that fits in memory.

They set the limits of that search, and pass in the *plans* (mesh and memory savings) that have won
earlier ones.
"""

import dataclasses
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from jax.sharding import Mesh

from jdml.compiler.costs.chips.device_memory import MemoryBudget
from jdml.compiler.options import PlanOptions
from jdml.compiler.planning.loop.stored import StoredPlan
from jdml.compiler.planning.planned_step import PlannedStep
from jdml.compiler.step_plan import Decision
from jdml.step.roles import Roles


class Variant[PlannedStepT: PlannedStep](NamedTuple):
    """One way to lay a step out, with only the memory savings that the user has asked for."""

    step: PlannedStepT
    roles: Roles


@dataclasses.dataclass(frozen=True, eq=False)
class CompileOptions:
    """The options of ``compile_step``.

    Attributes:
      given: The user's options.
      budget: The memory per device, or None if it is not checked.
      log: Logs a message.
      move_to: Lays the training step out on another mesh. With None, the mesh stays.
      variants: Creates each variant that is tried if the step does not fit, or raises
        ``ValueError``. An example is the step without the model's own sharding annotations.
      checked: The winner of an earlier search in this process. It is compiled first.
      saved: The plan in a checkpoint. It is compiled first if it was made for this very step.
      fallback_reason: If not empty, optimizations are off from the start, because of this error.
    """

    given: PlanOptions
    budget: MemoryBudget | None
    log: Callable[[str], None] = lambda line: None
    move_to: Callable[[Decision[Mesh]], Variant[Any]] | None = None
    variants: Mapping[str, Callable[[], Variant[Any]]] = dataclasses.field(default_factory=dict)
    checked: StoredPlan | None = None
    saved: StoredPlan | None = None
    fallback_reason: str = ""
