"""Lets the planner's loop choose a job's micro-batches and remat, before its weights are loaded.

The planner compiles the Trainer's step from shapes alone, and the decoder's formulas order the
candidates. The decoder applies the savings itself. The planner's own rewrites of a loss would not
do: they add no micro-batches to a private run, a pipeline or a mixture of experts.
"""

import contextlib
import dataclasses
import functools
import math
from collections.abc import Callable

import jax

from jdml.compiler.costs import factors
from jdml.compiler.costs.chips.device_memory import max_over_processes
from jdml.compiler.planning.loop.candidates import Candidate, Estimate
from jdml.compiler.planning.loop.listed import ListedSpace
from jdml.compiler.planning.loop.run import find_fastest_step
from jdml.compiler.planning.loop.stored import StoredPlan
from jdml.compiler.planning.memory_errors import StepTooLargeError
from jdml.compiler.step_plan import NO_REMAT, MemoryPolicy, RematLevel
from jdml.recipes.job.job import Job
from jdml.recipes.job.options import JobOptions
from jdml.recipes.layout.layout import DecoderPolicy, DeviceLayout
from jdml.recipes.preflight.memory import MemoryProfile
from jdml.recipes.resolve.resolver import with_values
from jdml.train.task.options import TrainerOptions

TRUSTED_SHARE = 0.5
"""An estimate up to this fraction of the usable memory is trusted without compiling."""

_FULL_REMAT_SLOWDOWN = 4 / 3
"""A second forward pass adds a third to the FLOPs of a step."""


def plan_memory[OptionsT: JobOptions](
    job: Job[OptionsT], profile_of: Callable[[Job[OptionsT]], MemoryProfile]
) -> tuple[Job[OptionsT], MemoryProfile | None]:
    """Returns the job with the savings that it needs, and its memory profile if it has made one.

    A dry run always has a profile. If training fits but the generation of sample text does not,
    that generation is turned off. Every process must call this.

    Raises:
      ValueError: the job needs more memory than it may use, and this is not a dry run.
    """
    first = job.layout
    is_dry_run = job.options.dry_run
    if not is_dry_run and _clearly_fits(first):
        return job, None

    get_profile = functools.cache(lambda policy: profile_of(job.with_memory_policy(policy)))
    profile = _choose_step(first, get_profile)
    policy = profile.layout.memory_policy
    job = job.with_memory_policy(policy)
    layout = dataclasses.replace(job.layout, measured=profile.measure_training())
    if not is_dry_run and profile.is_measured and layout.needed > layout.max_bytes:
        raise ValueError(f"The run does not fit: {layout.shortage}; {layout.remedy}.")

    options = job.options
    notes = list(job.notes)
    if policy != first.memory_policy:
        notes.append(
            "To fit in memory by the compiler's count, the run uses --accumulate "
            f"{policy.accumulate} --{options.remat_option} {policy.remat}."
        )
    if layout.fits and max_over_processes(profile.samples) > layout.memory_budget.usable:
        options = with_values(options, {options.samples_option: 0})
        notes.append(
            "No sample text is generated, because that does not fit in memory; use jdml generate."
        )
    return dataclasses.replace(job, options=options, layout=layout, notes=notes), profile


def _clearly_fits(layout: DeviceLayout) -> bool:
    """Checks whether the estimates are so low that compiling for them is not worth its time."""
    if math.isinf(layout.max_bytes):
        return layout.fits
    largest_bytes = max(layout.estimate.training, layout.estimate.samples)
    return largest_bytes <= TRUSTED_SHARE * layout.memory_budget.usable


@dataclasses.dataclass(frozen=True)
class _DecoderStep:
    """The Trainer's step of a job, as a ``LowerableStep``."""

    lower_with: Callable[[MemoryPolicy], jax.stages.Lowered]
    policy: MemoryPolicy
    caller = "Trainer"
    xla_options = None  # Its Trainer has them.

    def with_policy(self, policy: MemoryPolicy) -> _DecoderStep:
        return dataclasses.replace(self, policy=policy)

    def lower(self) -> jax.stages.Lowered:
        return self.lower_with(self.policy)

    def get_split_report(self, task: object) -> None:
        return None


def _choose_step(
    layout: DeviceLayout, get_profile: Callable[[DecoderPolicy], MemoryProfile]
) -> MemoryProfile:
    """Returns the profile of the fastest step that fits, or else that of the smallest."""
    listed = [*layout.memory_policies]
    if layout.memory_policy not in listed:  # Privacy has chosen the micro-batches.
        listed.insert(0, layout.memory_policy)

    def to_planner(policy: DecoderPolicy) -> MemoryPolicy:
        remat = NO_REMAT if policy.remat == listed[0].remat else RematLevel(1.0)
        return MemoryPolicy(policy.accumulate, remat)

    policies = {to_planner(policy): policy for policy in listed}
    estimates = {key: _estimate(key, layout.with_memory_policy(x)) for key, x in policies.items()}
    tried: dict[MemoryPolicy, MemoryProfile] = {}

    def lower_with(policy: MemoryPolicy) -> jax.stages.Lowered:
        profile = get_profile(policies[policy])
        lowered = profile.lowered
        tried[policy] = profile
        return lowered

    step = _DecoderStep(lower_with, to_planner(layout.memory_policy))
    budget = layout.memory_budget
    options = _make_plan_options(layout)
    remedy = f"If it fails, {layout.remedy}"
    space = ListedSpace(
        step.with_policy, layout.mesh, options, step.policy, budget, estimates, remedy
    )
    # A stopped run's policy is compiled first, and stays if it fits.
    saved = StoredPlan("", Candidate(step.policy), size=0, min_budget=0)
    remembered = saved.remember(budget) if layout.has_saved_policy else None
    with contextlib.suppress(StepTooLargeError):  # The caller refuses it, or reports it.
        choice = find_fastest_step(space, lambda line: None, remembered=remembered)
        return tried[choice.candidate.policy]
    # Of equal sizes, as after rejections without a size, the later has more savings.
    return min(reversed(tried.values()), key=lambda profile: max_over_processes(profile.step))


def _make_plan_options(layout: DeviceLayout) -> TrainerOptions:
    """Returns options without any rewrite of the loss, since each candidate has its own Trainer."""
    return TrainerOptions(
        precision=None,
        sample_dims=None,
        host_batch="auto",
        mesh=layout.mesh,
        devices=None,
        rules=None,
        memory=math.inf,  # The planner reads the layout's budget instead.
        remat="none",
        accumulate=1,
        fuse_attention=False,
        compiler_options=None,
    )


def _estimate(policy: MemoryPolicy, layout: DeviceLayout) -> Estimate:
    """Returns the formulas' memory, and the time relative to a step without savings."""
    memory = layout.estimate
    slowdown = factors.MICRO_BATCH_PENALTY ** math.log2(policy.accumulate)
    if policy.remat != NO_REMAT:
        slowdown *= _FULL_REMAT_SLOWDOWN
    return Estimate(memory.fixed, memory.training - memory.fixed, slowdown)
