"""The functions of a training step that JAX traces.

The public interface is in ``make.py``. ``InBackwardProgram`` and ``PrivateProgram`` are variants.
"""

import dataclasses
import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import optax
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from jdml._typing import PyTree
from jdml.sharding.auto.step import UPDATE_SCOPE
from jdml.sharding.counts import multiply_by_weight, split_count, with_count
from jdml.sharding.divisibility import count_shards
from jdml.sharding.samples import batch_size_gcd
from jdml.train.loss_scale import DynamicLossScaleState, all_finite
from jdml.train.state import TrainState, strip_weak_type
from jdml.train.step.chain import WorkerChain, get_chain_metrics
from jdml.train.step.config import StepConfig
from jdml.train.step.consensus import mean_over_dim_0
from jdml.train.step.diagnostics import (
    GRAD_NORM,
    WORKER_GRAD_NORM,
    compute_worker_norms,
    get_learning_rates,
)
from jdml.train.step.frozen import filter_like_trainable, unwrap_lookahead
from jdml.train.step.layout import StateLayout, find_layout
from jdml.train.step.loss.batch import split_batch
from jdml.train.step.loss.gradients import Metrics, SharedInputs
from jdml.train.step.loss.param_writes import apply_writes
from jdml.train.step.loss.partial_metrics import split_partial_metrics, update_and_average_metrics
from jdml.train.step.loss.step_number import with_step_number
from jdml.train.step.loss.worker_loss import WorkerLoss
from jdml.train.step.loss.worker_weighting import average_worker_metrics
from jdml.train.step.loss.workers import run_on_workers, use_worker_rules
from jdml.train.step.offload import fetch_from_host, send_to_host


