"""Deep gradient compression: sparse gradients with momentum correction."""

import functools
import math
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jdml._checks import check_int, check_number
from jdml._typing import PyTree
from jdml.aggregate.description import MethodDescription, described
from jdml.aggregate.transformation import f32_zeros, in_f32, transformation
from jdml.communicate import Wire, error_feedback, exchange_mean
from jdml.communicate.branch import choose, first_branch
from jdml.communicate.codecs import Codec, top_k
from jdml.communicate.codecs.sparse import check_values
from jdml.communicate.collectives.all_reduce import Axis, check_exchange
from jdml.sharding.user_mesh.methods import accepts_user_axis

_TOPOLOGY = "all_gather"


class DgcResidual(NamedTuple):
    """The part of its gradients that a worker has not sent yet: f32, shaped like the gradients.

    Both attributes are linear in the gradients.

    Attributes:
      velocity: u, the worker's momentum.
      unsent: v, the sum of velocities since each element was last sent.
    """

    velocity: PyTree
    unsent: PyTree


class DgcState(NamedTuple):
    """State of :func:`dgc`.

    Attributes:
      steps: int32, steps taken.
      residual: The values that each worker has not sent yet.
      metrics: The phase of the warm-up in the last step; ``{}`` without a warm-up.
    """

    steps: jax.Array
    residual: DgcResidual
    metrics: dict[str, jax.Array]


