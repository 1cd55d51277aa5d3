"""The functions of a training step that JAX traces.

``StepProgram.step`` computes the gradients on each *worker* (data-parallel replica), and then runs
the Optax chain in a ``shard_map`` over the workers, where the chain's transformations communicate.
Leaves that differ between workers have a leading worker dim, and trees of *flags* mark them with
True. If the loss returns a *count* of examples or tokens, the workers are weighted by it.

Two settings change the step. With ``partial_axes``, the workers compute one *shared loss* on the
global batch, and each holds a partial (unreduced) sum of its gradient. With ``local_steps``,
workers communicate only inside the chain, so metrics keep their worker dim. The first trace of
``make_step`` sets ``partial_axes`` itself where a loss per worker would change the result.

The public interface is in ``make.py``. ``InBackwardProgram`` and ``PrivateProgram`` are subclasses.
"""

import contextlib
import dataclasses
import functools
from collections.abc import Callable, Iterator
from typing import Any

import jax
import jax.numpy as jnp
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from jdml._typing import PyTree
from jdml.compiler.drivers.gradient_stage import round_up_to_divisor
from jdml.compiler.gradient_passes.differentiation import GradientResult, Metrics, SharedInputs
from jdml.compiler.gradient_passes.frozen import filter_like_trainable, unwrap_lookahead
from jdml.compiler.passes import StepSettings, run_step_passes
from jdml.compiler.step_passes.whole_matrices.optimizer import MatrixSettings
from jdml.sharding.batches.counts import multiply_by_weight, split_count, with_count
from jdml.sharding.batches.samples import batch_size_gcd
from jdml.sharding.trees.divisibility import count_shards, entry_to_axes
from jdml.step.state.offload import fetch_from_host, send_to_host
from jdml.step.workers.chain import WorkerChain, get_chain_metrics
from jdml.step.workers.region import strip_weak_type
from jdml.tracing.scopes import UPDATE_SCOPE
from jdml.train.loss_scale import all_finite
from jdml.train.state import TrainState
from jdml.train.step.config import StepConfig
from jdml.train.step.consensus import mean_over_dim_0
from jdml.train.step.diagnostics import (
    GRAD_NORM,
    WORKER_GRAD_NORM,
    compute_worker_norms,
    get_learning_rates,
)
from jdml.train.step.layout import StateShardings, find_layout
from jdml.train.step.loss.batch import split_batch
from jdml.train.step.loss.objective import SplitLossError
from jdml.train.step.loss.param_writes import apply_writes
from jdml.train.step.loss.partial_metrics import split_partial_metrics, update_and_average_metrics
from jdml.train.step.loss.running_totals import add_increments
from jdml.train.step.loss.step_number import with_step_number
from jdml.train.step.loss.worker_loss import WorkerLoss
from jdml.train.step.loss.worker_weighting import average_worker_metrics
from jdml.train.step.loss.workers import run_on_workers, use_worker_rules


