"""The second phase of planning a custom step: makes it fit in the memory of the devices.

The compiler's search proposes policies (micro-batches, remat and chunking) from the cost model of
one loss: that with the most activations, and then the others if none fits. Each policy applies to
all losses, and is measured by compiling the user's whole step. A step without gradients gets the
search of ``jdml.compiler.drivers.forward`` instead.
"""

import contextlib
import dataclasses
import functools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
from jax.sharding import Mesh

from jdml.compiler.costs.chips.device_memory import MemoryBudget
from jdml.compiler.costs.compiled.program import count_device_bytes, measure_memory
from jdml.compiler.costs.memory import MeasuredMemory
from jdml.compiler.drivers.forward import (
    InexactSplitError,
    choose_forward_policy,
    list_micro_batch_counts,
)
from jdml.compiler.gradient_passes.accumulation.split import CutReport
from jdml.compiler.plan_store import PlanEntry, Record
from jdml.compiler.planning.baseline import Baseline
from jdml.compiler.planning.costs import TaskCosts
from jdml.compiler.planning.memory import compute_available_budget
from jdml.compiler.planning.memory_errors import StepTooLargeError
from jdml.compiler.planning.mesh import format_mesh, plan_to_layout
from jdml.compiler.planning.planned_step import PlannedStep
from jdml.compiler.planning.revision import build_within_budget
from jdml.compiler.reports.messages import describe_memory
from jdml.compiler.step_plan import Decision, MemoryPolicy, RematLevel, StepPlan
from jdml.frontends.custom_step.donation import with_step_advice
from jdml.frontends.custom_step.layout import PlannedLoss, with_outer_advice, with_written_losses
from jdml.frontends.custom_step.options import CALLER
from jdml.frontends.custom_step.outer_code.sites import MergeMismatchError
from jdml.frontends.custom_step.program import CustomProgram, ProgramSignature
from jdml.frontends.custom_step.specs import count_batch_shards
from jdml.frontends.custom_step.tasks import list_resident_leaves
from jdml.runtime.warn import warn_once_per_job
from jdml.runtime.warning_categories import NoEffectWarning
from jdml.runtime.wording import format_bytes
from jdml.sharding.multihost.arrays import spans_all_processes
from jdml.sharding.trees.divisibility import count_shards

_SMALLER_STEP = "Use a smaller batch, or a mesh that shards the weights further"

PlanOnMesh = Callable[[Decision[Mesh]], ProgramSignature]


class FittedProgram(NamedTuple):
    """A program that fits, with its memory policy and the messages that describe both.

    ``record`` lets a later trace of the step skip the search. It may be empty.
    """

    program: CustomProgram
    policy: MemoryPolicy
    lines: list[str]
    record: Record = {}  # noqa: RUF012


@dataclasses.dataclass(frozen=True, eq=False)
class _Candidate(PlannedStep):
    """The whole step under one memory policy. ``task`` and ``plan`` describe one of its losses."""

    program: CustomProgram

    @property
    def mesh(self) -> Mesh:
        return self.program.mesh

    def rebuild(self, plan: StepPlan) -> "_Candidate":
        return _Candidate(self.task, plan, CustomProgram(self.program.signature, plan.policy))

    def lower(self) -> jax.stages.Lowered:
        return self.program.lower()

    def check_hosts(self) -> None:
        self.program.check_hosts()

    def count_state_and_gradient_bytes(self) -> tuple[int, int]:
        gradient_bytes = 0
        for param, spec in zip(self.task.trained, self.plan.specs.value, strict=True):
            if param is not None:
                num_shards = count_shards(jax.tree.leaves(tuple(spec)), self.mesh)
                gradient_bytes += param.size * param.dtype.itemsize // num_shards
        return _count_state_bytes(self.program.signature), gradient_bytes

    def get_split_report(self) -> CutReport | None:
        for gradient in self.program.gradients:
            report = gradient.stage.split_report
            if gradient.task is self.task and report and report.is_exact:
                return report
        return None


def check_state_fits(signature: ProgramSignature) -> None:
    """Raises ``StepTooLargeError`` if the state alone exceeds a device, before it is created."""
    analysis = signature.layout.analysis
    mesh = signature.mesh.value
    size = _count_state_bytes(signature)
    limit = analysis.step.options.budget(list(mesh.devices.flat)).limit
    if size > limit:
        remedy = "Give more devices to 'fsdp', or leave out mesh="
        if signature.mesh.chosen_by != "user" or mesh.shape.get("fsdp", 1) == len(jax.devices()):
            remedy = "Use more devices, or a smaller state"
        error = StepTooLargeError(
            f"{CALLER}: on {format_mesh(mesh)}, the state takes {format_bytes(size)} of a device, "
            f"which may use {format_bytes(limit)}. {remedy}."
        )
        raise with_step_advice(error, analysis)


def _count_state_bytes(signature: ProgramSignature) -> int:
    """Returns the bytes per device of the state and the weights, with undonated copies."""
    resident = list_resident_leaves(signature.layout.analysis)
    return count_device_bytes([signature.abstract_leaves[i] for i in resident])