@accepts_user_axis
def dgc(
    axis: Axis,
    sparsity: float = 0.999,
    momentum: float = 0.9,
    nesterov: bool = False,
    clip_norm: float | None = None,
    warmup_steps: int = 0,
    values: Codec | None = None,
) -> optax.GradientTransformationExtraArgs:
    """Sends only the largest accumulated velocities of each worker; replaces momentum SGD.

    Every worker computes the following, where the mask M selects the elements of largest ``|v|``::

        g <- g min(1, clip_norm / (sqrt(K) ||g||))        local clipping, if asked
        u <- momentum u + g                               momentum correction
        v <- v + u                                        (nesterov: v + g + momentum u)
        send v M; v <- v (1 - M);  u <- u (1 - M)         momentum factor masking

    The update is ``(1/K) sum_k v_k M_k``. Chain ``optax.sgd(lr)`` without momentum after it.

    Until an element is sent, its velocity accumulates on the worker, so that the sent sum includes
    the effect of momentum. After sending, the velocity is stale and is reset. With sparsity 0 or a
    single worker all elements are sent, nothing is masked, and this is synchronous momentum SGD.

    The largest elements are selected in each bucket of leaves, separately on each device's shard.
    Leaves with fewer than 2**20 elements, such as biases and scales, share buckets; a longer leaf
    is a bucket of its own. (The paper has a threshold for each leaf.)

    As in the paper, unsent values are kept as gradients and are multiplied by the learning rate of
    the step that sends them, so part of them is lost if the learning rate falls.
    :func:`jdml.communicate.in_step_units` avoids this.

    Args:
      axis: The worker axis or axes. ``update`` runs inside a ``shard_map`` in which they are
        manual.
      sparsity: Fraction of the elements that is not sent in a step, in [0, 1).
      momentum: Momentum coefficient in [0, 1); 0 is top-k with error feedback.
      nesterov: Whether to use Nesterov momentum.
      clip_norm: Largest norm of the mean gradient. Each worker clips its own gradient, over all
        leaves, to ``clip_norm / sqrt(K)`` before accumulating it.
      warmup_steps: Number of steps over which the sparsity rises to its final value, in equal
        phases of 75, 93.75, 98.44 and 99.61 %; phases above the final value are left out. Each
        phase is compiled as a branch of the step.
      values: Codec for the values that are sent, ``None`` for f32. Its compression error stays in
        v.

    State kept: u and v, f32, per worker, each of the gradients' size.

    Bytes each of K workers sends in a step, for a bucket of d elements: ``(K-1) c``, where c is the
    payload of ``top_k(1 - sparsity, values)``, about ``5.6 (1 - sparsity) d`` at 0.999. At sparsity
    0 it sends as much as the exact mean (with ``values``: ``(K-1)`` payloads).

    Raises:
      ValueError: an argument is out of range.

    Reference: Lin, Han, Mao, Wang and Dally, "Deep Gradient Compression: Reducing the Communication
    Bandwidth for Distributed Training", ICLR 2018.
    """
    check_exchange("dgc", axis, None, _TOPOLOGY)
    check_number("dgc", "sparsity", sparsity, below=1, hint="0.999 sends one element in 1000")
    check_number("dgc", "momentum", momentum, below=1, hint="0.9 is usual")
    check_number("dgc", "clip_norm", clip_norm, above=0, optional=True)
    check_int("dgc", "warmup_steps", warmup_steps, 0, hint="the paper uses four epochs")
    check_values("dgc", values)
    schedule = densities(sparsity, warmup_steps)
    phase_ends = [
        math.ceil(warmup_steps * i / (len(schedule) - 1)) for i in range(1, len(schedule))
    ]

    def init(params: PyTree) -> DgcState:
        residual = DgcResidual(f32_zeros(params), f32_zeros(params))
        return DgcState(
            jnp.zeros((), jnp.int32), residual, first_branch("dgc") if len(schedule) > 1 else {}
        )

    def update(
        updates: PyTree, state: DgcState, params: PyTree, wire: Wire, **_: Any
    ) -> tuple[PyTree, DgcState]:
        num_workers = jax.lax.axis_size(axis)
        gradient = in_f32(updates)
        if clip_norm is not None:
            max_norm, norm = clip_norm / math.sqrt(num_workers), optax.tree.norm(gradient)
            # Values that are not finite give NaN.
            gradient = jax.tree.map(lambda g: g * jnp.minimum(1, max_norm / norm), gradient)

        def apply_momentum(u: jax.Array, g: jax.Array) -> jax.Array:
            return momentum * u + g

        velocity = jax.tree.map(apply_momentum, state.residual.velocity, gradient)
        increment = jax.tree.map(apply_momentum, velocity, gradient) if nesterov else velocity
        unsent = jax.tree.map(jnp.add, state.residual.unsent, increment)
        # The barrier makes XLA compute this once. A comparison with the residual below shows which
        # elements were sent, and needs exactly equal values.
        unsent = jax.lax.optimization_barrier(unsent)

        def exchange(density: float) -> tuple[PyTree, PyTree]:
            codec = top_k(density, values) if density < 1 else values
            if codec is None:
                mean, _ = exchange_mean(unsent, (), axis, None, "two_phase", wire)
                return mean, f32_zeros(unsent)
            feedback = error_feedback(codec, two_sided=False)
            return exchange_mean(unsent, f32_zeros(unsent), axis, feedback, _TOPOLOGY, wire)

        metrics: dict[str, jax.Array] = {}
        if len(schedule) == 1:
            mean, still_unsent = exchange(schedule[0])
        else:
            phase = jnp.sum(state.steps >= jnp.asarray(phase_ends, jnp.int32), dtype=jnp.int32)
            (mean, still_unsent), metrics = choose(
                "dgc", phase, [functools.partial(exchange, density) for density in schedule]
            )
        # Momentum factor masking: an element was sent if the exchange changed its unsent value.
        if sparsity > 0 and num_workers > 1:
            velocity = jax.tree.map(
                lambda u, before, after: jnp.where(before == after, u, 0),
                velocity,
                unsent,
                still_unsent,
            )
        steps: jax.Array = optax.safe_increment(state.steps)
        return optax.tree.cast_like(mean, updates), DgcState(
            steps, DgcResidual(velocity, still_unsent), metrics
        )

    settings = {
        "sparsity": sparsity,
        "momentum": momentum,
        "nesterov": nesterov,
        "clip_norm": clip_norm,
        "warmup_steps": warmup_steps,
        "values": values,
    }
    description = MethodDescription("dgc", "gradients", settings=settings, depends_on_shards=True)
    return described(transformation("dgc", axis, init, update), description)


def densities(sparsity: float, warmup_steps: int) -> tuple[float, ...]:
    """Fraction of the elements that is sent in each phase of the warm-up, and after it."""
    rising = [4.0**-i for i in range(1, 5)] if warmup_steps else []
    return (*(part for part in rising if part > 1 - sparsity), 1 - sparsity)
