"""The step that ``jdml.jit`` returns.

A call flattens its arguments to arrays (*leaves*), and looks up the *runner* that calls the program
for their shapes. If there is none, the step is planned first. Repeated calls take a shorter way to
their leaves and their runner (see ``fast_path``).
"""

import functools
import inspect
import types
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, Never

import jax
from jax.sharding import Mesh
from rich.console import Console

from jdml._checks import refuse
from jdml._internals.tracing import is_outside_of_traces
from jdml.compiler.fallback import call_with_fallback
from jdml.compiler.reports.report import Report
from jdml.custom_step import checks, messages
from jdml.custom_step.arguments import flatten_call
from jdml.custom_step.creation import PlannedState
from jdml.custom_step.first_call import run_first_call
from jdml.custom_step.gradient_call import is_in_step
from jdml.custom_step.memory import FittedProgram
from jdml.custom_step.meshes import hiding_callers_mesh
from jdml.custom_step.options import CALLER, JitOptions
from jdml.custom_step.plans import StepPlans
from jdml.custom_step.program import ProgramSignature
from jdml.custom_step.runner import StepRunner
from jdml.custom_step.runner_cache import RunnerCache, RunnerMatch
from jdml.custom_step.stages import CompiledStep, LoweredStep
from jdml.custom_step.step_log import StepLog
from jdml.custom_step.workers.consensus import WorkerConsensus
from jdml.runtime.warn import warn_once_per_job
from jdml.runtime.warning_categories import ResultWarning
from jdml.runtime.watchdog import set_status
from jdml.sharding.multihost.arrays import is_deleted
from jdml.sharding.multihost.example_order import known_orders
from jdml.step.calls.arguments import CallArguments, parameter_positions
from jdml.step.calls.function import evaluate_shapes
from jdml.step.calls.leaves import release_flax_cache, with_copied_objects
from jdml.step.calls.parameters import check_donated
from jdml.step.verify.result import Verification

if TYPE_CHECKING:  # A step imports the checkpoints and ``verify`` only when it uses them.
    from jdml.custom_step.restoring import RestoredState
    from jdml.train.saving.checkpointer import Checkpointer, Restored
    from jdml.train.saving.saved_mesh import SavedMesh


