"""Builds the jitted program of a step, for a layout and a memory policy.

Every step is jitted here: those of ``jdml.jit``, ``jit_step``, the Trainer and ``make_step``, and
their evaluations. A program can be lowered from shapes alone, so the search compares programs
without allocating arrays. Its first call reuses what the search has compiled.
"""

import functools
from collections.abc import Callable
from typing import Any

import jax

from jdml._internals.pallas import import_mosaic
from jdml._typing import PyTree
from jdml.compiler import dumps
from jdml.compiler.gradient_passes.accumulation.split import CutReport
from jdml.compiler.pipeline.intra_stage_sharding import check_compiled
from jdml.compiler.planning.planned_step import get_compile_context
from jdml.compiler.stages.staged_loss import StagedLoss
from jdml.compiler.step_plan import MemoryPolicy
from jdml.compiler.task import LossTask
from jdml.compiler.xla_options import CompilerOptions
from jdml.runtime.garbage import collecting_rarely
from jdml.runtime.optimizing import traced_without_optimizations
from jdml.sharding.platforms import platform
from jdml.sharding.programs.unreadable import skipped_if_unreadable
from jdml.step.build.quiet import without_nan_checks
from jdml.step.build.workers.traffic import log_heavy_loss_traffic
from jdml.step.layout.step_layout import JitShardings, StepFunction, StepLayout


class StepProgram[FunctionT: StepFunction]:
    """A step under ``jax.jit``. It holds no arrays.

    Attributes:
      layout, policy: The arguments of the constructor.
      xla_options: The options that XLA gets, and those that it has rejected.
      function: The code that is traced.
    """

    def __init__(self, layout: StepLayout[FunctionT], policy: MemoryPolicy) -> None:
        self.layout = layout
        self.caller = layout.caller
        self.policy = policy
        self.mesh = layout.mesh.value
        if platform(self.mesh) == "tpu":
            import_mosaic()
        xla_options = layout.choose_xla_options(policy)
        self.xla_options = CompilerOptions(xla_options, self.mesh)
        self.function = layout.make_function(policy, self.xla_options)
        self._jitted: dict[tuple[JitShardings, int], Any] = {}

    def with_policy(self, policy: MemoryPolicy) -> StepProgram[FunctionT]:
        return StepProgram(self.layout, policy)

    @property
    def jitted(self) -> Any:
        """The function that takes arguments like those of the layout."""
        return self.jit(self.layout.shardings)

    def jit(self, shardings: JitShardings) -> Any:
        """Returns the jitted function for these shardings."""
        # `check_hosts` may later drop options that another process rejects.
        key = shardings, len(self.xla_options.dropped)
        if key not in self._jitted:
            function: Callable[..., PyTree] = self.function
            if not self.policy.is_optimized:
                function = traced_without_optimizations(function)

            def step(*arguments: PyTree) -> PyTree:
                return function(*arguments)

            step.__name__ = self.layout.name
            pinned = {} if shardings.arguments is None else {"in_shardings": shardings.arguments}
            self._jitted[key] = jax.jit(
                dumps.as_program(step, self.layout.name),
                out_shardings=shardings.results,
                donate_argnums=(0,) if self.layout.donates else (),
                compiler_options=self.xla_options.passed or None,
                **pinned,
            )
        return self._jitted[key]

    @functools.cached_property
    def traced(self) -> jax.stages.Traced:
        """The trace for the layout's arguments."""
        # Under `jax_debug_nans`, JAX would ignore the donation that the plan relies on.
        with get_compile_context(self.mesh), without_nan_checks():
            return self.jitted.trace(*self.layout.arguments)

    def lower(self) -> jax.stages.Lowered:
        """Lowers the step for the layout's arguments."""
        with get_compile_context(self.mesh):
            return self.traced.lower()

    def get_split_report(self, task: LossTask) -> CutReport | None:
        """Returns how the trace has split a loss into micro-batches, if it has."""
        for loss, gradient in zip(self.layout.losses, self.function.loss_gradients, strict=True):
            report = gradient.split_report
            if loss.task is task and report and report.is_exact:
                return report
        return None

    @collecting_rarely()
    def check_traffic(self, compile: Callable[[], jax.stages.Compiled]) -> bool:
        """Reports collectives that would hang or send too much; True if there are surely none.

        ``compile`` returns the compiled step, and is called only if a check applies.
        """
        compile = functools.cache(compile)
        gradients = self.function.loss_gradients
        with skipped_if_unreadable("the pipeline is not checked for collectives that would hang"):
            for axis in self._list_stage_axes():
                check_compiled(compile, self.mesh, axis)
        shared = [x for x in gradients if x.deferred.are_workers and x.deferred.axes]
        if shared:
            log_heavy_loss_traffic(compile(), shared[0], self.layout.per_worker_option)
        return self.function.check_traffic(compile) and not shared

    def _list_stage_axes(self) -> set[str]:
        axes = set()
        for gradient in self.function.loss_gradients:
            loss = gradient.config.loss_fn
            if isinstance(loss, StagedLoss):
                axes.add(loss.axis)
            elif "stage" in self.mesh.shape and platform(self.mesh) == "cpu":
                axes.add("stage")  # The loss may call a pipeline.
        return axes
