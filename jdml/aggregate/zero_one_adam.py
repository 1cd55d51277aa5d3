"""0/1 Adam: Adam that updates its variance and exchanges compressed momentum only in some steps."""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jdml._checks import check_int
from jdml._typing import PyTree
from jdml.aggregate.description import MethodDescription, Resume, described
from jdml.aggregate.one_bit_adam import (
    SIGNS,
    check_adam,
    preconditioned,
    rescaled_variance,
    say_untrained,
)
from jdml.aggregate.transformation import f32_zeros, in_f32, transformation
from jdml.communicate import Wire, note_new_params
from jdml.communicate.branch import choose, first_branch
from jdml.communicate.collectives.all_reduce import Axis, check_exchange
from jdml.communicate.compression import Compression
from jdml.communicate.exchange import exchange_mean, init_exchange, scale_residual
from jdml.communicate.frequency import is_due
from jdml.sharding.user_mesh.methods import accepts_user_axis

_VARIANCE, _MOMENTUM = "zero_one_adam.variance", "zero_one_adam.momentum"


class ZeroOneAdamState(NamedTuple):
    """State of :func:`zero_one_adam`.

    Attributes:
      steps: int32, steps taken.
      last: int32, the value of ``steps`` at the last exchange of the momentum.
      next_variance: int32, the next step that updates the variance.
      num_variances: int32, the number of updates of the variance so far.
      mu: First moment, f32, the same on every worker after an exchange; with local steps, per
        worker.
      nu: Second moment, f32, the same on every worker.
      progress: The sum of the worker's updates since the last exchange, before division by the
        square root of the variance: f32, per worker; ``()`` without local steps.
      rate: f32, the sum of bias-corrected learning rates since the last exchange.
      decay_rate: f32, the sum of learning rates since the last exchange.
      anchor: The model after the last exchange, f32, the same on every worker; ``()`` without local
        steps.
      residual: The compression error of the momentum that is fed back, per worker.
      metrics: Whether the last step updated the variance, and whether it exchanged the momentum.
    """

    steps: jax.Array
    last: jax.Array
    next_variance: jax.Array
    num_variances: jax.Array
    mu: PyTree
    nu: PyTree
    progress: PyTree
    rate: jax.Array
    decay_rate: jax.Array
    anchor: PyTree
    residual: PyTree
    metrics: dict[str, jax.Array]


