"""The training step of the Trainer and ``make_step``, as an ordinary function for the builder.

``UpdateFunction.step`` takes a gradient, runs the Optax chain, and assembles the new state. How the
gradient is computed, such as per worker or with privacy, is up to its kind
(``jdml.step.build.gradients``). The public interface is in ``make.py``.
"""

import dataclasses
import functools
from collections.abc import Callable, Iterator
from typing import Any, cast

import jax
import jax.numpy as jnp
from jax.extend.core import Jaxpr, JaxprEqn
from jax.sharding import NamedSharding

from jdml._typing import Metrics, PyTree
from jdml.compiler.gradient_passes.differentiation import LossWeights
from jdml.compiler.gradient_passes.frozen import filter_like_trainable, unwrap_lookahead
from jdml.compiler.passes import StepSettings, run_step_passes
from jdml.compiler.step_passes.overlap.barriers import OverlapSettings, can_overlap
from jdml.compiler.step_passes.overlap.scans import can_overlap_scans
from jdml.compiler.step_passes.whole_matrices.optimizer import (
    MatrixSettings,
    find_matrix_operations,
)
from jdml.compiler.step_plan import Decision, MemoryPolicy, ShardedPositions
from jdml.compiler.xla_options import CompilerOptions
from jdml.sharding.batches.counts import multiply_by_weight, split_count
from jdml.sharding.batches.samples import make_batch_spec, resolve_sample_dims
from jdml.sharding.operations.gathered import warn_of_unused_codec
from jdml.sharding.user_mesh.roles import UserMesh
from jdml.step.build.gradients.in_backward import InBackwardGradient
from jdml.step.build.gradients.interface import GradientInputs, Gradients, WeightLayout
from jdml.step.build.gradients.loss_gradient import LossGradient
from jdml.step.build.gradients.per_worker import WorkerGradient
from jdml.step.build.gradients.running_totals import add_increments
from jdml.step.build.gradients.worker_map import split_step_key, use_worker_rules
from jdml.step.build.unused_axes import warn_of_unused_axes
from jdml.step.build.workers.region import strip_weak_type
from jdml.step.layout.offload import constrain_on_device, fetch_from_host, send_to_host
from jdml.step.layout.roles import Roles
from jdml.step.layout.step_layout import JitShardings, StepLayout
from jdml.tracing.scopes import UPDATE_SCOPE
from jdml.tracing.walk import get_name_stack, walk_equations
from jdml.train.loss_scale import all_finite, check_float16
from jdml.train.privacy.clipping import NOT_FINITE
from jdml.train.privacy.gradient import PrivateGradient
from jdml.train.state import TrainState
from jdml.train.step import diagnostics, skipping
from jdml.train.step.config import StepConfig
from jdml.train.step.consensus import mean_over_dim_0
from jdml.train.step.layers.stacked import AnyState, StackedState
from jdml.train.step.param_writes import apply_writes
from jdml.train.step.state_roles import StateShardings
from jdml.train.step.step_number import with_step_number
from jdml.train.step.update import apply_gradients, combine_workers
from jdml.train.step.validate import check_batches

StepGradient = WorkerGradient | PrivateGradient

_STATE_KINDS = TrainState(
    step="other state",
    params="weights",
    opt_state="optimizer state",
    model_state="other state",
    key="other state",
)


def lay_out_update(
    config: StepConfig,
    state: StateShardings,
    batch: PyTree,
    make_function: Callable[[MemoryPolicy, CompilerOptions], UpdateFunction],
    **others: Any,
) -> StepLayout[UpdateFunction]:
    """Declares the roles of the step's arguments; ``others`` are further fields of the layout.

    ``batch`` has the shapes of the global batch, or is None if they are not known yet.
    """
    held: AnyState = state.abstract
    kinds: Any = jax.tree.broadcast(_STATE_KINDS, held)
    if state.stacking:  # While the step runs, a pipeline's stage holds only its own layers.
        held = state.stacking.stack(state.abstract)
        kinds = state.stacking.stack_labels(kinds)
    extra = get_extra_shapes(config, state, state.frozen_shapes)
    arguments = held, batch, *extra
    all_kinds = kinds, "batch", "weights", "other arguments"
    others.setdefault("mesh", Decision(config.mesh, "user"))
    return StepLayout(
        caller=config.caller,
        name="step",
        make_function=make_function,
        arguments=arguments,
        roles=Roles.declare(all_kinds[: len(arguments)], arguments),
        shardings=pin_state(held, len(extra)),
        **others,
    )


