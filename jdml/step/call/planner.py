"""Takes a step from its layout to a running program, for one kind of arguments.

1. A layout rests on estimates. If they are too close to tell, ``settle`` compiles the step before
   any array is placed, and may move it to another mesh.
2. ``compile`` searches for the fastest program that fits, once the step is needed.
3. ``check`` examines that program before its first call, and ``call`` replaces it if that fails.

Every process must make the same calls, and arrives at the same program.
"""

import dataclasses
from collections.abc import Callable
from typing import Any

import jax

from jdml._typing import PyTree
from jdml.compiler.costs.chips.device_memory import MemoryBudget
from jdml.compiler.planning.budget import compute_available_budget
from jdml.compiler.planning.loop.stored import StoredPlan
from jdml.compiler.planning.memory_errors import StepTooLargeError
from jdml.compiler.planning.sharding_plan import PlannedLoss
from jdml.compiler.step_plan import fits_by_estimate, is_in_doubt
from jdml.step.build.program import StepProgram
from jdml.step.layout.step_layout import StepFunction, StepLayout
from jdml.step.search.compile import CompiledProgram, compile_step
from jdml.step.search.options import CompileOptions, OtherLayouts, Variant
from jdml.step.search.spaces import build_baseline
from jdml.step.search.stored_plans import recall_plan


class StepPlanner[FunctionT: StepFunction]:
    """The planner of one layout. It holds no arrays.

    Args:
      layout: The step.
      log: Logs a message.
      budget: The memory per device; by default what other arrays leave free.
      checked: The winner of an earlier search in this process, which is compiled first.
      fallback_reason: If not empty, optimizations are off from the start, because of this error.

    Attributes:
      compiled: The result of :meth:`compile`.
      saved: The plan in a checkpoint, which is compiled first if it was made for this very step.
      is_from_cache: Whether the plan comes from JAX's compilation cache.
      has_run: Whether a call has succeeded.
    """

    def __init__(
        self,
        layout: StepLayout[FunctionT],
        log: Callable[[str], None] = lambda line: None,
        *,
        budget: MemoryBudget | None = None,
        checked: StoredPlan | None = None,
        fallback_reason: str = "",
    ) -> None:
        self.compiled: CompiledProgram[FunctionT] | None = None
        self.saved: StoredPlan | None = None
        self.is_from_cache = False
        self.has_run = False
        self._layout = layout
        self._log = log
        self._budget = budget
        self._checked = checked
        self._fallback_reason = fallback_reason
        self._baseline: StepProgram[FunctionT] | None = None
        self._are_hosts_compared = False

    @property
    def layout(self) -> StepLayout[FunctionT]:
        """The layout of :attr:`program`."""
        return self.compiled.step.layout if self.compiled else self._layout

    @property
    def program(self) -> StepProgram[FunctionT]:
        """The program to call; before :meth:`compile`, that with only the user's memory savings."""
        if self.compiled:
            return self.compiled.step
        self._baseline = self._baseline or build_baseline(self._layout)
        return self._baseline

    @property
    def loss(self) -> PlannedLoss[Any]:
        """The first loss; after :meth:`compile`, with the memory savings and their reasons."""
        loss = self.layout.losses[0]
        if self.compiled is None or self.compiled.plan is None:
            return loss
        return dataclasses.replace(loss, plan=self.compiled.plan)

    @property
    def fallback_reason(self) -> str:
        """The error with optimizations, if the step has none because of it."""
        return (self.compiled and self.compiled.fallback_reason) or self._fallback_reason

    def settle(self, arrays: PyTree, others: OtherLayouts[FunctionT]) -> bool:
        """Makes the layout final, before a state is placed in it; False if it was never in doubt.

        A step that fits by the estimate is rejected only by :meth:`compile`, because the caller
        may just evaluate the model.

        Args:
          arrays: The step's arrays, which are not deducted from the memory budget.
          others: The layouts that may replace this one.

        Raises:
          StepTooLargeError: the step fits neither by the estimate nor compiled.
        """
        layout = self._layout
        # With workers, the loss may have been planned on the mesh of one.
        should_fit = fits_by_estimate(layout.losses[0].plan.mesh if layout.losses else layout.mesh)
        may_move = others.move_to is not None and is_in_doubt(layout.mesh)
        if should_fit and not (may_move or others.are_likely):
            return False
        options = self._make_options(arrays, others)
        recalled, stored, _ = recall_plan(Variant(self.program), options)
        winner = recalled.step
        if stored and not stored.candidate.variant:  # `compile` checks it anyway.
            self.is_from_cache = True
        else:
            try:
                compiled = compile_step(self.program, options)
            except StepTooLargeError:
                if not should_fit:
                    raise
                winner = self.program
            else:
                winner = compiled.step
                stored = compiled.stored
                self.is_from_cache = compiled.is_recalled
                self._fallback_reason = compiled.fallback_reason
        self._layout = winner.layout
        self._checked = stored
        self._baseline = None  # The first call must read Python's globals again.
        return True

    def compile(
        self, arrays: PyTree = (), others: OtherLayouts[FunctionT] | None = None
    ) -> CompiledProgram[FunctionT]:
        """Returns the fastest program that fits; see :meth:`settle`. Only the first call searches.

        Raises:
          StepTooLargeError: the step does not fit under any policy that the user's options allow.
        """
        if self.compiled is None:
            options = self._make_options(arrays, others or OtherLayouts())
            self.compiled = compile_step(self.program, options)
            self.is_from_cache |= self.compiled.is_recalled and self._checked is None
            self._are_hosts_compared = self.compiled.stored is not None  # A search does that.
            self._baseline = None
        return self.compiled

    def _make_options(self, arrays: PyTree, others: OtherLayouts[FunctionT]) -> CompileOptions:
        layout = self._layout
        budget = self._budget
        if layout.checks_memory and budget is None:
            assert layout.options is not None
            devices = list(layout.mesh.value.devices.flat)
            budget = compute_available_budget(layout.options, devices, arrays, self._log)
        return CompileOptions(
            budget,
            self._log,
            move_to=others.move_to if budget else None,
            variants={**layout.variants, **others.variants} if budget else {},
            checked=self._checked,
            saved=self.saved,
            fallback_reason=self._fallback_reason,
        )

    def check_hosts(self, lower: Callable[[], jax.stages.Lowered] | None = None) -> None:
        """Raises ``ValueError`` in every process unless all would compile the same program."""
        if not self._are_hosts_compared:
            program = self.program
            program.xla_options.check_hosts(program.caller, lower or program.lower)
            self._are_hosts_compared = True

    def check(self, lower: Callable[[], jax.stages.Lowered] | None = None) -> None:
        """Compares the processes' programs, and reports excessive communication.

        ``lower`` lowers the program for a call whose arrays may differ from the layout's.
        """
        compiled = self.compile()
        program = compiled.step
        lower = lower or program.lower
        self.check_hosts(lower)
        compiled.check_traffic(lambda: program.check_traffic(lambda: lower().compile()))

    def call[T](self, run: Callable[[StepProgram[FunctionT]], T], arguments: PyTree) -> T:
        """Returns ``run(self.program)``.

        Args:
          run: Calls a program. If its first call fails, it gets one that needs less memory, or one
            without jdml's optimizations.
          arguments: The arrays of the call. If it has consumed any, it cannot be repeated.
        """
        if self.has_run:
            return run(self.program)
        results = self.compile().call_first(run, arguments)
        self.has_run = True
        return results
