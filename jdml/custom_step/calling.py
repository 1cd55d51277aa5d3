"""The path that one call of a compiled step takes, for ``jdml.jit`` and ``jit_step``.

1. The arguments are flattened to a list of arrays, the leaves.
2. The cache gives the runner for their shapes. If there is none, the step is planned first. A
   repeated call takes a shorter way to its runner (see ``fast_path``).
3. In a job with several processes, their batches are joined, and their state is made equal.
4. The runner moves the leaves to the mesh, calls the program, and rebuilds the user's results.

With ``workers=``, the optimizer's method may communicate only every few steps, as local SGD does.
"""

import functools
import inspect
import types
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

import jax

from jdml._checks import refuse
from jdml._internals.tracing import is_outside_of_traces
from jdml.custom_step.arguments import flatten_call
from jdml.custom_step.gradient_call import is_in_step
from jdml.custom_step.meshes import hiding_callers_mesh
from jdml.custom_step.options import CALLER, JitOptions
from jdml.custom_step.plans import StepPlans
from jdml.custom_step.runner import StepRunner
from jdml.custom_step.runner_cache import RunnerCache, RunnerMatch
from jdml.custom_step.signature import ProgramSignature
from jdml.custom_step.stages import CompiledStep
from jdml.runtime.watchdog import set_status
from jdml.sharding.multihost.arrays import is_deleted
from jdml.step.call.step_log import StepLog
from jdml.step.capture.arguments import CallArguments
from jdml.step.capture.leaves import release_flax_cache, with_copied_objects
from jdml.step.capture.parameters import check_donated
from jdml.step.capture.reader import CallStructure
from jdml.step.search.compile import CompiledProgram

if TYPE_CHECKING:  # A step imports the checkpoints only when it uses them.
    from jdml.custom_step.restoring import RestoredState


