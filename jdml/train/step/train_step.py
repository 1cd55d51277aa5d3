"""``Init`` and ``TrainStep``, the two callables that ``make_step`` returns.

They are the host side of a training step: they place batches, hold the frozen parameters, run
one-time checks, and fetch metrics. The builder jits their ``UpdateFunction``, and calls it on Auto
mesh axes. Arrays with Explicit axes
are converted on the way in and out.
"""

import contextlib
import copy
import dataclasses
import functools
import operator
from collections.abc import Callable, Collection, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import Mesh

from jdml._internals.tracing import is_outside_of_traces
from jdml._typing import Metrics, PyTree
from jdml.aggregate.admm_monitor import WATCHED_METRICS, DivergenceMonitor, make_monitor
from jdml.aggregate.admm_stability import has_hidden_layer
from jdml.aggregate.description import PlacedMethod
from jdml.compiler.gradient_passes.accumulation.split import CutReport
from jdml.compiler.step_plan import MemoryPolicy
from jdml.compiler.xla_options import CompilerOptions
from jdml.runtime import order
from jdml.runtime.garbage import collecting_rarely
from jdml.runtime.kept_copies import release_copies
from jdml.runtime.watchdog import set_status
from jdml.sharding.batches.samples import resolve_sample_dims
from jdml.sharding.multihost.arrays import put_local_shards, spans_all_processes
from jdml.sharding.multihost.batches import BatchPlacer, HostBatch
from jdml.sharding.multihost.programs import check_same_program
from jdml.sharding.multihost.weights import check_same_on_hosts, sync_across_hosts
from jdml.sharding.paths import leaves_with_paths
from jdml.sharding.platforms import platform
from jdml.sharding.user_mesh.explicit import has_explicit_axes, on_auto_axes, restore_axis_types
from jdml.step.build.program import StepProgram
from jdml.step.call.donation import check_not_deleted
from jdml.step.call.planner import StepPlanner
from jdml.tracing.call import make_zeros
from jdml.train.privacy.budget import PrivacyBudget
from jdml.train.privacy.counters import before_step, mark_counter
from jdml.train.privacy.draws import use_draws
from jdml.train.privacy.gradient import check_private_config
from jdml.train.privacy.secret import SecretKeys
from jdml.train.privacy.settings import Privacy
from jdml.train.saving.inputs import AbstractStepCounter
from jdml.train.saving.worker_states import describe_step
from jdml.train.state import TrainState
from jdml.train.step.config import StepConfig
from jdml.train.step.consensus import average_workers, mean_over_dim_0
from jdml.train.step.function import (
    UpdateFunction,
    check_features_are_used,
    get_extra_shapes,
    lay_out_update,
)
from jdml.train.step.layers.stacked import AnyState, StackedState, StateStacker, get_unstacked_part
from jdml.train.step.local_metrics import LocalMetrics
from jdml.train.step.method_results import get_worker_weights, with_results
from jdml.train.step.schedule_free import ScheduleFreeWeights, with_evaluation_weights
from jdml.train.step.state_roles import StateShardings, declare_state
from jdml.train.step.validate import check_no_leaked_tracer


class Init:
    """``init_state(params, key, model_state=()) -> TrainState`` creates the sharded state."""

    def __init__(self, step: TrainStep) -> None:
        self._step = step

    def __call__(
        self, params: PyTree, key: jax.Array | int = 0, model_state: PyTree = ()
    ) -> TrainState:
        """Creates the initial state; the arrays ``params`` stay valid.

        If an input differs between processes, all use the value of process 0, with a warning.

        Args:
          params: Pytree of float arrays without a worker dim.
          key: Typed PRNG key, or an int seed.
          model_state: State that the model updates without gradients, without a worker dim.
        """
        step = self._step
        inputs = {"params": params, "key": to_typed_key(key), "model_state": model_state}
        inputs = sync_across_hosts("init_state", inputs, step.mesh)
        shardings = jax.tree.map(lambda x: x.sharding, step._prepare(**inputs))
        initializer = jax.jit(step.function.initial_state, out_shardings=shardings)
        trained = step.layout.trained(inputs["params"])
        state = step.for_caller(
            step._run_initializer(initializer, trained, inputs["key"], inputs["model_state"])
        )
        mark_counter(state.step, step.privacy)
        return state

    def abstract(
        self, params: PyTree, key: jax.Array | int = 0, model_state: PyTree = ()
    ) -> TrainState:
        """Returns the state as sharded ``ShapeDtypeStruct``s, and prepares ``step`` for it."""
        step = self._step
        abstract = step.for_caller(step._prepare(params, to_typed_key(key), model_state))
        return abstract._replace(step=AbstractStepCounter(abstract.step, step))


