"""Writes the report of ``explain``, for a Trainer and for a step of ``jdml.jit``.

The caller describes how it has laid its step out. This module adds what jdml has chosen for each
loss, and what only the compiled step shows: the bytes of its collectives, their overlap with
computation, and its estimated time. A *codec* compresses the arrays that devices exchange.
"""

import collections
import dataclasses
import functools
import re
from collections.abc import Callable, Sequence
from typing import NamedTuple

import jax
from jax.sharding import Mesh
from rich.console import Group, RenderableType
from rich.text import Text

from jdml._checks import abridged
from jdml._typing import PyTree
from jdml.compiler.costs.schedule.estimate import can_estimate
from jdml.compiler.gradient_passes.auto_sharding.explain import Explanation
from jdml.compiler.gradient_passes.auto_sharding.traffic import total_bytes
from jdml.compiler.options import PlanOptions
from jdml.compiler.planning.planned_step import get_compile_context
from jdml.compiler.reports.messages import describe_attention, describe_positions
from jdml.compiler.reports.scan_overlap import describe_scan_overlap, may_overlap_scans
from jdml.compiler.reports.step_time import describe_step_time
from jdml.compiler.step_passes.overlap.scans import can_overlap_scans
from jdml.compiler.step_plan import StepPlan
from jdml.compiler.task import LossTask
from jdml.compiler.xla_options import CompilerOptions
from jdml.runtime.printable import for_print
from jdml.runtime.versions import describe_devices, describe_variables, describe_versions
from jdml.runtime.wording import counted, format_bytes
from jdml.sharding import collectives, overlap_options
from jdml.sharding.inspection.describe import as_text
from jdml.sharding.mesh import WORKERS, get_batch_axes
from jdml.sharding.platforms import first_device, platform
from jdml.sharding.programs.overlap import LATENCY_MODEL_ON_GPU, QUEUE_ON_GPU
from jdml.sharding.programs.unreadable import describe_if_readable
from jdml.sharding.trees.divisibility import count_shards
from jdml.step.gradients.loss_gradient import LossGradient
from jdml.step.workers.traffic import measure_worker_traffic


@dataclasses.dataclass(frozen=True, repr=False)
class Report:
    """The result of ``explain`` of a Trainer or of a :func:`jdml.jit` step; ``print`` it.

    Attributes:
      lines: One sentence for each choice.
      weights: The table of the weights' specs, which can also ``draw`` itself.
      setup: The versions, devices, XLA options and kernels, for a bug report.
    """

    lines: tuple[str, ...]
    weights: Explanation
    setup: tuple[str, ...] = ()

    def __rich__(self) -> RenderableType:
        return Group(*map(Text, self.lines), Text(), self.weights, *map(Text, self._footer))

    def __str__(self) -> str:
        return for_print("\n".join((*self.lines, "", as_text(self.weights), *self._footer)))

    __repr__ = __str__

    @property
    def _footer(self) -> tuple[str, ...]:
        return ("", *self.setup) if self.setup else ()


class ExplainedLoss(NamedTuple):
    """A loss that the step differentiates.

    Attributes:
      name: What the report calls it.
      task, plan: The loss with the shapes of its arguments, and the layout that was chosen for it.
      trained: The shapes of the weights whose gradients the step uses.
      batch_sizes: Its number of examples, such as "24", or "24 and 16" for two batches.
      shared_gradient: Its traced gradient, if the replicas compute the loss together and then
        exchange their partial gradients through a codec or a distributed method.
      exact_paths: The weights whose gradients are summed before that exchange.
    """

    name: str
    task: LossTask
    plan: StepPlan
    trained: PyTree
    batch_sizes: str
    shared_gradient: LossGradient | None = None
    exact_paths: Sequence[str] = ()


@dataclasses.dataclass(frozen=True, kw_only=True, eq=False)
class ExplainedStep:
    """What an entry point supplies to :func:`explain`.

    Attributes:
      mesh, options, xla_options: The step's mesh, the user's options, and those for XLA.
      lower: Lowers the step.
      losses: Its losses; none for a step without gradients.
      layout_lines: The messages on its mesh, its data-parallel replicas and its arguments.
      execution_lines: The messages on its size, on how it saves memory, and on its codecs.
      weights: The table of its weights.
      may_compile: False if compiling could wait for processes that have not called ``explain``.
    """

    mesh: Mesh
    options: PlanOptions
    xla_options: CompilerOptions
    lower: Callable[[], jax.stages.Lowered]
    losses: Sequence[ExplainedLoss]
    layout_lines: Sequence[str]
    execution_lines: Sequence[str]
    weights: Explanation
    may_compile: bool = True

    @functools.cached_property
    def compiled(self) -> jax.stages.Compiled:
        """The compiled step, which is usually that of the memory check."""
        with get_compile_context(self.mesh):
            return self.lower().compile()


def explain(step: ExplainedStep, log: Callable[[str], None]) -> Report:
    """Returns the report on a fully planned step; ``log`` announces a long compilation."""
    lines = list(step.layout_lines)
    for loss in step.losses:
        lines += _describe_loss(loss)
    # Compiling for devices that are not attached may take minutes, or may be impossible.
    if step.may_compile and step.options.has_attached_devices and step.mesh.size > 1:
        lines += describe_if_readable("what a step sends", lambda: _describe_traffic(step))
    lines += _describe_xla_options(step)
    lines += step.execution_lines
    for loss in step.losses:
        lines += loss.plan.fsdp_exchange.effects
    if step.may_compile:
        lines += _describe_schedule(step, log)
    return Report(tuple(dict.fromkeys(lines)), step.weights, _describe_setup(step))