class StepProgram:
    """The step of a configuration. A variant refuses, when it is created, what it cannot do."""

    def __init__(self, config: StepConfig) -> None:
        self.config = config
        self.count_for: Callable[[PyTree], int] = lambda _: config.accumulate
        self._loss: WorkerLoss | None = None
        self._warns_of_uneven_batch = config.warns_of_uneven_batch

    def prepare(self, params: PyTree, key: jax.Array, model_state: PyTree) -> bool:
        """Finds the layout of a state of these arrays; returns whether it is a new one."""
        old = self.layout if self.is_prepared else None
        layout = find_layout(self.config, params, key, model_state)
        self.check_layout(layout)
        if old is not None and old.signature == layout.signature:
            return False
        self._loss = WorkerLoss(self.config.loss_config, layout)
        return True

    @property
    def is_prepared(self) -> bool:
        """Whether the state's layout is known."""
        return self._loss is not None

    @property
    def loss(self) -> WorkerLoss:
        """What differentiates the loss."""
        if self._loss is None:
            raise ValueError("Call init_state(params), or its abstract(params), first.")
        return self._loss

    @property
    def layout(self) -> StateLayout:
        """Where the leaves of the state lie."""
        return self.loss.layout

    @property
    def chain(self) -> WorkerChain:
        """What runs the Optax chain."""
        return self.layout.traced.chain

    @property
    def mesh(self) -> Mesh:
        """The mesh with Auto axes."""
        return self.config.mesh

    @property
    def _logs_norm(self) -> bool:
        """Whether the gradient's norm is wanted, and the chain does not report it already."""
        return self.config.diagnostics and GRAD_NORM not in self.layout.metric_flags

    def trained(self, params: PyTree) -> PyTree:
        """The parameters without the frozen ones."""
        return self.layout.trained(params) if self.is_prepared else params

    # What a variant may change

    def check_layout(self, layout: StateLayout) -> None:
        """Refuses a state with which this kind of step does not work."""

    def check_call(self, state: TrainState) -> None:
        """Refuses a call of the compiled step that this kind of step does not allow."""

    def extra_args(self, frozen: tuple[Any, ...]) -> tuple[Any, ...]:
        """The arguments of one call after state and batch, given the frozen parameters."""
        return () if self.layout.frozen_split is None else (frozen,)

    def extra_shapes(self, frozen: tuple[Any, ...]) -> tuple[Any, ...]:
        """Like :meth:`extra_args`, but only good for tracing."""
        return self.extra_args(frozen)

    @property
    def passes_per_step(self) -> int:
        """How often a step runs the function whose activations are constrained."""
        return self.config.accumulate

    def get_unweighted_metrics(self) -> dict[str, PyTree]:
        """The metrics that are not the loss function's, with True for those of each worker."""
        skipped = {"skipped": True} if self.config.skip_not_finite else {}
        return {**self.layout.metric_flags, **skipped}

    # Traced functions

    def initial_state(self, params: PyTree, key: jax.Array, model_state: PyTree) -> TrainState:
        """The state before the first step, from the trained parameters."""

        def on_worker(params: PyTree, model_state: PyTree) -> tuple[PyTree, PyTree, PyTree]:
            return params, self.chain.init_state(params), model_state

        # Copied, because an input that is returned would be deleted when the state is donated.
        params, model_state = jax.tree.map(jnp.copy, (params, model_state))
        once = jax.tree.map(lambda _: False, (params, model_state))
        flags = (
            self.layout.flags.params,
            self.layout.flags.opt_state,
            self.layout.flags.model_state,
        )
        params, opt_state, model_state = self.config.region.run(
            on_worker, (params, model_state), once, flags
        )
        return TrainState(jnp.zeros((), jnp.int32), params, opt_state, model_state, jnp.copy(key))

    def initial_scale(self) -> DynamicLossScaleState:
        """The state of the loss scale alone; the compiler removes the parameters and the rest."""
        flags = self.layout.flags.opt_state._replace(inner=())

        def on_worker() -> DynamicLossScaleState:
            params = optax.tree.zeros_like(self.layout.traced.shapes)
            return self.chain.init_state(params)._replace(inner=())

        shardings = self.layout.opt_shardings._replace(inner=())
        make = functools.partial(self.config.region.run, on_worker, (), (), flags)
        return jax.jit(make, out_shardings=shardings)()

    def step(
        self, state: TrainState, batch: PyTree, *extra_args: Any
    ) -> tuple[TrainState, Metrics]:
        """One step; it takes :meth:`extra_args` after the batch."""
        config, layout = self.config, self.layout
        if (count := self._choose_num_micro_batches(batch)) != config.accumulate:
            other = type(self)(dataclasses.replace(config, accumulate=count))
            other._loss = WorkerLoss(other.config.loss_config, layout)
            return other.step(state, batch, *extra_args)
        flags = layout.flags
        worker_keys, update_key = make_step_keys(state, config.loss_config.num_workers)
        frozen = extra_args[0] if extra_args else ()
        shared = SharedInputs(state.opt_state.loss_scale if layout.scales_loss else None, frozen)
        arguments = self._make_worker_arguments(
            config.loss_config, state, batch, worker_keys, shared
        )
        gradients, losses, metrics, model_state = run_on_workers(
            config.loss_config,
            self.loss.make_gradient_fn(config.loss_fn),
            arguments,
            layout.weight_flags,
        )
        metrics, carried = split_partial_metrics(metrics)
        if config.partial_axes:  # the dim of the terms becomes that of the workers
            gradients, carried = jax.tree.map(lambda x: x[0], (gradients, carried))
        if config.shares_keys:
            first_key = make_step_keys(state, 1)[0][0]  # worker_keys[0] would have to be sent
            model_state = self.loss.with_first_worker_keys(
                model_state, state.model_state, first_key
            )
        written, metrics = apply_writes(state.params, flags.params, metrics)
        if layout.scales_loss or config.skip_not_finite:  # a skipped step must leave no NaN
            written = jax.tree.map(_finite_or, written, state.params)
        gradients = jax.tree.map(
            lambda g, spec: self.constrain(g, PartitionSpec(config.workers, *spec)),
            gradients,
            self._gradient_specs(state),
        )
        if self._logs_norm and GRAD_NORM not in metrics:
            metrics, carried = self._add_gradient_norm(metrics, carried, gradients, shared.scale)
        if config.partial_axes:  # the mean over the workers is then the sum of the terms
            gradients, carried = jax.tree.map(
                lambda x: x * config.num_workers, (gradients, carried)
            )
        own_metrics = metrics | {"loss": losses}
        if config.local_steps and config.skip_not_finite:
            finite = jax.vmap(all_finite)((losses, gradients))
            zeros = jax.tree.map(jnp.zeros_like, gradients)
            gradients, model_state = jax.vmap(_where)(
                finite, (gradients, model_state), (zeros, state.model_state)
            )
            own_metrics["skipped"] = 1.0 - finite.astype(jnp.float32)
            metrics, counts = split_count(metrics)  # a worker that skips counts nothing
            counts = jnp.where(finite, 1.0 if counts is None else counts, 0.0)
            metrics = jax.vmap(with_count)(metrics, counts)
        # With local steps the compiler removes these means, unless the chain reads the loss.
        loss, metrics, shares = average_worker_metrics(losses, metrics)
        if config.local_steps:
            metrics = jax.tree.map(
                lambda x: self.constrain(x, PartitionSpec(config.workers)), own_metrics
            )
            shares = split_count(own_metrics)[1]
        # Workers that take the same steps weigh their gradients by what each has counted.
        if shares is not None and layout.traced.lockstep.axes:
            gradients, shares = layout.traced.lockstep.weight_gradients(
                gradients, shares, are_counts=config.local_steps
            )
        else:
            shares = None
        shares_flag = None if shares is None else True
        gradients_flags = jax.tree.map(lambda _: True, gradients)
        old = state._replace(opt_state=fetch_from_host(state.opt_state, layout.opt_shardings))
        update = functools.partial(self.chain.update, skip_ignored=True)
        own, shared_by_all = dict.fromkeys(carried, True), dict.fromkeys(carried, False)
        with jax.named_scope(UPDATE_SCOPE):
            params, opt_state, means = config.region.run(
                functools.partial(update_and_average_metrics, update, config.workers),
                (gradients, written, old.opt_state, loss, update_key, shares, carried),
                (gradients_flags, flags.params, flags.opt_state, False, False, shares_flag, own),
                (flags.params, flags.opt_state, shared_by_all),
                updated=(1, 2),
            )
        # The compiler removes the sums that these means replace, unless the chain reads the loss.
        loss, metrics = means.pop("loss", loss), metrics | means
        new = old._replace(params=params, opt_state=opt_state, model_state=model_state)
        return self._finish_step(old, new, gradients, loss, metrics)

    def plain_gradients(
        self, batch: PyTree, state: TrainState, frozen: tuple[jax.Array, ...]
    ) -> tuple[jax.Array, PyTree, PyTree]:
        """The workers' losses, gradients and new model states, in a trace that can be read.

        It has the step's keys and micro-batches, but no loss scale, no privacy, and no regions for
        workers or for the stages of ``pipeline_layers``. A loss of the whole batch is one worker.
        """
        config, loss_fn = self.config.loss_config, self.config.loss_fn
        config = dataclasses.replace(
            config,
            loss_fn=getattr(loss_fn, "loss_fn", loss_fn) if config.is_pipeline else loss_fn,
            accumulate=self._choose_num_micro_batches(batch),
            given_mapping="vmap" if config.workers else None,
            partial_axes=(),
            in_backward=None,
            privacy=None,
        )
        of_worker = WorkerLoss(config, self.layout).make_gradient_fn(config.loss_fn)
        (keys, _), shared = make_step_keys(state, config.num_workers), SharedInputs(None, frozen)
        arguments = self._make_worker_arguments(config, state, batch, keys, shared)
        gradients, losses, metrics, model_state = run_on_workers(
            config, of_worker, arguments, self.layout.weight_flags
        )
        # As in the step, the 0/0 of a worker that has counted nothing is dropped.
        if (counts := split_count(metrics)[1]) is not None:
            losses = multiply_by_weight(losses, counts)
            if (lockstep := self.layout.traced.lockstep).axes:
                gradients, _ = lockstep.weight_gradients(gradients, counts, are_counts=True)
        return losses, gradients, model_state

    def _add_gradient_norm(
        self, metrics: Metrics, partial_metrics: Metrics, gradients: PyTree, scale: jax.Array | None
    ) -> tuple[Metrics, Metrics]:
        """Adds each worker's norm to its metrics, or to the terms that the exchange carries.

        With ``term_axes``, the gradients are still terms: to scale them first would copy them.
        """
        config = self.config
        norms = compute_worker_norms(gradients, config.num_workers)
        norms = norms if scale is None else norms / scale.astype(norms.dtype)
        are_averaged = count_shards(self.layout.traced.lockstep.axes, self.mesh) > 1
        name = WORKER_GRAD_NORM if are_averaged else GRAD_NORM
        if config.piggybacks_metrics and norms.dtype == jnp.float32 and name not in metrics:
            return metrics, partial_metrics | {name: norms}
        if config.partial_axes:  # the other metrics are those of one loss
            norms = jnp.sum(norms, keepdims=True)
        return {name: norms} | metrics, partial_metrics

    def _choose_num_micro_batches(self, batch: PyTree) -> int:
        """Where their number changes no result, the next one that divides this batch."""
        config = self.config
        if (asked := self.count_for(batch)) != config.accumulate:
            return asked
        if config.accumulate == 1 or config.is_pipeline or not config.wants_whole_batch:
            return config.accumulate
        samples = batch_size_gcd(batch, config.sample_dims)
        rows, rest = divmod(samples, count_shards(config.all_batch_axes, config.mesh))
        if rest or not rows:  # split_batch says what is wrong
            return config.accumulate
        return next((n for n in range(config.accumulate, rows) if rows % n == 0), rows)

    def _make_worker_arguments(
        self,
        config: StepConfig,
        state: TrainState,
        batch: PyTree,
        keys: jax.Array,
        shared: SharedInputs,
    ) -> tuple[PyTree, ...]:
        """The arguments of ``run_on_workers``, with the micro-batches of this configuration."""
        parts, self._warns_of_uneven_batch = (
            split_batch(config, batch, self._warns_of_uneven_batch),
            False,
        )
        with use_worker_rules(config):
            return state.params, self._prepare_model_state(state), parts, keys, shared

    def _prepare_model_state(self, state: TrainState) -> PyTree:
        """The model's state as the loss gets it."""
        model_state = with_step_number(state.model_state, state.step)
        if (update := self.config.before_step) is None:
            return model_state
        flags = self.layout.flags
        if self.config.model_state == "mean":  # one state for all workers, so one model too
            params = jax.tree.map(
                lambda x, own: mean_over_dim_0(x) if own else x, state.params, flags.params
            )
            return update(params, model_state)
        dims = jax.tree.map(lambda own: 0 if own else None, flags.params)
        return jax.vmap(update, (dims, 0))(state.params, model_state)

    def _gradient_specs(self, state: TrainState) -> PyTree:
        specs = self.layout.zero_specs if self.config.zero >= 2 else self.layout.param_specs
        return filter_like_trainable(unwrap_lookahead(specs), unwrap_lookahead(state.params))

    def _finish_step(
        self, old: TrainState, new: TrainState, gradients: PyTree, loss: jax.Array, metrics: Metrics
    ) -> tuple[TrainState, Metrics]:
        """The step's results, with ``old`` in place of ``new`` if it is skipped.

        Both states are on the devices, and ``new.model_state`` is still that of each worker.
        """
        config, layout = self.config, self.layout
        params, opt_state, model_state = new.params, new.opt_state, new.model_state
        if config.model_state == "mean":
            model_state = jax.tree.map(mean_over_dim_0, model_state)
        scale_skipped: Any = False
        if layout.scales_loss:  # its state is then the outermost
            scale_skipped = opt_state.skipped_steps != old.opt_state.skipped_steps
            model_state = _where(scale_skipped, old.model_state, model_state)
        metrics |= self.chain_metrics(opt_state)
        if config.skip_not_finite and not config.local_steps:
            # Checks the gradients, not the updated state, so that the update can be done in place.
            taken = all_finite((loss, gradients))
            # A step that the loss scale skipped has changed only the scale, which must fall.
            params, opt_state, model_state = _where(
                taken | scale_skipped,
                (params, opt_state, model_state),
                (old.params, old.opt_state, old.model_state),
            )
            metrics["skipped"] = 1.0 - taken.astype(jnp.float32)
        opt_state = send_to_host(opt_state, layout.opt_shardings)
        number = old.step + 1
        model_state = with_step_number(strip_weak_type(model_state), number)
        state = TrainState(number, params, opt_state, model_state, old.key)
        return state, self.learning_rate_metrics(opt_state) | {"loss": loss, **metrics}

    def learning_rate_metrics(self, opt_state: PyTree) -> Metrics:
        """The learning rates in the form of the loss's metrics, if the step reports them."""
        config = self.config
        if not config.diagnostics:
            return {}

        def as_metric(rate: jax.Array, own: bool) -> jax.Array:
            if not config.local_steps:
                return jnp.mean(rate, axis=0) if own else rate
            rate = rate if own else jnp.broadcast_to(rate, (config.num_workers, *rate.shape))
            return self.constrain(rate, PartitionSpec(config.workers))

        flags = get_learning_rates(self.layout.flags.opt_state)
        return jax.tree.map(as_metric, get_learning_rates(opt_state), flags)

    def chain_metrics(self, opt_state: PyTree) -> Metrics:
        """The metrics in the chain's state; means over the workers, unless the steps are local."""
        return jax.tree.map(
            lambda x, own: jnp.mean(x, axis=0) if own and not self.config.local_steps else x,
            get_chain_metrics(opt_state),
            self.layout.metric_flags,
        )

    def constrain(self, x: jax.Array, spec: PartitionSpec) -> jax.Array:
        return jax.lax.with_sharding_constraint(x, NamedSharding(self.mesh, spec))


class GradientReportingProgram(StepProgram):
    """The same step, which also returns the workers' mean gradients, as the metric ``KEY``."""

    KEY = "jdml.gradients"

    def _finish_step(
        self, old: TrainState, new: TrainState, gradients: PyTree, loss: jax.Array, metrics: Metrics
    ) -> tuple[TrainState, Metrics]:
        state, metrics = super()._finish_step(old, new, gradients, loss, metrics)
        return state, metrics | {self.KEY: jax.tree.map(mean_over_dim_0, gradients)}


def make_step_keys(state: TrainState, num_workers: int) -> tuple[jax.Array, jax.Array]:
    """A random key for each worker's loss, and one for the chain."""
    workers_key, update_key = jax.random.split(jax.random.fold_in(state.key, state.step))
    numbers = jnp.arange(num_workers)
    return jax.vmap(lambda i: jax.random.fold_in(workers_key, i))(numbers), update_key


def _finite_or(new: jax.Array, old: jax.Array) -> jax.Array:
    return old if new is old else jnp.where(jnp.isfinite(new), new, old)


def _where(condition: jax.Array, if_true: PyTree, if_false: PyTree) -> PyTree:
    return jax.tree.map(functools.partial(jnp.where, condition), if_true, if_false)