def place_shapes(
    config: StepConfig, batch: PyTree, positions: ShardedPositions | None = None
) -> PyTree:
    """Returns the shapes of a global batch, with the shardings that ``TrainStep.place`` gives."""
    leaves, structure = jax.tree.flatten(batch)
    dims = resolve_sample_dims("step", batch, config.sample_dims)
    placed = []
    for leaf, dim in zip(leaves, dims, strict=True):
        position_dim = positions.input_dims.get(leaf.shape) if positions else None
        spec = make_batch_spec(leaf.shape, config.mesh, dim, config.all_batch_axes, position_dim)
        placed.append(leaf.update(sharding=NamedSharding(config.mesh, spec)))
    return jax.tree.unflatten(structure, placed)


def pin_state(state: AnyState, num_extra: int) -> JitShardings:
    """Returns the shardings of a step that takes and returns a state like this abstract one."""
    shardings = jax.tree.map(lambda x: x.sharding, state)
    return JitShardings((shardings, None, *[None] * num_extra), (shardings, None))


def get_extra_shapes(
    config: StepConfig, state: StateShardings, frozen: tuple[Any, ...]
) -> tuple[Any, ...]:
    """Returns the step's arguments after state and batch, with a stand-in for secret keys."""
    if config.privacy is None:
        return () if state.frozen_split is None else (frozen,)
    num_keys = 1 + len(jax.tree.leaves(state.flags.params))  # for the loss, and each leaf
    return frozen, jax.ShapeDtypeStruct((num_keys, 4), jnp.uint32)


