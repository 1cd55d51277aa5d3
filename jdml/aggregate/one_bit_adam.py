"""1-bit Adam: exact Adam until the variance is stable, then momentum compressed to 1 bit."""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jdml._checks import check_int, check_number
from jdml._typing import PyTree
from jdml.aggregate.description import MethodDescription, Resume, described
from jdml.aggregate.transformation import f32_zeros, in_f32, transformation
from jdml.communicate import Wire, error_feedback, exchange_mean, init_exchange
from jdml.communicate.branch import choose, first_branch
from jdml.communicate.codecs import one_bit
from jdml.communicate.collectives.all_reduce import Axis, check_exchange
from jdml.communicate.compression import Compression
from jdml.sharding.user_mesh.methods import accepts_user_axis

SIGNS = error_feedback(one_bit())


class OneBitAdamState(NamedTuple):
    """State of the first transformation in the Optax chain that :func:`one_bit_adam` returns.

    Attributes:
      steps: int32, steps taken.
      mu: First moment, f32, the same on every worker.
      nu: Second moment, f32, the same on every worker; fixed once the warm-up is over.
      residual: The compression error of the momentum that is fed back, per worker.
      metrics: Whether the last step was compressed.
    """

    steps: jax.Array
    mu: PyTree
    nu: PyTree
    residual: PyTree
    metrics: dict[str, jax.Array]


@accepts_user_axis
def one_bit_adam(
    axis: Axis,
    learning_rate: optax.ScalarOrSchedule,
    warmup_steps: int,
    b1: float = 0.9,
    b2: float = 0.999,
    eps: float = 1e-8,
    weight_decay: float = 0.0,
    codec: Compression = SIGNS,
    topology: str | None = None,
) -> optax.GradientTransformationExtraArgs:
    """Adam with exact gradients at first and compressed momentum later; a complete optimizer.

    The first T steps are ``optax.adam`` (``optax.adamw`` with ``weight_decay``) on the exact mean
    gradient. After them the variance ``v`` is fixed, and the workers exchange momenta instead of
    gradients: ``m <- mean_k C(b1 m + (1 - b1) g_k + e_k)``,
    ``x <- x - lr (m / (1 - b1^t)) / (sqrt(v / (1 - b2^T)) + eps)``. The paper has no bias
    corrections; they are used here so that the step size does not jump after step T. An element
    that had no gradient in the first T steps has a variance of 0 and does not change after them.

    DeepSpeed's OnebitAdam has no bias corrections either. Apart from ``eps``, its steps with
    learning rate lr equal the steps here with ``lr (1 - b1^t) / sqrt(1 - b2^min(t, T))``, for t =
    1, 2, …; after a warm-up of 1,000 steps this is 1.26 lr.

    As in the paper, error feedback keeps the compression error of the momentum. If the learning
    rate falls, part of the error is lost.

    Pass this alone as the optimizer of ``jdml.Trainer``: it replaces ``mean_gradients`` and the
    usual Adam.

    Args:
      axis: The worker axis. ``update`` runs inside a ``shard_map`` in which it is manual.
      learning_rate: Number or Optax schedule.
      warmup_steps: T >= 1, the number of steps until the variance is stable; in the paper 15 to 25
        % of all steps.
      b1: Decay rate of the momentum.
      b2: Decay rate of the variance.
      eps: Added to the square root of the variance. A codec with a single magnitude per block makes
        large steps in elements of small variance; use a larger ``eps`` if gradients are sparse.
      weight_decay: Decoupled weight decay (AdamW), multiplied by the learning rate.
      codec: Codec for the momentum. The default sends signs and one scale per block, with error
        feedback on both phases of the exchange; ``None`` is the exact mean.
      topology: See :func:`jdml.communicate.all_reduce_mean`.

    State kept: two f32 moments, the same on every worker, and an f32 residual per worker.

    Bytes sent: an exact all-reduce in each of the first T steps, then those of ``codec`` in
    ``topology``. The metrics tell which of the two the last step used.

    Raises:
      ValueError: an argument is out of range, or ``codec`` or ``topology`` is invalid.

    Reference: Tang et al., "1-bit Adam: Communication Efficient Large-Scale Training with Adam's
    Convergence Speed", ICML 2021, algorithm 1.
    """
    check_int("one_bit_adam", "warmup_steps", warmup_steps, hint="it is the number of exact steps")
    check_adam("one_bit_adam", b1, b2, eps, weight_decay)
    check_exchange("one_bit_adam", axis, codec, topology)
    adam = optax.scale_by_adam(b1, b2, eps)

    def init(params: PyTree) -> OneBitAdamState:
        return OneBitAdamState(
            steps=jnp.zeros((), jnp.int32),
            mu=f32_zeros(params),
            nu=f32_zeros(params),
            residual=init_exchange(codec, params),
            metrics=first_branch("one_bit_adam"),
        )

    def update(
        updates: PyTree, state: OneBitAdamState, params: PyTree, wire: Wire, **_: Any
    ) -> tuple[PyTree, OneBitAdamState]:
        gradients = in_f32(updates)

        def exact() -> tuple[PyTree, PyTree, PyTree, PyTree]:
            mean, _ = exchange_mean(gradients, (), axis, None, topology, wire)
            moments = optax.ScaleByAdamState(state.steps, state.mu, state.nu)
            direction, moments = adam.update(mean, moments)
            return direction, moments.mu, moments.nu, state.residual

        def compressed() -> tuple[PyTree, PyTree, PyTree, PyTree]:
            local_mu = jax.tree.map(lambda m, g: b1 * m + (1 - b1) * g, state.mu, gradients)
            mu, residual = exchange_mean(local_mu, state.residual, axis, codec, topology, wire)
            mu = jax.tree.map(lambda m, v: jnp.where(v == 0, 0, m), mu, state.nu)
            corrected = optax.tree.bias_correction(mu, b1, state.steps + 1)
            correction = 1 - jnp.asarray(b2, jnp.float32) ** warmup_steps
            return preconditioned(corrected, state.nu, correction, eps), mu, state.nu, residual

        (direction, mu, nu, residual), metrics = choose(
            "one_bit_adam", state.steps >= warmup_steps, (exact, compressed)
        )
        steps: jax.Array = optax.safe_increment(state.steps)
        return direction, OneBitAdamState(steps, mu, nu, residual, metrics)

    def convert(state: tuple[Any, ...], resume: Resume) -> tuple[Any, ...]:
        """Adapts the restored state of the chain to a changed ``warmup_steps`` or ``b2``."""
        adam_state, saved = state[0], resume.saved_settings
        if "nu" in resume.new_fields:  # No variance was restored, so the warm-up restarts.
            return adam_state._replace(steps=jnp.zeros_like(adam_state.steps)), *state[1:]
        if saved is None or (saved.get("warmup_steps"), saved.get("b2")) == (warmup_steps, b2):
            return state
        steps = int(adam_state.steps)
        before = saved.get("b2", b2), min(steps, saved.get("warmup_steps", steps))
        if steps >= warmup_steps:
            say_untrained("one_bit_adam", adam_state.nu, resume)
        nu = rescaled_variance(adam_state.nu, before, (b2, min(steps, warmup_steps)))
        return adam_state._replace(nu=nu), *state[1:]

    settings = {
        "warmup_steps": warmup_steps,
        "b1": b1,
        "b2": b2,
        "eps": eps,
        "weight_decay": weight_decay,
        "codec": codec,
        "topology": topology,
    }
    description = MethodDescription(
        "one_bit_adam", "gradients", is_optimizer=True, settings=settings, convert=convert
    )
    parts = [transformation("one_bit_adam", axis, init, update)]
    if weight_decay:
        parts.append(optax.add_decayed_weights(weight_decay))
    return described(optax.chain(*parts, optax.scale_by_learning_rate(learning_rate)), description)


