"""Runs the Trainer's step for the verifier (:mod:`jdml.step.verify`), and supplies its reference.

The reference is the user's program as one device would run it. The step runs on a copy of the
state, and is modified only to return its gradients as well.
"""

import dataclasses
import functools
import math
from collections.abc import Callable
from typing import Any, Protocol

import jax
import numpy as np
import optax
from jax.sharding import PartitionSpec as P

from jdml._internals.errors import is_of_unbound_axis
from jdml._typing import PyTree
from jdml.aggregate import mean_gradients
from jdml.aggregate.mean_gradients import is_compressed_mean
from jdml.compiler.drivers.loss import apply_all_savings
from jdml.compiler.loss_passes.calls import with_rewritten_jaxpr
from jdml.compiler.step_plan import StepPlan
from jdml.runtime.optimizing import is_falling_back
from jdml.sharding import describe
from jdml.sharding.mesh import WORKERS
from jdml.sharding.multihost.arrays import is_key
from jdml.sharding.paths import leaves_by_path
from jdml.sharding.platforms import first_device
from jdml.step.build.quiet import without_warnings
from jdml.step.layout.offload import copy_with_sharding
from jdml.step.verify.exchange_errors import ExchangeCheck, SentGradient
from jdml.step.verify.layout import is_estimated_to_fit, refers_to_devices
from jdml.step.verify.outcome import StepOutcome
from jdml.step.verify.reference import is_constraint, without_constraints
from jdml.step.verify.step_under_test import (
    ComparisonTooLargeError,
    ReferenceInputs,
    StepRun,
    StepUnderTest,
)
from jdml.tracing.primitives import get_named_axes, get_primitive_name
from jdml.tracing.walk import walk_equations
from jdml.train import TrainState, TrainStep
from jdml.train.loss_scale import DynamicLossScaleState, dynamic_loss_scale
from jdml.train.step.diagnostics import MEAN_GRADIENTS, WORKER_GRADIENTS
from jdml.train.step.function import make_step_keys
from jdml.train.step.train_step import Init
from jdml.train.task.declaration import make_config
from jdml.train.task.loss_call import LossExtras
from jdml.train.task.model_state import Weights
from jdml.train.task.planner import TaskPlanner
from jdml.train.task.reference import ChainMeans, OtherInputs, TrainerReference, find_means
from jdml.train.task.task import Task


class VerifiedState(Protocol):
    """What the verifier reads of ``TrainerState``."""

    key: jax.Array | int

    @property
    def planner(self) -> TaskPlanner: ...

    def training_weights(self) -> Weights: ...

    def read_train_state(self) -> TrainState | None: ...


