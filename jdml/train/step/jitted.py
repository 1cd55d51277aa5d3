"""Wraps a ``StepProgram`` in ``jax.jit``, and checks its jaxpr and its compiled program.

``TrainStep`` calls ``JittedStep.function`` for every step, and the ``check_*`` methods before the
first one. The checks catch configurations that would run, but hang or waste devices.
"""

import functools
from collections.abc import Callable, Iterator
from typing import Any

import jax
from jax.extend.core import Jaxpr, JaxprEqn

from jdml._internals.pallas import import_mosaic
from jdml._typing import PyTree
from jdml.aggregate.admm_stability import has_hidden_layer
from jdml.compiler import dumps
from jdml.compiler.gradient_passes.differentiation import Metrics
from jdml.compiler.passes import StepSettings, run_step_passes
from jdml.compiler.pipeline.intra_stage_sharding import check_compiled
from jdml.compiler.stages.staged_loss import StagedLoss
from jdml.compiler.step_passes.overlap.barriers import OverlapSettings, can_overlap
from jdml.compiler.step_passes.whole_matrices.optimizer import (
    MatrixSettings,
    find_matrix_operations,
)
from jdml.compiler.xla_options import CompilerOptions
from jdml.runtime.garbage import collecting_rarely
from jdml.runtime.optimizing import traced_without_optimizations
from jdml.sharding.operations.gathered import warn_of_unused_codec
from jdml.sharding.platforms import platform
from jdml.sharding.programs.unreadable import skipped_if_unreadable
from jdml.sharding.user_mesh.roles import UserMesh
from jdml.step.state.offload import constrain_on_device
from jdml.step.unused_axes import warn_of_unused_axes
from jdml.step.workers.traffic import log_heavy_loss_traffic
from jdml.tracing.scopes import UPDATE_SCOPE
from jdml.tracing.walk import get_name_stack, walk_equations
from jdml.train.loss_scale import check_float16
from jdml.train.state import TrainState
from jdml.train.step.layers.stacked import AnyState, StackedState, StateStacker, make_stacker
from jdml.train.step.program import StepProgram
from jdml.train.step.validate import check_batches


class JittedStep:
    """The jitted functions of a step. It holds no arrays, so ``TrainStep``s can share it.

    Attributes:
      compiler_options: The XLA options that are passed on, and the options that were rejected.
      stacking: Converts the state to a form in which a pipeline's layers stay on their stages; None
        if there is no such form.
      has_run: Whether a call has succeeded.
    """

    def __init__(
        self, program: StepProgram, steps_per_call: int, compiler_options: dict[str, Any] | None
    ) -> None:
        if platform(program.mesh) == "tpu":
            import_mosaic()
        self.program, self.steps_per_call = program, steps_per_call
        self.compiler_options = CompilerOptions(compiler_options, program.mesh)
        self.stacking: StateStacker | None = None
        self.has_run = False
        # Maps (whether the state is stacked, number of dropped options) to the jitted step.
        self._functions: dict[tuple[bool, int], Any] = {}

    def prepare(self, params: PyTree, key: jax.Array, model_state: PyTree) -> None:
        """Prepares the program for these arrays, and clears the cache if the layout changed."""
        if self.program.prepare(params, key, model_state):
            self.stacking = make_stacker(self.program)
            self._functions.clear()

    def function(self, state: AnyState) -> Any:
        """Returns the jitted step for a stacked or an ordinary state, which it donates."""
        is_stacked, options = isinstance(state, StackedState), self.compiler_options
        # check_hosts may later drop options that another process rejects, so the key counts them.
        key = (is_stacked, len(options.dropped))
        if key not in self._functions:
            stacking = self.stacking if is_stacked else None
            self._functions[key] = _jit_step(
                self.program, self.steps_per_call, options.passed, stacking
            )
        return self._functions[key]

    def check_trace(self, state: AnyState, batch: PyTree, extra_args: tuple[Any, ...]) -> None:
        """Checks the traced step for features that were requested but have no effect.

        It warns of an unused mesh axis and an unused FSDP codec. It raises ``ValueError`` for a
        loss scale without any float16 computation.
        """
        config = self.program.config

        @functools.cache
        def trace() -> Jaxpr:  # JAX reuses this trace for the next call.
            return self.function(state).trace(state, batch, *extra_args).jaxpr

        def list_loss_equations() -> Iterator[JaxprEqn]:
            # An exchange of the optimizer over an axis that shards nothing is no use of that axis.
            return walk_equations(trace(), skip=lambda x: UPDATE_SCOPE in get_name_stack(x))

        if self.program.layout.scales_loss:
            check_float16(list_loss_equations())
        if config.rules is not None and config.rules.fsdp_codec is not None:
            warn_of_unused_codec(config.caller, config.rules.fsdp_codec, config.mesh, trace())
        if not config.warns_of_unused_axes:
            return
        warn_of_unused_axes(
            config.caller,
            UserMesh(config.mesh, config.mesh),
            config.all_batch_axes,
            (state, extra_args),  # The step reshards the batch, so its sharding does not count.
            list_loss_equations,
            None if config.caller == "Trainer" else lambda axis: f"batch_axes={(axis,)}",
        )

    def is_network(self, state: AnyState, batch: PyTree, extra_args: tuple[Any, ...]) -> bool:
        """Checks whether the step trains a model with a hidden layer."""
        if isinstance(state, StackedState):  # a pipeline of layers
            return True
        jaxpr = self.function(state).trace(state, batch, *extra_args).jaxpr
        # The parameters follow the step counter.
        num_params = len(jax.tree.leaves(state.params))
        return has_hidden_layer(jaxpr, range(1, 1 + num_params))

    def check_hosts(self, caller: str, lower: Callable[[], jax.stages.Lowered]) -> None:
        """Raises ``ValueError`` in every process unless all would compile the same step."""
        self.compiler_options.check_hosts(caller, lower)

    @collecting_rarely()
    def check_traffic(self, compile: Callable[[], jax.stages.Compiled]) -> None:
        """Warns of excessive communication. ``compile`` is called only if a check applies."""
        program, mesh = self.program, self.program.mesh
        with skipped_if_unreadable("the pipeline is not checked for collectives that would hang"):
            if isinstance(pipeline := program.config.loss_fn, StagedLoss):
                check_compiled(compile, mesh, pipeline.axis)
            elif "stage" in mesh.shape and platform(mesh) == "cpu":
                check_compiled(compile, mesh, "stage")  # the loss may call a pipeline
        if program.config.partial_axes and program.config.num_workers > 1:
            log_heavy_loss_traffic(compile(), program.loss, "loss_per_part=True")
        program.loss.activations.check(compile, self.steps_per_call, program.passes_per_step)