def to_typed_key(key: jax.Array | int) -> jax.Array:
    """Converts a seed or a raw key to a typed key."""
    if isinstance(key, int):
        return jax.random.key(key)
    return key if jnp.issubdtype(key.dtype, jax.dtypes.prng_key) else jax.random.wrap_key_data(key)


class TrainStep:
    """``step(state, batch) -> (state, metrics)`` runs one compiled step and donates the state.

    ``init_state`` or ``init_state.abstract`` must run first: it *prepares* the step, by determining
    the layout of the state and storing the frozen parameters. Each call then assembles the global
    batch, converts the arguments to Auto axes, runs the jitted program, and converts the results
    back.

    Args:
      config, compiler_options, host_batch: The arguments of :func:`make_step`.
      choose_planner: For a step that jdml has planned, returns the planner for a global batch, or
        for None that of the example batch. Its state has a fixed layout.

    Attributes:
      steps_per_call: Number of steps per call; if it is over 1, batch and metrics have a leading
        dim of this size.
      placer: Compares and joins the batches of several processes.
      frozen: The frozen parameters of the last call of ``init_state``.
      metrics_bytes: Bytes that a device has sent so far in :meth:`mean_metrics`.
      count_repeats: A planner sets this function from a batch's size to the copies that it needs.
      monitor: Warns if ADMM diverges; each call of ``init_state`` starts a new one.
    """

    def __init__(
        self,
        config: StepConfig,
        compiler_options: dict[str, Any] | None = None,
        host_batch: HostBatch = "auto",
        choose_planner: Callable[[PyTree], StepPlanner[UpdateFunction]] | None = None,
    ) -> None:
        self.placer = BatchPlacer(
            "step",
            config.mesh,
            config.all_batch_axes,
            host_batch,
            self._get_sample_dims,
            may_wait=not config.local_steps,
            num_losses=1 if config.partial_axes else config.num_workers,
        )
        self.steps_per_call = config.steps_per_call
        self.frozen: tuple[jax.Array, ...] = ()
        self.metrics_bytes = 0
        self.count_repeats: Callable[[int], int] | None = None
        self.monitor: DivergenceMonitor | None = None
        self._config = config
        self._compiler_options = compiler_options
        self._choose_planner = choose_planner
        self._planner = choose_planner(None) if choose_planner else None
        self._secret_keys = None
        if config.privacy is not None:
            check_private_config(config, config.privacy)
            self._secret_keys = SecretKeys("noise", config.privacy.insecure_seed)
        # This stays True once parameters have come with Explicit axes, or a loss has needed them.
        self._got_explicit = False
        self._checks = _OneTimeChecks()

    def fork(self) -> Step:
        """Returns a copy that shares the compiled step, for training another state.

        Calling the copy's ``init_state`` does not replace this step's frozen parameters.
        """
        other = copy.copy(self)
        return Step(Init(other), other)

    def get_planner(self, batch: PyTree = None) -> StepPlanner[UpdateFunction]:
        """Returns the planner that calls the program for this global batch."""
        if self._planner is None:
            raise ValueError("Call init_state(params), or its abstract(params), before the step.")
        if batch is None or self._choose_planner is None:
            return self._planner
        return self._choose_planner(batch)

    def jitted_for(self, batch: PyTree) -> StepProgram[UpdateFunction]:
        """Returns the jitted program to use for this global batch."""
        return self.get_planner(batch).program

    @property
    def program(self) -> StepProgram[UpdateFunction]:
        """The jitted program; in a Trainer, that for the example batch."""
        return self.get_planner().program

    @property
    def function(self) -> UpdateFunction:
        """The code that the program traces."""
        return self.program.function

    @property
    def layout(self) -> StateShardings:
        """The shapes and shardings of the state."""
        return self.function.layout

    @property
    def config(self) -> StepConfig:
        """The configuration. It gets ``partial_axes`` if a trace lets workers share their loss."""
        return self._config if self._planner is None else self.function.config

    @property
    def frozen_shapes(self) -> tuple[jax.ShapeDtypeStruct, ...]:
        """The shapes and shardings of the frozen parameters."""
        return () if self._planner is None else self.layout.frozen_shapes

    @property
    def compiler_options(self) -> CompilerOptions:
        """The XLA options that are passed to the compiler, and the options that it rejected."""
        if self._planner is None:
            return CompilerOptions(self._compiler_options, self.mesh)
        return self.program.xla_options

    @property
    def stacking(self) -> StateStacker | None:
        """The converter that :meth:`stacked` uses; None if the state has no stacked form."""
        return None if self._planner is None else self.layout.stacking

    @property
    def rules_version(self) -> int | None:
        """The version that a ``Trainer``'s checkpoints record; None for ``make_step``."""
        return self._config.rules_version

    @property
    def mesh(self) -> Mesh:
        """The mesh of the step."""
        return self._config.mesh

    @property
    def workers(self) -> str | tuple[str, ...]:
        """The mesh axis or axes of the workers; ``()`` for one program on the global batch."""
        return self._config.workers

    @property
    def batch_axes(self) -> tuple[str, ...]:
        """The mesh axes that shard the batch, in addition to the worker axes."""
        return self._config.batch_axes

    @property
    def sample_dims(self) -> PyTree:
        """The dim of the samples in the leaves of one step's batch; see :func:`make_step`."""
        return self._config.sample_dims

    def place(self, batch: PyTree) -> PyTree:
        """Returns the global batch, given this process's batch. Every process must call it."""
        return self.placer(batch)

    def _get_sample_dims(self, batch: PyTree) -> list[int | None]:
        if self.steps_per_call == 1:
            return resolve_sample_dims("step", batch, self.sample_dims)
        single_batch = jax.tree.map(
            lambda x: jax.ShapeDtypeStruct(np.shape(x)[1:], np.float32), batch
        )
        dims = resolve_sample_dims("step", single_batch, self.sample_dims)
        return [None if dim is None else dim + 1 for dim in dims]

    @property
    def local_steps(self) -> bool:
        """Whether each worker keeps its own metrics; see :func:`make_step`."""
        return self._config.local_steps

    @property
    def privacy(self) -> Privacy | None:
        """The differential privacy settings, if any."""
        return self._config.privacy

    @property
    def _budget(self) -> PrivacyBudget | None:
        return None if self.privacy is None else self.privacy.budget

    def spend_budget(self, batch: PyTree) -> None:
        """Counts the next call towards the privacy budget, if there is one.

        Raises:
          ValueError: the budget is spent, or the global batch is not a sample that it covers.
        """
        if (budget := self._budget) is not None:
            budget.check_left(self.steps_per_call)
            use_draws(batch, budget.config)
            budget.spend(self.steps_per_call, self.placer.check_used_batches)

    @property
    def cut(self) -> CutReport | None:
        """A report on the micro-batches of the last trace, unless they were averaged."""
        return None if self._planner is None else self.function.gradient.loss.split_report

    @property
    def per_worker(self) -> TrainState:
        """The tree of the state, with True for each leaf that has a worker dim."""
        return self.layout.flags

    @property
    def methods(self) -> tuple[PlacedMethod, ...]:
        """The methods in the chain that describe themselves (:func:`jdml.aggregate.described`)."""
        return self.layout.traced.methods

    @property
    def results(self) -> dict[str, str]:
        """A map from parameter paths to the paths of their trained values in the optimizer state.

        It is empty unless a method, such as ADMM, stores the trained model in its state.
        """
        return describe_step(self).find_results()

    @property
    def overridden_results(self) -> frozenset[str]:
        """The parameters that :attr:`results` omits because the chain projects or freezes them."""
        return self.layout.traced.overridden

    @property
    def schedule_free(self) -> ScheduleFreeWeights:
        """The parameters that a schedule-free optimizer trains, with the paths of its state."""
        return self.layout.schedule_free

    @property
    def abstract_state(self) -> TrainState:
        """The shapes and shardings of the state, on Auto axes."""
        return self.layout.abstract

    def _prepare(self, params: PyTree, key: jax.Array, model_state: PyTree) -> TrainState:
        """Builds the program for a state of these arrays; returns its shapes on Auto axes."""
        self._got_explicit |= any(map(has_explicit_axes, jax.tree.leaves(params)))
        return self._on_auto_axes(self._prepare_on_auto_axes, params, key, model_state)

    def _prepare_on_auto_axes(
        self, params: PyTree, key: jax.Array, model_state: PyTree
    ) -> TrainState:
        if self._choose_planner is None:
            self._lay_out(declare_state(self._config, params, key, model_state))
        layout = self.layout
        self.monitor = None
        # Several ADMMs in one chain give their metrics the same names, and the last one's remain.
        for init in layout.traced.inits:
            if init.description.name == "consensus_admm":
                self.monitor = make_monitor(init, self._config.num_workers)
        is_abstract = any(isinstance(x, jax.ShapeDtypeStruct) for x in jax.tree.leaves(params))
        if layout.frozen_split is not None and not is_abstract:
            frozen = layout.frozen_split.frozen(params)
            check_same_on_hosts("init_state", frozen, self.mesh)
            shardings = tuple(x.sharding for x in layout.frozen_shapes)
            self.frozen = jax.tree.map(put_local_shards, frozen, shardings)  # Only what must move.
        return layout.abstract

    def _lay_out(self, state: StateShardings) -> None:
        """Gives the builder the step for this state, unless it has that step already."""
        if self._planner is not None and self.layout.signature == state.signature:
            return
        config = self._config
        layout = lay_out_update(
            config,
            state,
            None,
            lambda policy, xla_options: UpdateFunction(config, state, xla_options),
            policy=MemoryPolicy(is_optimized=config.is_optimized),
            compiler_options=self._compiler_options,
        )
        self._planner = StepPlanner(layout)

    def initial_leaves(self, paths: Collection[str], params: PyTree = None) -> dict[str, jax.Array]:
        """Computes only the given leaves of the initial state, and returns them by path.

        The chain starts from ``params``, which are laid out as ``state.params``, or from zeros.
        """
        abstract, flags = self.abstract_state, self.per_worker

        def make(params: PyTree) -> dict[str, jax.Array]:
            params = make_zeros(abstract.params) if params is None else params
            params, model_state = jax.tree.map(
                lambda x, flag: mean_over_dim_0(x) if flag else x,
                (params, make_zeros(abstract.model_state)),
                (flags.params, flags.model_state),
            )
            state = self.function.initial_state(params, jax.random.key(0), model_state)
            return {path: x for path, x in leaves_with_paths(state) if path in paths}

        shardings = {path: x.sharding for path, x in leaves_with_paths(abstract) if path in paths}
        return (
            self._run_initializer(jax.jit(make, out_shardings=shardings), params) if paths else {}
        )

    def _run_initializer(self, make: Any, *args: Any) -> Any:
        """Runs a jitted initializer, after checking that all processes have the same program.

        A learning rate or seed that is stored in the optimizer state appears only in this program,
        so comparing the steps would not reveal a mismatch.
        """
        if spans_all_processes(self.mesh):
            check_same_program("the optimizer's init", self._on_auto_axes(make.lower, *args))
        return self._on_auto_axes(make, *args)

    def stacked(self, state: AnyState) -> AnyState:
        """Returns the state with the layers of ``pipeline_layers`` stacked on their stages.

        ``state`` is donated. The step also accepts and returns this form, and then does not have to
        send each layer to its stage. ``run`` and ``fit`` convert automatically. For any other loss,
        the state is returned unchanged.
        """
        if self.stacking is None or isinstance(state, StackedState):
            return state
        return self._on_auto_axes(self.stacking.stack, state)

    def unstacked(self, state: AnyState) -> TrainState:
        """Returns the state with the model's original pytree structure; undoes :meth:`stacked`."""
        if not isinstance(state, StackedState):
            return state
        assert self.stacking is not None
        return self._on_auto_axes(self.stacking.unstack, state)

    def __call__[State: AnyState](self, state: State, batch: PyTree) -> tuple[State, Metrics]:
        return self.on_global_batch(state, self.place(batch))

    def on_global_batch[State: AnyState](
        self, state: State, batch: PyTree
    ) -> tuple[State, Metrics]:
        """Runs the step on a batch that :meth:`place` has returned."""
        self.get_planner()  # It raises before init_state.
        unstacked = get_unstacked_part(state)
        if self.privacy is not None and isinstance(unstacked.step, jax.core.Tracer):
            raise ValueError(
                "step: a private step cannot be called inside jit or scan, whose program would "
                "hold the secret and repeat the noise. Call it directly, or use steps_per_call."
            )
        check_not_deleted("step", unstacked.params)
        before_step("step", unstacked.step, self.privacy)
        with self._auto_axes(state, batch) as (state, batch):
            results = self._call(state, batch)
        state, metrics = self.for_caller(results)
        mark_counter(get_unstacked_part(state).step, self.privacy)
        return state, metrics

    @property
    def _is_explicit(self) -> bool:
        """Whether the parameters came with Explicit axes, or the loss needs them."""
        needs_them = self._planner is not None and self.function.gradient.loss.call.explicit.is_used
        return self._got_explicit or needs_them

    def _auto_axes(self, *args: PyTree) -> contextlib.AbstractContextManager[PyTree]:
        """Returns a context manager that yields ``args`` converted to Auto mesh axes."""
        # Skip the state in args[0]: it has many leaves, and _is_explicit already covers it.
        explicit = self._is_explicit or any(map(has_explicit_axes, jax.tree.leaves(args[1:])))
        return on_auto_axes(self.mesh, args, explicit)

    def _on_auto_axes(self, function: Callable[..., Any], *args: PyTree) -> Any:
        with self._auto_axes(*args) as args:
            return function(*args)

    def for_caller(self, results: PyTree) -> PyTree:
        """Converts the program's results to the mesh axis types that the caller expects."""
        return restore_axis_types(results, self._config.given_mesh, self._is_explicit)

    def _call[State: AnyState](self, state: State, batch: PyTree) -> tuple[State, Metrics]:
        """Runs the jitted step on arguments with Auto axes, after any pending one-time checks."""
        planner = self.get_planner(batch)
        arguments = state, batch, *self.make_extra_args()

        def run(program: StepProgram[UpdateFunction]) -> tuple[State, Metrics]:
            return _get_jitted(program, state)(*arguments)

        if not is_outside_of_traces():  # The checks wait for a call with arrays.
            self.spend_budget(batch)
            results = run(planner.program)
        else:
            set_status("a step")
            if not planner.has_run:
                self._check_first_call(planner, arguments)
            self.spend_budget(batch)
            if self.placer.is_active:
                order.count_step("a step")
            results = self.run_monitored(planner, run, state)
        self._got_explicit |= planner.program.function.gradient.loss.call.explicit.is_used
        return results

    def _check_first_call(self, planner: StepPlanner[UpdateFunction], arguments: PyTree) -> None:
        """Inspects the trace, compares the processes' programs, and checks the communication."""
        program = planner.program

        def trace() -> jax.stages.Traced:  # The call reuses the trace and the compiled program.
            with collecting_rarely():
                return _get_jitted(program, arguments[0]).trace(*arguments)

        self._check_trace(program, arguments)
        planner.check_hosts(lambda: trace().lower())
        check_no_leaked_tracer(self._config.caller, trace())
        planner.check(lambda: trace().lower())

    def run_monitored[State](
        self,
        planner: StepPlanner[UpdateFunction],
        run: Callable[[StepProgram[UpdateFunction]], tuple[State, Metrics]],
        state: PyTree,
    ) -> tuple[State, Metrics]:
        """Returns ``planner.call(run, state)``, which the step's monitor watches."""
        release_copies()  # A sampler's copy of the weights would take the step's memory.
        self.monitor_before_call()
        new_state, metrics = planner.call(run, state)
        self.monitor_after_call(metrics)
        return new_state, metrics

    def monitor_before_call(self) -> None:
        """Lets :attr:`monitor` warn, while the caller still has the state."""
        if self.monitor is not None and is_outside_of_traces():
            self.monitor.before_step(lambda: self._checks.is_network)

    def monitor_after_call(self, metrics: Metrics) -> None:
        """Shows the metrics of a call of this step's program to :attr:`monitor`."""
        if self.monitor is None or not is_outside_of_traces():
            return
        if metrics.keys() >= set(WATCHED_METRICS):
            self.monitor.after_steps(metrics, self.steps_per_call)

    def lower(self, state: AnyState, batch: PyTree) -> Any:
        """Lowers the step like ``jax.jit(step).lower``, for arrays or ``ShapeDtypeStruct``s.

        Call the compiled program with ``(state, batch, *step.extra_args)``.
        """
        self.get_planner()  # It raises before init_state.
        batch = self.placer.to_global_shapes(batch)
        with self._auto_axes(state, batch):
            program = self.jitted_for(batch)
        return self.lower_program(program, state, batch)

    def lower_program(
        self, program: StepProgram[UpdateFunction], state: AnyState, batch: PyTree
    ) -> jax.stages.Lowered:
        """Lowers one of this step's programs for a global batch."""
        with collecting_rarely(), self._auto_axes(state, batch) as (state, batch):
            frozen = self.frozen or self.frozen_shapes
            arguments = state, batch, *get_extra_shapes(self._config, self.layout, frozen)
            self._check_trace(program, arguments)
            lowered = _get_jitted(program, state).lower(*arguments)
        self._got_explicit |= program.function.gradient.loss.call.explicit.is_used
        return lowered

    def check_traffic(self, compiled: jax.stages.Compiled) -> None:
        """Warns if ``step.lower(...).compile()`` communicates far more than necessary.

        The first call of the step runs the same check.
        """
        self.program.check_traffic(lambda: compiled)

    @property
    def extra_args(self) -> tuple[Any, ...]:
        """Arguments of the compiled step after state and batch: the frozen parameters, if any.

        A private step also takes secret keys, which are new each time. Read this once for each
        call, in every process: it counts that call towards the privacy budget.

        Raises:
          ValueError: there are frozen parameters, but ``init_state`` got only their shapes; or the
            privacy budget is spent.
        """
        extra_args = self.make_extra_args()
        if (budget := self._budget) is not None:
            budget.spend(self.steps_per_call, self.placer.check_used_batches)
        return extra_args

    def make_extra_args(self) -> tuple[Any, ...]:
        """Returns :attr:`extra_args` for a call that :meth:`spend_budget` counts."""
        if self.frozen_shapes and not self.frozen:
            raise ValueError(
                "step: the frozen parameters are missing, because init_state.abstract got shapes. "
                "Pass the parameters themselves, or call init_state."
            )
        extra_args = get_extra_shapes(self._config, self.layout, self.frozen)
        if self._secret_keys is None:
            return extra_args
        frozen, secret = extra_args
        return frozen, self._secret_keys.take(len(secret))

    def with_frozen(self, params: PyTree) -> PyTree:
        """Merges the frozen parameters into the trained ones, such as ``state.params``."""
        if self._planner is None:
            return params
        return self.layout.join(params, self.for_caller(self.frozen))

    def consensus(self, state: TrainState) -> tuple[PyTree, PyTree]:
        """Returns the trained model as ``(params, model_state)``, without worker dims.

        If the method stores a trained model, such as the consensus of ADMM or the center of elastic
        averaging, that is used, unless the rest of the chain projects or freezes the weight. Within
        a round, it is what one more exchange would give. All other leaves are averaged over the
        workers; push-sum's weights count in the mean of the parameters.
        """

        def trained(state: TrainState) -> tuple[PyTree, PyTree]:
            if any(jax.tree.leaves((self.per_worker.params, self.per_worker.model_state))):
                self.placer.check_used_batches()  # A mean over the workers may follow.
            params, flags = with_results(self, state)
            per_worker = self.per_worker._replace(params=flags)
            state = state._replace(params=params)
            weights = get_worker_weights(self, state)
            exact = self.overridden_results
            return average_workers(self._config.region, per_worker, state, exact, weights)

        return self.for_caller(self._on_auto_axes(trained, state))

    def with_evaluation_weights(self, params: PyTree, state: TrainState) -> PyTree:
        """Converts the parameters of :meth:`consensus` to a schedule-free optimizer's result.

        This is ``optax.contrib.schedule_free_eval_params``, wherever the optimizer is in the chain.
        Other parameters are returned as they are.

        Raises:
          ValueError: the chain hides the evaluation weights, as ADMM and ``optax.flatten`` do.
        """
        weights = self.schedule_free
        weights.check(self._config.caller)
        if not weights.paths:
            return params
        if any(jax.tree.leaves(self.per_worker.opt_state)):  # a mean over the workers
            self.placer.check_used_batches()

        def convert(state: TrainState, params: PyTree) -> PyTree:
            return with_evaluation_weights(weights, params, state, self.per_worker, self.mesh)

        return self.for_caller(self._on_auto_axes(convert, state, params))

    def mean_metrics(self, calls: Sequence[Metrics]) -> list[dict[str, Any]]:
        """Copies the metrics of ``calls`` to the host; returns the workers' means for each step.

        After local steps in several processes this takes one all-gather, so every process must
        pass the metrics of the same calls.
        """
        if not calls:
            return []
        self.placer.check_used_batches()
        if self.local_steps:
            means, sent = LocalMetrics(calls, self.function, self.steps_per_call).gather_means()
            self.metrics_bytes += sent
            return means
        if self.steps_per_call == 1:
            # device_get starts all transfers at once, which only costs time on CPUs.
            on_host = list(calls) if platform(self.mesh) == "cpu" else jax.device_get(list(calls))
            return jax.tree.map(lambda x: np.array(x)[()], on_host)  # [()] unwraps 0-d arrays
        # Join the calls along their leading step dim, and split by step.
        steps = jax.tree.map(lambda *xs: np.concatenate(xs), *jax.device_get(calls))
        indices = range(len(calls) * self.steps_per_call)
        return [jax.tree.map(operator.itemgetter(i), steps) for i in indices]

    def _check_trace(self, program: StepProgram[UpdateFunction], arguments: PyTree) -> None:
        """Checks once for requested features that have no effect; skipped for tracer arguments."""
        leaves = jax.tree.leaves(arguments)
        if self._checks.has_seen_trace or any(isinstance(x, jax.core.Tracer) for x in leaves):
            return
        state = arguments[0]
        trace = functools.cache(lambda: _get_jitted(program, state).trace(*arguments).jaxpr)
        check_features_are_used(program.function, trace, arguments)
        if self.monitor is not None:
            # A stacked state is that of a pipeline of layers. The parameters follow the counter.
            self._checks.is_network = isinstance(state, StackedState) or has_hidden_layer(
                trace(), range(1, 1 + len(jax.tree.leaves(state.params)))
            )
        self._checks.has_seen_trace = True


def _get_jitted(program: StepProgram[UpdateFunction], state: AnyState) -> Any:
    """Returns the jitted step for a stacked or an ordinary state, which it donates."""
    function = program.function
    if function.layout.stacking is None or isinstance(state, StackedState):
        return program.jitted
    return program.jit(function.unstacked_shardings)


class Step(NamedTuple):
    """The result of :func:`make_step`, which can be unpacked as ``init_state, step``."""

    init: Init
    step: TrainStep


@dataclasses.dataclass
class _OneTimeChecks:
    """A record of the one-time checks that have run, shared between the forks of a step."""

    has_seen_trace: bool = False
    is_network: bool = False  # determined only for a step with a monitor