def check_adam(name: str, b1: float, b2: float, eps: float, weight_decay: float) -> None:
    """Raises ``ValueError`` if a hyperparameter of Adam is out of range; names the caller."""
    for what, value in (("b1", b1), ("b2", b2)):
        check_number(name, what, value, below=1)
    for what, value in (("eps", eps), ("weight_decay", weight_decay)):
        check_number(name, what, value)


def rescaled_variance(nu: PyTree, before: tuple[float, int], now: tuple[float, int]) -> PyTree:
    """Rescales ``nu`` so that its bias-corrected value is unchanged under a new correction.

    ``before`` and ``now`` are ``(b2, number of updates)`` for the old and the new bias correction.
    """
    old, new = (1 - b2**updates for b2, updates in (before, now))
    return jax.tree.map(lambda v: v * (new / old), nu) if old else nu


def say_untrained(name: str, nu: PyTree, resume: Resume) -> None:
    """Logs how many weights will not be trained because their variance is frozen at 0."""
    leaves = jax.tree.leaves(nu)
    if untrained := sum(int(jnp.count_nonzero(v == 0)) for v in leaves):
        resume.say(
            f"{name} will not train {untrained} of {sum(v.size for v in leaves)} weights, which "
            "have had no gradient before their variance was fixed; fix it at a later step"
        )


def preconditioned(x: PyTree, nu: PyTree, correction: jax.Array, eps: float) -> PyTree:
    """``x / (sqrt(nu / correction) + eps)``, and 0 where the second moment ``nu`` is 0.

    An element that never had a gradient has a second moment of 0. A codec that gives all elements
    of a block the same magnitude still gives it a momentum. Dividing this momentum by ``eps`` would
    be an arbitrarily large step.
    """

    def divide(x: jax.Array, v: jax.Array) -> jax.Array:
        return jnp.where(v == 0, 0, x / (jnp.sqrt(v / correction) + eps))

    return jax.tree.map(divide, x, nu)