class StepCaller:
    """Calls the user's function through its compiled programs.

    Args:
      fun: The user's function.
      options: The options of the step.
      log: Prints the plan.
    """

    def __init__(self, fun: Callable[..., Any], options: JitOptions, log: StepLog) -> None:
        if not callable(fun):
            refuse(options.caller, "fun", fun, "the step's function", "pass a mesh as mesh=")
        check_donated(fun, options.donated, options.caller)
        functools.update_wrapper(self, fun, updated=())
        if inspect.isfunction(fun):  # Its attributes are kept, unless they would hide a method.
            for name in vars(fun).keys() - dir(self):
                setattr(self, name, getattr(fun, name))
        self._function = fun
        self._options = options
        self._log = log
        self._runners = RunnerCache(options, log)
        self._plans = StepPlans(fun, options, self._runners, log)
        self._num_calls = 0
        # `CustomStep.restore` adds the states that come from a checkpoint other than the newest.
        self._earlier_states: list[RestoredState] = []

    def __get__(self, instance: Any, owner: type | None = None) -> Any:
        """Binds the step as a method when it is a class attribute, as ``jax.jit`` does."""
        return self if instance is None else types.MethodType(self, instance)

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        release_flax_cache()  # An enclosing `nnx.cached_partial` fails without this.
        if not is_outside_of_traces():
            return self._call_in_trace(args, kwargs)
        config: Any = jax.config  # Its attributes are untyped, but far faster than its `values`.
        if config.jax_disable_jit and not self._options.workers:
            return self._call_directly(args, kwargs)
        parse = functools.partial(self._plans.parse, args, kwargs)
        with hiding_callers_mesh(self._options):
            if repeated := self._runners.find_repeated(args, kwargs):
                match = repeated.known.runner, repeated.known.misplaced
                runner, results = self._execute(match, repeated.arguments.leaves, parse)
        if not repeated:
            return self._run(args, kwargs)
        if repeated.can_finish(runner):  # Otherwise the results need the fully parsed arguments.
            return repeated.finish(results)
        return runner.finish(parse(), results)

    def _run(
        self, args: Sequence[Any], kwargs: dict[str, Any], ahead_of_time: CompiledStep | None = None
    ) -> Any:
        """Runs ``ahead_of_time``, or else finds or plans the program for these arguments."""
        call = self._plans.parse(args, kwargs)
        leaves, structure = flatten_call(call)
        if any(map(is_deleted, leaves)):  # JAX's own error would not name the array.
            call.check_not_deleted(self._options.caller)
        with hiding_callers_mesh(self._options):
            cached = ahead_of_time.match(call, leaves, is_joined=False) if ahead_of_time else None
            cached = cached or self._runners.find_before_join(call, leaves, structure)
            match = cached or self._plan_call(call, leaves, structure)
            runner, results = self._execute(match, leaves, lambda: call, ahead_of_time)
        return runner.finish(call, results)

    def _execute(
        self,
        match: RunnerMatch,
        leaves: list[Any],
        parse: Callable[[], CallArguments],
        ahead_of_time: CompiledStep | None = None,
    ) -> tuple[StepRunner, list[Any]]:
        """Runs the program, and returns the runner that did so, with its flat results."""
        runner, misplaced = match
        if self._earlier_states:
            self._report_training(runner.signature, leaves)
        replicates_scalars = self._may_replicate_scalars(runner, leaves)
        processes = runner.processes  # It joins the batches, even if `runner` is replaced below.
        if runner.spans_processes:
            self._report_progress(runner, leaves)
            runner, leaves = self._join_processes(runner, leaves, parse, ahead_of_time)
            misplaced = runner.find_misplaced(leaves)
        self._plans.plan_memory(runner, leaves)
        # The monitors warn if the workers' algorithm diverges.
        monitors = self._plans.monitors.get(runner.signature, ())
        for monitor in monitors:
            monitor.before_step()
        self._plans.is_mesh_in_use = True
        placed = runner.place(leaves, misplaced)
        planner = runner.planner
        is_first_call = not planner.has_run
        if is_first_call:
            planner.check()
        results = planner.call(lambda x: runner.run(x, placed, replicates_scalars), placed)
        if is_first_call:
            self._plans.note_fallback(planner)
        results = runner.leave_in_place(results, leaves, misplaced)
        if runner.spans_processes:
            processes.record_results(results)
        for monitor in monitors:
            monitor.after_step(results)
        runner.follow_state(leaves, results)  # So checkpoints recognize the workers' new arrays.
        return runner, results

    def _join_processes(
        self,
        runner: StepRunner,
        leaves: list[Any],
        parse: Callable[[], CallArguments],
        ahead_of_time: CompiledStep | None = None,
    ) -> tuple[StepRunner, list[Any]]:
        """Returns the runner for the batch of all processes, and its leaves."""
        # Join the processes' batches before syncing the state. A process that is planning
        # also starts with the batch, and all must communicate in the same order.
        leaves = runner.processes.join_batches(leaves)
        if not runner.takes_batch(leaves):  # The global batch has another size.
            call = parse()
            _, structure = flatten_call(call)
            cached = ahead_of_time.match(call, leaves, is_joined=True) if ahead_of_time else None
            cached = cached or self._runners.find_after_join(call, leaves, structure)
            runner, _ = cached or self._plan_call(call, leaves, structure)
        return runner, runner.sync_state(leaves)

    def _plan_call(
        self, call: CallArguments, leaves: Sequence[Any], structure: CallStructure
    ) -> RunnerMatch:
        """Adds a runner for arguments that have none."""
        return self._plans.plan_call(call, leaves, structure)

    def _compile(self, call: CallArguments) -> tuple[StepRunner, CompiledProgram[Any]]:
        """Returns the runner and the program for a call without running it, as for ``lower``."""
        leaves, structure = flatten_call(call)
        cached = self._runners.find_exact(call, leaves, structure)
        runner, _ = cached or self._plan_call(call, leaves, structure)
        return runner, self._plans.plan_memory(runner, leaves)

    def _report_training(self, signature: ProgramSignature, leaves: Sequence[Any]) -> None:
        """If this call trains a state from an earlier checkpoint, lets saving resume from there."""
        analysis = signature.layout.analysis
        if analysis.is_training:
            for state in self._earlier_states:
                state.report_training(analysis, leaves)
            self._earlier_states = [state for state in self._earlier_states if state.is_pending]

    def _report_progress(self, runner: StepRunner, leaves: Sequence[Any]) -> None:
        """Names the call for the watchdog's messages, if the processes wait for each other."""
        self._num_calls += 1
        if runner.processes.has_host_data(leaves):
            set_status(f"call {self._num_calls} of {getattr(self, '__name__', 'the step')}")

    def _may_replicate_scalars(self, runner: StepRunner, leaves: Sequence[Any]) -> bool:
        """Checks whether to copy per-worker scalars, such as the loss, to all processes.

        That makes the processes wait for each other, so it is done only if they wait anyway.
        """
        if not runner.worker_scalars.indices:
            return False
        if runner.worker_scalars.is_step_synchronous or runner.processes.has_host_data(leaves):
            return True
        self._log(
            "the workers do not wait for each other between rounds, so their results stay in their "
            "own processes; to log a loss, call jdml.sharding.to_host on it in every process"
        )
        return False

    def _call_in_trace(self, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
        """Inlines the step. Only the plan of an enclosing ``jdml.jit`` then applies."""
        name = getattr(self, "__name__", "the step")
        problem = f"{name} is called inside a JAX transformation, such as jit, vmap or scan"
        if self._options.has_plan_options:
            raise ValueError(
                f"{CALLER}: {problem}, where its options cannot apply. Pass them only to the "
                "outermost function; jdml.value_and_grad works anywhere below it."
            )
        if not is_in_step():
            self._log(
                f"{problem}, so it is not planned; wrap the outermost one in {CALLER}, and use "
                "functools.partial instead of nnx.jit_partial"
            )
        return self._call_directly(args, kwargs)

    def _call_directly(self, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
        if not self._options.graph_mode.updates_graphs:
            args, kwargs = with_copied_objects((args, kwargs))
        return self._function(*args, **kwargs)