def _wants_barriers(program: StepProgram, options: dict[str, Any]) -> bool:
    """Checks whether the step reduces gradients over replicas in a way that XLA can overlap."""
    config = program.config
    # These steps accumulate gradients in a loop of their own.
    if config.is_pipeline or config.privacy is not None:
        return False
    if program.layout.weights_differ or config.in_backward is not None:
        return False
    num_replicas = max(config.num_workers, config.mesh.shape.get("data", 1))
    return can_overlap(num_replicas, config.accumulate, options)


def _jit_step(
    program: StepProgram,
    steps_per_call: int,
    options: dict[str, Any] | None,
    stacking: StateStacker | None = None,
) -> Any:
    """Returns a jitted function that runs ``steps_per_call`` steps and donates the state."""
    # JAX caches traces by function identity. Use a fresh object, because the program's layout may
    # have changed since an earlier trace.
    step: Callable[..., Any] = functools.partial(program.step)
    abstract = program.layout.abstract
    shardings = jax.tree.map(
        lambda x: x.sharding, stacking.stack(abstract) if stacking else abstract
    )
    matrices = None
    if program.config.may_stack_layers:
        specs = jax.tree.map(lambda x: x.spec, shardings)
        in_update = functools.partial(find_matrix_operations, scope=UPDATE_SCOPE)
        matrices = MatrixSettings(program.mesh, specs, in_update)
    overlap = OverlapSettings(has_collectives=bool(program.config.workers))
    settings = StepSettings(
        stack_layers=stacking.stacked_step if stacking else None,
        matrices=matrices,
        overlaps_scans=program.config.overlaps_scans,
        overlap=overlap if _wants_barriers(program, options or {}) else None,
    )
    single_step = run_step_passes(step, settings)
    if not program.config.is_optimized:
        single_step = traced_without_optimizations(single_step)

    def steps(state: TrainState, batches: PyTree, *more: Any) -> tuple[TrainState, Metrics]:
        check_batches(batches, steps_per_call)

        def scan_body(state: TrainState, batch: PyTree) -> tuple[TrainState, Metrics]:
            state, metrics = single_step(state, batch, *more)
            # The same shardings as between calls; otherwise XLA would choose them.
            return constrain_on_device(state, shardings), metrics

        return jax.lax.scan(scan_body, state, batches)

    return jax.jit(
        dumps.as_program(single_step if steps_per_call == 1 else steps, "step"),
        in_shardings=(shardings, None, *[None for _ in program.extra_shapes(())]),
        out_shardings=(shardings, None),
        donate_argnums=0,
        compiler_options=options,
    )
