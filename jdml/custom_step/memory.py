"""The second phase of planning a custom step: makes it fit in the memory of the devices.

This module gives the planner's loop the *variants* of a step. In the first, the loss with the most
activations supplies the estimates. Each policy applies to all losses, and is measured by compiling
the user's whole step. The other variants are tried if none of its candidates can run.
"""

import dataclasses
import functools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
from jax.sharding import Mesh

from jdml.compiler.costs.chips.device_memory import MemoryBudget
from jdml.compiler.costs.compiled.program import count_device_bytes
from jdml.compiler.drivers.forward import InexactSplitError, list_micro_batch_counts
from jdml.compiler.fallback import describe_fallback
from jdml.compiler.gradient_passes.accumulation.split import CutReport
from jdml.compiler.plan_store import PlanEntry
from jdml.compiler.planning.budget import compute_available_budget
from jdml.compiler.planning.loop.baseline import Baseline, make_baseline
from jdml.compiler.planning.loop.forward import ForwardRefusal, ForwardSpace
from jdml.compiler.planning.loop.measure import Compilable
from jdml.compiler.planning.loop.run import Choice, StepSpace, find_fastest_step
from jdml.compiler.planning.loop.single import UNLIMITED, SingleStepSpace, needs_trial
from jdml.compiler.planning.loop.stored import StoredPlan, read_stored_plan
from jdml.compiler.planning.loop.training import TrainingSpace, get_chosen_step
from jdml.compiler.planning.memory_errors import StepTooLargeError
from jdml.compiler.planning.mesh import format_mesh
from jdml.compiler.planning.planned_step import PlannedStep
from jdml.compiler.reports.messages import describe_memory
from jdml.compiler.step_plan import Decision, MemoryPolicy, StepPlan, is_revisable
from jdml.compiler.xla_options import CompilerOptions
from jdml.custom_step.donation import with_step_advice
from jdml.custom_step.layout import PlannedLoss, with_outer_advice, with_written_losses
from jdml.custom_step.options import CALLER
from jdml.custom_step.program import CustomProgram, ProgramSignature
from jdml.custom_step.specs import count_batch_shards
from jdml.custom_step.tasks import list_resident_leaves
from jdml.runtime.warn import warn_once_per_job
from jdml.runtime.warning_categories import NoEffectWarning
from jdml.runtime.wording import format_bytes
from jdml.sharding.trees.divisibility import count_shards

_SMALLER_STEP = (
    "Use a smaller batch, or a mesh that shards the weights further, or large images over 'seq'"
)

_NOT_CHECKED = "the memory is not checked"

_OTHER_READING = "other reading"

_LATER_MICRO_BATCHES = "later micro-batches"
"""The variant of a step whose micro-batches begin after the code that prepares its batch."""

_Build = Callable[[ProgramSignature, MemoryPolicy], CustomProgram]

Replan = Callable[[Decision[Mesh] | None, int], ProgramSignature]
"""Plans the step again, given a mesh or None to choose one, and the index of a reading."""


class FittedProgram(NamedTuple):
    """A program that fits, with its memory policy and the messages that describe both.

    ``stored`` lets a later trace of the program's signature skip the search, and ``entry`` is its
    place in the compilation cache.
    """

    program: CustomProgram
    policy: MemoryPolicy
    lines: list[str]
    stored: StoredPlan | None = None
    entry: PlanEntry = PlanEntry()

    def save(self) -> None:
        if self.stored is not None:
            self.entry.save(self.stored.to_record())

    def check_traffic(self) -> None:
        """Reports excessive communication, unless an earlier run of this plan has found none."""
        record = self.entry.record or {}
        if record.get("has_usual_traffic"):
            return
        if self.program.check_traffic() and record:
            self.entry.save({**record, "has_usual_traffic": True})