def fit_in_memory(
    signature: ProgramSignature,
    leaves: Sequence[Any],
    log: Callable[[str], None],
    plan_on: PlanOnMesh | None = None,
    checked: Record | None = None,
) -> FittedProgram:
    """Returns the fastest program that fits.

    Args:
      signature: The step's plan.
      leaves: Its arrays, which are not deducted from the budget.
      log: Logs a message.
      plan_on: Plans the step for another mesh. With it, the result may have another signature.
      checked: The ``record`` of an earlier result for this signature.

    Raises:
      StepTooLargeError: the step does not fit under any policy that the user's options allow.
    """
    layout = signature.layout
    options = layout.analysis.step.options
    program = _build_baseline(signature)
    if not options.limits_memory:
        program.check_hosts()
        return FittedProgram(program, program.policy, ["the memory is not checked"])
    devices = list(program.mesh.devices.flat)
    budget = compute_available_budget(options, devices, leaves, log)
    entry = _find_entry(signature, budget)
    try:
        still_fits = checked and checked["size"] <= budget.usable
        if checked and still_fits and (fitted := _rebuild(signature, checked, budget)):
            return fitted
        if entry.record and (fitted := _rebuild(signature, entry.record, budget)):
            log(f"the plan of {layout.analysis.step.name} comes from the compilation cache")
            return fitted
        fitted = _search_with_alternative(program, budget, log, plan_on)
    except MergeMismatchError:
        written = with_written_losses(layout, "its code depends on a mesh that is not in mesh=")
        return fit_in_memory(dataclasses.replace(signature, layout=written), leaves, log)
    if fitted.program.mesh != program.mesh:
        signature = fitted.program.signature
        entry = _find_entry(signature, budget)
    if entry.path is not None or plan_on is not None:
        fitted = fitted._replace(record=_make_record(signature, fitted, budget))
        entry.save(fitted.record)
    return fitted


def _find_entry(signature: ProgramSignature, budget: MemoryBudget) -> PlanEntry:
    layout = signature.layout
    placement = signature.shardings, signature.result_shardings, layout.merged.has_changed
    return layout.store.find(list(signature.mesh.value.devices.flat), "memory", budget, placement)


def _make_record(
    signature: ProgramSignature, fitted: FittedProgram, budget: MemoryBudget
) -> Record:
    return {
        "policy": fitted.policy._asdict(),
        "is_alternative": fitted.program.signature is not signature,
        "size": _measure(fitted.program, budget).peak_bytes,
        "lines": fitted.lines,
    }


def _rebuild(
    signature: ProgramSignature, record: Record, budget: MemoryBudget
) -> FittedProgram | None:
    """Returns the program of a stored policy, or None unless it compiles to the stored size.

    The size covers what the key of the record does not, such as a huge constant mask.
    """
    policy = MemoryPolicy(**record["policy"])._replace(remat=RematLevel(*record["policy"]["remat"]))
    if record["is_alternative"]:
        signature = _find_alternative(signature) or signature
    program = CustomProgram(signature, policy)
    with contextlib.suppress(InexactSplitError):
        if _measure(program, budget).peak_bytes == record["size"]:
            return FittedProgram(program, policy, record["lines"])
    return None


def _search_with_alternative(
    baseline: CustomProgram,
    budget: MemoryBudget,
    log: Callable[[str], None],
    plan_on: PlanOnMesh | None,
) -> FittedProgram:
    signature = baseline.signature
    try:
        return _search_policy(baseline, budget, log, plan_on)
    except StepTooLargeError as error:
        with contextlib.suppress(StepTooLargeError):
            if alternative := _find_alternative(signature):
                return _search_policy(_build_baseline(alternative), budget, log)
        raise with_step_advice(error, signature.layout.analysis) from None


def _search_policy(
    baseline: CustomProgram,
    budget: MemoryBudget,
    log: Callable[[str], None],
    plan_on: PlanOnMesh | None = None,
) -> FittedProgram:
    layout = baseline.signature.layout
    if not layout.analysis.is_training:
        return _search_without_gradients(baseline, budget, log)
    if not layout.losses:
        return _check_fits(baseline, budget)
    return _search_each_loss(baseline, budget, log, plan_on)


def _find_alternative(signature: ProgramSignature) -> ProgramSignature | None:
    """Returns the step with micro-batches that start later, where they can be smaller."""
    analysis = signature.layout.analysis
    if signature.layout.merged.has_changed:
        return dataclasses.replace(signature, layout=with_written_losses(signature.layout))
    if not analysis.is_training and analysis.inner_batch_size != analysis.batch_size:
        return dataclasses.replace(signature, splits_inner_batch=True)
    return None


