"""Synchronous SGD: every worker takes the mean gradient, exact or compressed."""

from typing import Any, NamedTuple

import jax
import optax

from jdml._typing import PyTree
from jdml.aggregate.description import MethodDescription, described
from jdml.aggregate.transformation import transformation
from jdml.communicate import Wire, init_exchange
from jdml.communicate.collectives.all_reduce import Axis, check_exchange
from jdml.communicate.compression import Compression
from jdml.communicate.exchange import exchange_used
from jdml.communicate.wire import varies
from jdml.runtime.warn import warn_once_per_job


class MeanGradientsState(NamedTuple):
    """State of :func:`mean_gradients`.

    Attributes:
      residual: With error feedback the compression error, f32, shaped like the gradients; with a
        reducer its state; else ``()``.
    """

    residual: PyTree


def mean_gradients(
    axis: Axis,
    codec: Compression = None,
    topology: str | None = None,
) -> optax.GradientTransformationExtraArgs:
    """Replaces each worker's gradient with the mean over the workers.

    ``g <- (1/K) sum_k g_k``, first in the Optax chain: ``optax.chain(mean_gradients("data"),
    optax.adamw(...))``.

    Examples:
      ``tx`` can be the optimizer of ``jdml.Trainer``. This example uses ``make_step`` directly:

      >>> import jax, jax.numpy as jnp, optax
      >>> from jdml.aggregate import mean_gradients
      >>> from jdml.sharding import make_mesh
      >>> from jdml.train import make_step
      >>> jax.config.update("jax_num_cpu_devices", 8)  # simulated devices
      >>> def loss_fn(w, x, key):
      ...     return jnp.mean((w - x) ** 2) / 2, {}
      >>> tx = optax.chain(mean_gradients("data"), optax.sgd(1.0))
      >>> init_state, step = make_step(loss_fn, tx, make_mesh({"data": 8}))
      >>> state, x = init_state(jnp.zeros(())), jnp.arange(8.0)  # worker k has the sample k
      >>> state, metrics = step(state, x)
      >>> print(state.params)  # one model for all workers
      3.5

    Args:
      axis: The worker axis. ``update`` runs inside a ``shard_map`` in which it is manual.
      codec: ``None`` for the exact mean; ``int8()``; ``error_feedback(int8())``.
      topology: See :func:`jdml.communicate.all_reduce_mean`, which also gives the bytes sent.

    Error feedback adds the compression error of one step to the gradient of the next. If the
    learning rate falls in between, part of the error is lost.
    :func:`jdml.communicate.in_step_units` explains when this matters, and avoids it.

    In ``make_step`` a codec leaves out the gradients that the rest of the chain ignores, for
    example through ``optax.freeze``, or ``optax.partition`` with ``optax.set_to_zero``.

    State kept: with error feedback one f32 residual per worker, of the gradients' size; else none.

    Raises:
      ValueError: ``codec`` or ``topology`` is invalid.

    Reference: Chen et al., "Revisiting Distributed Synchronous SGD", 2016.
    """
    check_exchange("mean_gradients", axis, codec, topology)

    def init(params: PyTree) -> MeanGradientsState:
        return MeanGradientsState(init_exchange(codec, params))

    def update(
        updates: PyTree, state: MeanGradientsState, params: PyTree, wire: Wire, **_: Any
    ) -> tuple[PyTree, MeanGradientsState]:
        # `wire` is the step's communication context. A single-device reference run sets skip_mean,
        # to observe this call without an exchange.
        if wire.skip_mean is not None:
            wire.skip_mean(codec, updates)
            return updates, state
        # A private step has already averaged the gradients, but an earlier transformation in the
        # chain may have made them differ between workers again.
        if wire.averaged and not any(varies(g, axis) for g in jax.tree.leaves(updates)):
            if codec is None:
                return updates, state
            warn_once_per_job(
                "mean_gradients: the codec saves nothing, because a private step has summed the "
                "gradients exactly. Leave it out, or pass Privacy(..., per_worker=True)."
            )
        mean, residual = exchange_used(updates, state.residual, axis, codec, topology, wire)
        return mean, MeanGradientsState(residual)

    settings = {"codec": codec, "topology": topology}
    description = MethodDescription("mean_gradients", "gradients", settings=settings)
    return described(transformation("mean_gradients", axis, init, update), description)