class TrainerUnderTest(StepUnderTest):
    """The Trainer's next step; with ``saves_memory``, the reference gets remat and chunks."""

    def __init__(self, state: VerifiedState, batch: PyTree, saves_memory: bool = False) -> None:
        planner = state.planner
        self._plan = planner.plan
        task = planner.task
        batch = planner.step.place(batch) if jax.process_count() > 1 else batch
        self._state = state
        self._saves_memory = saves_memory
        self._emulated_workers = _num_reference_workers(task, planner.mesh.shape[WORKERS])
        # What the reference computes, for estimating its memory.
        self._task = task.replace(loss=task.model_loss, batch=jax.eval_shape(lambda x: x, batch))
        if saves_memory:
            self._task = dataclasses.replace(self._task, loss=self._save_memory(task.model_loss))
        super().__init__(
            mesh=planner.mesh,
            options=task.options,
            batch=batch,
            sample_dims=task.sample_dims,
            num_parts=_count_batch_parts(task, self._plan),
            jaxpr=task.jaxpr,
            jaxpr_arguments=task.params,
            state_bytes=describe(planner.state.abstract).bytes_per_device,
            num_workers=self._emulated_workers or 1,
            is_tied_to_mesh=refers_to_devices(task.jaxpr.consts, walk_equations(task.jaxpr)),
            needs_current_mesh=True,
        )

    def list_plans(self) -> list[StepPlan]:
        return [self._state.planner.for_batch(self.batch).loss.plan]

    def with_batch(self, batch: PyTree) -> StepUnderTest:
        smaller = TrainerUnderTest(self._state, batch)
        _ = smaller._task.jaxpr  # The loss may need a larger batch.
        return smaller

    def with_smaller_reference(self) -> StepUnderTest:
        return TrainerUnderTest(self._state, self.batch, saves_memory=True)

    def run(
        self, change_plan: Callable[[StepPlan], StepPlan], exchange: ExchangeCheck, limit: float
    ) -> StepRun:
        stateless = self._task.replace(
            optimizer=optax.identity(), has_workers=False, per_worker_reason=None
        )
        # Even without an optimizer, three copies of the weights must fit: the step's gradients, and
        # the gradients and weights of a rerun that measures rounding. For code that is tied to the
        # step's mesh, only the compiler can tell.
        free = limit - self.state_bytes
        if not (self.is_tied_to_mesh or is_estimated_to_fit(stateless, self.mesh, free, 3)):
            raise ComparisonTooLargeError(math.inf)
        means, needs_workers = self._find_means()
        update_note = self._explain_omitted_update(means, needs_workers, free)
        has_update = update_note is None
        inputs, outcome = self._run_step(change_plan, has_update, means, exchange)
        return StepRun(
            outcome,
            inputs,
            self._make_reference(has_update, set(outcome.state)),
            _name_old_values,
            [self._task if has_update else stateless],
            not_compared=[*self._describe_reference(), *filter(None, [update_note])],
            held=self._state.read_train_state(),
            loss_scale=float(inputs.others.scale),
            has_exact_update=not means.has_codec,
        )

    def _find_means(self) -> tuple[ChainMeans, bool]:
        """Returns the chain's ``mean_gradients``, and whether only workers can do its update."""
        task = self._task
        if not task.has_workers or task.options.privacy is not None:
            return ChainMeans(), False
        try:
            return find_means(task.masks.used, task.optimized, {}), task.loss_per_worker
        except Exception as error:  # A method may wrap JAX's error in one of its own.
            if not is_of_unbound_axis(error):
                raise
        num_workers = self.mesh.shape[WORKERS]
        if any(map(is_compressed_mean, task.find_methods(num_workers))):
            return find_means(task.masks.used, task.optimized, {WORKERS: num_workers}), True
        return ChainMeans(), True

    def _explain_omitted_update(
        self, means: ChainMeans, needs_workers: bool, free: float
    ) -> str | None:
        """Returns what is not compared if the reference can have no optimizer, or else None."""
        if self._task.options.privacy is not None:
            return "the clipping, the noise and the updated weights of the private step"
        if needs_workers:
            return "what the workers exchange, and their updated weights"
        # The effect of transforming gradients before their mean would be indistinguishable from
        # the codec's error.
        if means.has_codec and not means.are_first:
            return (
                "the updated weights, because the chain changes each worker's gradient before "
                "mean_gradients; clipping and Adam belong after it"
            )
        if not is_estimated_to_fit(self._task, self.mesh, free - self.state_bytes, num_copies=7):
            return "the updated weights, for lack of memory"
        return None

    def _describe_reference(self) -> list[str]:
        notes = []
        if self._saves_memory:
            notes.append("the rewrites that save memory, without which the reference does not fit")
        if self.num_workers > 1:
            notes.append("loss and state of the whole batch, as workers draw their own numbers")
        return notes

    def _make_reference(
        self, has_update: bool, state_paths: set[str]
    ) -> Callable[[ReferenceInputs], StepOutcome]:
        """Returns the reference, whose outcome has only these arrays of the model's state."""
        task = self._task
        loss = self._state.planner.task.model_loss
        loss_fn = functools.partial(loss.call, training=True)
        step = TrainerReference(
            loss.structure,
            self._save_memory(loss_fn) if self._saves_memory else loss_fn,
            task.tracer,
            task.optimized,  # The parameters that the optimizer receives.
            task.masks.used if has_update else None,  # The user's own Optax chain.
            self._emulated_workers,
            task.sample_dims,
        )

        def reference(inputs: ReferenceInputs) -> StepOutcome:
            outcome = step(inputs)
            return outcome._replace(state={path: outcome.state[path] for path in state_paths})

        if any(map(is_constraint, walk_equations(self.jaxpr))):
            return with_rewritten_jaxpr(reference, lambda jaxpr, _: without_constraints(jaxpr))
        return reference

    def _save_memory(self, loss_fn: Any) -> Any:
        num_chunks = 64 if self._plan.num_chunks > 1 else 1
        return apply_all_savings(loss_fn, first_device(self._plan.mesh.value), num_chunks)

    def _build_step(
        self,
        change_plan: Callable[[StepPlan], StepPlan],
        has_update: bool,
        reported: tuple[str, ...],
    ) -> tuple[Init, TrainStep, dict[str, P]]:
        """Returns a step that reports its gradients, and the specs in which workers send them."""
        planner = self._state.planner.for_batch(self.batch)
        plan = change_plan(planner.loss.plan)
        if plan.is_optimized and is_falling_back():  # The optimized attempt has failed.
            plan = plan.without_optimizations()
        task = planner.loss.task if has_update else _without_update(planner.loss.task)
        config = dataclasses.replace(make_config(task, plan), reported_gradients=reported)
        step = TrainStep(config, planner.layout.choose_xla_options(plan.policy))
        return Init(step), step, dict(self._state.planner.state.traced.chain.wire_specs)

    def _run_step(
        self,
        change_plan: Callable[[StepPlan], StepPlan],
        has_update: bool,
        means: ChainMeans,
        exchange: ExchangeCheck,
    ) -> tuple[ReferenceInputs, StepOutcome]:
        """Runs one step on a copy of the state, and measures the codecs of ``means``."""
        state = self._state
        loss = state.planner.task.model_loss
        params, model_state = state.training_weights()
        is_compressed = means.has_codec and self.mesh.shape[WORKERS] > 1
        reported = (MEAN_GRADIENTS, WORKER_GRADIENTS) if is_compressed else (MEAN_GRADIENTS,)
        init_state, step, specs = self._build_step(change_plan, has_update, reported)
        live = state.read_train_state()
        opt_state = live.opt_state if live is not None and has_update else None

        def copy_state() -> TrainState:
            if opt_state is not None:
                init_state.abstract(params, state.key, model_state)
                return jax.tree.map(copy_with_sharding, live)
            new = init_state(params, state.key, model_state)
            if live is None:
                return new
            return new._replace(
                step=copy_with_sharding(live.step), key=copy_with_sharding(live.key)
            )

        new, metrics, scale = _take_step(step, copy_state, self.batch)
        num_workers = self.mesh.shape[WORKERS] if self._task.loss_per_worker else 1
        # Recreate the random keys that the step used, so that the reference draws the same numbers.
        keys, update_key = _step_keys(TrainState(new.step - 1, (), (), (), new.key), num_workers)
        # `consensus` returns one model, also if each worker has its own.
        new_params, new_state = jax.block_until_ready(step.consensus(new))
        if is_compressed:
            worker_gradients = leaves_by_path(metrics.pop(WORKER_GRADIENTS))
            sent = {}
            for key, path in means.paths.items():
                stacked = None if path in means.ignored else worker_gradients[path]
                sent[key] = SentGradient(path, path, stacked, specs.get(path, P()))
            exchange.measure_means(means.calls, [sent], update_key)

        gradients = leaves_by_path(metrics.pop(MEAN_GRADIENTS))
        state_arrays = leaves_by_path(loss.unwrap_state(new_state)) if loss.stores_state else {}
        if num_workers > 1:  # Each worker has different random keys, so keys are not compared.
            state_arrays = {path: x for path, x in state_arrays.items() if not is_key(x)}
        weights = leaves_by_path(step.with_frozen(new_params)) if has_update else {}
        metrics = leaves_by_path(metrics)
        average = loss.evaluation_weights(params, model_state) if loss.call.takes_average else None
        others = OtherInputs(
            loss.unwrap_state(model_state, keys[0]),
            jax.tree.leaves(opt_state),
            keys,
            update_key,
            np.float32(scale),
            LossExtras(loss.get_step(model_state), average),
        )
        inputs = ReferenceInputs(params, self.batch, others, gradients if has_update else {}, {})
        return inputs, StepOutcome(metrics.pop("loss"), metrics, gradients, state_arrays, weights)


