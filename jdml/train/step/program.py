"""The training step of the Trainer and ``make_step``, as functions that JAX traces.

``StepProgram.step`` takes a gradient, runs the Optax chain, and assembles the new state. How the
gradient is computed, such as per worker or with privacy, is up to its kind
(``jdml.step.gradients``).

A *worker* is one data-parallel replica. Leaves that differ between workers have a leading *worker
dim*, and trees of *flags* mark them with True. With *local steps*, workers communicate only inside
the chain. The public interface is in ``make.py``.
"""

import dataclasses
from typing import Any, cast

import jax
import jax.numpy as jnp
from jax.sharding import Mesh

from jdml._typing import PyTree
from jdml.compiler.gradient_passes.differentiation import LossWeights, Metrics
from jdml.compiler.gradient_passes.frozen import filter_like_trainable, unwrap_lookahead
from jdml.sharding.batches.counts import multiply_by_weight, split_count
from jdml.step.gradients.in_backward import InBackwardGradient, OptimizerLayout
from jdml.step.gradients.interface import GradientInputs, Gradients, WeightLayout
from jdml.step.gradients.loss_gradient import LossGradient
from jdml.step.gradients.per_worker import WorkerGradient
from jdml.step.gradients.running_totals import add_increments
from jdml.step.gradients.worker_map import split_step_key, use_worker_rules
from jdml.step.state.offload import fetch_from_host, send_to_host
from jdml.step.workers.chain import WorkerChain
from jdml.step.workers.region import strip_weak_type
from jdml.train.loss_scale import all_finite
from jdml.train.privacy.clipping import NOT_FINITE
from jdml.train.privacy.gradient import PrivateGradient, check_private_config
from jdml.train.privacy.secret import SecretKeys
from jdml.train.state import TrainState
from jdml.train.step import diagnostics, skipping
from jdml.train.step.config import StepConfig
from jdml.train.step.consensus import mean_over_dim_0
from jdml.train.step.layout import StateShardings, find_layout
from jdml.train.step.param_writes import apply_writes
from jdml.train.step.step_number import with_step_number
from jdml.train.step.update import apply_gradients, combine_workers

StepGradient = WorkerGradient | InBackwardGradient | PrivateGradient