def _describe_loss(loss: ExplainedLoss) -> list[str]:
    mesh = loss.plan.mesh.value
    num_shards = count_shards(get_batch_axes(mesh), mesh)
    num_shards = min(num_shards, loss.task.count_examples())
    lines = [
        f"{loss.name} trains {_count_elements(loss.trained):,} of its "
        f"{_count_elements(loss.task.params):,} weights, on {loss.batch_sizes} examples in "
        f"{counted(num_shards, 'shard')}"
    ]
    if loss.exact_paths:
        lines.append(
            f"the devices sum the gradients of {abridged(loss.exact_paths, 8)} exactly, wholly or "
            "in part, before the optimizer or a codec gets them"
        )
    lines += describe_positions(loss.plan)
    lines += describe_attention(loss.plan)
    if loss.plan.memory and loss.plan.memory.unknown:
        lines.append(f"only the compiler knows the memory of the {loss.plan.memory.unknown}")
    return lines


def _count_elements(weights: PyTree) -> int:
    return sum(weight.size for weight in jax.tree.leaves(weights))


def _describe_traffic(step: ExplainedStep) -> list[str]:
    """Describes the bytes of the collectives by mesh axes, and those that bypass a codec."""
    by_axes = collections.defaultdict(list)
    for collective in collectives(step.compiled, step.mesh):
        axes = " × ".join(collective.axes or ("other groups",))
        by_axes[axes].append(collective)
    if not by_axes:
        return []
    sent = [f"{format_bytes(total_bytes(by_axes[axes]))} over {axes}" for axes in sorted(by_axes)]
    lines = [f"in a step, a device sends up to {', '.join(sent)}"]
    shared = [loss.shared_gradient for loss in step.losses if loss.shared_gradient]
    if shared:
        traffic = measure_worker_traffic(step.compiled, shared[0])
        line = f"over {WORKERS!r}, it sends {format_bytes(traffic.chain_bytes)} for the optimizer"
        if traffic.loss_bytes:
            line += (
                f", and about {format_bytes(traffic.loss_bytes)} for the loss: its statistics, "
                "metrics, gathered samples and exact gradients"
            )
        lines.append(line)
    return lines


def _describe_xla_options(step: ExplainedStep) -> list[str]:
    """Lists the XLA options for overlapping collectives, and all options that XLA rejected."""
    with get_compile_context(step.mesh):
        passed = step.xla_options.passed
        overlap_names = list(overlap_options(step.mesh))
    if can_overlap_scans(passed):
        overlap_names += [QUEUE_ON_GPU, LATENCY_MODEL_ON_GPU]
    lines = []
    if overlap_names:
        values = ", ".join(f"{name}={passed[name]}" for name in overlap_names if name in passed)
        lines.append(f"the compiler's options for overlapping collectives: {values or 'none'}")
    lines.extend(step.xla_options.dropped.values())
    return lines


def _describe_schedule(step: ExplainedStep, log: Callable[[str], None]) -> list[str]:
    """Describes the overlap of scanned layers and the estimated time, where they apply."""
    mesh = step.mesh
    has_estimate = can_estimate(first_device(mesh))
    with get_compile_context(mesh):
        may_overlap = may_overlap_scans(step.xla_options, mesh)
    if not step.options.has_attached_devices:
        if not has_estimate:
            return []
        log("compiling the step, to read its schedule")
        try:
            _ = step.compiled
        except jax.errors.JaxRuntimeError as error:
            reason = str(error).partition("\n")[0]
            return [
                f"no estimated step time, since the step does not compile without GPUs: {reason}"
            ]
    lines = []
    if may_overlap:
        lines += describe_if_readable(
            "the overlap of scanned layers", lambda: [describe_scan_overlap(step.compiled, mesh)]
        )
    if has_estimate:
        losses = [(loss.task, loss.plan) for loss in step.losses]
        lines += describe_if_readable(
            "the step time", lambda: describe_step_time(step.compiled, mesh, step.options, losses)
        )
    return lines


def _describe_setup(step: ExplainedStep) -> tuple[str, ...]:
    with get_compile_context(step.mesh):
        passed = ", ".join(f"{name}={value}" for name, value in step.xla_options.passed.items())
        # A CPU has no kernels, so its step need not be lowered for this.
        kernels = [] if platform(step.mesh) == "cpu" else _list_kernels(step.lower())
    return (
        *describe_versions(),
        describe_devices(list(step.mesh.devices.flat)),
        *describe_variables(),
        f"XLA options: {passed or 'none'}",
        f"kernels: {', '.join(kernels) or 'none'}",
    )


def _list_kernels(lowered: jax.stages.Lowered) -> list[str]:
    """Returns the names of a program's Pallas and cuDNN kernels."""
    matches = re.findall(r'kernel_name = "(\w+)"|(__cudnn\$\w+)', lowered.as_text())
    return sorted({pallas or cudnn for pallas, cudnn in matches})
