"""``Init`` and ``TrainStep``, the two callables that ``make_step`` returns.

They are the host side of a training step: they place batches, hold the frozen parameters, run
one-time checks, and fetch metrics. The traced computation is a ``StepProgram``, which
``JittedStep`` wraps in ``jax.jit``. It always runs on Auto mesh axes, so arrays with Explicit axes
are converted on the way in and out.

A *worker* is one data-parallel replica. Leaves of the state that differ between workers have a
leading *worker dim*. A *method* is a distributed training algorithm in the Optax chain.
"""

import contextlib
import copy
import dataclasses
import operator
from collections.abc import Callable, Collection, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import Mesh, NamedSharding

from jdml._internals.tracing import is_outside_of_traces
from jdml._typing import PyTree
from jdml.aggregate.admm_monitor import WATCHED_METRICS, DivergenceMonitor, make_monitor
from jdml.aggregate.description import PlacedMethod
from jdml.compiler.fallback import wait_for_first_call
from jdml.compiler.gradient_passes.accumulation.split import CutReport
from jdml.compiler.gradient_passes.differentiation import Metrics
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
from jdml.step.calls.donation import check_not_deleted
from jdml.train.privacy.budget import PrivacyBudget
from jdml.train.privacy.counters import before_step, mark_counter
from jdml.train.privacy.draws import use_draws
from jdml.train.privacy.settings import Privacy
from jdml.train.saving.inputs import AbstractStepCounter
from jdml.train.saving.worker_states import describe_step
from jdml.train.state import TrainState
from jdml.train.step.consensus import average_workers, mean_over_dim_0
from jdml.train.step.jitted import JittedStep
from jdml.train.step.layers.stacked import (
    AnyState,
    StackedState,
    StateStacker,
    get_unstacked_part,
)
from jdml.train.step.local_metrics import LocalMetrics
from jdml.train.step.method_results import get_worker_weights, with_results
from jdml.train.step.program import StepProgram
from jdml.train.step.schedule_free import ScheduleFreeWeights, find_weights, with_evaluation_weights
from jdml.train.step.validate import check_no_leaked_tracer

FallBack = Callable[[Exception, AnyState, PyTree, Callable[[JittedStep], Any]], Any]
"""``(error, state, batch, call)`` returns ``call`` of another program, or raises the error."""


class Init:
    """``init_state(params, key, model_state=()) -> TrainState`` creates the sharded state."""

    def __init__(self, program: StepProgram, step: TrainStep) -> None:
        self._program = program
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
        inputs = {"params": params, "key": _to_typed_key(key), "model_state": model_state}
        inputs = sync_across_hosts("init_state", inputs, step.mesh)
        shardings = jax.tree.map(lambda x: x.sharding, step._prepare(**inputs))
        initializer = jax.jit(self._program.initial_state, out_shardings=shardings)
        trained = self._program.trained(inputs["params"])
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
        abstract = step.for_caller(step._prepare(params, _to_typed_key(key), model_state))
        return abstract._replace(step=AbstractStepCounter(abstract.step, step))


def _to_typed_key(key: jax.Array | int) -> jax.Array:
    if isinstance(key, int):
        return jax.random.key(key)
    return key if jnp.issubdtype(key.dtype, jax.dtypes.prng_key) else jax.random.wrap_key_data(key)


