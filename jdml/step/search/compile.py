"""Compiles a step in the fastest form that fits in device memory.

The caller has laid the step out on a mesh. :func:`compile_step` chooses the rest, the memory
policy: micro-batches, recomputation and chunks. It may also revise a mesh that jdml has chosen. A
plan records these choices, and is stored so that a restart needs no search. If the step fails with
jdml's XLA options, kernels and overlap, it *falls back* to one without them. If the devices cannot
allocate its memory, it is planned again with less.
"""

import contextlib
import dataclasses
import traceback
from collections.abc import Callable

import jax

from jdml._internals.exhaustion import Resource, read_exhaustion
from jdml._typing import PyTree
from jdml.compiler.costs.chips.device_memory import MemoryBudget
from jdml.compiler.fallback import (
    can_repeat_call,
    describe_fallback,
    retry_without_optimizations,
    wait_for_first_call,
)
from jdml.compiler.planning.budget import can_allocate, reduce_budget
from jdml.compiler.planning.loop.candidates import Measurement
from jdml.compiler.planning.loop.losers import list_estimated_meshes
from jdml.compiler.planning.loop.single import needs_trial
from jdml.compiler.planning.loop.stored import StoredPlan
from jdml.compiler.planning.loop.training import TrainingSpace
from jdml.compiler.planning.memory_errors import StepTooLargeError
from jdml.compiler.reports.memory import MemoryUse, read_memory_use
from jdml.compiler.reports.messages import describe_memory
from jdml.compiler.step_plan import LosingCandidate
from jdml.runtime.messages import all_gather
from jdml.runtime.plan_store import PlanEntry, Record
from jdml.runtime.warn import warn_once_per_job
from jdml.runtime.warning_categories import PerformanceWarning
from jdml.runtime.wording import format_bytes
from jdml.sharding.multihost.arrays import spans_all_processes
from jdml.sharding.programs.memory import ProgramSizes, read_sizes
from jdml.step.build.program import StepProgram
from jdml.step.layout.step_layout import StepFunction, StepLayout
from jdml.step.search.options import CompileOptions, Variant
from jdml.step.search.spaces import Winner, list_variants, search
from jdml.step.search.stored_plans import (
    get_reduced_budget,
    identify_step,
    recall_plan,
    store_plan,
    update_entry,
)


def compile_step[FunctionT: StepFunction](
    step: StepProgram[FunctionT], options: CompileOptions
) -> CompiledProgram[FunctionT]:
    """Returns the fastest form of a step that fits. Every process must call this.

    Args:
      step: The step with only those memory savings that the user has asked for.
      options: The memory budget, the other layouts that the step may take, and earlier plans.

    Raises:
      StepTooLargeError: the step does not fit under any policy that the user's options allow.
    """
    first = Variant(step)
    given = step.layout.options
    if given is None or (options.budget is None and not needs_trial(given, step.mesh)):
        return CompiledProgram(step, options)  # There is no choice, so its first call compiles it.

    recalled, stored, entry = recall_plan(first, options)
    if recalled is not first:  # An earlier search has already revised the mesh.
        options = dataclasses.replace(options, move_to=None)
    reduced = options  # The entries stay under the key of the full budget.
    if options.budget and (usable := get_reduced_budget(entry)):
        reduced = dataclasses.replace(options, budget=options.budget._replace(usable=usable))
        options.log(
            f"an earlier run ran out of memory, so the plan is for {format_bytes(usable)}; "
            "to change that, pass another memory="
        )
    winner = search(recalled, list_variants(step, options), stored, reduced)
    compiled = CompiledProgram(recalled.step, reduced, entry)
    compiled.accept(winner, stored)
    if not compiled.is_recalled:
        assert compiled.stored is not None
        compiled.entry = store_plan(compiled.stored, entry, step.layout, compiled.layout, options)
    return compiled


