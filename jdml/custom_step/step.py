"""The object that ``jdml.jit`` returns, with methods to inspect it and to create its state.

Its base class has ``__call__``, and two helpers. ``_plans`` *plans* a call: it chooses the mesh and
the shardings, and compiles a program that fits in memory. ``_runners`` caches these programs.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, Never

import jax
from jax.sharding import Mesh
from rich.console import Console

from jdml._internals.tracing import is_outside_of_traces
from jdml.custom_step import checks, messages
from jdml.custom_step.arguments import flatten_call
from jdml.custom_step.calling import StepCaller
from jdml.custom_step.creation import PlannedState
from jdml.custom_step.meshes import hiding_callers_mesh
from jdml.custom_step.options import CALLER, JitOptions
from jdml.custom_step.stages import LoweredStep
from jdml.custom_step.workers.consensus import WorkerConsensus
from jdml.runtime.console import print_message
from jdml.sharding.multihost.example_order import known_orders
from jdml.step.build.program import StepProgram
from jdml.step.call.step_log import StepLog
from jdml.step.capture.arguments import parameter_positions
from jdml.step.capture.function import evaluate_shapes
from jdml.step.capture.leaves import release_flax_cache
from jdml.step.explain import explain
from jdml.step.report import Report
from jdml.step.verify.result import Verification

if TYPE_CHECKING:  # A step imports the checkpoints and ``verify`` only when it uses them.
    from jdml.train.saving.checkpointer import Checkpointer, Restored
    from jdml.train.saving.saved_mesh import SavedMesh


class CustomStep(StepCaller):
    """The result of :func:`jdml.jit`: a function with the arguments and the results of the step.

    Each new combination of shapes is planned and compiled once. In a job with several processes,
    all must call the step and its methods in the same order.
    """

    def __init__(
        self, fun: Callable[..., Any], options: JitOptions, console: Console | None
    ) -> None:
        super().__init__(fun, options, StepLog(functools.partial(print_message, console)))
        checks.warn_of_unused_selectors(fun, options)
        self._consensus: WorkerConsensus | None = None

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
            runner, _ = self._compile(call)
            return LoweredStep(runner, call, static, self._run)

    def clear_cache(self) -> None:
        """Makes the next call trace, plan and compile the step again, on the same mesh."""
        self._runners.clear()

    def explain(self, *args: Any, **kwargs: Any) -> Report:
        """Returns the plan and its reasons for these arguments, or else the newest plan.

        The step is compiled to read its memory and traffic, and for GPUs to estimate its time.
        Planning logs only its progress here, because the report has the other messages.
        """
        with hiding_callers_mesh(self._options), self._log.muted():
            if args or kwargs:
                checks.check_has_instance(self._function, "explain", args, kwargs)
                _, compiled = self._compile(self._plans.parse(args, kwargs))
            else:
                compiled = self._plans.plan_newest_memory()
            return explain(messages.describe_for_report(compiled), self._log.announce)

    def verify(self, /, *args: Any, **kwargs: Any) -> Verification:
        """Compares one call with your own function on one device; it changes and donates nothing.

        It compares the losses and gradients of :func:`jdml.value_and_grad`, the results, and the
        changes of the state. Your function continues with the step's gradients, because Adam turns
        the rounding of a gradient near zero into a whole update. With ``workers``, it runs once
        per worker, with the same methods and collectives.

        If that fits no single device, plain ``jax.jit`` runs your function on sharded arrays, and
        the result's ``reference`` says so. It stores all activations, so verify a large model
        on short sequences. These get their own plan, which may lack the micro-batches and the
        rematerialization of longer ones. If the batch is still too large, both sides use only its
        first examples.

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
        from jdml.custom_step.verify.step_under_test import CustomStepUnderTest
        from jdml.step.verify.verifier import Verifier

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

            def plan_call(batch: dict[int, Any]) -> tuple[StepProgram[Any], list[Any]]:
                """Plans the call with these leaves replaced, as by a smaller batch."""
                changed = [batch.get(index, leaf) for index, leaf in enumerate(leaves)]
                own = runner
                if batch:
                    cached = self._runners.find_after_join(call, changed, structure)
                    own, _ = cached or self._plans.plan_call(call, changed, structure)
                program = self._plans.plan_memory(own, changed).step
                placed = own.place(changed, own.find_misplaced(changed))
                return program, own.signature.user_mesh.to_planner(placed)

            step = CustomStepUnderTest(plan_call)
            self._log.repeat("verify: compiling and running the step and your function")
            return Verifier(step, self._log.repeat, "a step").verify()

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
        known_orders.add_state(state)  # Any per-example state has the step's order of examples.
        self._plans.is_mesh_in_use = True
        return state

    def abstract_state(self, create: Callable[[], Any], *rest: Any, **kwargs: Any) -> Any:
        """Returns the result of :meth:`init` as shapes with shardings, such as for ``lower``."""
        planned = self._plan_state(create, rest, kwargs)
        return planned.hand_over(planned.abstract_leaves)

    def restore(
        self, checkpointer: Checkpointer, create: Callable[[], Any], *rest: Any, **kwargs: Any
    ) -> Restored:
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
        # If a later call trains a state from an older checkpoint, the run continues from there.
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

    def _plan_state(
        self,
        create: Callable[[], Any],
        rest: Sequence[Any],
        kwargs: dict[str, Any],
        saved: SavedMesh | None = None,
    ) -> PlannedState:
        checks.check_create(create)
        with hiding_callers_mesh(self._options):
            planned = self._plans.plan_state(create, rest, kwargs, saved)
        self._consensus = WorkerConsensus(planned) if self._options.workers else None
        return planned