@accepts_user_axis
def zero_one_adam(
    axis: Axis,
    learning_rate: optax.ScalarOrSchedule,
    freeze_step: int,
    *,
    kappa: int = 16,
    double_every: int = 32678,
    max_interval: int = 16,
    b1: float = 0.9,
    b2: float = 0.999,
    eps: float = 1e-8,
    weight_decay: float = 0.0,
    codec: Compression = SIGNS,
    topology: str | None = None,
) -> optax.GradientTransformationExtraArgs:
    """Adam that communicates only in some steps; a complete optimizer.

    There are two schedules: one for exact gradients, which update the variance, and one for
    compressed momenta. At step t = 0, 1, … every worker computes ``m <- b1 m + (1 - b1) g_k`` and
    adds ``r_t m`` to its progress ``u``, with ``r_t = lr_t / (1 - b1^(t+1))``. Then:

    - **Update of the variance**, at steps k_0 = 0, ``k_(j+1) = k_j + 2^floor(j / kappa)`` before
      ``freeze_step``: ``v <- b2 v + (1 - b2) (mean_k g_k)^2``, with the exact mean.
    - **Exchange of the momentum**, in each step up to ``freeze_step`` and then every ``H`` steps. H
      starts at 1, doubles every ``double_every`` steps, and is at most ``max_interval``. Let R be
      the sum of r since the last exchange, and x' the model after that exchange. Then
      ``m <- mean_k C(u_k / R + e_k)``, ``x <- x' - R m / d``, ``u <- 0``, with
      ``d = sqrt(v / (1 - b2^j)) + eps`` after j updates of v. e_k is the compression error of the
      last exchange, multiplied by the ratio of the sums of learning rates of the two rounds, so
      that it has the learning rates of its own round.
    - **Local step**, in all other steps: ``x_k <- x_k - r_t m / d``.

    With both schedules in every step and without a codec this equals ``optax.adamw`` on the mean
    gradient. For this purpose it differs from the paper's algorithm: it updates the variance before
    the model, corrects the bias of both moments, and adds ``eps`` to the square root. It also
    exchanges u / R instead of u, so that no momentum is lost if a schedule starts with a learning
    rate of 0. Weight decay is decoupled, and at an exchange it applies to x'.

    Pass this alone as the optimizer of ``jdml.Trainer``: it replaces ``mean_gradients`` and the
    usual Adam.

    Args:
      axis: The worker axis. ``update`` runs inside a ``shard_map`` in which it is manual.
      learning_rate: Number or Optax schedule.
      freeze_step: The step from which on the variance is fixed and local steps may begin; in the
        paper, the end of the learning rate's warm-up.
      kappa: Number of updates of the variance after which the interval between them doubles.
      double_every: Number of steps after which the interval between exchanges doubles.
      max_interval: Largest interval between exchanges. With 1 there are no local steps, which saves
        the memory for a model per worker, an anchor and the progress.
      b1: Decay rate of the momentum.
      b2: Decay rate of the variance.
      eps: Added to the square root of the variance; see :func:`one_bit_adam`.
      weight_decay: Decoupled weight decay (AdamW), multiplied by the learning rate.
      codec: Codec for the momentum. The default sends signs and one scale per block, with error
        feedback on both phases of the exchange; ``None`` is the exact mean.
      topology: See :func:`jdml.communicate.all_reduce_mean`.

    State kept: two f32 moments, the same on every worker, and an f32 residual per worker; with
    local steps the workers' own models and first moments, an f32 progress per worker, and an f32
    anchor, shared: 2 more copies of the parameters.

    Bytes sent: those of ``codec`` in ``topology`` for an exchange of the momentum, and those of an
    exact all-reduce for an update of the variance. The metrics tell which of the two the last step
    included.

    Raises:
      ValueError: an argument is out of range, or ``codec`` or ``topology`` is invalid.

    Reference: Lu et al., "Maximizing Communication Efficiency for Large-scale Training via 0/1
    Adam", ICLR 2023, algorithm 1 and its two policies (``double_every=32678`` and
    ``max_interval=16`` as for BERT).
    """
    name = "zero_one_adam"
    check_int(name, "freeze_step", freeze_step, hint="it is the first step with a fixed variance")
    check_int(name, "kappa", kappa, hint="it is the number of updates until their interval doubles")
    check_int(name, "double_every", double_every, hint="it is the number of steps until H doubles")
    check_int(
        name,
        "max_interval",
        max_interval,
        hint="it is the maximum number of steps between two exchanges",
    )
    check_adam(name, b1, b2, eps, weight_decay)
    check_exchange(name, axis, codec, topology)
    has_local_steps = max_interval > 1

    def interval(steps: jax.Array) -> jax.Array:
        """Returns H, the steps between exchanges. The cap of 30 doublings fits int32."""
        doublings = jnp.minimum(jnp.maximum(steps - freeze_step, 0) // double_every, 30)
        return jnp.minimum(jnp.left_shift(1, doublings), max_interval)

    def rate_at(step: jax.Array) -> jax.Array:
        rate = learning_rate(step) if callable(learning_rate) else learning_rate
        return jnp.asarray(rate, jnp.float32)

    def rates_before(last: jax.Array) -> jax.Array:
        """Sum of the learning rates of the round that ended after ``last`` steps."""
        back = jnp.arange(max_interval)
        of_steps = jax.vmap(rate_at)(jnp.maximum(last - 1 - back, 0))
        return jnp.sum(jnp.where(back < jnp.minimum(interval(last), last), of_steps, 0))

    def init(params: PyTree) -> ZeroOneAdamState:
        # Each field needs its own buffer, because a buffer that appears twice cannot be donated.
        return ZeroOneAdamState(
            steps=jnp.zeros((), jnp.int32),
            last=jnp.zeros((), jnp.int32),
            next_variance=jnp.zeros((), jnp.int32),
            num_variances=jnp.zeros((), jnp.int32),
            mu=f32_zeros(params),
            nu=f32_zeros(params),
            progress=f32_zeros(params) if has_local_steps else (),
            rate=jnp.zeros((), jnp.float32),
            decay_rate=jnp.zeros((), jnp.float32),
            anchor=in_f32(jax.tree.map(jnp.copy, params)) if has_local_steps else (),
            residual=init_exchange(codec, params),
            metrics=first_branch(_VARIANCE) | (first_branch(_MOMENTUM) if has_local_steps else {}),
        )

    def update(
        updates: PyTree, state: ZeroOneAdamState, params: PyTree, wire: Wire, **_: Any
    ) -> tuple[PyTree, ZeroOneAdamState]:
        gradients, model = in_f32(updates), in_f32(params)
        steps: jax.Array = optax.safe_increment(state.steps)

        # 1. Update the variance from the exact mean gradient, if that is due.
        def with_variance() -> PyTree:
            mean, _ = exchange_mean(gradients, (), axis, None, topology, wire)
            return jax.tree.map(lambda v, g: b2 * v + (1 - b2) * g * g, state.nu, mean)

        variance_due = (state.steps == state.next_variance) & (state.steps < freeze_step)
        nu, metrics = choose(_VARIANCE, variance_due, (lambda: state.nu, with_variance))
        num_variances = state.num_variances + variance_due
        pause = jnp.left_shift(1, jnp.minimum(state.num_variances // kappa, 24))
        next_variance = jnp.where(variance_due, state.steps + pause, state.next_variance)

        # 2. Update this worker's momentum and progress, and the round's sums of learning rates.
        step_rate = rate_at(state.steps)
        corrected_rate = step_rate / (1 - jnp.asarray(b1, jnp.float32) ** steps)
        rate, decay_rate = state.rate + corrected_rate, state.decay_rate + step_rate
        correction = 1 - jnp.asarray(b2, jnp.float32) ** num_variances
        mu = jax.tree.map(lambda m, g: b1 * m + (1 - b1) * g, state.mu, gradients)
        move = jax.tree.map(lambda m: corrected_rate * m, mu)
        progress = jax.tree.map(jnp.add, state.progress, move) if has_local_steps else ()

        def decayed(x: PyTree, by: jax.Array, moved: PyTree) -> PyTree:
            """Returns the update ``-moved``, plus weight decay of ``x`` at the rate ``by``."""
            return jax.tree.map(lambda x, d: -d - weight_decay * by * x, x, moved)

        def moved(by: PyTree) -> PyTree:
            """Returns the parameters plus the update ``by``, in their original dtypes."""
            return jax.tree.map(lambda x, d, p: (x + d).astype(p.dtype), model, by, params)

        # 3. Exchange the momentum, or take a local step. Both branches return the updates, the new
        # parameters, and these fields of the state.
        fields: dict[str, Any] = {"mu": mu, "progress": progress, "residual": state.residual}
        fields |= {"rate": rate, "decay_rate": decay_rate, "anchor": state.anchor}

        def exchange() -> tuple[PyTree, PyTree, dict[str, Any]]:
            sent = mu
            if has_local_steps:
                safe_rate = jnp.where(rate > 0, rate, 1)
                sent = jax.tree.map(
                    lambda u, m: jnp.where(rate > 0, u / safe_rate, m), progress, mu
                )
            # The residual is in units of momentum, so it is rescaled to the learning rates of the
            # round that produced it.
            previous_rate = rates_before(state.last)
            has_rate = decay_rate > 0
            weight = jnp.where(
                has_rate & (previous_rate > 0),
                previous_rate / jnp.where(has_rate, decay_rate, 1),
                1,
            )
            fed_back = scale_residual(codec, state.residual, weight)
            mean, residual = exchange_mean(sent, fed_back, axis, codec, topology, wire)
            mean = jax.tree.map(lambda m, v: jnp.where(v == 0, 0, m), mean, nu)
            start = state.anchor if has_local_steps else model
            move = jax.tree.map(lambda m: rate * m, mean)
            change = decayed(start, decay_rate, preconditioned(move, nu, correction, eps))
            zero = jnp.zeros((), jnp.float32)
            reset = fields | {"mu": mean, "rate": zero, "decay_rate": zero, "residual": residual}
            if not has_local_steps:
                return change, moved(change), reset
            anchor = jax.tree.map(jnp.add, start, change)
            reset |= {"progress": f32_zeros(progress), "anchor": anchor}
            return optax.tree.sub(anchor, model), optax.tree.cast_like(anchor, params), reset

        def local_step() -> tuple[PyTree, PyTree, dict[str, Any]]:
            change = decayed(model, step_rate, preconditioned(move, nu, correction, eps))
            return change, moved(change), fields

        due = is_due(interval, steps, state.last)
        result, taken = (
            choose(_MOMENTUM, due, (local_step, exchange)) if has_local_steps else (exchange(), {})
        )
        change, new, changed = result
        note_new_params(wire, change, new)
        last = jnp.where(due, steps, state.last)
        return change, ZeroOneAdamState(
            steps, last, next_variance, num_variances, nu=nu, metrics=metrics | taken, **changed
        )

    def convert(state: ZeroOneAdamState, resume: Resume) -> ZeroOneAdamState:
        """Adapts a state that was saved with another optimizer or other settings."""
        if "nu" in resume.new_fields:  # No variance was restored, so the schedules restart.
            zero = jnp.zeros_like(state.steps)
            return state._replace(steps=zero, last=zero, next_variance=zero, num_variances=zero)
        if "num_variances" in resume.new_fields:  # Adam has updated its variance in every step
            state = state._replace(
                last=state.steps, next_variance=state.steps, num_variances=state.steps
            )
            if state.steps >= freeze_step:
                say_untrained(name, state.nu, resume)
        if "freeze_step" in resume.changed_settings:  # the planned update may lie in the past
            state = state._replace(next_variance=jnp.maximum(state.next_variance, state.steps))
        if "progress" in resume.lost_fields and not has_local_steps:
            # The restored model is the workers' mean, which already includes the steps of the
            # unfinished round.
            zero = jnp.zeros_like(state.rate)
            state = state._replace(last=state.steps, rate=zero, decay_rate=zero)
        if resume.saved_settings and "b2" in resume.changed_settings:
            updates = int(state.num_variances)
            before = resume.saved_settings["b2"], updates
            state = state._replace(nu=rescaled_variance(state.nu, before, (b2, updates)))
        return state

    settings = {
        "freeze_step": freeze_step,
        "kappa": kappa,
        "double_every": double_every,
        "max_interval": max_interval,
        "b1": b1,
        "b2": b2,
        "eps": eps,
        "weight_decay": weight_decay,
        "codec": codec,
        "topology": topology,
    }
    description = MethodDescription(
        "zero_one_adam",
        "gradients",
        is_optimizer=True,
        period=None if has_local_steps else 1,
        first_exchange=1,
        settings=settings,
        convert=convert,
    )
    return described(transformation(name, axis, init, update, needs_params=True), description)