def _count_batch_parts(task: Task, plan: StepPlan) -> int:
    """Returns the number of micro-batches into which a batch shard must split evenly."""
    if (pipeline := plan.stages.value) is not None:
        return pipeline.micro_batches * task.accumulate
    return task.accumulate if task.options.loss_per_part else 1


def _num_reference_workers(task: Task, num_workers: int) -> int | None:
    """Returns the number of workers that the reference must emulate, or None.

    A per-worker loss that draws random numbers needs all workers to reproduce them. A loss that
    only uses collectives needs one worker, to bind the axis name.
    """
    if not task.loss_per_worker:
        return None
    equations = list(walk_equations(task.jaxpr))
    if any(get_primitive_name(equation) == "random_bits" for equation in equations):
        return num_workers
    return 1 if any(WORKERS in get_named_axes(equation) for equation in equations) else None


def _without_update(task: Task) -> Task:
    """Returns the task with a no-op optimizer; workers average their gradients exactly."""
    optimizer: Any = optax.set_to_zero()
    if task.has_workers:
        optimizer = optax.chain(mean_gradients(WORKERS), optimizer)
    if task.scales_loss:
        optimizer = dynamic_loss_scale(optimizer, WORKERS)
    options = dataclasses.replace(
        task.options,
        privacy=None,
        optimizer_memory="device",
        skip_not_finite=False,
        local_steps=False,
    )
    return task.replace(optimizer=optimizer, options=options, has_auto_local_steps=False)


def _name_old_values(inputs: ReferenceInputs) -> StepOutcome:
    state = leaves_by_path(inputs.others.state)
    return StepOutcome(None, {}, {}, state, leaves_by_path(inputs.weights))


def _take_step(
    step: TrainStep, copy_state: Callable[[], TrainState], batch: PyTree
) -> tuple[TrainState, dict[str, Any], float]:
    """Returns ``(state, metrics, loss scale)``, retrying with a lower scale after an overflow."""
    reduced_scale = None
    while True:
        state, scale = copy_state(), 1.0
        if has_scale := isinstance(state.opt_state, DynamicLossScaleState):
            if reduced_scale is not None:
                state = state._replace(opt_state=state.opt_state._replace(loss_scale=reduced_scale))
            scale = float(state.opt_state.loss_scale)
        with without_warnings():
            state, metrics = jax.block_until_ready(step(step.stacked(state), batch))
        # The step lowers the scale after an overflow. The next attempt starts from that scale.
        if not has_scale or float(reduced_scale := state.opt_state.loss_scale) >= scale:
            return step.unstacked(state), metrics, scale


_step_keys = jax.jit(make_step_keys, static_argnums=1)