class CompiledProgram[FunctionT: StepFunction]:
    """The result of :func:`compile_step`. It keeps only figures of the candidates that have lost.

    Attributes:
      step: The program to call. Its layout is new if another mesh or variant has won.
      plan: The plan of a training step's loss, with its size and the reasons for its policy.
      executable: The compiled step, if the search has compiled it as it would run.
      stored: The plan in the form that lets a later search begin with it; None without a search.
      is_recalled: Whether a stored plan has won, so that no other was compiled.
      entry: The place of that plan in the compilation cache.
    """

    def __init__(
        self,
        step: StepProgram[FunctionT],
        options: CompileOptions,
        entry: PlanEntry = PlanEntry(),  # noqa: B008
    ) -> None:
        self.step = step
        losses = step.layout.losses
        self.plan = losses[0].plan if losses else None
        self.executable: jax.stages.Compiled | None = None
        self.stored: StoredPlan | None = None
        self.is_recalled = False
        self.entry = entry
        self._measurement: Measurement | None = None
        self._is_smallest = False
        self._has_room = False
        self._loss_index = 0
        self._layout_at_restart = step.layout  # A checkpoint's plan is recognized by its digest.
        # The functions for other layouts are dropped, because they may hold the caller's arrays.
        self._options = CompileOptions(options.budget, options.log)

    @property
    def layout(self) -> StepLayout[FunctionT]:
        return self.step.layout

    @property
    def budget(self) -> MemoryBudget | None:
        """The memory per device. It shrinks if the step runs out of memory."""
        return self._options.budget

    @property
    def fallback_reason(self) -> str:
        """The error with optimizations, if the step has none because of it."""
        return self.stored.fallback_reason if self.stored else ""

    @property
    def losers(self) -> tuple[LosingCandidate, ...]:
        """The candidates that the plan was compared with, in this process or before a restart."""
        return self.stored.losers if self.stored else ()

    def accept(self, winner: Winner, earlier: StoredPlan | None) -> None:
        """Takes over the winner of a search, which has begun with the plan ``earlier``."""
        choice = winner.choice
        self.is_recalled = choice.num_compilations == 0
        if earlier and self.is_recalled:
            losers = earlier.losers
        else:
            mesh = winner.variant.step.mesh
            losers = *choice.losers, *list_estimated_meshes(self.layout.mesh, mesh, choice.losers)
        self.step, self._loss_index = winner.variant
        self.stored = StoredPlan.from_choice(choice, self.layout.mesh)._replace(losers=losers)
        self.executable = choice.executable
        self._measurement = choice.measurement
        if not choice.candidate.variant:  # A restart looks for a plan before it takes a variant.
            self._layout_at_restart = self.layout
        if isinstance(choice.space, TrainingSpace):
            self.plan = choice.space.explain_choice(choice)
        if choice.fallback_reason and self.plan is not None:
            self.plan = self.plan.without_optimizations()

    def read_memory(self, compiled: jax.stages.Compiled) -> MemoryUse:
        """Returns the memory of this step's compiled program."""
        min_bytes = 0.0
        if compiled is self.executable and self._measurement:
            min_bytes = self._measurement.peak_bytes  # the largest of all processes
        kinds = self.layout.roles.kinds
        return read_memory_use(compiled, kinds, self._options.budget, min_bytes, self._unread_bytes)

    def describe(self, memory: MemoryUse | None = None) -> list[str]:
        """Returns the messages on the step's memory and on a fallback.

        ``memory`` is the result of :meth:`read_memory`, which replaces the size from the search.
        """
        lines = [self._describe_size(memory)]
        if self.plan is not None and self.plan.memory is not None:
            lines = describe_memory(self.plan, lines[0])
        if self.fallback_reason:
            lines.append(describe_fallback(self.fallback_reason))
        return lines

    @property
    def _unread_bytes(self) -> int:
        forward = self.layout.forward
        return (forward.unread_bytes or 0) if forward else 0

    def _describe_size(self, memory: MemoryUse | None) -> str:
        budget = self._options.budget
        measurement = self._measurement
        if budget is None or measurement is None:
            clause = "the memory is not checked"
            if memory:
                clause += f"; a step needs {format_bytes(memory.peak_bytes)} on a device"
        else:
            measurement = measurement._replace(
                peak_bytes=measurement.peak_bytes + self._unread_bytes
            )
            if memory:
                measurement = measurement._replace(peak_bytes=memory.peak_bytes, is_estimated=False)
            clause = measurement.describe_use(budget)
        return f"{clause} ({memory.describe_kinds()})" if memory else clause

    def to_record(self) -> Record:
        """Returns the plan as JSON, for ``CompileOptions.saved`` of a run that resumes."""
        if self.stored is None:
            return {}
        return self.stored._replace(program=identify_step(self._layout_at_restart)).to_record()

    def call_first[T](
        self, run: Callable[[StepProgram[FunctionT]], T], arguments: PyTree = ()
    ) -> T:
        """Makes the step's first call, ``run(self.step)``, and falls back on a runtime error."""
        self.make_room()
        try:
            return wait_for_first_call(self.step.mesh, run(self.step))
        except jax.errors.JaxRuntimeError as error:
            return self.fall_back(error, run, arguments)

    def make_room(self) -> None:
        """Takes smaller plans until the devices can allocate one; the smallest runs in any case.

        Every process must call this, once the step's arguments are on the devices.
        """
        mesh = self.step.mesh
        while self.budget and self._can_plan_again and not self._has_room:
            self._has_room = can_allocate(mesh, self._read_sizes(), self.budget)
            if not self._has_room:
                self._plan_with_less_memory()

    def fall_back[T](
        self, error: Exception, run: Callable[[StepProgram[FunctionT]], T], arguments: PyTree
    ) -> T:
        """Repeats a first call with less memory or without optimizations, or raises its error.

        Args:
          run: Calls a step. The step without optimizations is kept only if that succeeds.
          arguments: The arrays of the call. If it has consumed any, it cannot be repeated.
        """
        mesh = self.step.mesh
        exhaustion = read_exhaustion(error)
        if exhaustion and exhaustion.resource is Resource.DEVICE and self._can_plan_again:
            traceback.clear_frames(error.__traceback__)  # They hold the memory of the results.
            if not can_repeat_call(mesh, arguments):
                self._advise_on_memory(error)
            elif self._plan_with_less_memory():
                return self.call_first(run, arguments)
            raise error
        if self.stored is None or not self.step.policy.is_optimized:  # No fallback is left.
            raise error

        def retry(reason: str) -> T:
            options = dataclasses.replace(self._options, fallback_reason=reason)
            winner = self._search_again(options)
            results = wait_for_first_call(mesh, run(winner.variant.step))
            self._replace_step(winner)
            return results

        caller = self.layout.caller
        return retry_without_optimizations(
            error, caller, mesh, retry, arguments, self.layout.subject
        )

    @property
    def _can_plan_again(self) -> bool:
        mesh = self.step.mesh
        can_agree = spans_all_processes(mesh) or not mesh.is_multi_process
        has_size = self._measurement is not None and not self._measurement.is_estimated
        return self.budget is not None and has_size and can_agree and not self._is_smallest

    def _plan_with_less_memory(self) -> bool:
        """Replaces a step that has run out of memory, unless there is no smaller one."""
        assert self.budget is not None
        mesh = self.step.mesh
        sizes = self._read_sizes()
        usable = min(reduce_budget(mesh, sizes), self.budget.usable)
        if spans_all_processes(mesh):
            usable = min(all_gather(usable, "planning with less memory"))
        options = dataclasses.replace(
            self._options,
            budget=self.budget._replace(usable=usable),
            fallback_reason=self.fallback_reason,
        )
        winner = None
        with contextlib.suppress(StepTooLargeError):
            winner = self._search_again(options)
        if winner is None or winner.choice.measurement.peak_bytes >= sum(sizes):
            self._is_smallest = True
            warn_once_per_job(
                f"{self._describe_failure()}, and there is no smaller plan. Free the device's "
                "memory, or use a smaller batch.",
                PerformanceWarning,
            )
            return False
        failure = self._describe_failure()
        self._options = options
        self._has_room = False
        self._replace_step(winner, usable)
        warn_once_per_job(
            f"{failure}, so jdml has planned again for {format_bytes(usable)}. It may be slower. "
            f"Free the device's memory, or pass memory={usable:.3g}.",
            PerformanceWarning,
        )
        return True

    def _advise_on_memory(self, error: Exception) -> None:
        """Adds the remedy to an out-of-memory error, and keeps a restart from taking this plan."""
        assert self.stored is not None
        usable = reduce_budget(self.step.mesh, self._read_sizes())
        self.entry = update_entry(self.entry, self.stored, usable)
        error.add_note(
            f"{self._describe_failure()}, and the call cannot be repeated. "
            f"Run again with memory={usable:.3g}."
        )

    def _describe_failure(self) -> str:
        size = format_bytes(sum(self._read_sizes()))
        caller = self.layout.caller
        return f"{caller}: a device could not allocate the {size} that {self.layout.subject} needs"

    def _read_sizes(self) -> ProgramSizes:
        """Returns the step's sizes, which are the same in all processes."""
        measured = self._measurement
        assert measured is not None
        results = read_sizes(self.executable).results
        temporaries = int(measured.peak_bytes - measured.argument_bytes)
        return ProgramSizes(int(measured.argument_bytes) - results, temporaries, results)

    def _search_again(self, options: CompileOptions) -> Winner:
        """Searches among the policies of this step, whose arguments must keep their shardings."""
        assert self.stored is not None
        own = self.stored.candidate
        stored = self.stored._replace(candidate=own._replace(variant=""))
        choice, variant = search(Variant(self.step, self._loss_index), {}, stored, options)
        candidate = choice.candidate._replace(variant=own.variant)
        return Winner(choice._replace(candidate=candidate), variant)

    def _replace_step(self, winner: Winner, usable: float | None = None) -> None:
        self.accept(winner, self.stored)
        assert self.stored is not None
        self.entry = update_entry(self.entry, self.stored, usable)

    def check_traffic(self, is_usual: Callable[[], bool]) -> None:
        """Runs the caller's check for excessive communication, unless this plan has passed it.

        ``is_usual`` warns of what it finds. If it returns True, the cache entry remembers that.
        """
        record = self.entry.record or {}
        if record.get("has_usual_traffic"):
            return
        if is_usual() and record:
            self.entry = self.entry.update({**record, "has_usual_traffic": True})