class UpdateFunction:
    """``(state, batch, *extra_args) -> (state, metrics)``, and the initializer of that state.

    Attributes:
      layout: The shapes and shardings of the state.
      gradient: The kind of gradient that the step takes.
    """

    def __init__(
        self, config: StepConfig, layout: StateShardings, xla_options: CompilerOptions
    ) -> None:
        # These steps have loops of their own, which order their collectives.
        self._has_own_loop = bool(config.is_pipeline or config.privacy or config.in_backward)
        if can_overlap_scans(xla_options.given) and not self._has_own_loop:
            config = dataclasses.replace(config, overlaps_scans=True)
        self.layout = layout
        self.gradient = _choose_gradient(config, layout)
        self._xla_options = xla_options

    def __call__(self, state: AnyState, batch: PyTree, *extra_args: Any) -> tuple[Any, Metrics]:
        """Runs ``config.steps_per_call`` steps, with the passes for a whole step."""
        config = self.config
        stacking = self.layout.stacking if isinstance(state, StackedState) else None
        abstract = stacking.stack(self.layout.abstract) if stacking else self.layout.abstract
        shardings = jax.tree.map(lambda x: x.sharding, abstract)
        matrices = None
        if config.may_stack_layers:
            specs = jax.tree.map(lambda sharding: sharding.spec, shardings)
            in_update = functools.partial(find_matrix_operations, scope=UPDATE_SCOPE)
            matrices = MatrixSettings(config.mesh, specs, in_update)
        settings = StepSettings(
            stack_layers=stacking.stacked_step if stacking else None,
            matrices=matrices,
            overlaps_scans=config.overlaps_scans,
            updates_layers=config.in_backward,
            overlap=OverlapSettings(bool(config.workers)) if self._can_overlap else None,
        )
        single_step = run_step_passes(functools.partial(self.step), settings)
        if config.steps_per_call == 1:
            return single_step(state, batch, *extra_args)

        def scan_body(state: AnyState, batch: PyTree) -> tuple[AnyState, Metrics]:
            state, metrics = single_step(state, batch, *extra_args)
            # The same shardings as between calls; otherwise XLA would choose them.
            return constrain_on_device(state, shardings), metrics

        check_batches(batch, config.steps_per_call)
        return jax.lax.scan(scan_body, state, batch)

    @property
    def _can_overlap(self) -> bool:
        """Whether the step reduces gradients over replicas in a way that XLA can overlap."""
        config = self.config
        if self._has_own_loop or self.layout.weights_differ:
            return False
        num_replicas = max(config.num_workers, config.mesh.shape.get("data", 1))
        return can_overlap(num_replicas, config.accumulate, self._xla_options.passed)

    def step(
        self, state: TrainState, batch: PyTree, frozen: tuple[Any, ...] = (), secret: Any = None
    ) -> tuple[TrainState, Metrics]:
        """Runs one training step."""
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
            return params, self.layout.traced.chain.init_state(params), model_state

        # Copy the inputs, or donating the state would delete the caller's arrays.
        params, model_state = jax.tree.map(jnp.copy, (params, model_state))
        flags = self.layout.flags
        result_flags = flags.params, flags.opt_state, flags.model_state
        params, opt_state, model_state = self.config.region.run(
            on_worker, (params, model_state), False, result_flags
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
            in_backward=False,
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

    @property
    def config(self) -> StepConfig:
        """The configuration. It gets ``partial_axes`` if a trace lets workers share their loss."""
        return cast(StepConfig, self.gradient.config)

    @functools.cached_property
    def unstacked_shardings(self) -> JitShardings:
        """The shardings of a call with an ordinary state, if the layout's is stacked."""
        extra = get_extra_shapes(self.config, self.layout, ())
        return pin_state(self.layout.abstract, len(extra))

    @property
    def loss_gradients(self) -> list[LossGradient]:
        """The gradient of one worker, which reports on its last trace."""
        return [self.gradient.loss]

    def check_traffic(self, compile: Callable[[], jax.stages.Compiled]) -> bool:
        config = self.config
        # A private gradient is traced with its loop over the micro-batches.
        num_passes = config.accumulate if config.privacy is None else 1
        return self.gradient.loss.activations.check(compile, config.steps_per_call, num_passes)

    def get_unweighted_metrics(self) -> dict[str, PyTree]:
        """Returns the per-worker flags of the metrics that do not come from the loss."""
        flags = dict(self.layout.metric_flags)
        if self.config.skip_not_finite:
            flags[skipping.SKIPPED] = True
        if self.config.privacy is not None:
            flags[NOT_FINITE] = True
        return flags


def _choose_gradient(config: StepConfig, layout: StateShardings) -> StepGradient:
    """Returns the kind of gradient that the configuration asks for."""
    flags = layout.flags
    is_sharded = config.zero >= 2 or config.privacy is not None
    gradient_specs = unwrap_lookahead(layout.zero_specs if is_sharded else layout.param_specs)
    frozen_specs = tuple(x.sharding.spec for x in layout.frozen_shapes)
    specs = unwrap_lookahead(layout.param_specs), frozen_specs, layout.model_state_specs
    frozen_flags = (False,) * len(frozen_specs)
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
    if config.in_backward:
        return InBackwardGradient(config, weights)
    has_plain_optimizer = layout.traced.plain_axes == config.worker_axes
    return WorkerGradient(config, weights, prefers_shared_loss=has_plain_optimizer)


def make_step_keys(state: TrainState, num_workers: int) -> tuple[jax.Array, jax.Array]:
    """Returns an array with a random key for each worker's loss, and a key for the Optax chain."""
    return split_step_key(jax.random.fold_in(state.key, state.step), num_workers)


def check_features_are_used(
    function: UpdateFunction, trace: Callable[[], Jaxpr], arguments: PyTree
) -> None:
    """Warns of an unused mesh axis or FSDP codec, and rejects a loss scale without float16."""
    config = function.config

    def list_loss_equations() -> Iterator[JaxprEqn]:
        # An exchange of the optimizer over an axis that shards nothing is no use of that axis.
        return walk_equations(trace(), skip=lambda x: UPDATE_SCOPE in get_name_stack(x))

    if function.layout.scales_loss:
        check_float16(list_loss_equations())
    if config.rules is not None and config.rules.fsdp_codec is not None:
        warn_of_unused_codec(config.caller, config.rules.fsdp_codec, config.mesh, trace())
    if config.warns_of_unused_axes:
        state, _, *extra_args = arguments  # The step reshards the batch.
        warn_of_unused_axes(
            config.caller,
            UserMesh(config.mesh, config.mesh),
            config.all_batch_axes,
            (state, extra_args),
            list_loss_equations,
            None if config.caller == "Trainer" else lambda axis: f"batch_axes={(axis,)}",
        )
