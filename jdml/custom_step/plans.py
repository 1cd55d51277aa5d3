"""Makes each new plan of a ``jdml.jit`` step, consistently with the step's earlier plans.

A *plan* (``ProgramSignature``) holds the mesh and the shardings for one kind of arguments. The
functions in ``planner`` compute a single plan. ``StepPlans`` passes them what earlier plans have
decided, and logs what is new. Planning has two phases:

1. ``plan_call`` plans for arguments that exist, and ``plan_state`` for a state that ``step.init``
   is about to create. Both cache a runner.
2. ``plan_memory`` lets the runner's ``StepPlanner`` compile the program, once that is needed. It
   may revise a mesh that the first phase has just chosen, so a first call runs it before its
   arguments move to that mesh.
"""

import contextlib
import dataclasses
import functools
from collections.abc import Callable, Sequence
from typing import Any

import jax
from jax.sharding import Mesh

from jdml.compiler.planning.annotations import INFERRED_SPECS
from jdml.compiler.planning.mesh_search import may_be_replaced
from jdml.compiler.planning.network import warn_without_network
from jdml.compiler.step_plan import Decision, MemoryPolicy, is_in_doubt, is_revisable
from jdml.custom_step import checks, messages
from jdml.custom_step.arguments import FlatUserStep, flatten_call
from jdml.custom_step.creation import PlannedState, TracedState
from jdml.custom_step.function import CustomFunction
from jdml.custom_step.meshes import check_worker_axis, find_given_mesh
from jdml.custom_step.options import CALLER, JitOptions
from jdml.custom_step.planner import get_planner_shardings, plan_step, plan_workers
from jdml.custom_step.reading.planning import may_gain_from_copy, plan_reading
from jdml.custom_step.runner import StepRunner
from jdml.custom_step.runner_cache import RunnerCache, RunnerMatch
from jdml.custom_step.signature import ProgramSignature
from jdml.custom_step.state_drafts import (
    StateDraft,
    draft_with_most_workers,
    draft_with_saved_workers,
)
from jdml.custom_step.step_layout import advising_on_size, lay_out
from jdml.custom_step.workers.checks import check_workers
from jdml.custom_step.workers.divergence import StepMonitor, find_monitors
from jdml.custom_step.workers.loss_collectives import FlatWorkerStep
from jdml.custom_step.workers.method_checks import check_methods, check_step_order
from jdml.custom_step.workers.state_lookup import find_state_in_call
from jdml.custom_step.workers.state_variation import (
    StateArray,
    WorkerAnalysis,
    register_state_arrays,
)
from jdml.runtime.garbage import collecting_rarely
from jdml.runtime.hosts import initialize
from jdml.sharding.mesh import WORKERS
from jdml.sharding.paths import holds_modules
from jdml.sharding.user_mesh.roles import UserMesh
from jdml.step.build.program import StepProgram
from jdml.step.call.planner import StepPlanner
from jdml.step.call.step_log import StepLog
from jdml.step.capture.arguments import CallArguments, parameter_positions
from jdml.step.capture.leaves import list_nodes
from jdml.step.capture.reader import CallStructure
from jdml.step.capture.tracebacks import with_short_tracebacks
from jdml.step.capture.user_mesh import get_planner_mesh
from jdml.step.layout.step_layout import StepLayout
from jdml.step.search.compile import CompiledProgram
from jdml.step.search.options import OtherLayouts
from jdml.train.saving.saved_mesh import SavedMesh

_LARGE_STATE_SHARE = 1 / 3
"""An annotated state above this share of a device's memory is created only after compiling."""


