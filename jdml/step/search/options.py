"""The options of ``compile_step``, which searches for the fastest step that fits in memory.

They set the limits of that search, and pass in the plans that have won earlier ones.
"""

import dataclasses
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from jax.sharding import Mesh

from jdml.compiler.costs.chips.device_memory import MemoryBudget
from jdml.compiler.planning.loop.stored import StoredPlan
from jdml.compiler.step_plan import Decision
from jdml.step.build.program import StepProgram
from jdml.step.layout.step_layout import StepFunction, StepLayout


class Variant[FunctionT: StepFunction](NamedTuple):
    """A program with only the user's memory savings, and the loss whose estimates guide others."""

    step: StepProgram[FunctionT]
    loss_index: int = 0


@dataclasses.dataclass(frozen=True, eq=False)
class OtherLayouts[FunctionT: StepFunction]:
    """The layouts that a step may take while its state is not placed. They may hold arrays.

    Attributes:
      move_to: Lays the training step out on another mesh. With None, the mesh stays.
      variants: Creates each layout that is tried if the step does not fit, or raises
        ``ValueError``. An example is the step without the model's own sharding annotations.
      are_likely: Whether one of these variants may well win.
    """

    move_to: Callable[[Decision[Mesh]], StepLayout[FunctionT]] | None = None
    variants: Mapping[str, Callable[[], StepLayout[FunctionT]]] = dataclasses.field(
        default_factory=dict
    )
    are_likely: bool = False


@dataclasses.dataclass(frozen=True, eq=False)
class CompileOptions:
    """The options of ``compile_step``.

    Attributes:
      budget: The memory per device, or None if it is not checked.
      log: Logs a message.
      move_to, variants: See :class:`OtherLayouts`.
      checked: The winner of an earlier search in this process. It is compiled first.
      saved: The plan in a checkpoint. It is compiled first if it was made for this very step.
      fallback_reason: If not empty, optimizations are off from the start, because of this error.
    """

    budget: MemoryBudget | None
    log: Callable[[str], None]
    move_to: Callable[[Decision[Mesh]], StepLayout[Any]] | None = None
    variants: Mapping[str, Callable[[], StepLayout[Any]]] = dataclasses.field(default_factory=dict)
    checked: StoredPlan | None = None
    saved: StoredPlan | None = None
    fallback_reason: str = ""