class StepProgram:
    """The initializer and the step for a ``StepConfig``. Call :meth:`prepare` before tracing."""

    def __init__(self, config: StepConfig) -> None:
        self._given_config = config
        self._prepared: tuple[StateShardings, StepGradient] | None = None
        self._secret_keys = None
        if config.privacy is not None:
            check_private_config(config, config.privacy)
            self._secret_keys = SecretKeys("noise", config.privacy.insecure_seed)

    def step(
        self, state: TrainState, batch: PyTree, frozen: tuple[Any, ...] = (), secret: Any = None
    ) -> tuple[TrainState, Metrics]:
        """Runs one training step; :meth:`extra_args` gives the last two arguments."""
        config, layout = self.config, self.layout
        inputs = self._make_inputs(state, batch, frozen)
        if layout.scales_loss:
            inputs = inputs._replace(scale=state.opt_state.loss_scale)
        if secret is not None:  # Each step of a call gets different keys.
            inputs = inputs._replace(secret=secret ^ state.step.astype(jnp.uint32))
        result = self.gradient(inputs)

        # Prepare the results of the workers for the optimizer.
        params, result = self._apply_writes(state.params, result)
        if config.diagnostics:
            result = diagnostics.add_gradient_norm(config, layout, result, inputs.scale)
        if config.skip_not_finite and config.local_steps:
            result = skipping.skip_on_own_worker(result, state.model_state)
        result, shares = combine_workers(config, layout, result)

        # Update the parameters, and then the model state, which may hold their moving average.
        old = state._replace(opt_state=fetch_from_host(state.opt_state, layout.opt_shardings))
        # A private loss gets a secret key, which leaves the step's key to the chain.
        key = make_step_keys(state, 1)[1] if config.privacy is None else inputs.key
        written = old._replace(params=params)
        new, metrics = apply_gradients(config, layout, written, result, shares, key)
        new = new._replace(model_state=self._merge_model_states(old.model_state, result))
        if config.after_update is not None:
            new = new._replace(model_state=config.after_update(old, new))
        metrics |= diagnostics.get_optimizer_metrics(config, layout, new.opt_state)

        # Undo a step that is skipped.
        has_reduced_scale: Any = False
        if layout.scales_loss:
            new, has_reduced_scale = skipping.follow_loss_scale(old, new)
        if config.skip_not_finite and not config.local_steps:
            # Checks the gradients, not the new state, so that the update can be done in place.
            is_finite = all_finite((metrics["loss"], result.gradients))
            new = skipping.select_state(is_finite | has_reduced_scale, new, old)
            metrics[skipping.SKIPPED] = 1.0 - is_finite.astype(jnp.float32)

        if config.diagnostics:
            metrics = diagnostics.get_learning_rate_metrics(config, layout, new.opt_state) | metrics
        metrics |= diagnostics.report_gradients(config, result.gradients)
        next_step = state.step + 1
        opt_state = send_to_host(new.opt_state, layout.opt_shardings)
        model_state = with_step_number(strip_weak_type(new.model_state), next_step)
        return TrainState(next_step, new.params, opt_state, model_state, state.key), metrics

    def _make_inputs(
        self, state: TrainState, batch: PyTree, frozen: tuple[Any, ...]
    ) -> GradientInputs:
        model_state = with_step_number(state.model_state, state.step)
        if self.config.before_step is not None:
            with use_worker_rules(self.config.loss_config):
                model_state = self._run_before_step(state.params, model_state)
        return GradientInputs(
            LossWeights(unwrap_lookahead(state.params), frozen, model_state),
            batch,
            key=jax.random.fold_in(state.key, state.step),
            optimized=(state.params, state.opt_state),
        )

    def _run_before_step(self, params: PyTree, model_state: PyTree) -> PyTree:
        update, flags = self.config.before_step, self.layout.flags.params
        assert update is not None
        if self.config.model_state == "mean":  # a shared state is updated from the mean model
            mean = jax.tree.map(lambda x, flag: mean_over_dim_0(x) if flag else x, params, flags)
            return update(mean, model_state)
        dims = jax.tree.map(lambda per_worker: 0 if per_worker else None, flags)
        return jax.vmap(update, (dims, 0))(params, model_state)

    def _apply_writes(self, params: PyTree, result: Gradients) -> tuple[PyTree, Gradients]:
        """Applies the changes that the loss has made to its parameters, and sent as metrics."""
        if self.config.privacy is not None:  # Only the noisy gradients may reach the state.
            return params, result
        written, metrics = apply_writes(params, self.layout.flags.params, result.metrics)
        if self.layout.scales_loss or self.config.skip_not_finite:
            written = skipping.keep_finite_writes(written, params)
        return written, result.replace(metrics=metrics)

    def _merge_model_states(self, old: PyTree, result: Gradients) -> PyTree:
        """Returns the model state to keep, given that of each worker."""
        model_state = result.model_state
        if result.running_totals:
            model_state = add_increments(result.running_totals, old, model_state)
        if self.config.model_state == "mean":
            model_state = jax.tree.map(mean_over_dim_0, model_state)
        return model_state

    def initial_state(self, params: PyTree, key: jax.Array, model_state: PyTree) -> TrainState:
        """Returns the state before the first step; ``params`` excludes the frozen parameters."""

        def on_worker(params: PyTree, model_state: PyTree) -> tuple[PyTree, PyTree, PyTree]:
            return params, self.chain.init_state(params), model_state

        # Copy the inputs, or donating the state would delete the caller's arrays.
        params, model_state = jax.tree.map(jnp.copy, (params, model_state))
        input_flags = jax.tree.map(lambda _: False, (params, model_state))
        flags = self.layout.flags
        result_flags = flags.params, flags.opt_state, flags.model_state
        params, opt_state, model_state = self.config.region.run(
            on_worker, (params, model_state), input_flags, result_flags
        )
        return TrainState(jnp.zeros((), jnp.int32), params, opt_state, model_state, jnp.copy(key))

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
            given_mapping="vmap" if config.workers else None,
            partial_axes=(),
            may_share_loss=False,
            warns_of_uneven_batch=False,
            in_backward=None,
            privacy=None,
            loss_per_part=config.loss_per_part or config.privacy is not None,
        )
        inputs = self._make_inputs(state, batch, frozen)
        result = _choose_gradient(config, self.layout)(inputs)
        losses, gradients = result.loss, result.gradients
        # As in the step, discard the NaN (0/0) of a worker whose count is 0.
        if (counts := split_count(result.metrics)[1]) is not None:
            losses = multiply_by_weight(losses, counts)
            if (lockstep := self.layout.traced.lockstep).axes:
                gradients, _ = lockstep.weight_gradients(gradients, counts, are_counts=True)
        return losses, gradients, result.model_state

    # The state's layout, and what depends on it

    def prepare(self, params: PyTree, key: jax.Array, model_state: PyTree) -> bool:
        """Finds the state's layout for these arrays, and returns whether it has changed."""
        layout = find_layout(self._given_config, params, key, model_state)
        if self.is_prepared and self.layout.signature == layout.signature:
            return False
        self._prepared = layout, _choose_gradient(self._given_config, layout)
        return True

    @property
    def is_prepared(self) -> bool:
        """Whether the state's layout is known."""
        return self._prepared is not None

    def _get_prepared(self) -> tuple[StateShardings, StepGradient]:
        if self._prepared is None:
            raise ValueError("Call init_state(params), or its abstract(params), first.")
        return self._prepared

    @property
    def layout(self) -> StateShardings:
        """The shapes and shardings of the state."""
        return self._get_prepared()[0]

    @property
    def gradient(self) -> StepGradient:
        """The kind of gradient that the step takes."""
        return self._get_prepared()[1]

    @property
    def loss(self) -> LossGradient:
        """The gradient of one worker, which reports on its last trace."""
        return self.gradient.loss

    @property
    def config(self) -> StepConfig:
        """The configuration. It gets ``partial_axes`` if a trace lets workers share their loss."""
        return cast(StepConfig, self.gradient.config) if self.is_prepared else self._given_config

    @property
    def chain(self) -> WorkerChain:
        """The Optax chain, set up to run on a worker."""
        return self.layout.traced.chain

    @property
    def mesh(self) -> Mesh:
        """The mesh with Auto axes."""
        return self.config.mesh

    @property
    def passes_per_step(self) -> int:
        """The number of loss evaluations per step, for estimating the expected communication."""
        # A private gradient is traced with its loop over the micro-batches.
        return self.config.accumulate if self.config.privacy is None else 1

    def trained(self, params: PyTree) -> PyTree:
        """Returns the parameters with None in place of the frozen ones."""
        return self.layout.trained(params) if self.is_prepared else params

    def get_unweighted_metrics(self) -> dict[str, PyTree]:
        """Returns the per-worker flags of the metrics that do not come from the loss."""
        flags = dict(self.layout.metric_flags)
        if self.config.skip_not_finite:
            flags[skipping.SKIPPED] = True
        if self.config.privacy is not None:
            flags[NOT_FINITE] = True
        return flags

    # The arguments of a call

    def check_call(self, state: TrainState) -> None:
        """Raises ``ValueError`` if the step must not be called with this state."""
        if self._secret_keys is not None and isinstance(state.step, jax.core.Tracer):
            raise ValueError(
                "step: a private step cannot be called inside jit or scan, whose program would "
                "hold the secret and repeat the noise. Call it directly, or use steps_per_call."
            )

    def extra_args(self, frozen: tuple[Any, ...]) -> tuple[Any, ...]:
        """Returns the step's arguments after state and batch, given the frozen parameters."""
        if self._secret_keys is None:
            return self.extra_shapes(frozen)
        frozen, secret = self.extra_shapes(frozen)
        return frozen, self._secret_keys.take(len(secret))

    def extra_shapes(self, frozen: tuple[Any, ...]) -> tuple[Any, ...]:
        """Returns stand-ins for :meth:`extra_args` that are valid only for tracing."""
        if self._secret_keys is None:
            return () if self.layout.frozen_split is None else (frozen,)
        num_keys = 1 + len(jax.tree.leaves(self.layout.flags.params))  # for the loss, and each leaf
        return frozen, jax.ShapeDtypeStruct((num_keys, 4), jnp.uint32)


