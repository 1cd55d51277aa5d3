"""The gradient's norm and the learning rate as metrics of a step; they need no state."""

from typing import Any

import jax
import jax.numpy as jnp
import optax

from jdml._typing import PyTree
from jdml.train.step.loss.gradients import Metrics

GRAD_NORM, LEARNING_RATE = "grad_norm", "learning_rate"

WORKER_GRAD_NORM = "worker_grad_norm"
"""The mean norm of workers that go on to average their gradients. The norm of that average is
smaller, but only the chain has it; the step would need a second all-reduce of all gradients."""


def is_diagnostic(name: str) -> bool:
    """Whether a metric has one of the names in this module."""
    return name.split("/")[0] in (GRAD_NORM, WORKER_GRAD_NORM, LEARNING_RATE)


def global_norm(gradients: PyTree) -> jax.Array:
    """The norm of all leaves together, in float32 at least."""
    wide = [x.astype(jnp.float32) if x.itemsize < 4 else x for x in jax.tree.leaves(gradients)]
    # The operations of Optax's clipping, so that the compiler can share them.
    with jax.numpy_dtype_promotion("standard"):
        return optax.tree.norm(wide)


def compute_worker_norms(gradients: PyTree, num_workers: int) -> jax.Array:
    """``[workers]``, from leaves ``[workers, ...]``."""
    if num_workers == 1:
        return global_norm(jax.tree.map(lambda x: jax.lax.squeeze(x, (0,)), gradients))[None]
    return jax.vmap(global_norm)(gradients)


def get_learning_rates(opt_state: PyTree) -> Metrics:
    """The rates that ``optax.inject_hyperparams`` has used last.

    Several go by their labels in ``optax.partition``, or else by their order in the chain.
    """

    def has_rate(node: Any) -> bool:
        return LEARNING_RATE in getattr(node, "hyperparams", ())

    found = [x for x in jax.tree.leaves_with_path(opt_state, is_leaf=has_rate) if has_rate(x[1])]
    rates = [node.hyperparams[LEARNING_RATE] for _, node in found]
    if len(rates) == 1:
        return {LEARNING_RATE: rates[0]}
    labels = ["/".join(str(x.key) for x in path if hasattr(x, "key")) for path, _ in found]
    if not all(labels) or len(set(labels)) < len(labels):
        labels = list(map(str, range(len(rates))))
    return {f"{LEARNING_RATE}/{label}": x for label, x in zip(labels, rates, strict=True)}
