"""Local SGD and DiLoCo: workers train independently and average their models from time to time."""

import functools
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jdml._typing import PyTree
from jdml.aggregate.description import MethodDescription, described
from jdml.aggregate.rounds import align_rounds
from jdml.aggregate.transformation import check_real, if_due, transformation, updates_to
from jdml.communicate import Wire, exchange_mean, init_exchange, note_new_params
from jdml.communicate.branch import first_branch
from jdml.communicate.collectives.all_reduce import Axis, check_exchange
from jdml.communicate.compression import Compression
from jdml.communicate.frequency import Every, check_every, is_due, period_of
from jdml.sharding.user_mesh.methods import accepts_user_axis


class AverageParamsState(NamedTuple):
    """State of :func:`average_params`.

    Attributes:
      steps: int32, local steps taken.
      last: int32, the value of ``steps`` at the last exchange.
      anchor: The parameters after the last round, the same on every worker; ``()`` if neither
        ``outer`` nor ``codec`` is used, since the exact mean needs no anchor.
      outer: State of the outer optimizer, the same on every worker; ``()`` without one.
      residual: The compression error that is fed back, per worker; ``()`` without feedback.
      metrics: Whether the workers exchanged after the last step; ``{}`` if they always do.
    """

    steps: jax.Array
    last: jax.Array
    anchor: PyTree
    outer: Any
    residual: PyTree
    metrics: dict[str, jax.Array]


@accepts_user_axis
def average_params(
    axis: Axis,
    every: Every,
    outer: optax.GradientTransformation | None = None,
    codec: Compression = None,
    topology: str | None = None,
) -> optax.GradientTransformationExtraArgs:
    """Averages the workers' models after every ``every`` local steps; last in the Optax chain.

    Local SGD: ``x_k <- x_k + u_k``; after H steps ``x_k <- mean_j x_j``. With an outer optimizer
    (DiLoCo) or a codec, the workers exchange the difference between their model and a common anchor
    ``a``. This difference is small and compresses well: ``d = mean_k (a - x_k)``,
    ``a <- a + outer(d)``, ``x_k <- a`` (without ``outer``: ``a <- a - d``). H = 1 with plain SGD is
    synchronous SGD.

    Examples:
      ``tx`` can be the optimizer of ``jdml.Trainer``. This example uses ``make_step`` directly:

      >>> import jax, jax.numpy as jnp, optax
      >>> from jdml.aggregate import average_params
      >>> from jdml.sharding import make_mesh
      >>> from jdml.train import make_step
      >>> jax.config.update("jax_num_cpu_devices", 8)  # simulated devices
      >>> def loss_fn(w, x, key):
      ...     return jnp.mean((w - x) ** 2) / 2, {}
      >>> tx = optax.chain(optax.sgd(1.0), average_params("data", every=2))
      >>> init_state, step = make_step(loss_fn, tx, make_mesh({"data": 8}))
      >>> state, x = init_state(jnp.zeros(())), jnp.arange(8.0)  # worker k has the sample k
      >>> state, metrics = step(state, x)
      >>> print(state.params)  # each worker has its own model
      [0. 1. 2. 3. 4. 5. 6. 7.]
      >>> params, model_state = step.consensus(state)  # their mean, to evaluate or to export
      >>> print(params)
      3.5
      >>> state, metrics = step(state, x)  # this step ends a round
      >>> print(state.params)
      [3.5 3.5 3.5 3.5 3.5 3.5 3.5 3.5]

    Args:
      axis: The worker axis. ``update`` runs inside a ``shard_map`` in which it is manual.
      every: Number H >= 1 of local steps per round, or a function from the number of steps taken to
        H (``post_local(...)``).
      outer: Optax optimizer for the anchor, fed ``d`` as its gradient.
      codec: ``None`` for the exact mean, a codec, or ``error_feedback(codec)``.
      topology: See :func:`jdml.communicate.all_reduce_mean`, which also gives the bytes sent per
        round.

    State kept: one model per worker; with ``outer`` or ``codec`` one more copy of the
    parameters and the outer optimizer's state (for momentum, another copy), shared; with error
    feedback an f32 residual per worker.

    Raises:
      ValueError: ``every`` is neither a function nor an int >= 1; ``codec`` or ``topology`` is
        unknown.

    Reference: Stich, "Local SGD Converges Fast and Communicates Little", ICLR 2019; Douillard et
    al., "DiLoCo", 2023 (``outer=optax.sgd(0.7, momentum=0.9, nesterov=True)``, ``every=500``).
    """
    method = averaging("average_params", axis, every, outer, codec, topology)
    description = MethodDescription(
        "average_params",
        "weights",
        period=period_of(every),
        settings={"every": every, "outer": outer, "codec": codec, "topology": topology},
        convert=functools.partial(align_rounds, every),
    )
    return described(method, description)


def averaging(
    name: str,
    axis: Axis,
    every: Every,
    outer: optax.GradientTransformation | None,
    codec: Compression,
    topology: str | None,
) -> optax.GradientTransformationExtraArgs:
    """Builds :func:`average_params` without a ``MethodDescription``, for reuse by ``bmuf``."""
    check_every("average_params", every)
    check_exchange("average_params", axis, codec, topology)
    anchored = outer is not None or codec is not None
    mean_of = functools.partial(exchange_mean, is_round=every != 1)
    optimizer = None if outer is None else optax.with_extra_args_support(outer)

    def init(params: PyTree) -> AverageParamsState:
        check_real(name, params)
        return AverageParamsState(
            steps=jnp.zeros((), jnp.int32),
            last=jnp.zeros((), jnp.int32),
            # The anchor must be a copy, because the parameter buffers are donated.
            anchor=jax.tree.map(jnp.copy, params) if anchored else (),
            outer=() if optimizer is None else optimizer.init(params),
            residual=init_exchange(codec, params),
            metrics={} if every == 1 else first_branch("average_params"),
        )

    def update(
        updates: PyTree, state: AverageParamsState, params: PyTree, wire: Wire, **extra: Any
    ) -> tuple[PyTree, AverageParamsState]:
        steps: jax.Array = optax.safe_increment(state.steps)

        local_params = optax.apply_updates(params, updates)

        def exchange() -> tuple[PyTree, ...]:
            """Returns the updates, the new parameters, and anchor, outer state and residual."""
            if not anchored:
                mean, _ = mean_of(local_params, (), axis, None, topology, wire)
                return updates_to(mean, params, updates), mean, (), (), ()
            distance = jax.tree.map(jnp.subtract, state.anchor, local_params)
            mean, residual = mean_of(distance, state.residual, axis, codec, topology, wire)
            if optimizer is None:
                step, outer_state = jax.tree.map(jnp.negative, mean), ()
            else:
                step, outer_state = optimizer.update(
                    mean, state.outer, state.anchor, wire=wire, **extra
                )
            anchor = optax.apply_updates(state.anchor, step)
            return updates_to(anchor, params, updates), anchor, anchor, outer_state, residual

        due = is_due(every, steps, state.last)
        without_exchange = updates, local_params, state.anchor, state.outer, state.residual
        result, metrics = if_due("average_params", every, due, exchange, without_exchange)
        new_updates, new_params, anchor, outer_state, residual = result
        note_new_params(wire, new_updates, new_params)
        last = jnp.where(due, steps, state.last)
        return new_updates, AverageParamsState(steps, last, anchor, outer_state, residual, metrics)

    return transformation(name, axis, init, update, needs_params=True)
