"""Lets the workers train one model along axes on which their Optax chain exchanges nothing.

With ``optax.adam`` alone, each worker would follow the gradient of its own samples. The step
therefore puts an exact mean in front of such a chain.
"""

from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
import optax
from jax.extend.core import JaxprEqn

from jdml._typing import PyTree
from jdml.aggregate.mean_gradients import mean_gradients
from jdml.compiler.gradient_passes.frozen import filter_trainable, unwrap_lookahead
from jdml.step.build.workers.chain import WorkerChain
from jdml.tracing.primitives import OpKind, get_named_axes, get_op_kind
from jdml.tracing.walk import get_name_stack, walk_equations
from jdml.train.loss_scale import AGREEMENT_SCOPE


def find_plain_axes(chain: WorkerChain, shapes: PyTree, axes: Sequence[str]) -> tuple[str, ...]:
    """Returns those of the worker ``axes`` that no collective in the chain names.

    ``shapes`` are one worker's trained parameters. Agreeing on a loss scale is no exchange.
    """
    exchanged: set[str] = set()

    def is_agreement(equation: JaxprEqn) -> bool:
        return AGREEMENT_SCOPE in get_name_stack(equation)

    def update(gradients: PyTree, params: PyTree) -> PyTree:
        opt_state = chain.init_state(params)
        return chain.update(gradients, params, opt_state, jnp.zeros(()), jax.random.key(0))

    def on_worker(gradients: PyTree, params: PyTree) -> None:
        for equation in walk_equations(jax.make_jaxpr(update)(gradients, params), is_agreement):
            if get_op_kind(equation) is OpKind.COLLECTIVE:
                exchanged.update(get_named_axes(equation))

    def trace(gradients_differ: bool) -> None:
        gradients = filter_trainable(unwrap_lookahead(shapes))
        chain.region.trace(on_worker, (gradients, shapes), (gradients_differ, False))

    if not axes:
        return ()
    try:
        trace(gradients_differ=True)
    except TypeError, AssertionError:  # optax.MultiSteps and apply_if_finite need equal ones.
        trace(gradients_differ=False)
    return tuple(axis for axis in axes if axis not in exchanged)


def with_mean_gradients(
    tx: optax.GradientTransformationExtraArgs, axes: tuple[str, ...]
) -> optax.GradientTransformationExtraArgs:
    """Returns ``optax.chain(mean_gradients(axes), tx)``, but with the state of ``tx`` alone."""
    mean = mean_gradients(axes[0] if len(axes) == 1 else axes)

    def update(gradients: PyTree, state: PyTree, params: PyTree = None, **extra: Any) -> PyTree:
        gradients, _ = mean.update(gradients, mean.init(gradients), **extra)
        return tx.update(gradients, state, params, **extra)

    return optax.GradientTransformationExtraArgs(tx.init, update)