class StepPlans:
    """Plans one step, and adds the results to ``runners``. All processes must make the same calls.

    Attributes:
      newest_mesh: The mesh of the newest plan, which users see as ``step.mesh``.
      is_mesh_in_use: Whether the user has arrays on that mesh, so that it must stay.
      monitors: For each plan with workers, the objects that warn if its methods diverge.
    """

    def __init__(
        self, function: Callable[..., Any], options: JitOptions, runners: RunnerCache, log: StepLog
    ) -> None:
        self._function = function
        self._options = options
        self._runners = runners
        self._log = log
        self._parameters = parameter_positions(function)
        self.newest_mesh: Decision[UserMesh] | None = None
        self.monitors: dict[ProgramSignature, list[StepMonitor]] = {}
        self.is_mesh_in_use = False
        self._fallback_reason = ""
        # Later plans inherit a mesh only from a plan that trains. A call with a static
        # `train=False`, for example, may get a mesh on which the gradients would not fit.
        self._newest_training_mesh: Decision[Mesh] | None = None
        self._logged_policies: set[MemoryPolicy] = set()
        self._has_logged_attention = False
        # With workers, the arrays of the state that `plan_state` has traced.
        self._state_array_by_path: dict[str, StateArray] = {}
        # Later plans are checked together with these. The state refers to them only weakly.
        self._worker_steps_kept_alive: list[WorkerAnalysis] = []

    def parse(self, args: Sequence[Any], kwargs: dict[str, Any]) -> CallArguments:
        """Splits the NNX objects and the static values off the arguments of a call."""
        mode = self._options.graph_mode
        # Without graph updates, a step can only return new variables, as for a State of weights.
        keeps_identity = mode.shares_bare_variables and mode.updates_graphs
        return CallArguments.from_call(
            tuple(args),
            kwargs,
            self._parameters,
            self._options.static,
            updates_graphs=mode.updates_graphs,
            holds_nodes=list_nodes if keeps_identity else holds_modules,
        )

    @with_short_tracebacks
    @collecting_rarely()
    def plan_call(
        self, call: CallArguments, leaves: Sequence[Any], structure: CallStructure
    ) -> RunnerMatch:
        """Plans a call for which the cache has no runner, and returns the new runner."""
        signature = self._plan_arguments(call, leaves)
        may_change = signature.fallbacks or self._can_replan(signature)
        others = self._list_other_layouts(signature, call, leaves)
        if not self._is_provisional(signature):
            self._log_plan_and_keep_mesh(signature)
        planner = self._make_planner(signature)
        if may_change:
            with advising_on_size(signature):
                planner.compile(leaves, others)
            signature = self._take_winner(signature, planner.program.function.signature)
            self._accept(planner)
        runner = StepRunner(signature, leaves, planner)
        self._runners.add(runner, call, leaves, structure)
        return runner, runner.find_misplaced(leaves)

    @with_short_tracebacks
    @collecting_rarely()
    def plan_state(
        self,
        create: Callable[[], Any],
        rest: Sequence[Any],
        kwargs: dict[str, Any],
        saved: SavedMesh | None = None,
    ) -> PlannedState:
        """Plans the call ``step(*create(), *rest, **kwargs)`` without allocating the state.

        If the number of workers is open, it keeps that of the checkpoint with the mesh ``saved``,
        or else chooses the largest with which the step fits in memory and the batch divides evenly.
        """
        initialize()
        given = find_given_mesh(self._options)
        make_draft = functools.partial(self._draft_state, create, rest, kwargs)
        draft = draft_with_most_workers(make_draft, self._options, given or self.newest_mesh)
        if saved is not None and given is None:
            kept = draft_with_saved_workers(
                make_draft, self._options, draft, saved, self.is_mesh_in_use, self._log
            )
            if kept is not None:
                self._runners.clear()  # They are for the planner's mesh.
                draft = kept
        return self._accept_state(draft)

    def plan_memory(
        self, runner: StepRunner, leaves: Sequence[Any]
    ) -> CompiledProgram[CustomFunction]:
        """Plans the memory of a runner's program, unless that has been done."""
        planner = runner.planner
        if planner.compiled is not None:
            return planner.compiled
        signature = runner.signature
        with collecting_rarely(), _closing_traces(signature), advising_on_size(signature):
            compiled = planner.compile(leaves)
            planner.check_hosts()
        self._accept(planner)
        return compiled

    def plan_newest_memory(self) -> CompiledProgram[CustomFunction]:
        """Returns the program of the newest plan."""
        if self._runners.newest is None:
            raise ValueError(
                f"{CALLER}: the step has no plan yet. Call it first, or pass its arguments to "
                "explain."
            )
        # Live arrays reduce the memory budget unless they are the step's arguments. Those are
        # unknown here, so all live arrays count as arguments.
        return self.plan_memory(self._runners.newest, jax.live_arrays())

    def note_fallback(self, planner: StepPlanner[Any]) -> None:
        """Turns jdml's optimizations off for later programs, if this one has failed with them."""
        self._fallback_reason = planner.fallback_reason or self._fallback_reason

    def _make_planner(self, signature: ProgramSignature) -> StepPlanner[CustomFunction]:
        layout = lay_out(signature)
        return StepPlanner(layout, self._log.announce, fallback_reason=self._fallback_reason)

    def _accept(self, planner: StepPlanner[CustomFunction]) -> None:
        """Logs what is new about a compiled program."""
        program = planner.program
        signature = program.function.signature
        self.note_fallback(planner)
        with collecting_rarely(), _closing_traces(signature):
            planner.check_hosts()
            if planner.is_from_cache:
                name = program.layout.name
                self._log.announce(f"the plan of {name} comes from the compilation cache")
            checks.warn_of_unused_donation(signature)
            if not self._logged_policies:
                checks.warn_of_unused_axes(program)
            if not signature.layout.analysis.is_training:
                self._log_evaluation(program)
            elif program.policy not in self._logged_policies:
                self._log(*messages.describe_program(planner.compile()))
                self._logged_policies.add(program.policy)

    def _can_replan(self, signature: ProgramSignature) -> bool:
        """Checks whether compiling may choose another mesh, other specs or another batch."""
        if self._newest_training_mesh is not None or signature.workers:
            return False
        has_choice = signature.layout.has_annotated_specs or signature.num_readings > 1
        return is_revisable(signature.mesh) or has_choice

    def _list_other_layouts(
        self, signature: ProgramSignature, call: CallArguments, leaves: Sequence[Any]
    ) -> OtherLayouts[CustomFunction]:
        """Returns the layouts that may replace that of the first training program."""
        if not self._can_replan(signature):
            return OtherLayouts()

        def replan(
            mesh: Decision[Mesh] | None, reading: int = signature.reading, **changes: Any
        ) -> StepLayout[CustomFunction]:
            options = dataclasses.replace(self._options, **changes)
            step = self._make_flat_step(call, options)
            return lay_out(plan_step(step, leaves, find_given_mesh(options), mesh, reading))

        variants: dict[str, Callable[[], StepLayout[CustomFunction]]] = {}
        if signature.num_readings > 1:  # There are at most two.
            variants["other reading"] = functools.partial(replan, None, 1 - signature.reading)
        are_likely = bool(variants)
        if signature.layout.has_annotated_specs and self._options.limits_memory:
            variants[INFERRED_SPECS] = functools.partial(
                replan, signature.mesh, annotations_fit=False
            )
            devices = list(signature.mesh.value.devices.flat)
            state_bytes = lay_out(signature).state_bytes
            are_likely |= state_bytes > _LARGE_STATE_SHARE * self._options.budget(devices).usable
        # The first loss has chosen the mesh, so only its estimates can choose another.
        sizes = [loss.task.site.activation_bytes for loss in signature.layout.losses]
        may_move = is_revisable(signature.mesh) and sizes and sizes[0] == max(sizes)
        return OtherLayouts(replan if may_move else None, variants, are_likely)

    def _take_winner(self, first: ProgramSignature, final: ProgramSignature) -> ProgramSignature:
        """Returns the planner's final signature, and logs it if that is still due."""
        has_changed = final.shardings != first.shardings or final.reading != first.reading
        if has_changed or final.copy is not first.copy or self._is_provisional(first):
            self._log_plan_and_keep_mesh(final)
        if not final.layout.analysis.step.options.annotations_fit:
            self._options = dataclasses.replace(self._options, annotations_fit=False)
        return final

    def _is_provisional(self, signature: ProgramSignature) -> bool:
        """Checks for a plan that is not logged yet, because compiling may well replace its mesh."""
        return self._can_replan(signature) and may_be_replaced(signature.mesh)

    def _plan_arguments(self, call: CallArguments, leaves: Sequence[Any]) -> ProgramSignature:
        initialize()
        step = self._make_flat_step(call)
        if self._options.workers:
            mesh, state = find_state_in_call(
                step, call, leaves, self.newest_mesh, self._state_array_by_path
            )
            num_workers = mesh.value.planner_mesh.shape[WORKERS]
            signature = self._plan_with_workers(step, leaves, state, num_workers, mesh)
            if not self._state_array_by_path and signature.layout.analysis.is_training:
                check_step_order(signature)  # Another step's init has checked only that step.
        else:
            checks.check_not_worker_state(step, leaves)
            given = find_given_mesh(self._options)
            signature = plan_step(step, leaves, given, self._newest_training_mesh)
            shardings = get_planner_shardings(signature.layout.analysis.step, leaves)
            signature = plan_reading(signature, leaves, shardings)
        return signature

    def _draft_state(
        self,
        create: Callable[[], Any],
        rest: Sequence[Any],
        kwargs: dict[str, Any],
        mesh: Decision[UserMesh] | None,
        num_workers: int | None,
        is_saved: bool = False,
    ) -> StateDraft:
        """Traces ``create`` and plans the step, for one candidate mesh and number of workers."""
        user = _get_user_chosen_mesh(mesh)
        check_worker_axis(self._options, user)
        traced = TracedState(create, num_workers, user)
        abstract_state = traced.rebuild(traced.types)  # the step's leading arguments
        checks.check_init_arguments(self._function, abstract_state, rest, kwargs)
        call = self.parse((*abstract_state, *rest), kwargs)
        step = self._make_flat_step(call)
        leaves, _ = flatten_call(call)
        index_by_id = {id(leaf): index for index, leaf in enumerate(leaves)}
        state_indices = [index_by_id[id(leaf)] for leaf in traced.types]

        array_by_path = {}
        if num_workers is None:
            previous = get_planner_mesh(mesh) if is_saved else self._newest_training_mesh
            signature = plan_step(step, leaves, find_given_mesh(self._options), previous)
        else:
            arrays = dict(zip(state_indices, register_state_arrays(traced), strict=True))
            signature = self._plan_with_workers(step, leaves, arrays, num_workers, mesh)
            array_by_path = {step.infos[index].path: arrays[index] for index in arrays}
        return StateDraft(traced, signature, call, state_indices, array_by_path)

    def _accept_state(self, draft: StateDraft) -> PlannedState:
        """Makes a draft the step's newest plan, and logs what is new about it."""
        traced, signature, call, state_indices, self._state_array_by_path = draft
        leaves, structure = flatten_call(call)
        # Compiling may still change the mesh, the specs, or which data is the batch. That must be
        # settled before the state is created with its shardings.
        others = self._list_other_layouts(signature, call, leaves)
        is_uncertain = is_in_doubt(signature.mesh) or others.are_likely
        if not (is_uncertain and self._is_provisional(signature)):
            self._log_plan_and_keep_mesh(signature)
        planner = self._make_planner(signature)
        with advising_on_size(signature):
            may_have_changed = planner.settle(leaves, others)
        final = planner.program.function.signature if may_have_changed else signature
        signature = self._take_winner(signature, final)
        self.note_fallback(planner)
        if signature.traces:
            signature.traces.forget()  # The first call must read Python's globals anew.
        for method in traced.methods:
            self._log(*method.description.notes)
        if not may_gain_from_copy(signature):  # Otherwise the first call plans that copy.
            self._runners.add(StepRunner(signature, leaves, planner), call, leaves, structure)
        # These are the parameters that the step changes after a method, such as by a projection.
        overridden = check_methods(signature, traced.methods) if signature.workers else set()
        return PlannedState(traced, signature, state_indices, overridden)

    def _plan_with_workers(
        self,
        step: FlatUserStep,
        leaves: Sequence[Any],
        state: dict[int, StateArray],
        num_workers: int,
        mesh: Decision[UserMesh] | None,
    ) -> ProgramSignature:
        """Plans and checks a step with workers, given leaf index → array for its state."""
        is_first_plan = self.newest_mesh is None
        signature = plan_workers(
            step.on_mesh(_get_user_chosen_mesh(mesh)),
            leaves,
            set(state),
            num_workers,
            get_planner_mesh(mesh),
            is_first_plan,
        )
        checks.check_written_back(signature)
        worker_step = WorkerAnalysis(signature, state)
        if sharing := check_workers(worker_step):
            assert isinstance(step, FlatWorkerStep)
            step = step.with_sharing(sharing)
            return self._plan_with_workers(step, leaves, state, num_workers, mesh)
        worker_step.register()
        self._worker_steps_kept_alive.append(worker_step)
        self.monitors[signature] = find_monitors(worker_step)
        return signature

    def _make_flat_step(
        self, call: CallArguments, options: JitOptions | None = None
    ) -> FlatUserStep:
        """Returns the user's step as a function of this call's leaves."""
        options = options or self._options
        if options.donate != "none":
            # The first argument may be passed by keyword, after another one.
            positions = self._parameters
            names = sorted(call.names, key=lambda name: positions.get(name, len(positions)))
            options = dataclasses.replace(options, donated=options.select_donated(names))
        # Processes that have passed different examples once are assumed to do so for new shapes.
        if self._runners.has_seen_local_batches():
            options = dataclasses.replace(options, host_batch="local")
        if options.workers:
            return FlatWorkerStep(self._function, options, call)
        return FlatUserStep(self._function, options, call)

    def _log_evaluation(self, program: StepProgram[CustomFunction]) -> None:
        # A sampler may be planned for many lengths, each of which would give another message.
        if not self._has_logged_attention:
            lines = messages.describe_outer_attention(program)
            self._log(*lines)
            self._has_logged_attention = bool(lines)
        self._log(*messages.describe_forward_policy(program.function))

    def _log_plan_and_keep_mesh(self, signature: ProgramSignature) -> None:
        checks.check_model_meshes(signature)
        mesh = signature.mesh
        is_training = signature.layout.analysis.is_training
        if is_training:
            is_first_training_plan = self._newest_training_mesh is None
            if is_first_training_plan:
                checks.warn_about_layout(signature)
            elif repeated_work := checks.describe_repeated_work(signature):
                self._log.announce(repeated_work)
            self._newest_training_mesh = mesh

        warn_without_network(signature.layout.analysis.step.options, mesh.value)
        checks.warn_of_new_types(signature)
        step = signature.layout.analysis.step
        if not step.options.graph_mode.is_explicit:
            step.pure.warn_of_shared_variables("pass graph=True")
        user = step.tracer.user or signature.user_mesh
        if self.newest_mesh is None or self.newest_mesh.value != user:
            self.newest_mesh = Decision(user, mesh.chosen_by, mesh.reason)
            # An evaluation usually runs where its weights are, and training has logged that mesh.
            evaluates_on_existing_mesh = not is_training and mesh.chosen_by != "jdml"
            if not evaluates_on_existing_mesh or user.axes_without_role:
                self._log(*messages.describe_step_mesh(signature))
        self._log(*messages.describe_layout(signature))


def _closing_traces(signature: ProgramSignature) -> contextlib.AbstractContextManager[Any]:
    """Returns a context after which the planner's trace of the step is no longer reused."""
    traces = signature.traces
    return contextlib.closing(traces) if traces else contextlib.nullcontext()


def _get_user_chosen_mesh(mesh: Decision[UserMesh] | None) -> UserMesh | None:
    """Returns the mesh, unless the planner has chosen it."""
    return mesh.value if mesh and mesh.chosen_by == "user" else None
