"""A step on a mesh: all that an entry point gives to the builder.

A layout has the shardings of the arguments and results, their roles, and a plan for each loss. It
has none of the memory savings that jdml chooses, so the search builds many programs from it.
"""

import dataclasses
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Protocol

import jax
from jax.sharding import Mesh

from jdml._typing import PyTree
from jdml.compiler.options import PlanOptions
from jdml.compiler.planning.loop.forward import ForwardRefusal
from jdml.compiler.planning.planned_step import get_compiler_options
from jdml.compiler.planning.sharding_plan import PlannedLoss
from jdml.compiler.step_plan import Decision, MemoryPolicy
from jdml.compiler.xla_options import CompilerOptions
from jdml.runtime.plan_store import PlanStore
from jdml.step.build.gradients.loss_gradient import LossGradient
from jdml.step.layout.roles import Roles


class StepFunction(Protocol):
    """The code of a step under one memory policy, which JAX traces."""

    def __call__(self, *arguments: Any) -> PyTree:
        """Returns the step's results."""

    @property
    def loss_gradients(self) -> Sequence[LossGradient]:
        """The gradients in the order of ``StepLayout.losses``; each reports on its last trace."""

    def check_traffic(self, compile: Callable[[], jax.stages.Compiled]) -> bool:
        """Warns if the activations cause excessive communication; True if they are known not to."""


@dataclasses.dataclass(frozen=True, eq=False)
class JitShardings:
    """The ``in_shardings`` and ``out_shardings`` of ``jax.jit``; None leaves a choice to JAX."""

    arguments: PyTree = None
    results: PyTree = None


@dataclasses.dataclass(frozen=True, kw_only=True, eq=False)
class ForwardSavings:
    """How a step without gradients may save memory: by micro-batches, tiles and chunks.

    Attributes:
      micro_batch_counts: The allowed numbers of micro-batches, in ascending order.
      could_use_tiles: Tells whether a traced function stores attention scores that tiles avoid.
      refusal: The parts of the error for a step that is too large.
      starts_chunked: Whether to try only steps with chunks, because the training step has them.
      unread_bytes: If the step reads a copy of the weights, the size of the originals on a device.
    """

    micro_batch_counts: Sequence[int]
    could_use_tiles: Callable[[Any], bool]
    refusal: ForwardRefusal
    starts_chunked: bool = False
    unread_bytes: int | None = None


@dataclasses.dataclass(frozen=True, kw_only=True, eq=False)
class StepLayout[FunctionT: StepFunction]:
    """The description of a step from which ``StepProgram`` is built. It holds no arrays.

    Attributes:
      caller: The name that prefixes errors and warnings.
      name: The program's name in profiles and logs.
      mesh: The mesh, and who has chosen it.
      make_function: Returns the step's code for a memory policy and the options of XLA.
      arguments: The shapes and shardings of its arguments.
      donates: Whether the first argument is donated.
      roles: What these arguments are.
      shardings: The shardings that the program enforces.
      policy: The memory savings that the user has asked for.
      options: The user's options for planning, or None if jdml chooses nothing.
      compiler_options: The options of XLA, if jdml chooses nothing.
      losses: The planned losses, beginning with the one that has the most activations.
      forward: For a step without gradients, how it may save memory.
      variants: Creates the layouts that are tried if this one does not fit, by name.
      store: Identifies the step, so that a restart finds the choices made for it.
      subject: What a warning calls the step.
      remedy: The last sentence of the error for a step that is too large, and cannot save memory.
      later_batch: Describes the batch, if the run has begun with another shape. A step that is too
        large then gets a warning, because an error would end that run.
      per_worker_option: The argument with which the user gives each worker a loss of its own.
    """

    caller: str
    name: str
    mesh: Decision[Mesh]
    make_function: Callable[[MemoryPolicy, CompilerOptions], FunctionT]
    arguments: tuple[PyTree, ...]
    donates: bool = True
    roles: Roles
    shardings: JitShardings = JitShardings()
    policy: MemoryPolicy = MemoryPolicy()  # noqa: RUF009
    options: PlanOptions | None = None
    compiler_options: dict[str, Any] | None = None
    losses: Sequence[PlannedLoss[Any]] = ()
    forward: ForwardSavings | None = None
    variants: Mapping[str, Callable[[], StepLayout[FunctionT]]] = dataclasses.field(
        default_factory=dict
    )
    store: PlanStore | None = None
    subject: str = "the step"
    remedy: str = ""
    later_batch: str = ""
    per_worker_option: str = "loss_per_part=True"

    @property
    def state_bytes(self) -> int:
        """The memory per device of all arguments but the batch."""
        return self.roles.count_state_bytes(self.arguments)

    @property
    def checks_memory(self) -> bool:
        """Whether the step must fit a memory budget."""
        if self.options is None or not self.options.limits_memory:
            return False
        return all(loss.task.checks_memory for loss in self.losses)

    def choose_xla_options(self, policy: MemoryPolicy) -> dict[str, Any]:
        """Returns the options with which XLA compiles the step under a policy."""
        if self.options is None:
            return self.compiler_options or {}
        tasks = [loss.task for loss in self.losses]
        return get_compiler_options(self.options, self.mesh.value, policy, tasks)