def _build_baseline(signature: ProgramSignature) -> CustomProgram:
    """Returns the program with only those memory savings that the user has asked for."""
    layout = signature.layout
    if layout.losses:
        return CustomProgram(signature, layout.losses[0].plan.policy)
    if layout.analysis.is_training:
        return CustomProgram(signature, MemoryPolicy())
    options = layout.analysis.step.options
    # Only a measurement can show that there is room for attention scores.
    whole_batch = MemoryPolicy(stores_scores=options.limits_memory)
    if options.accumulate == "auto" or options.accumulate == 1:
        return CustomProgram(signature, whole_batch)
    count = _list_counts(signature, options.accumulate)[0]
    program = CustomProgram(signature, whole_batch._replace(accumulate=count))
    try:
        _ = program.traced
    except InexactSplitError as error:
        warn_once_per_job(
            f"{CALLER}: accumulate= is unused in this call, because {error}.", NoEffectWarning
        )
        return CustomProgram(signature, whole_batch)
    return program


def _list_counts(signature: ProgramSignature, min_count: int) -> list[int]:
    """Returns the possible numbers of micro-batches of a step without gradients."""
    layout = signature.layout
    num_shards = count_batch_shards(layout.mesh.value)
    return list_micro_batch_counts(signature.forward_batch_size, num_shards, min_count)


def _search_each_loss(
    baseline: CustomProgram,
    budget: MemoryBudget,
    log: Callable[[str], None],
    plan_on: PlanOnMesh | None,
) -> FittedProgram:
    """Lets each loss guide the search in turn, starting with the one with the most activations."""
    layout = baseline.signature.layout

    def move_to(mesh: Decision[Mesh]) -> Baseline[_Candidate]:
        assert plan_on is not None
        signature = plan_on(mesh)
        return _as_baseline(_build_baseline(signature), signature.layout.losses[0])

    errors = []
    for loss in sorted(layout.losses, key=lambda loss: -loss.task.site.activation_bytes):
        may_move = plan_on is not None and loss is layout.losses[0]  # That loss chose the mesh.
        try:
            built = build_within_budget(
                _as_baseline(baseline, loss),
                budget,
                log,
                must_fit=True,
                move_to=move_to if may_move else None,
            )
            return FittedProgram(built.program, built.plan.policy, describe_memory(built.plan))
        except StepTooLargeError as error:
            errors.append(error)
    raise with_outer_advice(errors[0], layout.merged)


def _as_baseline(program: CustomProgram, loss: PlannedLoss) -> Baseline[_Candidate]:
    task, plan, costs = loss
    layout = plan_to_layout(plan)
    # If the batch is replicated, the cost models leave out its axes.
    if task.batch_size % layout.num_batch_shards:
        devices = costs.devices[: len(costs.devices) // layout.num_batch_shards]
        costs = TaskCosts(costs.task, devices, task.options.remat)
        layout = dataclasses.replace(layout, data=1, fsdp=1)
    return Baseline(_Candidate(task, plan, program), costs, layout)


def _search_without_gradients(
    baseline: CustomProgram, budget: MemoryBudget, log: Callable[[str], None]
) -> FittedProgram:
    signature = baseline.signature
    analysis = signature.layout.analysis

    @functools.cache
    def build(policy: MemoryPolicy) -> CustomProgram:
        if policy == baseline.policy:
            return baseline
        log(f"compiling {analysis.step.name} again, to make it fit")
        return CustomProgram(signature, policy)

    counts = [baseline.policy.accumulate]
    if analysis.step.options.accumulate == "auto":
        counts = _list_counts(signature, 1)
    choice = choose_forward_policy(
        counts,
        budget,
        lambda policy: _measure(build(policy), budget),
        baseline.outer_passes.could_use_tiles,
    )
    if not choice.fits:
        space = f"the {format_bytes(budget.limit)} of a device"
        remedy = _SMALLER_STEP
        if analysis.step.options.accumulate != "auto":
            remedy = "Leave out accumulate=, so that jdml chooses the micro-batches"
        failure = choice.describe_failure(analysis.batch_size, space)
        raise StepTooLargeError(f"{CALLER}: in {analysis.step.name}, {failure}. {remedy}.")
    lines = [_describe_size(choice.memory, budget)]
    return FittedProgram(build(choice.policy), choice.policy, lines)


def _check_fits(program: CustomProgram, budget: MemoryBudget) -> FittedProgram:
    """Checks the memory of a step that has gradients, but no loss to rewrite."""
    measured = _measure(program, budget)
    if measured.peak_bytes > budget.limit:
        remedy = _SMALLER_STEP
        if program.signature.layout.analysis.plain_gradient_lines:
            remedy = "Differentiate with jdml.value_and_grad, so that jdml can make it fit"
        raise StepTooLargeError(
            f"{CALLER}: a step needs {format_bytes(measured.peak_bytes)} on a device, which may "
            f"use {format_bytes(budget.limit)}. {remedy}."
        )
    return FittedProgram(program, MemoryPolicy(), [_describe_size(measured, budget)])


def _measure(program: CustomProgram, budget: MemoryBudget) -> MeasuredMemory:
    mesh = program.mesh
    program.check_hosts()
    return measure_memory(program.lower, mesh, budget.limit, spans_all_processes(mesh))


def _describe_size(memory: MeasuredMemory, budget: MemoryBudget) -> str:
    size = format_bytes(memory.peak_bytes)
    return f"a step needs {size} of the {format_bytes(budget.usable)} of memory on a device"