class TrainStep:
    """``step(state, batch) -> (state, metrics)`` runs one compiled step and donates the state.

    ``init_state`` or ``init_state.abstract`` must run first: it *prepares* the step, by determining
    the layout of the state and storing the frozen parameters. Each call then assembles the global
    batch, converts the arguments to Auto axes, runs the jitted program, and converts the results
    back.

    Attributes:
      steps_per_call: Number of steps per call; if it is over 1, batch and metrics have a leading
        dim of this size.
      jitted: The program under ``jax.jit``.
      placer: Compares and joins the batches of several processes.
      frozen: The frozen parameters of the last call of ``init_state``.
      frozen_shapes: Their shapes and shardings, also after ``init_state.abstract``.
      metrics_bytes: Bytes that a device has sent so far in :meth:`mean_metrics`.
      monitor: Warns if ADMM diverges; each call of ``init_state`` starts a new one.
      fall_back: Is called if the first call of a program fails; see :meth:`fork`.
    """

    def __init__(
        self,
        program: StepProgram,
        steps_per_call: int = 1,
        compiler_options: dict[str, Any] | None = None,
        host_batch: HostBatch = "auto",
    ) -> None:
        config = program.config
        self.placer = BatchPlacer(
            "step",
            config.mesh,
            config.all_batch_axes,
            host_batch,
            self._get_sample_dims,
            may_wait=not config.local_steps,
            num_losses=1 if config.partial_axes else config.num_workers,
        )
        self.steps_per_call = steps_per_call
        self.jitted = JittedStep(program, steps_per_call, compiler_options)
        self.frozen: tuple[jax.Array, ...] = ()
        self.frozen_shapes: tuple[jax.ShapeDtypeStruct, ...] = ()
        self.metrics_bytes = 0
        self.monitor: DivergenceMonitor | None = None
        self.fall_back: FallBack | None = None
        self._program = program
        self._config = config
        # If fork() sets this, it selects the program for each batch, in place of self.jitted.
        self._choose_jitted: Callable[[PyTree], JittedStep] | None = None
        # This stays True once parameters have come with Explicit axes, or a loss has needed them.
        self._got_explicit = False
        self._checks = _OneTimeChecks()

    def fork(
        self,
        choose_jitted: Callable[[PyTree], JittedStep] | None = None,
        fall_back: FallBack | None = None,
    ) -> Step:
        """Returns a copy that shares the compiled step, for training another state.

        Calling the copy's ``init_state`` does not replace this step's frozen parameters.

        Args:
          choose_jitted: Selects the program for a global batch. All programs must accept the same
            state.
          fall_back: Is called if the first call of a program fails.
        """
        other = copy.copy(self)
        other.fall_back = fall_back or self.fall_back
        other._choose_jitted = choose_jitted or self._choose_jitted
        return Step(Init(self._program, other), other)

    def jitted_for(self, batch: PyTree) -> JittedStep:
        """Returns the jitted program to use for this global batch."""
        return self.jitted if self._choose_jitted is None else self._choose_jitted(batch)

    @property
    def compiler_options(self) -> CompilerOptions:
        """The XLA options that are passed to the compiler, and the options that it rejected."""
        return self.jitted.compiler_options

    @property
    def stacking(self) -> StateStacker | None:
        """The converter that :meth:`stacked` uses; None if the state has no stacked form."""
        return self.jitted.stacking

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
        return self._program.loss.split_report

    @property
    def per_worker(self) -> TrainState:
        """The tree of the state, with True for each leaf that has a worker dim."""
        self._check_prepared("per_worker")
        return self._program.layout.flags

    @property
    def methods(self) -> tuple[PlacedMethod, ...]:
        """The methods in the chain that describe themselves (:func:`jdml.aggregate.described`)."""
        self._check_prepared("methods")
        return self._program.layout.traced.methods

    @property
    def results(self) -> dict[str, str]:
        """A map from parameter paths to the paths of their trained values in the optimizer state.

        It is empty unless a method, such as ADMM, stores the trained model in its state.
        """
        return describe_step(self).find_results()

    @property
    def overridden_results(self) -> frozenset[str]:
        """The parameters that :attr:`results` omits because the chain projects or freezes them."""
        self._check_prepared("overridden_results")
        return self._program.layout.traced.overridden

    @property
    def schedule_free(self) -> ScheduleFreeWeights:
        """The parameters that a schedule-free optimizer trains, with the paths of its state."""
        flags = jax.tree.leaves(self.per_worker)
        leaves = zip(leaves_with_paths(self.abstract_state), flags, strict=True)
        shapes = {path: x.shape[int(flag) :] for (path, x), flag in leaves}
        has_result = any(x.description.result for x in self.methods)
        return find_weights(shapes, self.overridden_results, has_result)

    @property
    def program(self) -> StepProgram:
        """The functions that are traced."""
        return self._program

    @property
    def abstract_state(self) -> TrainState:
        """The shapes and shardings of the state, on Auto axes."""
        self._check_prepared("abstract_state")
        return self._program.layout.abstract

    def _check_prepared(self, use: str) -> None:
        if not self._program.is_prepared:
            raise ValueError(f"Call init_state(params), or its abstract(params), before {use}.")

    def _prepare(self, params: PyTree, key: jax.Array, model_state: PyTree) -> TrainState:
        """Builds the program for a state of these arrays; returns its shapes on Auto axes."""
        self._got_explicit |= any(map(has_explicit_axes, jax.tree.leaves(params)))
        return self._on_auto_axes(self._prepare_on_auto_axes, params, key, model_state)

    def _prepare_on_auto_axes(
        self, params: PyTree, key: jax.Array, model_state: PyTree
    ) -> TrainState:
        self.jitted.prepare(params, key, model_state)
        layout = self._program.layout
        self.monitor = None
        # Several ADMMs in one chain give their metrics the same names, and the last one's remain.
        for init in layout.traced.inits:
            if init.description.name == "consensus_admm":
                self.monitor = make_monitor(init, self._config.num_workers)
        if layout.frozen_split is not None:
            frozen = layout.frozen_split.frozen(params)
            shardings = tuple(NamedSharding(self.mesh, spec) for spec in layout.frozen_specs)
            self.frozen_shapes = jax.tree.map(
                lambda x, s: jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=s), frozen, shardings
            )
            if not any(isinstance(x, jax.ShapeDtypeStruct) for x in jax.tree.leaves(params)):
                check_same_on_hosts("init_state", frozen, self.mesh)
                self.frozen = jax.tree.map(
                    put_local_shards, frozen, shardings
                )  # copies only what must move
        return layout.abstract

    def initial_leaves(self, paths: Collection[str], params: PyTree = None) -> dict[str, jax.Array]:
        """Computes only the given leaves of the initial state, and returns them by path.

        The chain starts from ``params``, which are laid out as ``state.params``, or from zeros.
        """
        abstract, flags = self.abstract_state, self.per_worker

        def zeros(tree: PyTree) -> PyTree:
            return jax.tree.map(lambda x: jnp.zeros(x.shape, x.dtype), tree)

        def make(params: PyTree) -> dict[str, jax.Array]:
            params, model_state = jax.tree.map(
                lambda x, flag: mean_over_dim_0(x) if flag else x,
                (zeros(abstract.params) if params is None else params, zeros(abstract.model_state)),
                (flags.params, flags.model_state),
            )
            state = self._program.initial_state(params, jax.random.key(0), model_state)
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
        self._check_prepared("step")
        unstacked = get_unstacked_part(state)
        self._program.check_call(unstacked)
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
        needs_them = self._program.is_prepared and self._program.loss.call.explicit.is_used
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
        """Runs the jitted step on arguments with Auto axes, after any pending one-time checks.

        The checks wait for the first call whose arguments are not tracers. They inspect the trace,
        compare the programs of all processes, and look for excessive communication.
        """
        jitted = self.jitted_for(batch)
        extra_args = self.make_extra_args()
        checks = self._checks
        self._check_trace(jitted, state, batch, extra_args)
        set_status("a step")
        if checks.has_seen_trace and not checks.has_seen_call:
            # The call below reuses the trace and the compiled program.
            def trace() -> jax.stages.Traced:
                with collecting_rarely():
                    return jitted.function(state).trace(state, batch, *extra_args)

            jitted.check_hosts("step", lambda: trace().lower())
            traced = trace()
            check_no_leaked_tracer(jitted.program.config.caller, traced)
            jitted.check_traffic(lambda: traced.lower().compile())
            checks.has_seen_call = True
        self.spend_budget(batch)
        if self.placer.is_active:
            order.count_step("a step")

        def call(program: JittedStep) -> tuple[State, Metrics]:
            return program.function(state)(state, batch, *extra_args)

        retry = None if jitted.has_run else call
        results = run_step(self, lambda: call(jitted), retry, state, batch)
        jitted.has_run = True
        self._got_explicit |= jitted.program.loss.call.explicit.is_used
        return results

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
        self._check_prepared("step.lower")
        batch = self.placer.to_global_shapes(batch)
        with collecting_rarely(), self._auto_axes(state, batch) as (state, batch):
            jitted = self.jitted_for(batch)
            extra_args = self._program.extra_shapes(self.frozen or self.frozen_shapes)
            self._check_trace(jitted, state, batch, extra_args)
            lowered = jitted.function(state).lower(state, batch, *extra_args)
        self._got_explicit |= jitted.program.loss.call.explicit.is_used
        return lowered

    def check_traffic(self, compiled: jax.stages.Compiled) -> None:
        """Warns if ``step.lower(...).compile()`` communicates far more than necessary.

        The first call of the step runs the same check.
        """
        self.jitted.check_traffic(lambda: compiled)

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
        return self._program.extra_args(self.frozen)

    def with_frozen(self, params: PyTree) -> PyTree:
        """Merges the frozen parameters into the trained ones, such as ``state.params``."""
        if not self._program.is_prepared:
            return params
        return self._program.layout.join(params, self.for_caller(self.frozen))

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
            means, sent = LocalMetrics(calls, self._program, self.steps_per_call).gather_means()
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

    def _check_trace(self, jitted: JittedStep, *arguments: Any) -> None:
        """Checks once for requested features that have no effect; skipped for tracer arguments."""
        if not self._checks.has_seen_trace and not any(
            isinstance(x, jax.core.Tracer) for x in jax.tree.leaves(arguments)
        ):
            jitted.check_trace(*arguments)
            self._checks.is_network = self.monitor is not None and jitted.is_network(*arguments)
            self._checks.has_seen_trace = True