@dataclasses.dataclass(frozen=True, eq=False)
class _StepWithLoss(PlannedStep):
    """The whole step under one memory policy. ``task`` and ``plan`` describe one of its losses."""

    program: CustomProgram
    get_program: _Build

    @property
    def mesh(self) -> Mesh:
        return self.program.mesh

    def rebuild(self, plan: StepPlan) -> "_StepWithLoss":
        program = self.get_program(self.program.signature, plan.policy)
        return dataclasses.replace(self, plan=plan, program=program)

    def lower(self) -> jax.stages.Lowered:
        return self.program.lower()

    @property
    def xla_options(self) -> CompilerOptions:
        return self.program.compiler_options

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
    replan: Replan | None = None,
    checked: StoredPlan | None = None,
    fallback_reason: str = "",
) -> FittedProgram:
    """Returns the fastest program that fits.

    Args:
      signature: The step's plan.
      leaves: Its arrays, which are not deducted from the budget.
      log: Logs a message.
      replan: With it, the result may have another mesh or batch, and so another signature.
      checked: The ``stored`` plan of an earlier result for this signature.
      fallback_reason: The error of an earlier program with optimizations. This one gets none.

    Raises:
      StepTooLargeError: the step does not fit under any policy that the user's options allow.
    """
    analysis = signature.layout.analysis
    options = analysis.step.options
    mesh = signature.mesh.value
    if options.limits_memory:
        budget = compute_available_budget(options, list(mesh.devices.flat), leaves, log)
    elif needs_trial(options, mesh):
        budget = UNLIMITED
    else:
        program = _build_baseline(signature, CustomProgram)
        program.check_hosts()
        return FittedProgram(program, program.policy, [_NOT_CHECKED])
    entry = _find_entry(signature, budget)
    stored = checked or read_stored_plan(entry.record)
    variants = _Variants(signature, budget, replan)
    try:
        choice = find_fastest_step(
            variants.make_space(signature),
            log,
            variants.list_others(),
            stored.remember(budget) if stored else None,
            fallback_reason or (stored.fallback_reason if stored else ""),
        )
    except StepTooLargeError as error:
        if signature.layout.losses:
            error = with_outer_advice(error, signature.layout.merged)
        raise with_step_advice(error, analysis) from None
    fitted = variants.get_program(choice)
    if choice.num_compilations == 0 and not checked:
        log(f"the plan of {analysis.step.name} comes from the compilation cache")

    # A restart takes a revised mesh from the entry of the mesh search, and then looks here.
    final = fitted.program.signature
    stored = StoredPlan.from_choice(choice, final.mesh)
    if final.reading == signature.reading and final.mesh.value != signature.mesh.value:
        entry = _find_entry(final, budget)
    if choice.num_compilations:
        entry = entry._replace(record=stored.to_record())
        if not (checked and fallback_reason):  # A retry has yet to run.
            entry.save(stored.to_record())
    if final.reading != signature.reading:  # For the new signature, this is the first variant.
        stored = stored._replace(candidate=stored.candidate._replace(variant=""))
    return fitted._replace(stored=stored, entry=entry)


def _find_entry(signature: ProgramSignature, budget: MemoryBudget) -> PlanEntry:
    layout = signature.layout
    placement = signature.shardings, signature.result_shardings, layout.merged.has_changed
    return layout.store.find(list(signature.mesh.value.devices.flat), "memory", budget, placement)


