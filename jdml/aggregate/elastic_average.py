"""Elastic averaging (EASGD): an elastic force connects each worker's model to a common center."""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jdml._checks import check_number
from jdml._typing import PyTree
from jdml.aggregate.description import MethodDescription, Resume, described
from jdml.aggregate.transformation import if_due, transformation
from jdml.communicate import Wire, exchange_mean, init_exchange, note_new_params
from jdml.communicate.branch import first_branch
from jdml.communicate.buckets import widen
from jdml.communicate.collectives.all_reduce import Axis, check_exchange
from jdml.communicate.compression import Compression
from jdml.communicate.frequency import check_every
from jdml.sharding.user_mesh.methods import accepts_user_axis


class ElasticAverageState(NamedTuple):
    """State of :func:`elastic_average`.

    Attributes:
      steps: int32, local steps taken.
      center: The center variable, the same on every worker.
      residual: State of the exchange, such as the compression error; ``()`` if there is none.
      metrics: Whether the workers exchanged in the last step; ``{}`` if they always do.
      velocity: v of each worker; ``()`` without momentum.
    """

    steps: jax.Array
    center: PyTree
    residual: PyTree
    metrics: dict[str, jax.Array]
    velocity: PyTree = ()


@accepts_user_axis
def elastic_average(
    axis: Axis,
    every: int,
    alpha: float,
    codec: Compression = None,
    topology: str | None = None,
    *,
    momentum: float = 0.0,
) -> optax.GradientTransformationExtraArgs:
    """Moves workers and center towards each other in every ``every``-th step; last in the chain.

    ``x_k <- x_k + u_k - alpha (x_k - c)``, ``c <- c + alpha sum_k (x_k - c)``, where c is the
    center and both differences use the values before the step. After ``optax.sgd(lr)`` this is
    EASGD. With ``momentum=delta``, after the same ``optax.sgd(lr)``, it is EAMSGD::

        v_k <- delta v_k - lr g_k(x_k + delta v_k),   x_k <- x_k + v_k - alpha (x_k - c)

    In EAMSGD the parameters of a worker are its look-ahead point ``x_k + delta v_k``, at which
    gradients are computed, while the elastic force acts on ``x_k``.

    The trained model, as ``Trainer.model`` or ``step.consensus`` gives it, is the center; between
    two exchanges, the one that a further exchange would give. If a later part of the chain projects
    or freezes a weight, the trained model has the workers' mean of that weight instead.

    Args:
      axis: The worker axis. ``update`` runs inside a ``shard_map`` in which it is manual.
      every: Number tau >= 1 of steps between exchanges.
      alpha: Elasticity, in (0, 1); the paper takes ``0.9 / K`` for K workers.
      codec: ``None`` for the exact mean, a codec, or ``error_feedback(codec)``. It encodes the
        differences to the center that workers send. The force on a worker's own model is exact.
      topology: See :func:`jdml.communicate.all_reduce_mean`, which also gives the bytes sent per
        round.
      momentum: delta of EAMSGD, in ``[0, 1)``, after an optimizer without momentum.

    State kept: one model per worker; one more copy of the parameters, shared; in EAMSGD the
    velocity, per worker; with error feedback an f32 residual per worker.

    Raises:
      ValueError: an argument is out of range. During tracing: ``alpha`` times the number of workers
        is 2 or more, with which the center would diverge.

    Reference: Zhang, Choromanska & LeCun, "Deep Learning with Elastic Averaging SGD", 2015.
    """
    check_every("elastic_average", every, schedules=False)
    check_number("elastic_average", "alpha", alpha, above=0, below=1, hint="0.9 / K is usual")
    check_number("elastic_average", "momentum", momentum, below=1, hint="0.9 is usual, 0 is none")
    check_exchange("elastic_average", axis, codec, topology)

    def init(params: PyTree) -> ElasticAverageState:
        return ElasticAverageState(
            steps=jnp.zeros((), jnp.int32),
            center=jax.tree.map(jnp.copy, params),  # the parameters' own buffers are donated
            residual=init_exchange(codec, params),
            metrics={} if every == 1 else first_branch("elastic_average"),
            velocity=jax.tree.map(jnp.zeros_like, params) if momentum else (),
        )

    def find_offsets(state: ElasticAverageState, params: PyTree) -> PyTree:
        if momentum:  # ``params`` is the look-ahead point x + delta v, so recover x.
            params = jax.tree.map(lambda y, v: y - momentum * v, params, state.velocity)
        return jax.tree.map(lambda x, c: widen(x) - widen(c), params, state.center)

    def move_center(center: PyTree, mean: PyTree, num_workers: int) -> PyTree:
        return optax.apply_updates(center, optax.tree.scale(alpha * num_workers, mean))

    def finish(state: ElasticAverageState, params: PyTree) -> PyTree:
        center = jax.tree.map(lambda copies: copies[0], state.center)
        mean = jax.tree.map(lambda copies: copies.mean(0), find_offsets(state, params))
        return move_center(center, mean, len(state.steps))

    def update(
        updates: PyTree, state: ElasticAverageState, params: PyTree, wire: Wire, **_: Any
    ) -> tuple[PyTree, ElasticAverageState]:
        num_workers = jax.lax.axis_size(axis)
        if alpha * num_workers >= 2:
            raise ValueError(
                f"elastic_average: alpha={alpha} with {num_workers} workers on axis {axis!r}; the "
                f"center is unstable for alpha >= 2 / {num_workers}. The paper uses 0.9 / "
                f"{num_workers} = {0.9 / num_workers:.3g}."
            )

        velocity = state.velocity
        if momentum:
            velocity = jax.tree.map(
                lambda v, u: (momentum * v + u).astype(v.dtype), velocity, updates
            )
            updates = jax.tree.map(lambda u, v: u + momentum * v, updates, velocity)
        new_params = optax.apply_updates(params, updates)

        def exchange() -> tuple[PyTree, PyTree, PyTree, PyTree]:
            offsets = find_offsets(state, params)
            mean, residual = exchange_mean(offsets, state.residual, axis, codec, topology, wire)
            new_updates = jax.tree.map(
                lambda u, d: (u - alpha * d).astype(u.dtype), updates, offsets
            )
            center = move_center(state.center, mean, num_workers)
            pulled = jax.tree.map(lambda y, d: (y - alpha * d).astype(y.dtype), new_params, offsets)
            return new_updates, pulled, center, residual

        steps: jax.Array = optax.safe_increment(state.steps)
        without_exchange = updates, new_params, state.center, state.residual
        result, metrics = if_due(
            "elastic_average", every, state.steps % every == 0, exchange, without_exchange
        )
        new_updates, new_params, center, residual = result
        note_new_params(wire, new_updates, new_params)
        return new_updates, ElasticAverageState(steps, center, residual, metrics, velocity)

    def convert(state: ElasticAverageState, resume: Resume) -> ElasticAverageState:
        """Logs if resuming with another number of workers changes how fast the center moves."""
        old_rate, rate = (alpha * k for k in (resume.saved_workers, resume.num_workers))
        if "alpha" not in resume.changed_settings and old_rate != rate:
            resume.say(
                f"the center of elastic_average now moves {rate:.3g} of the way to the workers' "
                f"mean in a round, not {old_rate:.3g}, because alpha is multiplied by their number"
            )
        return state

    settings = {
        "every": every,
        "alpha": alpha,
        "momentum": momentum,
        "codec": codec,
        "topology": topology,
    }
    description = MethodDescription(
        "elastic_average",
        "weights",
        period=every,
        first_exchange=1,
        result="center",
        finish=finish,
        settings=settings,
        convert=convert,
    )
    method = transformation("elastic_average", axis, init, update, needs_params=True)
    return described(method, description)