def run_step(
    step: TrainStep,
    call: Callable[[], tuple[Any, Metrics]],
    retry: Callable[[JittedStep], tuple[Any, Metrics]] | None,
    state: PyTree,
    batch: PyTree,
) -> tuple[Any, Metrics]:
    """Returns ``call()``, which runs a program of the step, under the step's monitor.

    Args:
      step, call: The step, and the call of its program.
      retry: For a program's first call, calls another program in its place, if it fails to load.
      state, batch: The arrays of the call.
    """
    release_copies()  # A sampler's copy of the weights would take the step's memory.
    step.monitor_before_call()
    try:
        new_state, metrics = call()
        if retry is not None and step.fall_back is not None:
            wait_for_first_call(step.mesh, metrics)
    except jax.errors.JaxRuntimeError as error:
        if retry is None or step.fall_back is None:
            raise
        new_state = None  # The results of a call that has failed still take memory.
        new_state, metrics = step.fall_back(error, state, batch, retry)
    step.monitor_after_call(metrics)
    return new_state, metrics


class Step(NamedTuple):
    """The result of :func:`make_step`, which can be unpacked as ``init_state, step``."""

    init: Init
    step: TrainStep


@dataclasses.dataclass
class _OneTimeChecks:
    """A record of the one-time checks that have run, shared between the forks of a step."""

    has_seen_trace: bool = False
    has_seen_call: bool = False
    is_network: bool = False  # determined only for a step with a monitor


def make_gradient_reporting_step(step: TrainStep, names: tuple[str, ...]) -> tuple[Init, TrainStep]:
    """Rebuilds a step so that its metrics include the gradients with these ``names``.

    The step must use neither privacy nor ``in_backward``.
    """
    program = StepProgram(dataclasses.replace(step._config, reported_gradients=names))
    reporting = TrainStep(program, 1, step.compiler_options.passed)
    return Init(program, reporting), reporting