class _Variants:
    """Creates the search spaces of a step. They share each program, so that it compiles once."""

    def __init__(
        self, signature: ProgramSignature, budget: MemoryBudget, replan: Replan | None
    ) -> None:
        self._signature = signature
        self._budget = budget
        self._replan = replan
        self._get_program = functools.cache(CustomProgram)
        self._signatures: dict[str, ProgramSignature] = {}  # by variant

    def list_others(self) -> dict[str, Callable[[], StepSpace]]:
        """Returns a function that creates the space, for each variant after the first."""
        signature = self._signature
        layout = signature.layout
        variants: dict[str, Callable[[], StepSpace]] = {}
        if not layout.analysis.step.options.limits_memory:
            return variants
        for rank in range(1, len(layout.losses)):
            name = f"estimates of loss {rank + 1}"
            variants[name] = functools.partial(self.make_space, signature, name, rank)
        analysis = layout.analysis
        has_inner_batch = (
            not analysis.is_training and analysis.inner_batch_size != analysis.batch_size
        )
        if layout.merged.has_changed or has_inner_batch:
            variants[_LATER_MICRO_BATCHES] = self._make_later_micro_batches
        if self._replan is not None and signature.num_readings > 1:
            variants[_OTHER_READING] = self._make_other_reading
        return variants

    def _make_later_micro_batches(self) -> StepSpace:
        """Starts the micro-batches after the code that prepares the batch, where they are finer."""
        signature = self._signature
        if signature.layout.merged.has_changed:
            signature = dataclasses.replace(signature, layout=with_written_losses(signature.layout))
        else:
            signature = dataclasses.replace(signature, splits_inner_batch=True)
        return self.make_space(signature, _LATER_MICRO_BATCHES)

    def _make_other_reading(self) -> StepSpace:
        assert self._replan is not None
        return self.make_space(self._replan(None, 1 - self._signature.reading), _OTHER_READING)

    def make_space(
        self, signature: ProgramSignature, variant: str = "", rank: int = 0
    ) -> StepSpace:
        """Returns a variant's space; ``rank`` selects a loss, by descending activations."""
        self._signatures[variant] = signature
        layout = signature.layout
        options = layout.analysis.step.options
        build = functools.partial(self._build, signature)
        mesh = signature.mesh.value
        if not options.limits_memory:
            policy = _build_baseline(signature, self._get_program).policy
            return SingleStepSpace(build, mesh, options, policy)
        if not layout.analysis.is_training:
            return self._make_forward_space(signature, variant)
        if not layout.losses:
            remedy = _SMALLER_STEP
            if layout.analysis.plain_gradient_lines:
                remedy = "Differentiate with jdml.value_and_grad, so that jdml can make it fit"
            return SingleStepSpace(
                build, mesh, options, MemoryPolicy(), self._budget, remedy, variant
            )
        loss = sorted(layout.losses, key=lambda loss: -loss.task.site.activation_bytes)[rank]
        # The first loss has chosen the mesh, so only its estimates can choose another.
        may_move = self._replan and not variant and loss is layout.losses[0]
        move_to = self._move_to if may_move and is_revisable(signature.mesh) else None
        return TrainingSpace(self._make_baseline(signature, loss), self._budget, move_to, variant)

    def _move_to(self, mesh: Decision[Mesh]) -> Baseline[_StepWithLoss]:
        assert self._replan is not None
        signature = self._replan(mesh, self._signature.reading)
        return self._make_baseline(signature, signature.layout.losses[0])

    def _make_baseline(
        self, signature: ProgramSignature, loss: PlannedLoss
    ) -> Baseline[_StepWithLoss]:
        task, plan, costs = loss
        program = self._get_program(signature, plan.policy)
        return make_baseline(_StepWithLoss(task, plan, program, self._get_program), costs)

    def _make_forward_space(self, signature: ProgramSignature, variant: str) -> ForwardSpace:
        analysis = signature.layout.analysis
        options = analysis.step.options
        baseline = _build_baseline(signature, self._get_program)
        counts = [baseline.policy.accumulate]
        remedy = "Leave out accumulate=, so that jdml chooses the micro-batches"
        if options.accumulate == "auto":
            counts = _list_counts(signature, 1)
            remedy = _SMALLER_STEP
        refusal = ForwardRefusal(
            f"{CALLER}: in {analysis.step.name},", analysis.batch_size, "of a device", remedy
        )
        return ForwardSpace(
            functools.partial(self._build, signature),
            signature.mesh.value,
            options,
            self._budget,
            counts,
            lambda policy: self._get_program(signature, policy).outer_passes.could_use_tiles(),
            refusal,
            variant,
        )

    def _build(self, signature: ProgramSignature, policy: MemoryPolicy) -> Compilable:
        program = self._get_program(signature, policy)
        return Compilable(program.lower, program.compiler_options)

    def get_program(self, choice: Choice[Any]) -> FittedProgram:
        policy = choice.candidate.policy
        if isinstance(choice.space, TrainingSpace):
            step = get_chosen_step(choice)
            program = step.program
            lines = describe_memory(step.plan)
        else:
            program = self._get_program(self._signatures[choice.candidate.variant], policy)
            is_checked = self._budget != UNLIMITED
            lines = [choice.measurement.describe_use(self._budget) if is_checked else _NOT_CHECKED]
        if choice.fallback_reason:
            lines.append(describe_fallback(choice.fallback_reason))
        return FittedProgram(program, policy, lines)


def _build_baseline(signature: ProgramSignature, build: _Build) -> CustomProgram:
    """Returns the program with only those memory savings that the user has asked for."""
    layout = signature.layout
    if layout.losses:
        return build(signature, layout.losses[0].plan.policy)
    if layout.analysis.is_training:
        return build(signature, MemoryPolicy())
    options = layout.analysis.step.options
    # Only a measurement can show that there is room for attention scores.
    whole_batch = MemoryPolicy(stores_scores=options.limits_memory)
    if options.accumulate == "auto" or options.accumulate == 1:
        return build(signature, whole_batch)
    count = _list_counts(signature, options.accumulate)[0]
    program = build(signature, whole_batch._replace(accumulate=count))
    try:
        _ = program.traced
    except InexactSplitError as error:
        warn_once_per_job(
            f"{CALLER}: accumulate= is unused in this call, because {error}.", NoEffectWarning
        )
        return build(signature, whole_batch)
    return program


def _list_counts(signature: ProgramSignature, min_count: int) -> list[int]:
    """Returns the possible numbers of micro-batches of a step without gradients."""
    layout = signature.layout
    num_shards = count_batch_shards(layout.mesh.value)
    return list_micro_batch_counts(signature.forward_batch_size, num_shards, min_count)
