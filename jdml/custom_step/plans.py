"""Caches the plans of a custom step by its arguments, and logs each new decision once."""

import collections
import contextlib
import dataclasses
import itertools
import math
from collections.abc import Callable, Hashable, Iterable, Sequence
from typing import Any

import jax
import numpy as np
from jax.sharding import Mesh
from rich.console import Console

from jdml.compiler.planning.memory_errors import StepTooLargeError
from jdml.compiler.planning.mesh import get_fixed_sizes
from jdml.custom_step import checks, messages
from jdml.custom_step.arguments import (
    FlatStep,
    LeafTypes,
    check_arguments,
    flatten_call,
    get_leaf_types,
)
from jdml.custom_step.creation import PlannedState, TracedState
from jdml.custom_step.layout import find_given_mesh
from jdml.custom_step.memory import FittedProgram, fit_in_memory
from jdml.custom_step.options import CALLER, JitOptions
from jdml.custom_step.passed_batch import IndivisibleBatchError
from jdml.custom_step.planner import plan_step, plan_workers
from jdml.custom_step.program import ProgramSignature
from jdml.custom_step.runner import StepRunner
from jdml.custom_step.workers.checks import check_workers
from jdml.custom_step.workers.loss_collectives import FlatWorkerStep
from jdml.custom_step.workers.method_checks import check_methods
from jdml.custom_step.workers.state_variation import (
    StateArray,
    WorkerStep,
    get_state_array,
    register_state_arrays,
)
from jdml.plan.step_plan import Decision, MemoryPolicy
from jdml.runtime.garbage import collecting_rarely
from jdml.runtime.hosts import initialize
from jdml.sharding.jit_arguments import CallArguments, join_arguments, parameter_positions
from jdml.sharding.paths import leaves_with_paths
from jdml.train.running.settings import MonitorSettings, default_console
from jdml.train.saving.worker_states import find_worker_state
from jdml.train.step.assembly import WORKERS

_MANY_PLANS = 5
"""The number of plans at which a message points out the recompilations."""

_RunnersByTypes = dict[LeafTypes, list[StepRunner]]
"""The runners for one structure of arguments; several if the state was sharded in several ways."""