class CustomStep:
    """The result of :func:`jdml.jit`: a function with the arguments and the results of the step.

    Each new combination of shapes is planned and compiled once. In a job with several processes,
    all must call the step and its methods in the same order.
    """

    def __init__(
        self, fun: Callable[..., Any], options: JitOptions, console: Console | None
    ) -> None:
        if not callable(fun):
            refuse(CALLER, "fun", fun, "the step's function", "pass a mesh as mesh=")
        check_donated(fun, options.donated, CALLER)
        checks.warn_of_unused_selectors(fun, options)
        functools.update_wrapper(self, fun, updated=())
        if inspect.isfunction(fun):  # Its attributes are kept, unless they would hide a method.
            for name in vars(fun).keys() - dir(self):
                setattr(self, name, getattr(fun, name))
        self._function = fun
        self._options = options
        self._log = StepLog(console)
        self._runners = RunnerCache(options, self._log)
        self._plans = StepPlans(fun, options, self._runners, self._log)
        self._consensus: WorkerConsensus | None = None
        self._num_calls = 0
        self._earlier_states: list[RestoredState] = []  # restored from earlier checkpoints

    def __get__(self, instance: Any, owner: type | None = None) -> Any:
        """Binds the step as a method when it is a class attribute, as ``jax.jit`` does."""
        return self if instance is None else types.MethodType(self, instance)

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        release_flax_cache()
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
        if repeated.can_finish(runner):
            return repeated.finish(results)
        return runner.finish(parse(), results)

    def _run(
        self, args: Sequence[Any], kwargs: dict[str, Any], compiled: CompiledStep | None = None
    ) -> Any:
        """Runs ``compiled``, or else the program for these arguments, which it may first plan."""
        call = self._plans.parse(args, kwargs)
        leaves, structure = flatten_call(call)
        if any(map(is_deleted, leaves)):  # JAX 0.10 may crash instead of raising an error.
            call.check_not_deleted(CALLER)
        with hiding_callers_mesh(self._options):
            cached = compiled.match(call, leaves, is_joined=False) if compiled else None
            cached = cached or self._runners.find_before_join(call, leaves, structure)
            match = cached or self._plans.plan_call(call, leaves, structure)
            runner, results = self._execute(match, leaves, lambda: call, compiled)
        return runner.finish(call, results)

    def _execute(
        self,
        match: RunnerMatch,
        leaves: list[Any],
        parse: Callable[[], CallArguments],
        compiled: CompiledStep | None = None,
    ) -> tuple[StepRunner, list[Any]]:
        """Returns the runner that has taken the batch of all processes, and its flat results."""
        runner, misplaced = match
        if self._earlier_states:
            self._report_training(runner.signature, leaves)
        replicates_scalars = self._may_replicate_scalars(runner, leaves)
        processes = runner.processes  # Another runner may take the joined batch.
        if runner.spans_processes:
            self._report_progress(runner, leaves)
            runner, leaves = self._join_processes(runner, leaves, parse, compiled)
            misplaced = runner.find_misplaced(leaves)
        self._plans.fit(runner, leaves)
        monitors = self._plans.monitors.get(runner.signature, ())
        for monitor in monitors:
            monitor.before_step()
        self._plans.is_mesh_in_use = True
        placed = runner.place(leaves, misplaced)
        if runner.has_run:
            results = runner.run(placed, replicates_scalars)
        else:
            results = run_first_call(runner, placed, replicates_scalars, self._log)
            self._plans.note_fallback(runner.fitted)
        if runner.spans_processes:
            processes.record_results(results)
        for monitor in monitors:
            monitor.after_step(results)
        runner.follow_state(leaves, results)
        return runner, results

    @property
    def trace(self) -> Never:
        """Not supported; use :meth:`lower`."""
        raise AttributeError(f"{CALLER}: a step has no trace(); call step.lower(...) directly.")

    def eval_shape(self, *args: Any, **kwargs: Any) -> Any:
        """Returns the shapes and dtypes of the step's results, without planning or running it."""
        if self._options.workers:
            raise ValueError(f"{CALLER}: with workers=, use abstract_state instead of eval_shape.")
        return evaluate_shapes(CALLER, self._function, self._plans.parse(args, kwargs))

    @property
    def mesh(self) -> Mesh | None:
        """The mesh of the step, or None until it has been planned."""
        return None if self._plans.newest_mesh is None else self._plans.newest_mesh.value.mesh

    def lower(self, *args: Any, **kwargs: Any) -> jax.stages.Lowered:
        """Plans and lowers the step, without moving or changing the arguments.

        Any array may be a ``jax.ShapeDtypeStruct``. Checking the memory compiles the step.
        The result of ``compile()`` is called like the step, with or without its static arguments.
        """
        checks.check_has_instance(self._function, "lower", args, kwargs)
        call = self._plans.parse(args, kwargs)
        static = call.select_indices(self._options.static, parameter_positions(self._function))
        with hiding_callers_mesh(self._options):
            runner, _ = self._fit(call)
            return LoweredStep(runner, call, static, self._run)

    def clear_cache(self) -> None:
        """Makes the next call trace, plan and compile the step again, on the same mesh."""
        self._runners.clear()

    def explain(self, *args: Any, **kwargs: Any) -> Report:
        """Returns the plan and its reasons for these arguments, or else the newest plan.

        The step is compiled to count its traffic, and for GPUs to estimate its time.
        """
        with hiding_callers_mesh(self._options):
            if not (args or kwargs):
                return messages.explain(self._plans.fit_newest(), self._log)
            checks.check_has_instance(self._function, "explain", args, kwargs)
            _, fitted = self._fit(self._plans.parse(args, kwargs))
            return messages.explain(fitted, self._log)

    def verify(self, /, *args: Any, **kwargs: Any) -> Verification:
        """Compares one call with your own function on one device; it changes and donates nothing.

        It compares the losses and gradients of :func:`jdml.value_and_grad`, the results, and the
        changes of the state. Your function continues with the step's gradients, because Adam turns
        the rounding of a gradient near zero into a whole update. With ``workers``, it runs once
        per worker, with the same methods and collectives.

        If that fits no single device, plain ``jax.jit`` runs your function on sharded arrays, and
        the result's ``reference`` says so. It stores all activations, so verify a large model
        on short sequences. These get their own plan, which may lack the micro-batches and the
        rematerialization of longer ones.

        TPUs and GPUs round the operands of float32 matmuls. If that leaves the answer open, both
        sides run again with exact ones, and the result says so.

        Args:
          *args, **kwargs: The arguments of the step. ``verify`` has none of its own.

        Returns:
          A result that is true if the step equals your function. It is false if something differs,
          if rounding hides the answer (``undecided`` names the arrays), or if ``codec=`` or the
          codec of ``mean_gradients`` harms gradients (``harmed`` names the weights).

        Raises:
          ValueError: the comparison does not fit in memory; the message says what to reduce.
          MemoryError: an allocation has failed nevertheless; the message gives the same remedy.

        Warns:
          ResultWarning: the result is false; the message says why.
        """
        from jdml.custom_step.verify.verifier import verify_program

        checks.check_has_instance(self._function, "verify", args, kwargs)
        release_flax_cache()
        call = self._plans.parse(args, kwargs)
        leaves, structure = flatten_call(call)
        if not is_outside_of_traces() or any(isinstance(x, jax.ShapeDtypeStruct) for x in leaves):
            raise ValueError(
                f"{CALLER}: verify runs the step, so it needs arrays, not shapes or tracers. Call "
                "it outside of JAX's transformations, with a real state and batch."
            )
        call.check_not_deleted(CALLER)
        with hiding_callers_mesh(self._options), jax.disable_jit(False):
            cached = self._runners.find_before_join(call, leaves, structure)
            runner, _ = cached or self._plans.plan_call(call, leaves, structure)
            if runner.spans_processes:
                runner, leaves = self._join_processes(runner, leaves, lambda: call)
            program = self._plans.fit(runner, leaves).program
            placed = runner.place(leaves, runner.find_misplaced(leaves))
            placed = runner.signature.user_mesh.to_planner(placed)
            compare = functools.partial(verify_program, program, placed, self._log.repeat)
            result = call_with_fallback("verify", program.mesh, compare)
        if result:
            self._log.repeat(str(result))
        else:
            warn_once_per_job(f"verify: {result}", ResultWarning)
        return result

    def init(self, create: Callable[[], Any], *rest: Any, **kwargs: Any) -> Any:
        """Creates the state already sharded, so that no device or host holds all of it.

        Args:
          create: Returns a tuple of the step's leading arguments, or only the first. It is traced,
            like a function under ``jax.jit``. With ``workers``, it returns one worker's state.
          *rest, **kwargs: Examples of the step's other arguments; shapes suffice.

        Returns:
          The result of ``create`` on the mesh. With ``workers``, each array has a leading worker
            dim.
        """
        state = self._plan_state(create, rest, kwargs).create()
        known_orders.add_state(state)
        self._plans.is_mesh_in_use = True
        return state

    def abstract_state(self, create: Callable[[], Any], *rest: Any, **kwargs: Any) -> Any:
        """Returns the result of :meth:`init` as shapes with shardings, such as for ``lower``."""
        planned = self._plan_state(create, rest, kwargs)
        return planned.hand_over(planned.abstract_leaves)

    def restore(
        self, checkpointer: "Checkpointer", create: Callable[[], Any], *rest: Any, **kwargs: Any
    ) -> "Restored":
        """Reads a checkpoint directly into shards, or calls :meth:`init` if there is none.

        The checkpoint may come from another mesh. Its number of workers is kept, unless ``mesh=``
        gives another or the devices do not allow it. An Optax chain may gain or lose
        transformations, such as clipping, and keeps its moments.

        Args:
          checkpointer: The run's checkpoints.
          create, *rest, **kwargs: As for :meth:`init`. In addition, ``step=200`` or ``step="best"``
            chooses an existing checkpoint instead of the newest, and the loop can save on from
            there. If the step's function takes ``step`` or ``**kwargs``, then ``step=`` is an
            example of its argument; choose with ``checkpoint_step=`` instead.

        Returns:
          ``(state, data, step)``, as ``Checkpointer.restore`` does; the step is 0 for a new state.
        """
        from jdml.custom_step.restoring import RestoredState, restore_state

        plan_state = functools.partial(self._plan_state, create, rest)
        restored = restore_state(
            checkpointer, self._function, self._options, plan_state, kwargs, self._log
        )
        known_orders.add_state(restored.state)
        self._plans.is_mesh_in_use = True
        states = *self._earlier_states, RestoredState(checkpointer, restored.state)
        self._earlier_states = [state for state in states if state.is_pending]
        return restored

    def consensus(self, state: Any) -> Any:
        """Returns a state from :meth:`init` without its worker dim, for evaluation or export.

        The parameters are the method's result, such as ADMM's consensus variable, or else the
        workers' mean. The metrics of ``nnx.metrics`` are merged. Other floating-point arrays are
        averaged, and so is a signed integer scalar that differs between workers, such as a count,
        which then becomes a float, or is rounded inside ``jit``. The rest come from worker 0.

        Without ``workers``, the state is returned as it is.

        Raises:
          ValueError: the workers have added different counts to an array of integers.
        """
        if not self._options.workers:
            return state
        if self._consensus is None:
            raise ValueError(f"{CALLER}: consensus takes a state from init, so call that first.")
        with hiding_callers_mesh(self._options):
            return self._consensus(state)

    def _join_processes(
        self,
        runner: StepRunner,
        leaves: list[Any],
        parse: Callable[[], CallArguments],
        compiled: CompiledStep | None = None,
    ) -> tuple[StepRunner, list[Any]]:
        """Returns the runner for the batch of all processes, and its leaves."""
        # Join the processes' batches before syncing the state. A process that is planning
        # also starts with the batch, and all must communicate in the same order.
        leaves = runner.processes.join_batches(leaves)
        if not runner.takes_batch(leaves):  # The global batch has another size.
            call = parse()
            _, structure = flatten_call(call)
            cached = compiled.match(call, leaves, is_joined=True) if compiled else None
            cached = cached or self._runners.find_after_join(call, leaves, structure)
            runner, _ = cached or self._plans.plan_call(call, leaves, structure)
        return runner, runner.sync_state(leaves)

    def _fit(self, call: CallArguments) -> tuple[StepRunner, FittedProgram]:
        leaves, structure = flatten_call(call)
        cached = self._runners.find_exact(call, leaves, structure)
        runner, _ = cached or self._plans.plan_call(call, leaves, structure)
        return runner, self._plans.fit(runner, leaves)

    def _plan_state(
        self,
        create: Callable[[], Any],
        rest: Sequence[Any],
        kwargs: dict[str, Any],
        saved: "SavedMesh | None" = None,
    ) -> PlannedState:
        checks.check_create(create)
        with hiding_callers_mesh(self._options):
            planned = self._plans.plan_state(create, rest, kwargs, saved)
        self._consensus = WorkerConsensus(planned) if self._options.workers else None
        return planned

    def _report_training(self, signature: ProgramSignature, leaves: Sequence[Any]) -> None:
        """Lets the run rewind, if this call trains a state from an earlier checkpoint."""
        analysis = signature.layout.analysis
        if analysis.is_training:
            for state in self._earlier_states:
                state.report_training(analysis, leaves)
            self._earlier_states = [state for state in self._earlier_states if state.is_pending]

    def _report_progress(self, runner: StepRunner, leaves: Sequence[Any]) -> None:
        """Names the call for the watchdog's messages, if the processes wait for each other."""
        self._num_calls += 1
        if runner.processes.has_host_data(leaves):
            set_status(f"call {self._num_calls} of {getattr(self, '__name__', CALLER)}")

    def _may_replicate_scalars(self, runner: StepRunner, leaves: Sequence[Any]) -> bool:
        """Checks for workers in several processes that wait for each other in this call anyway."""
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