class StepProgram:
    """The traceable initializer and step function for a ``StepConfig``.

    Call :meth:`prepare` before tracing. Subclasses reject unsupported options in their
    constructors.
    """

    def __init__(self, config: StepConfig) -> None:
        self.config = config
        self._loss: WorkerLoss | None = None
        self._warns_of_uneven_batch = config.warns_of_uneven_batch

    def prepare(self, params: PyTree, key: jax.Array, model_state: PyTree) -> bool:
        """Finds the state's layout for these arrays, and returns whether it has changed."""
        old = self.layout if self.is_prepared else None
        layout = find_layout(self.config, params, key, model_state)
        self.check_layout(layout)
        if old is not None and old.signature == layout.signature:
            return False
        if self.config.may_share_loss:  # The next trace decides anew.
            self.config = dataclasses.replace(self.config, partial_axes=())
        self._loss = WorkerLoss(self.config.loss_config, layout)
        return True

    @property
    def is_prepared(self) -> bool:
        """Whether the state's layout is known."""
        return self._loss is not None

    @property
    def loss(self) -> WorkerLoss:
        """The builder of the per-worker gradient function."""
        if self._loss is None:
            raise ValueError("Call init_state(params), or its abstract(params), first.")
        return self._loss

    @property
    def layout(self) -> StateShardings:
        """The shapes and shardings of the state."""
        return self.loss.layout

    @property
    def chain(self) -> WorkerChain:
        """The Optax chain, set up to run on a worker."""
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
        """Returns the parameters with None in place of the frozen ones."""
        return self.layout.trained(params) if self.is_prepared else params

    # Hooks for subclasses

    def check_layout(self, layout: StateShardings) -> None:
        """Raises an error if this kind of step does not support the state's layout."""

    def check_call(self, state: TrainState) -> None:
        """Raises an error if this kind of step must not be called with this state."""

    def extra_args(self, frozen: tuple[Any, ...]) -> tuple[Any, ...]:
        """Returns the step's arguments after state and batch, given the frozen parameters."""
        return () if self.layout.frozen_split is None else (frozen,)

    def extra_shapes(self, frozen: tuple[Any, ...]) -> tuple[Any, ...]:
        """Returns stand-ins for :meth:`extra_args` that are valid only for tracing."""
        return self.extra_args(frozen)

    @property
    def passes_per_step(self) -> int:
        """The number of loss evaluations per step, for estimating the expected communication."""
        return self.config.accumulate

    def get_unweighted_metrics(self) -> dict[str, PyTree]:
        """Returns the per-worker flags of the metrics that do not come from the loss."""
        skipped = {"skipped": True} if self.config.skip_not_finite else {}
        return {**self.layout.metric_flags, **skipped}

    # Traced functions

    def initial_state(self, params: PyTree, key: jax.Array, model_state: PyTree) -> TrainState:
        """Returns the state before the first step; ``params`` excludes the frozen parameters."""

        def on_worker(params: PyTree, model_state: PyTree) -> tuple[PyTree, PyTree, PyTree]:
            return params, self.chain.init_state(params), model_state

        # Copy the inputs, or donating the state would delete the caller's arrays.
        params, model_state = jax.tree.map(jnp.copy, (params, model_state))
        input_flags = jax.tree.map(lambda _: False, (params, model_state))
        flags = (
            self.layout.flags.params,
            self.layout.flags.opt_state,
            self.layout.flags.model_state,
        )
        params, opt_state, model_state = self.config.region.run(
            on_worker, (params, model_state), input_flags, flags
        )
        return TrainState(jnp.zeros((), jnp.int32), params, opt_state, model_state, jnp.copy(key))

    def step(
        self, state: TrainState, batch: PyTree, *extra_args: Any
    ) -> tuple[TrainState, Metrics]:
        """Runs one training step, and returns the new state and the metrics.

        1. Compute each worker's gradients, loss, metrics and model state.
        2. With local steps and ``skip_not_finite``, zero the gradients of non-finite workers.
        3. Average the metrics, and weight the gradients by the workers' shares of the count.
        4. Run the Optax chain, and reduce the metrics that are still partial sums.
        5. Assemble the new state, undoing the update if the step is skipped (``_finish_step``).
        """
        config, layout = self.config, self.layout
        if (num_micro_batches := self._choose_num_micro_batches(batch)) != config.accumulate:
            adapted_program = type(self)(dataclasses.replace(config, accumulate=num_micro_batches))
            adapted_program._loss = WorkerLoss(adapted_program.config.loss_config, layout)
            return adapted_program.step(state, batch, *extra_args)
        flags = layout.flags
        _, update_key = make_step_keys(state, 1)
        frozen = extra_args[0] if extra_args else ()
        shared = SharedInputs(state.opt_state.loss_scale if layout.scales_loss else None, frozen)
        if config.can_share_loss and not (config.partial_axes or layout.weights_differ):
            results = self._choose_and_run_loss(state, batch, shared)
            config = self.config  # The workers may now share their loss.
        else:
            results = self._bind_loss(state, batch, shared)()
        gradients, losses, metrics, model_state = results
        metrics, partials = split_partial_metrics(metrics)
        # A shared loss ran as a single worker. Drop that dim of size 1, so that the dim of the
        # partial sums becomes the worker dim.
        if config.partial_axes:
            gradients, partials = jax.tree.map(lambda x: x[0], (gradients, partials))
        if config.shares_keys:
            first_key = make_step_keys(state, 1)[0][0]  # worker_keys[0] would need a broadcast
            model_state = self.loss.with_first_worker_keys(
                model_state, state.model_state, first_key
            )
        # Changes that the loss made to its parameters arrive among the metrics.
        written_params, metrics = apply_writes(state.params, flags.params, metrics)
        if layout.scales_loss or config.skip_not_finite:  # a skipped step must leave no NaN
            written_params = jax.tree.map(_finite_or, written_params, state.params)
        gradients = jax.tree.map(
            lambda g, spec: self.constrain(g, PartitionSpec(config.workers, *spec)),
            gradients,
            self._gradient_specs(state),
        )
        if self._logs_norm and GRAD_NORM not in metrics:
            metrics, partials = self._add_gradient_norm(metrics, partials, gradients, shared.scale)
        if config.partial_axes:  # the mean over the workers then adds up the partial sums
            gradients, partials = jax.tree.map(
                lambda x: x * config.num_workers, (gradients, partials)
            )
        worker_metrics = metrics | {"loss": losses}
        if config.local_steps and config.skip_not_finite:
            finite = jax.vmap(all_finite)((losses, gradients))
            zeros = jax.tree.map(jnp.zeros_like, gradients)
            gradients, model_state = jax.vmap(_where)(
                finite, (gradients, model_state), (zeros, state.model_state)
            )
            worker_metrics["skipped"] = 1.0 - finite.astype(jnp.float32)
            metrics, counts = split_count(metrics)  # a worker that skips gets a count of 0
            counts = jnp.where(finite, 1.0 if counts is None else counts, 0.0)
            metrics = jax.vmap(with_count)(metrics, counts)
        # With local steps the compiler removes these means, unless the chain reads the loss.
        loss, metrics, shares = average_worker_metrics(losses, metrics)
        if config.local_steps:
            metrics = jax.tree.map(
                lambda x: self.constrain(x, PartitionSpec(config.workers)), worker_metrics
            )
            shares = split_count(worker_metrics)[1]
        # Workers whose parameters stay equal weight their gradients by their counts.
        if shares is not None and layout.traced.lockstep.axes:
            gradients, shares = layout.traced.lockstep.weight_gradients(
                gradients, shares, are_counts=config.local_steps
            )
        else:
            shares = None
        shares_flag = None if shares is None else True
        gradients_flags = jax.tree.map(lambda _: True, gradients)
        old = state._replace(opt_state=fetch_from_host(state.opt_state, layout.opt_shardings))
        stacks = self.loss.stage.stacked_gradients
        chain_update = functools.partial(self.chain.update, skip_ignored=True, stacks=stacks)
        update = functools.partial(update_and_average_metrics, chain_update, config.workers)
        partial_flags = dict.fromkeys(partials, True)
        mean_flags = dict.fromkeys(partials, False)
        with jax.named_scope(UPDATE_SCOPE):
            # The three tuples are the arguments, their flags, and the flags of the results.
            params, opt_state, means = config.region.run(
                self.distribute_update(update, layout.opt_specs),
                (gradients, written_params, old.opt_state, loss, update_key, shares, partials),
                (
                    gradients_flags,
                    flags.params,
                    flags.opt_state,
                    False,
                    False,
                    shares_flag,
                    partial_flags,
                ),
                (flags.params, flags.opt_state, mean_flags),
                updated=(1, 2),  # Parameters and optimizer state reuse their buffers.
            )
        # The compiler removes the sums that these means replace, unless the chain reads the loss.
        loss = means.pop("loss", loss)
        metrics = metrics | means
        new = old._replace(params=params, opt_state=opt_state, model_state=model_state)
        return self._finish_step(old, new, gradients, loss, metrics)

    def _choose_and_run_loss(
        self, state: TrainState, batch: PyTree, shared: SharedInputs
    ) -> GradientResult:
        """Runs a loss per worker, or a shared loss if that is needed for one device's result.

        A plain optimizer gets a shared loss if there is one. With a method, the workers keep their
        own losses and random keys, unless that would change a result. A loss cannot be shared if it
        names the workers' axis, or is written for the size of one worker's batch.
        """

        def run() -> GradientResult:
            return self._bind_loss(state, batch, shared)()

        refusal = None
        if self.layout.traced.plain_axes != self.config.worker_axes:
            try:
                return run()
            except SplitLossError as error:
                refusal = error
        try:
            with self._sharing_loss():
                return run()
        except SplitLossError:  # The micro-batches change the result.
            raise
        except Exception as cause:  # A loss for one worker may fail in any way.
            if refusal is not None:
                raise refusal from cause
        return run()  # This also reports a fault of the loss itself.

    @contextlib.contextmanager
    def _sharing_loss(self) -> Iterator[None]:
        """Lets the workers share one loss from now on, unless the block raises an error."""
        config, loss = self.config, self.loss
        self.config = dataclasses.replace(config, partial_axes=entry_to_axes(config.workers))
        self._loss = WorkerLoss(self.config.loss_config, loss.layout)
        try:
            yield
        except BaseException:
            self.config, self._loss = config, loss
            raise

    def _bind_loss(
        self, state: TrainState, batch: PyTree, shared: SharedInputs
    ) -> Callable[[], GradientResult]:
        """Returns the call that computes the workers' gradients, as the configuration now is."""
        config = self.config.loss_config
        keys, _ = make_step_keys(state, config.num_workers)
        arguments = self._make_worker_arguments(config, state, batch, keys, shared)
        gradient_fn = self.loss.make_gradient_fn(config.loss_fn)
        flags = self.layout.weight_flags
        return functools.partial(run_on_workers, config, gradient_fn, arguments, flags)

    @property
    def may_stack_layers(self) -> bool:
        """Whether a pipeline's layers are stacked later, so that passes need the whole step."""
        return self.config.is_pipeline and not self.config.workers

    def distribute_update(
        self, update: Callable[..., PyTree], opt_specs: PyTree
    ) -> Callable[..., PyTree]:
        """Lets ``update(gradients, params, opt_state, ...)`` give whole matrices to the devices."""
        if self.may_stack_layers:
            return update
        specs, shapes = self.layout.zero_specs, self.layout.traced.shapes
        gradient_specs = filter_like_trainable(unwrap_lookahead(specs), unwrap_lookahead(shapes))
        matrices = MatrixSettings(self.mesh, (gradient_specs, specs, opt_specs))
        return run_step_passes(update, StepSettings(matrices=matrices))

    def plain_gradients(
        self, batch: PyTree, state: TrainState, frozen: tuple[jax.Array, ...]
    ) -> tuple[jax.Array, PyTree, PyTree]:
        """Returns the workers' losses, gradients and model states, with a jaxpr for debugging.

        It uses the step's keys and micro-batches, but no loss scale, no privacy, and no
        ``shard_map`` over the workers or the stages of ``pipeline_layers``. A loss on the global
        batch counts as one worker.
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
            loss_per_part=config.loss_per_part or config.privacy is not None,
        )
        gradient_fn = WorkerLoss(config, self.layout).make_gradient_fn(config.loss_fn)
        keys, _ = make_step_keys(state, config.num_workers)
        shared = SharedInputs(None, frozen)
        arguments = self._make_worker_arguments(config, state, batch, keys, shared)
        gradients, losses, metrics, model_state = run_on_workers(
            config, gradient_fn, arguments, self.layout.weight_flags
        )
        # As in the step, discard the NaN (0/0) of a worker whose count is 0.
        if (counts := split_count(metrics)[1]) is not None:
            losses = multiply_by_weight(losses, counts)
            if (lockstep := self.layout.traced.lockstep).axes:
                gradients, _ = lockstep.weight_gradients(gradients, counts, are_counts=True)
        return losses, gradients, model_state

    def _add_gradient_norm(
        self, metrics: Metrics, partial_metrics: Metrics, gradients: PyTree, scale: jax.Array | None
    ) -> tuple[Metrics, Metrics]:
        """Adds the gradient norms to ``metrics`` or to ``partial_metrics``, and returns both.

        With ``partial_axes``, the gradients have not yet been multiplied by the number of workers,
        because scaling them before taking the norm would copy them.
        """
        config = self.config
        norms = compute_worker_norms(gradients, config.num_workers)
        norms = norms if scale is None else norms / scale.astype(norms.dtype)
        are_averaged = count_shards(self.layout.traced.lockstep.axes, self.mesh) > 1
        name = WORKER_GRAD_NORM if are_averaged else GRAD_NORM
        if config.piggybacks_metrics and norms.dtype == jnp.float32 and name not in metrics:
            return metrics, partial_metrics | {name: norms}
        if config.partial_axes:  # a shared loss has one value per metric, not one per worker
            norms = jnp.sum(norms, keepdims=True)
        return {name: norms} | metrics, partial_metrics

    def _choose_num_micro_batches(self, batch: PyTree) -> int:
        """Returns the number of micro-batches for this batch.

        With exact accumulation the number does not affect the result, so ``accumulate`` is rounded
        up to a divisor of the per-device batch size, and capped at that size.
        """
        config = self.config
        if config.accumulate == 1 or config.is_pipeline or not config.wants_whole_batch:
            return config.accumulate
        batch_size = batch_size_gcd(batch, config.sample_dims)
        per_device, remainder = divmod(batch_size, count_shards(config.all_batch_axes, config.mesh))
        if remainder or not per_device:  # split_batch reports the error
            return config.accumulate
        return round_up_to_divisor(config.accumulate, per_device)

    def _make_worker_arguments(
        self,
        config: StepConfig,
        state: TrainState,
        batch: PyTree,
        keys: jax.Array,
        shared: SharedInputs,
    ) -> tuple[PyTree, ...]:
        """Splits the batch as ``config`` specifies; returns the arguments of ``run_on_workers``."""
        batches = split_batch(config, batch, self._warns_of_uneven_batch)
        self._warns_of_uneven_batch = False  # Only the first trace warns.
        with use_worker_rules(config):
            return state.params, self._prepare_model_state(state), batches, keys, shared

    def _prepare_model_state(self, state: TrainState) -> PyTree:
        """Returns the loss's model state, with the step number and ``before_step`` applied."""
        model_state = with_step_number(state.model_state, state.step)
        if (update := self.config.before_step) is None:
            return model_state
        flags = self.layout.flags
        if self.config.model_state == "mean":  # a shared state is updated from the mean model
            params = jax.tree.map(
                lambda x, per_worker: mean_over_dim_0(x) if per_worker else x,
                state.params,
                flags.params,
            )
            return update(params, model_state)
        dims = jax.tree.map(lambda per_worker: 0 if per_worker else None, flags.params)
        return jax.vmap(update, (dims, 0))(state.params, model_state)

    def _gradient_specs(self, state: TrainState) -> PyTree:
        specs = self.layout.zero_specs if self.config.zero >= 2 else self.layout.param_specs
        return filter_like_trainable(unwrap_lookahead(specs), unwrap_lookahead(state.params))

    def _finish_step(
        self, old: TrainState, new: TrainState, gradients: PyTree, loss: jax.Array, metrics: Metrics
    ) -> tuple[TrainState, Metrics]:
        """Returns the final state and metrics, reverting to ``old`` if the step is skipped.

        Both states are in device memory, and ``new.model_state`` still has its worker dim.
        """
        config, layout = self.config, self.layout
        params, opt_state, model_state = new.params, new.opt_state, new.model_state
        if totals := self.loss.running_totals:
            model_state = add_increments(totals, old.model_state, model_state)
        if config.model_state == "mean":
            model_state = jax.tree.map(mean_over_dim_0, model_state)
        if config.after_update is not None:
            model_state = config.after_update(old, new._replace(model_state=model_state))
        scale_skipped: Any = False
        if layout.scales_loss:  # opt_state is then a DynamicLossScaleState
            scale_skipped = opt_state.skipped_steps != old.opt_state.skipped_steps
            model_state = _where(scale_skipped, old.model_state, model_state)
        metrics |= self.chain_metrics(opt_state)
        if config.skip_not_finite and not config.local_steps:
            # Checks the gradients, not the updated state, so that the update can be done in place.
            taken = all_finite((loss, gradients))
            # If the loss scale skipped the step, keep the new state: only the scale was reduced.
            params, opt_state, model_state = _where(
                taken | scale_skipped,
                (params, opt_state, model_state),
                (old.params, old.opt_state, old.model_state),
            )
            metrics["skipped"] = 1.0 - taken.astype(jnp.float32)
        opt_state = send_to_host(opt_state, layout.opt_shardings)
        next_step = old.step + 1
        model_state = with_step_number(strip_weak_type(model_state), next_step)
        state = TrainState(next_step, params, opt_state, model_state, old.key)
        return state, self.learning_rate_metrics(opt_state) | {"loss": loss, **metrics}

    def learning_rate_metrics(self, opt_state: PyTree) -> Metrics:
        """Returns the learning rates, shaped like the loss's metrics, if diagnostics are on."""
        config = self.config
        if not config.diagnostics:
            return {}

        def as_metric(rate: jax.Array, per_worker: bool) -> jax.Array:
            if not config.local_steps:
                return jnp.mean(rate, axis=0) if per_worker else rate
            rate = rate if per_worker else jnp.broadcast_to(rate, (config.num_workers, *rate.shape))
            return self.constrain(rate, PartitionSpec(config.workers))

        flags = get_learning_rates(self.layout.flags.opt_state)
        return jax.tree.map(as_metric, get_learning_rates(opt_state), flags)

    def chain_metrics(self, opt_state: PyTree) -> Metrics:
        """Returns the optimizer state's metrics, averaged over workers unless steps are local."""
        return jax.tree.map(
            lambda x, flag: jnp.mean(x, axis=0) if flag and not self.config.local_steps else x,
            get_chain_metrics(opt_state),
            self.layout.metric_flags,
        )

    def constrain(self, x: jax.Array, spec: PartitionSpec) -> jax.Array:
        return jax.lax.with_sharding_constraint(x, NamedSharding(self.mesh, spec))


class GradientReportingProgram(StepProgram):
    """A step that also returns the workers' mean gradients, as the metric ``KEY``."""

    KEY = "jdml.gradients"

    def _finish_step(
        self, old: TrainState, new: TrainState, gradients: PyTree, loss: jax.Array, metrics: Metrics
    ) -> tuple[TrainState, Metrics]:
        state, metrics = super()._finish_step(old, new, gradients, loss, metrics)
        return state, metrics | {self.KEY: jax.tree.map(mean_over_dim_0, gradients)}


def make_step_keys(state: TrainState, num_workers: int) -> tuple[jax.Array, jax.Array]:
    """Returns an array with a random key for each worker's loss, and a key for the Optax chain."""
    workers_key, update_key = jax.random.split(jax.random.fold_in(state.key, state.step))
    indices = jnp.arange(num_workers)
    return jax.vmap(lambda i: jax.random.fold_in(workers_key, i))(indices), update_key


def _finite_or(new: jax.Array, old: jax.Array) -> jax.Array:
    return old if new is old else jnp.where(jnp.isfinite(new), new, old)


def _where(condition: jax.Array, if_true: PyTree, if_false: PyTree) -> PyTree:
    return jax.tree.map(functools.partial(jnp.where, condition), if_true, if_false)