class StepPlans:
    """The plans of one step. Every process must make the same calls.

    Attributes:
      mesh: The mesh of the newest plan.
    """

    def __init__(
        self, function: Callable[..., Any], options: JitOptions, console: Console | None
    ) -> None:
        self._function = function
        self._options = options
        self._console = console
        self._parameters = parameter_positions(function)
        self.mesh: Decision[Mesh] | None = None
        # Later plans keep this mesh. That of an evaluation may be too small for training.
        self._training_mesh: Decision[Mesh] | None = None
        self._runners: dict[Hashable, _RunnersByTypes] = collections.defaultdict(dict)
        self._newest: StepRunner | None = None
        # With workers, the arrays of the state that `plan_state` has traced, by path.
        self._state_arrays: dict[str, StateArray] = {}
        # A state refers to its steps only weakly, so this list keeps them alive.
        self._worker_steps: list[WorkerStep] = []
        self._logged: set[str] = set()
        self._policies: set[MemoryPolicy] = set()

    def parse(self, args: Sequence[Any], kwargs: dict[str, Any]) -> CallArguments:
        """Splits the NNX objects and the static values off the arguments of a call."""
        return CallArguments.from_call(
            tuple(args), kwargs, self._parameters, self._options.static, by_node=True
        )

    def find_runner(
        self, call: CallArguments, leaves: Sequence[Any], structure: Hashable
    ) -> tuple[StepRunner, list[int]]:
        """Returns the runner for a call, planned if necessary, and the leaves that it must move."""
        by_types, types = self._get_runners(call, leaves, structure)
        found = _choose_runner(by_types.get(types, ()), leaves)
        return found or self._add_runner(self._plan(call, leaves), call, leaves, structure)

    def find_batch_joiner(
        self, call: CallArguments, leaves: Sequence[Any], structure: Hashable
    ) -> tuple[StepRunner, list[int]]:
        """Works like :meth:`find_runner`, but may return a runner for another local batch size.

        That runner knows which leaves are the batch. Planning then waits for the global batch,
        because the processes may have unequal parts of it, or none.
        """
        by_types, types = self._get_runners(call, leaves, structure)

        def can_join_batch(runner: StepRunner) -> bool:
            return (
                runner.processes.has_local_batches
                and runner.processes.has_host_data(leaves)
                and runner.has_types_up_to_batch_size(types)
            )

        similar = filter(can_join_batch, itertools.chain(*by_types.values()))
        found = _choose_runner(itertools.chain(by_types.get(types, ()), similar), leaves)
        return found or self._add_runner(self._plan(call, leaves), call, leaves, structure)

    def find_global_runner(
        self, call: CallArguments, leaves: Sequence[Any], structure: Hashable
    ) -> tuple[StepRunner, list[int]]:
        """Works like :meth:`find_runner`, after the processes have joined their batches."""
        by_types, types = self._get_runners(call, leaves, structure)
        runners = itertools.chain(*by_types.values())
        matching = (runner for runner in runners if runner.global_types == types)
        found = _choose_runner(matching, leaves)
        return found or self._add_runner(self._plan(call, leaves), call, leaves, structure)

    def _add_runner(
        self,
        signature: ProgramSignature,
        call: CallArguments,
        leaves: Sequence[Any],
        structure: Hashable,
    ) -> tuple[StepRunner, list[int]]:
        self._newest = runner = StepRunner(signature, leaves)
        by_types, types = self._get_runners(call, leaves, structure)
        by_types.setdefault(types, []).insert(0, runner)
        if sum(map(len, self._runners.values())) == _MANY_PLANS:
            self.log(
                f"the step has been compiled for {_MANY_PLANS} kinds of arguments; each new shape "
                "and each new static value, such as a string in the batch or a changed attribute "
                "of a module, compiles it again"
            )
        return runner, runner.find_misplaced(leaves)

    def fit(self, runner: StepRunner, leaves: Sequence[Any]) -> FittedProgram:
        """Plans the memory of a runner's program, unless that has been done."""
        if runner.fitted is None:
            with collecting_rarely():
                fitted = fit_in_memory(runner.signature, leaves, self.log)
                if not self._policies:
                    checks.warn_of_unused_axes(fitted.program)
                is_training = runner.signature.layout.analysis.is_training
                if is_training and fitted.policy not in self._policies:
                    self.log(*messages.describe_program(fitted))
                    self._policies.add(fitted.policy)
            runner.fitted = fitted
        return runner.fitted

    def fit_newest(self) -> FittedProgram:
        """Returns the program of the newest plan."""
        if self._newest is None:
            raise ValueError(
                f"{CALLER}: the step has no plan yet. Call it first, or pass its arguments to "
                "explain."
            )
        # Without the arguments, the step's arrays cannot be told from the others.
        return self.fit(self._newest, jax.live_arrays())

    @collecting_rarely()
    def plan_state(
        self, create: Callable[[], Any], rest: Sequence[Any], kwargs: dict[str, Any]
    ) -> PlannedState:
        """Plans the step for the result of ``create``; with workers, for the most that fit."""
        initialize()
        mesh = find_given_mesh(self._options) or self.mesh
        *larger_counts, smallest_count = self._list_worker_counts(mesh)
        for num_workers in larger_counts:
            with contextlib.suppress(StepTooLargeError, IndivisibleBatchError):
                return self._plan_state(create, rest, kwargs, num_workers, mesh)
        return self._plan_state(create, rest, kwargs, smallest_count, mesh)

    def _plan_state(
        self,
        create: Callable[[], Any],
        rest: Sequence[Any],
        kwargs: dict[str, Any],
        num_workers: int | None,
        mesh: Decision[Mesh] | None,
    ) -> PlannedState:
        traced = TracedState(create, num_workers)
        state = traced.rebuild(traced.types)
        checks.check_init_arguments(self._function, state, rest, kwargs)
        call = self.parse((*state, *rest), kwargs)
        step = self._make_step(call)
        leaves, structure = flatten_call(call)
        indices = [index for index, info in enumerate(step.infos) if info.argument < len(state)]
        if num_workers is None:
            signature = plan_step(step, leaves, find_given_mesh(self._options), self._training_mesh)
        else:
            arrays = dict(zip(indices, register_state_arrays(traced), strict=True))
            signature = self._plan_workers(step, leaves, arrays, num_workers, mesh)
            self._state_arrays = {step.infos[index].path: arrays[index] for index in indices}
        self._adopt(signature)
        for method in traced.methods:
            self.log(*method.description.notes)
        self._add_runner(signature, call, leaves, structure)
        overridden = check_methods(signature, traced.methods) if signature.workers else set()
        return PlannedState(traced, signature, indices, overridden)

    def _list_worker_counts(self, mesh: Decision[Mesh] | None) -> Sequence[int | None]:
        """Returns the numbers of workers to try, largest first; ``[None]`` without workers."""
        options = self._options
        if not options.workers:
            return [None]
        fixed = dict(mesh.value.shape) if mesh else get_fixed_sizes(options.mesh, CALLER)
        if mesh or WORKERS in fixed:
            return [fixed.get(WORKERS, 1)]
        most = max(len(options.devices or jax.devices()) // math.prod(fixed.values()), 1)
        if {"fsdp", "expert", "model"} <= fixed.keys():  # No other axis could take devices.
            return [most]
        return [count for count in range(most, 0, -1) if most % count == 0]

    @collecting_rarely()
    def _plan(self, call: CallArguments, leaves: Sequence[Any]) -> ProgramSignature:
        initialize()
        step = self._make_step(call)
        if self._options.workers:
            return self._adopt(self._plan_for_existing_state(step, call, leaves))
        checks.warn_of_worker_state(step, leaves)
        given = find_given_mesh(self._options)
        return self._adopt(plan_step(step, leaves, given, self._training_mesh))

    def _plan_for_existing_state(
        self, step: FlatStep, call: CallArguments, leaves: Sequence[Any]
    ) -> ProgramSignature:
        """Plans a step with workers for a state that already exists."""
        mesh = self.mesh
        expected = self._state_arrays
        if not expected:
            mesh, expected = _find_state_of_other_step(step, call, leaves)
        arrays = {}
        for index, info in enumerate(step.infos):
            array = expected.get(info.path)
            if array and array.type.shape == np.shape(leaves[index]):
                arrays[index] = array
        counts = {array.type.shape[0] for array in arrays.values()}
        if not mesh or len(arrays) < len(expected) or counts != {mesh.value.shape.get(WORKERS)}:
            raise ValueError(
                f"{CALLER}: with workers=, each worker needs its own copy of the state. Create it "
                "with state = step.init(create, batch), and pass that state, not its consensus."
            )
        return self._plan_workers(step, leaves, arrays, counts.pop(), mesh)

    def _plan_workers(
        self,
        step: FlatStep,
        leaves: Sequence[Any],
        state: dict[int, StateArray],
        num_workers: int,
        mesh: Decision[Mesh] | None,
    ) -> ProgramSignature:
        """Plans and checks a step with workers, given leaf index → array for its state."""
        signature = plan_workers(step, leaves, set(state), num_workers, mesh, not self.mesh)
        worker_step = WorkerStep(signature, state)
        check_workers(worker_step)
        worker_step.register()
        self._worker_steps.append(worker_step)
        return signature

    def _get_runners(
        self, call: CallArguments, leaves: Sequence[Any], structure: Hashable
    ) -> tuple[_RunnersByTypes, LeafTypes]:
        try:
            return self._runners[structure], get_leaf_types(leaves)
        except TypeError:
            check_arguments(call, self._options)
            raise

    def _make_step(self, call: CallArguments) -> FlatStep:
        """Returns the step for a call. Once batches have been local, they are so for new shapes."""
        options = self._options
        for by_types in self._runners.values():
            runners = itertools.chain(*by_types.values())
            if any(runner.processes.has_local_batches for runner in runners):
                options = dataclasses.replace(options, host_batch="local")
        if options.workers:
            return FlatWorkerStep(self._function, options, call)
        return FlatStep(self._function, options, call)

    def _adopt(self, signature: ProgramSignature) -> ProgramSignature:
        """Reports a new plan, and remembers its mesh."""
        if signature.layout.analysis.is_training:
            if self._training_mesh is None:
                checks.warn_about_layout(signature)
            elif repeated := checks.describe_repeated_work(signature):
                self.log(repeated)
            self._training_mesh = signature.mesh
        mesh_line, *lines = messages.describe_layout(signature)
        # An evaluation has nothing to say about the mesh that the training step has chosen.
        is_chosen = signature.layout.analysis.is_training or signature.mesh.chosen_by == "jdml"
        if self.mesh is None or self.mesh.value != signature.mesh.value:
            self.mesh = signature.mesh
            if is_chosen:
                self.log(mesh_line)
        self.log(*lines)
        return signature

    def log(self, *lines: str) -> None:
        """Prints the messages that have not been printed yet."""
        monitor = MonitorSettings(name="jdml", console=self._console or default_console())
        for line in lines:
            if line not in self._logged:
                self._logged.add(line)
                monitor.log(line)


def _find_state_of_other_step(
    step: FlatStep, call: CallArguments, leaves: Sequence[Any]
) -> tuple[Decision[Mesh] | None, dict[str, StateArray]]:
    """Returns the mesh, and path → array, of a state from another step's ``init``, as in a GAN."""
    args = dict(zip(call.names, join_arguments(call.modules, call.args), strict=True))
    state = find_worker_state(args, None)
    if state is None:
        return None, {}
    # The paths of the step's leaves may differ from those in `args`, as for tied variables.
    array_by_leaf_id = {}
    for path, leaf in leaves_with_paths(args):
        if path in state.types:
            array_by_leaf_id[id(leaf)] = get_state_array(state.types[path])
    arrays = {}
    for info, leaf in zip(step.infos, leaves, strict=True):
        if id(leaf) in array_by_leaf_id:
            arrays[info.path] = array_by_leaf_id[id(leaf)]
    given = find_given_mesh(step.options)
    return given or Decision(state.mesh, "user", "the state is already on it"), arrays


def _choose_runner(
    runners: Iterable[StepRunner], leaves: Sequence[Any]
) -> tuple[StepRunner, list[int]] | None:
    """Returns the first runner that suits the leaves' layout, and the leaves that it must move."""
    for runner in runners:
        misplaced = runner.find_misplaced(leaves)
        if runner.may_move(leaves, misplaced):
            return runner, misplaced
    return None
