"""Synchronous SGD: every worker takes the mean gradient, exact or compressed."""

from typing import Any, NamedTuple

import jax
import optax

from jdml._typing import PyTree
from jdml.aggregate.description import MethodDescription, MethodInit, described
from jdml.aggregate.transformation import transformation
from jdml.communicate import Wire, init_exchange
from jdml.communicate.collectives.all_reduce import Axis, check_exchange
from jdml.communicate.compression import Compression
from jdml.communicate.exchange import exchange_used
from jdml.communicate.uncompressed import (
    PathSelector,
    check_matches,
    check_uncompressed,
    is_selected,
)
from jdml.communicate.wire import varies
from jdml.runtime.warn import warn_once_per_job
from jdml.runtime.warning_categories import NoEffectWarning
from jdml.sharding.paths import leaves_with_paths
from jdml.sharding.user_mesh.methods import accepts_user_axis


class MeanGradientsState(NamedTuple):
    """State of :func:`mean_gradients`.

    Attributes:
      residual: With error feedback the compression error, f32, shaped like the gradients; with a
        reducer its state; else ``()``.
    """

    residual: PyTree


class MeanGradientsSettings(NamedTuple):
    """The arguments of :func:`mean_gradients` that say how gradients are sent."""

    codec: Compression
    topology: str | None
    uncompressed: PathSelector | None


@accepts_user_axis
def mean_gradients(
    axis: Axis,
    codec: Compression = None,
    topology: str | None = None,
    *,
    uncompressed: PathSelector | None = None,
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
      codec: ``None`` for the exact mean; ``int8()``; ``error_feedback(int8())``. Codecs take real
        gradients and compute in f32; the exact mean also keeps f64 and complex gradients.
      topology: See :func:`jdml.communicate.all_reduce_mean`, which also gives the bytes sent.
      uncompressed: The weights that get their exact mean despite the codec: a regular expression
        that is searched for in each path, such as ``"^layers/0/"``, a list of them, or a function
        of the path. :meth:`jdml.Trainer.verify` names the weights that need it. A stopped run can
        resume with it.

    Error feedback adds the compression error of one step to the gradient of the next. If the
    learning rate falls in between, part of the error is lost.
    :func:`jdml.communicate.in_step_units` explains when this matters, and avoids it.

    In jdml's steps, a codec leaves out the gradients that the rest of the chain ignores, for
    example through ``optax.freeze``, or ``optax.partition`` with ``optax.set_to_zero``.

    State kept: with error feedback one f32 residual per worker, of the gradients' size; else none.

    Raises:
      ValueError: ``codec`` or ``topology`` is invalid; ``uncompressed`` is given without a codec or
        with ``power_sgd``, or, when the step is traced, matches no weight.

    Reference: Chen et al., "Revisiting Distributed Synchronous SGD", 2016.
    """
    check_exchange("mean_gradients", axis, codec, topology)
    check_uncompressed("mean_gradients", uncompressed, codec)
    settings = MeanGradientsSettings(codec, topology, uncompressed)

    def init(params: PyTree) -> MeanGradientsState:
        return MeanGradientsState(init_exchange(codec, params))

    def update(
        updates: PyTree, state: MeanGradientsState, params: PyTree, wire: Wire, **_: Any
    ) -> tuple[PyTree, MeanGradientsState]:
        # `wire` is the step's communication context. A single-device reference run sets skip_mean,
        # to observe this call without an exchange.
        if wire.skip_mean is not None:
            wire.skip_mean(settings, updates)
            return updates, state
        # A private step has already averaged the gradients, but an earlier transformation in the
        # chain may have made them differ between workers again.
        if wire.averaged and not any(varies(g, axis) for g in jax.tree.leaves(updates)):
            if codec is None:
                return updates, state
            warn_once_per_job(
                "mean_gradients: the codec saves nothing, because a private step has summed the "
                "gradients exactly. Leave it out, or pass Privacy(..., per_worker=True).",
                NoEffectWarning,
            )
        exact = _find_uncompressed(uncompressed, updates, wire)
        mean, residual = exchange_used(updates, state.residual, axis, codec, topology, wire, exact)
        return mean, MeanGradientsState(residual)

    description = MethodDescription("mean_gradients", "gradients", settings=settings._asdict())
    return described(transformation("mean_gradients", axis, init, update), description)


def is_compressed_mean(method: MethodDescription) -> bool:
    """Checks whether a method is a ``mean_gradients`` with a codec."""
    return method.name == "mean_gradients" and method.settings.get("codec") is not None


def read_settings(call: MethodInit) -> MeanGradientsSettings:
    """Returns the arguments of a ``mean_gradients``; its description has only their names."""
    found: list[MeanGradientsSettings] = []
    wire = Wire(None, skip_mean=lambda settings, _: found.append(settings))
    call.method.update(call.params, call.state, wire=wire)
    return found[0]


def _find_uncompressed(selector: PathSelector | None, tree: PyTree, wire: Wire) -> set[str]:
    """Returns the paths in ``tree`` of the weights whose paths in the model are selected."""
    if selector is None:
        return set()
    own_paths = [(path, path) for path, _ in leaves_with_paths(tree)]
    paths = dict(own_paths if wire.model_paths is None else wire.model_paths)
    if paths:
        check_matches("mean_gradients", selector, list(paths.values()))
    return {path for path, in_model in paths.items() if is_selected(selector, in_model)}
