"""Computes the metrics that a training step adds to those of its loss.

They are the metrics in the optimizer's state, the gradient norm and the learning rate of
``diagnostics=True``, and the gradients that ``verify`` compares. None adds to the training state.
"""

from typing import Any

import jax
import jax.numpy as jnp
import optax
from jax.sharding import PartitionSpec

from jdml._typing import Metrics, PyTree
from jdml.sharding.trees.divisibility import count_shards
from jdml.step.build.gradients.batch import constrain_on
from jdml.step.build.gradients.interface import Gradients
from jdml.step.build.workers.chain import get_chain_metrics
from jdml.train.step.config import StepConfig
from jdml.train.step.consensus import mean_over_dim_0
from jdml.train.step.state_roles import StateShardings

GRAD_NORM, LEARNING_RATE = "grad_norm", "learning_rate"

WORKER_GRAD_NORM = "worker_grad_norm"
"""The mean of the workers' gradient norms, taken before their gradients are averaged.

The norm of the averaged gradient is smaller, but that gradient exists only inside the Optax chain.
To compute its norm, the step would need a second all-reduce of all gradients.
"""

MEAN_GRADIENTS = "jdml.gradients"
WORKER_GRADIENTS = "jdml.worker_gradients"


def is_diagnostic(name: str) -> bool:
    """Checks whether a metric name is one of those of ``diagnostics=True``."""
    return name.split("/")[0] in (GRAD_NORM, WORKER_GRAD_NORM, LEARNING_RATE)


def global_norm(gradients: PyTree) -> jax.Array:
    """Returns the L2 norm over all leaves, computed in at least float32."""
    wide = [x.astype(jnp.float32) if x.itemsize < 4 else x for x in jax.tree.leaves(gradients)]
    # Use the same operations as Optax's gradient clipping, so that XLA can deduplicate them.
    with jax.numpy_dtype_promotion("standard"):
        return optax.tree.norm(wide)


def add_gradient_norm(
    config: StepConfig, layout: StateShardings, result: Gradients, scale: jax.Array | None
) -> Gradients:
    """Adds the norms of the workers' own gradients, unless the loss or the chain reports one."""
    is_reported = GRAD_NORM in layout.metric_flags or GRAD_NORM in result.metrics
    if is_reported or result.form not in ("local", "partial"):
        return result
    norms = _compute_worker_norms(result.gradients, config.num_workers)
    norms = norms if scale is None else norms / scale.astype(norms.dtype)
    are_averaged = count_shards(layout.traced.lockstep.axes, config.mesh) > 1
    name = WORKER_GRAD_NORM if are_averaged else GRAD_NORM
    if result.form == "partial":
        is_float32 = norms.dtype == jnp.float32
        if config.piggybacks_metrics and is_float32 and name not in result.metrics:
            return result.replace(partial_metrics=result.partial_metrics | {name: norms})
        # A worker's gradient is its term times the number of workers, so this is their mean norm.
        norms = jnp.sum(norms, keepdims=True)
    return result.replace(metrics={name: norms} | result.metrics)


def get_optimizer_metrics(config: StepConfig, layout: StateShardings, opt_state: PyTree) -> Metrics:
    """Returns the optimizer state's metrics, averaged over workers unless steps are local."""
    return jax.tree.map(
        lambda x, per_worker: jnp.mean(x, axis=0) if per_worker and not config.local_steps else x,
        get_chain_metrics(opt_state),
        layout.metric_flags,
    )


def get_learning_rate_metrics(
    config: StepConfig, layout: StateShardings, opt_state: PyTree
) -> Metrics:
    """Returns the learning rates, shaped like the loss's metrics."""

    def as_metric(rate: jax.Array, per_worker: bool) -> jax.Array:
        if not config.local_steps:
            return jnp.mean(rate, axis=0) if per_worker else rate
        rate = rate if per_worker else jnp.broadcast_to(rate, (config.num_workers, *rate.shape))
        return constrain_on(config.mesh, rate, PartitionSpec(config.workers))

    flags = _get_learning_rates(layout.flags.opt_state)
    return jax.tree.map(as_metric, _get_learning_rates(opt_state), flags)


def report_gradients(config: StepConfig, gradients: PyTree) -> Metrics:
    """Returns the metrics in ``config.reported_gradients``, given each worker's gradients."""
    reported = {}
    if MEAN_GRADIENTS in config.reported_gradients:
        reported[MEAN_GRADIENTS] = jax.tree.map(mean_over_dim_0, gradients)
    if WORKER_GRADIENTS in config.reported_gradients:
        reported[WORKER_GRADIENTS] = gradients
    return reported


def _compute_worker_norms(gradients: PyTree, num_workers: int) -> jax.Array:
    """Returns each worker's gradient norm, ``[workers]``, for leaves ``[workers, ...]``."""
    if num_workers == 1:
        return global_norm(jax.tree.map(lambda x: jax.lax.squeeze(x, (0,)), gradients))[None]
    return jax.vmap(global_norm)(gradients)


def _get_learning_rates(opt_state: PyTree) -> Metrics:
    """Returns the learning rates that ``optax.inject_hyperparams`` used last, by metric name.

    If there are several, they are named after their labels in ``optax.partition``, or else numbered
    in the order of the chain.
    """

    def has_rate(node: Any) -> bool:
        return LEARNING_RATE in getattr(node, "hyperparams", ())

    nodes = [x for x in jax.tree.leaves_with_path(opt_state, is_leaf=has_rate) if has_rate(x[1])]
    rates = [node.hyperparams[LEARNING_RATE] for _, node in nodes]
    if len(rates) == 1:
        return {LEARNING_RATE: rates[0]}
    labels = ["/".join(str(x.key) for x in path if hasattr(x, "key")) for path, _ in nodes]
    if not all(labels) or len(set(labels)) < len(labels):
        labels = list(map(str, range(len(rates))))
    return {f"{LEARNING_RATE}/{label}": x for label, x in zip(labels, rates, strict=True)}
