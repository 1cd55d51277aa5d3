"""Combines the workers' gradients and metrics, and runs the Optax chain on them.

The chain runs in a ``shard_map`` over the workers, where its transformations communicate. If the
loss returns a count, the workers are weighted by it. With local steps, workers communicate only
inside the chain, so the metrics keep their worker dim.
"""

import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from jax.flatten_util import ravel_pytree
from jax.sharding import PartitionSpec

from jdml._internals.errors import Failure
from jdml._typing import Metrics, PyTree
from jdml.communicate.piggybacked_metrics import PiggybackedMetrics
from jdml.compiler.gradient_passes.frozen import filter_like_trainable, unwrap_lookahead
from jdml.compiler.passes import StepSettings, run_step_passes
from jdml.compiler.step_passes.whole_matrices.optimizer import MatrixSettings
from jdml.sharding.batches.counts import split_count, with_count
from jdml.step.build.gradients.batch import constrain_on
from jdml.step.build.gradients.interface import Gradients
from jdml.step.build.gradients.worker_weighting import average_worker_metrics
from jdml.tracing.scopes import UPDATE_SCOPE
from jdml.train.privacy.settings import reject_unsupported
from jdml.train.state import TrainState
from jdml.train.step.config import StepConfig
from jdml.train.step.skipping import SKIPPED
from jdml.train.step.state_roles import StateShardings


def combine_workers(
    config: StepConfig, layout: StateShardings, result: Gradients
) -> tuple[Gradients, jax.Array | None]:
    """Averages the loss and the metrics, and scales the gradients so that their mean is right.

    Returns:
      The new result, whose metrics include the loss, and each worker's share of the count if its
      gradients have been weighted by it.
    """
    if result.form == "partial":  # The mean over the workers then adds up the terms.
        terms = result.gradients, result.partial_metrics
        gradients, partial_metrics = jax.tree.map(lambda x: x * config.num_workers, terms)
        result = result.replace(gradients=gradients, partial_metrics=partial_metrics)
    if config.local_steps:
        loss, metrics, shares = _keep_metrics_local(config, result)
    else:
        loss, metrics, shares = average_worker_metrics(result.loss, result.metrics)
        metrics = metrics | {"loss": loss} | jax.tree.map(jnp.sum, result.summed_metrics)
    result = result.replace(loss=loss, metrics=metrics)
    # Only workers whose parameters stay equal weight their gradients.
    lockstep = layout.traced.lockstep
    if shares is None or result.form != "local" or not lockstep.axes:
        return result, None
    gradients, shares = lockstep.weight_gradients(
        result.gradients, shares, are_counts=config.local_steps
    )
    return result.replace(gradients=gradients), shares


def _keep_metrics_local(
    config: StepConfig, result: Gradients
) -> tuple[jax.Array, Metrics, jax.Array | None]:
    """Returns the mean loss, and each worker's own metrics and count."""
    # The mean over the workers is taken later, on the host.
    summed = jax.tree.map(lambda x: x * config.num_workers, result.summed_metrics)
    metrics = result.metrics | summed | {"loss": result.loss}
    by_worker = PartitionSpec(config.workers)
    metrics = jax.tree.map(lambda x: constrain_on(config.mesh, x, by_worker), metrics)
    _, counts = split_count(result.metrics)
    weights = counts
    if config.skip_not_finite:
        weights = jnp.where(metrics[SKIPPED] > 0, 0.0, 1.0 if counts is None else counts)
    # The compiler removes this mean, unless the chain reads the loss.
    counted = {} if weights is None else jax.vmap(with_count)({}, weights)
    loss, _, _ = average_worker_metrics(result.loss, counted)
    return loss, metrics, counts


def apply_gradients(
    config: StepConfig,
    layout: StateShardings,
    state: TrainState,
    result: Gradients,
    shares: jax.Array | None,
    key: jax.Array,
) -> tuple[TrainState, Metrics]:
    """Runs the chain on the results of :func:`combine_workers`.

    Returns:
      The state with new parameters and optimizer state, and the metrics. Those that were partial
      sums have been sent in the same message as the gradients.
    """
    chain, flags = layout.traced.chain, layout.flags
    is_mean = result.form == "mean"
    run_chain = functools.partial(
        chain.update, skip_ignored=True, averaged=is_mean, stacks=result.stacks
    )

    def update(*arguments: Any) -> tuple[PyTree, PyTree, Metrics]:
        *chain_arguments, partial_metrics = arguments
        if not partial_metrics:
            return *run_chain(*chain_arguments), {}
        values, unravel = ravel_pytree(partial_metrics)
        cargo = PiggybackedMetrics(values, config.workers)
        return *run_chain(*chain_arguments, cargo=cargo), unravel(cargo.means())

    loss = result.loss if config.privacy is None else None  # The loss has no noise.
    terms = result.partial_metrics
    arguments = result.gradients, state.params, state.opt_state, loss, key, shares, terms
    argument_flags = not is_mean, flags.params, flags.opt_state, False, False, True, True
    result_flags = flags.params, flags.opt_state, False
    distributed = _distribute_matrices(config, layout, update)
    try:
        with jax.named_scope(UPDATE_SCOPE):
            params, opt_state, means = config.region.run(
                distributed, arguments, argument_flags, result_flags, updated=(1, 2)
            )
    except TypeError as error:
        lacks_loss = config.privacy is not None and Failure.LACKS_LOSS_VALUE.matches(error)
        reject_unsupported({"a chain that reads the loss": lacks_loss})
        raise
    return state._replace(params=params, opt_state=opt_state), result.metrics | means


def _distribute_matrices(
    config: StepConfig, layout: StateShardings, update: Callable[..., PyTree]
) -> Callable[..., PyTree]:
    """Lets ``update(gradients, params, opt_state, ...)`` give whole matrices to the devices."""
    if config.may_stack_layers:  # The pass then runs on the whole step.
        return update
    specs, shapes = layout.zero_specs, layout.traced.shapes
    gradient_specs = filter_like_trainable(unwrap_lookahead(specs), unwrap_lookahead(shapes))
    matrices = MatrixSettings(config.mesh, (gradient_specs, specs, layout.opt_specs))
    return run_step_passes(update, StepSettings(matrices=matrices))
