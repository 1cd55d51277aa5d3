"""A step's program under ``jax.jit``, and the checks of its trace and of its compiled form."""

import functools
from collections.abc import Callable
from typing import Any

import jax

from jdml._typing import PyTree
from jdml.partition.pipeline.intra_stage_sharding import check_compiled
from jdml.partition.pipeline.staged_loss import StagedLoss
from jdml.runtime.garbage import collecting_rarely
from jdml.sharding.gathered import warn_of_unused_codec
from jdml.sharding.host_arrays import spans_all_processes
from jdml.sharding.host_weights import check_same_program
from jdml.sharding.platforms import platform
from jdml.train.loss_scale import check_float16
from jdml.train.state import TrainState
from jdml.train.step import unused_axes
from jdml.train.step.compiler_options import CompilerOptions
from jdml.train.step.layers.stacked import AnyState, StackedState, StateStacker, make_stacker
from jdml.train.step.loss.gradients import Metrics
from jdml.train.step.loss.objective import warn_of_separate_models
from jdml.train.step.offload import constrain_on_device
from jdml.train.step.overlap.barriers import wants_barriers, with_barriers
from jdml.train.step.program import StepProgram
from jdml.train.step.validate import check_batches
from jdml.train.step.worker_traffic import log_heavy_loss_traffic


class JittedStep:
    """The part of a ``TrainStep`` that holds no arrays, and that several of them can share.

    Attributes:
      compiler_options: Those that the compiler gets, and those that it has rejected.
      stacking: The form of the state in which a pipeline's layers stay on their stages, if any.
    """

    def __init__(
        self, program: StepProgram, steps_per_call: int, compiler_options: dict[str, Any] | None
    ) -> None:
        self.program, self.steps_per_call = program, steps_per_call
        self.compiler_options = CompilerOptions(compiler_options, program.mesh)
        self.stacking: StateStacker | None = None
        self._functions: dict[tuple[bool, int], Any] = {}

    def prepare(self, params: PyTree, key: jax.Array, model_state: PyTree) -> None:
        """Builds the program for a state of these arrays, unless it is for such a state."""
        if self.program.prepare(params, key, model_state):
            self.stacking = make_stacker(self.program)
            self._functions.clear()

    def function(self, state: AnyState) -> Any:
        """The jitted function for a state in this form; it donates the state."""
        is_stacked, options = isinstance(state, StackedState), self.compiler_options
        # The other processes may yet drop more options.
        if (key := (is_stacked, len(options.dropped))) not in self._functions:
            stacking = self.stacking if is_stacked else None
            self._functions[key] = _jit_step(
                self.program, self.steps_per_call, options.passed, stacking
            )
        return self._functions[key]

    def check_trace(self, state: AnyState, batch: PyTree, extra_args: tuple[Any, ...]) -> None:
        """Warns of what the step was given and does not use.

        These are a mesh axis, a codec of FSDP, a loss scale, and workers that exchange nothing.
        """
        config, layout = self.program.config, self.program.layout
        # The step lays out the batch itself, so the sharding in which it comes uses no axis.
        left = unused_axes.find_non_sharding_axes(
            config.mesh, config.all_batch_axes, (state, extra_args)
        )
        codec = None if config.rules is None else config.rules.fsdp_codec
        differ = any(jax.tree.leaves(layout.flags.params))
        may_be_separate = differ and config.num_workers > 1 and not config.separate_models
        if left or layout.scales_loss or codec is not None or may_be_separate:
            # JAX reuses this trace for the next call.
            jaxpr = self.function(state).trace(state, batch, *extra_args).jaxpr
            if may_be_separate:
                warn_of_separate_models(config, jaxpr)
            if layout.scales_loss:
                check_float16(unused_axes.loss_equations(jaxpr))
            if codec is not None:
                warn_of_unused_codec(config.caller, codec, config.mesh, jaxpr)
            if left:
                unused_axes.warn_unless_named(config.caller, config.mesh, left, jaxpr)

    def check_hosts(self, caller: str, lower: Callable[[], jax.stages.Lowered]) -> None:
        """Raises ``ValueError`` in every process unless all would compile the same step.

        Call it before the compiler: on GPUs the processes tune a program's kernels together, and
        would wait a day for the results of another program.

        Args:
          caller: Begins the message.
          lower: Lowers this step; it is called only if there are several processes.
        """
        if spans_all_processes(self.program.mesh):
            self.compiler_options.drop_in_all()
            check_same_program(caller, lower())
            self.compiler_options.check_same(caller)

    @collecting_rarely()
    def check_traffic(self, compile: Callable[[], jax.stages.Compiled]) -> None:
        """Warns if the compiled step sends far too much; it compiles only if that can be."""
        program, mesh = self.program, self.program.mesh
        if isinstance(pipeline := program.config.loss_fn, StagedLoss):
            check_compiled(compile, mesh, pipeline.axis)
        elif "stage" in mesh.shape and platform(mesh) == "cpu":
            check_compiled(compile, mesh, "stage")  # the loss may call a pipeline
        if program.config.partial_axes and program.config.num_workers > 1:
            log_heavy_loss_traffic(compile(), program.config)
        program.loss.activations.check(compile, self.steps_per_call, program.passes_per_step)


def _jit_step(
    program: StepProgram,
    steps_per_call: int,
    options: dict[str, Any] | None,
    stacking: StateStacker | None = None,
) -> Any:
    """The jitted function of ``steps_per_call`` steps, which donates the state."""
    # JAX keeps traces by the function, and the program may get another layout.
    step: Callable[..., Any] = functools.partial(program.step)
    usual = program.layout.abstract
    if wants_barriers(program, options or {}):
        step = with_barriers(step, has_workers=bool(program.config.workers))
    single = step if stacking is None else stacking.stacked_step(step)
    shardings = jax.tree.map(lambda x: x.sharding, stacking.stack(usual) if stacking else usual)

    def steps(state: TrainState, batches: PyTree, *more: Any) -> tuple[TrainState, Metrics]:
        check_batches(batches, steps_per_call)

        def one(state: TrainState, batch: PyTree) -> tuple[TrainState, Metrics]:
            state, metrics = single(state, batch, *more)
            # The same shardings as between calls; otherwise XLA would choose them.
            return constrain_on_device(state, shardings), metrics

        return jax.lax.scan(one, state, batches)

    return jax.jit(
        single if steps_per_call == 1 else steps,
        in_shardings=(shardings, None, *[None for _ in program.extra_shapes(())]),
        out_shardings=(shardings, None),
        donate_argnums=0,
        compiler_options=options,
    )