def _choose_gradient(config: StepConfig, layout: StateShardings) -> StepGradient:
    """Returns the kind of gradient that the configuration asks for."""
    flags = layout.flags
    is_sharded = config.zero >= 2 or config.privacy is not None
    gradient_specs = unwrap_lookahead(layout.zero_specs if is_sharded else layout.param_specs)
    specs = unwrap_lookahead(layout.param_specs), layout.frozen_specs, layout.model_state_specs
    frozen_flags = (False,) * len(layout.frozen_specs)
    weights = WeightLayout(
        LossWeights(*specs),
        layout.join,
        # A partial gradient has the size of the full gradient, which would defeat zero=2.
        may_keep_partials=not is_sharded,
        per_worker=LossWeights(unwrap_lookahead(flags.params), frozen_flags, flags.model_state),
        gradient_specs=filter_like_trainable(
            gradient_specs, unwrap_lookahead(layout.traced.shapes)
        ),
    )
    if config.privacy is not None:
        return PrivateGradient(config, weights, config.privacy, layout.scales_loss)
    if config.in_backward is not None:
        optimizer = OptimizerLayout(
            layout.traced.chain,
            flags=(flags.params, flags.opt_state),
            shardings=layout.opt_shardings,
            may_update_early=config.optimizer_memory == "device" and not config.skip_not_finite,
        )
        return InBackwardGradient(config, weights, optimizer)
    has_plain_optimizer = layout.traced.plain_axes == config.worker_axes
    return WorkerGradient(config, weights, prefers_shared_loss=has_plain_optimizer)


def make_step_keys(state: TrainState, num_workers: int) -> tuple[jax.Array, jax.Array]:
    """Returns an array with a random key for each worker's loss, and a key for the Optax chain."""
    return split_step_key(jax.random.fold_in(state.key, state.step), num_workers)
