"""CoCoA and CoCoA+: workers optimize the dual on their own samples and exchange changes of w.

D is the dual objective, α holds one dual variable per sample, and λ is the l2 strength.

``u = (1/λn) Σ s_i α_i x_i`` determines the weights by soft thresholding: ``w = soft(u, κ)`` with
``κ = l1 / l2``. In a round, each worker proposes changes Δα and Δu from a subproblem whose
curvature is multiplied by σ' (``sigma``), and the changes are applied with the step size γ.
:func:`cocoa` explains the three ways to set γ and σ': fixed, measured and searched.
"""

import dataclasses
from collections.abc import Callable
from typing import Any, Literal, NamedTuple

import jax
import jax.numpy as jnp
from jax.sharding import PartitionSpec as P

from jdml._checks import check_int, check_number
from jdml.communicate import ErrorFeedback, all_reduce_mean
from jdml.communicate.codecs.names import format_codec
from jdml.communicate.compression import keeps_errors
from jdml.optimize.base import Stochastic, divided_refusal, dot
from jdml.optimize.dual import gap
from jdml.optimize.dual.ascent import Samples, kappa_of, samples_of, soft
from jdml.optimize.dual.sdca import local_sdca

SPREAD = 0x85EBCA6B
"""Difference between the seeds of consecutive workers; it is odd, so that all seeds differ."""
STEPS = (0.0, *(2.0**power for power in range(-5, 2)))
"""Candidate step sizes for the primal line search; 1 applies the workers' updates in full."""
LEAST_SIGMA = 0.25
"""Default of the smallest σ' with ``gamma="search"``."""
SLOW = 0.9
"""If more than this share of the duality gap is left after a round, the search increases σ'."""


LocalSolver = Callable[..., tuple[jax.Array, jax.Array]]
"""``(loss, samples, weight [n_k], alpha [n_k], u [d], seed, sigma) -> (Δα, Δu)``; immutable.

Like ``local_sdca``, it approximately maximizes the dual over the worker's own variables ``α_k``,
with the curvature multiplied by ``σ'``. ``Δu = Σ_i scale_i Δα_i x_i`` does not include that factor.
"""


@dataclasses.dataclass(frozen=True)
class LocalSDCA:
    """SDCA with ``passes`` passes over the worker's samples, each in a new random order."""

    passes: int = 1

    def __post_init__(self) -> None:
        check_int("LocalSDCA", "passes", self.passes)

    def __call__(self, loss, samples, weight, alpha, u, seed, sigma):
        return local_sdca(loss, samples, alpha, u, self.passes * len(alpha), seed, sigma)


class CoCoAState(NamedTuple):
    """State of :func:`cocoa`.

    Attributes:
      alpha: ``[K, n_k]``, each worker's own dual variables.
      u: ``[d]``, ``(1/λn) Σ s_i α_i x_i``, up to compression errors; the same on all workers.
      num_rounds: int32.
      key: Random key.
      residual: ``[K, d]`` f32, the compression error that is fed back; ``()`` without a codec.
      sigma: σ' of the next round if it is measured or searched, else ``()``.
      v: ``[d]``, the best primal point so far, in the units of u. This and the next two attributes
        are only used with ``gamma="search"``.
      value: The primal objective P at v.
      dual: ``D(α)``.
    """

    alpha: jax.Array
    u: jax.Array
    num_rounds: jax.Array
    key: jax.Array
    residual: Any
    sigma: Any
    v: Any = ()
    value: Any = ()
    dual: Any = ()


@dataclasses.dataclass(frozen=True)
class CoCoA(gap.DualMethod, Stochastic):
    gamma: float | Literal["search"] | None
    sigma: float | Literal["measured"] | None
    local: LocalSolver
    codec: ErrorFeedback | None
    topology: str | None
    seed: int = dataclasses.field(compare=False)
    name = "cocoa"

    @classmethod
    def refusal(cls, problem):
        return gap.dual_refusal(problem) or divided_refusal(problem, "sample")

    def check(self, problem):
        super().check(problem)
        if self.codec is not None and problem.rows.mesh is None:
            raise ValueError(
                "cocoa(codec=…): a codec needs workers on a mesh axis, but these are simulated on "
                "one device. Divide the problem over a mesh axis: divide(problem, 'data', "
                "mesh=mesh)."
            )

    def init(self, problem, params):
        rows = problem.rows
        alpha = gap.first_alpha(problem, params)
        num_workers, d = max(rows.grid), rows.shape[1]
        state = CoCoAState(
            rows.parts(alpha),
            gap.dual_to_primal(problem, alpha),
            jnp.zeros((), jnp.int32),
            jax.random.key(0),
            () if self.codec is None else jnp.zeros((num_workers, d), jnp.float32),
            jnp.full((), num_workers, problem.dtype) if self.sigma == "measured" else (),
        )
        if not self._searches(problem):
            return state
        kappa = kappa_of(problem)
        return state._replace(
            sigma=jnp.full((), self._get_min_sigma(num_workers), problem.dtype),
            v=params.w if kappa is None else params.w + kappa * jnp.sign(params.w),
            value=problem.value(params),
            dual=gap.dual_value(problem, alpha, state.u),
        )

    def _searches(self, problem):
        return self.gamma == "search" and max(problem.rows.grid) > 1

    def _get_min_sigma(self, num_workers: int) -> float:
        """The lower bound of σ' in a search, which excludes ``sigma="measured"``."""
        assert self.sigma != "measured"
        return min(self.sigma or LEAST_SIGMA, num_workers)

    def step(self, problem, state):
        if self._searches(problem):
            return self._step_with_search(problem, state)
        rows = problem.rows
        num_workers = max(rows.grid)
        gamma: Any = 1 / num_workers if self.gamma is None else self.gamma
        measured = self.sigma == "measured"
        sigma: Any = state.sigma if measured else self.sigma
        if gamma == "search":  # A single worker needs no search.
            gamma, sigma = 1.0, 1.0
        sigma = gamma * num_workers if sigma is None else sigma
        d_alpha, d_u = self._solve_subproblems(problem, state, state.u, sigma)
        total, residual = self._sum(rows, d_u, state)
        if measured:
            # The workers' gains add up if |Σ Δu_k|² <= σ' Σ |Δu_k|²; otherwise the step is reduced.
            sum_of_squares = jnp.sum(d_u * d_u)
            ratio = jnp.where(sum_of_squares > 0, jnp.sum(total * total) / sum_of_squares, 1.0)
            gamma = jnp.minimum(1.0, sigma / ratio).astype(sigma.dtype)
            sigma = jnp.clip(ratio, 1.0, num_workers).astype(sigma.dtype)
            state = state._replace(sigma=sigma)
        alpha, u = state.alpha + gamma * d_alpha, state.u + gamma * total
        return state._replace(alpha=alpha, u=u, num_rounds=state.num_rounds + 1, residual=residual)

    def _solve_subproblems(self, problem, state, u, sigma):
        """Changes of each worker's α and u, starting from u: ``[K, n_k]``, ``[K, d]``."""
        rows = problem.rows
        samples = samples_of(problem)
        first = gap.seed_of(state.key, state.num_rounds)
        seeds = first + jnp.arange(max(rows.grid), dtype=jnp.uint32) * jnp.uint32(SPREAD)

        def on_worker(block, y, scale, q, weight, alpha, seed, u, kappa, sigma):
            own = Samples(block, y, scale, q, kappa)
            return self.local(problem.loss, own, weight, alpha, u, seed, sigma)

        own = [samples.y, samples.scale, samples.q, problem.sample_weight]
        return rows.each(
            on_worker,
            (*map(rows.parts, own), state.alpha, seeds),
            (u, samples.kappa, sigma),
        )

    def _step_with_search(self, problem, state):
        """A round with ``gamma="search"``, which searches the steps of both α and v."""
        penalty, num_workers = problem.penalty, max(problem.rows.grid)
        kappa = kappa_of(problem)
        tau = state.sigma / num_workers
        start = tau * state.u + (1 - tau) * state.v
        d_alpha, d_u = self._solve_subproblems(problem, state, start, state.sigma)
        total = jnp.sum(d_u, axis=0)

        # A parabola in γ is a lower bound of D, because the conjugate losses are convex and the
        # curvature of R* is bounded.
        dual_loss_term = gap.dual_value(
            problem, (state.alpha + d_alpha).ravel(), jnp.zeros_like(total)
        )
        slope = dual_loss_term - state.dual - penalty.conjugate(penalty.l2 * state.u)
        slope = slope - penalty.l2 * dot(soft(state.u, kappa), total)
        curvature = penalty.l2 * dot(total, total)
        gamma = jnp.where(curvature > 0, jnp.clip(slope / curvature, 0.0, 1.0), 0.0)
        alpha, u = state.alpha + gamma * d_alpha, state.u + gamma * total
        dual = gap.dual_value(problem, alpha.ravel(), u)

        # Search the primal step, then adapt σ' to how much of the duality gap is left.
        v, value = lowest(problem, state.v, state.u + total)
        is_slow = value - dual > SLOW * (state.value - state.dual)
        min_sigma = self._get_min_sigma(num_workers)
        sigma = jnp.where(is_slow, 2 * state.sigma, jnp.maximum(state.sigma / 2, min_sigma))
        state = state._replace(alpha=alpha, u=u, num_rounds=state.num_rounds + 1)
        return state._replace(sigma=jnp.minimum(sigma, num_workers), v=v, value=value, dual=dual)

    def _sum(self, rows, d_u, state):
        """Sums ``Σ_k Δu_k`` over the workers; the main communication of a round."""
        if self.codec is None:
            return jnp.sum(d_u, axis=0), ()
        axis, key = rows.axes[0], jax.random.fold_in(state.key, state.num_rounds)

        def exchange(own, residual, key):
            mean, kept = all_reduce_mean(
                own[0], axis, self.codec, self.topology, key=key, residual=residual[0]
            )
            return mean, kept[None]

        spec = P(axis)
        mean, residual = jax.shard_map(
            exchange,
            mesh=rows.mesh,
            in_specs=(spec, spec, P()),
            out_specs=(P(), spec),
            check_vma=False,
        )(d_u, state.residual, key)
        return max(rows.grid) * mean, residual

    def measure(self, problem, state):
        if self._searches(problem):
            return state.value, jnp.maximum(state.value - state.dual, 0)
        return gap.duality_gap(problem, state.alpha.ravel(), self._u(problem, state))

    def _u(self, problem, state):
        # With a codec u has compression errors, but the certificate needs the exact u.
        if self.codec is None:
            return state.u
        return gap.dual_to_primal(problem, state.alpha.ravel())

    def params(self, problem, state):
        if self._searches(problem):
            return gap.params_of(problem, state.v)
        return gap.params_of(problem, self._u(problem, state))


def lowest(problem: Any, start: jax.Array, end: jax.Array) -> tuple[jax.Array, jax.Array]:
    """Finds the t in ``STEPS`` that minimizes P at ``start + t (end - start)``.

    Points are in the units of u, with ``w = soft(u, κ)``. It takes an all-reduce of one number for
    each t.

    Returns:
      The best point, and P at this point.
    """
    kappa = kappa_of(problem)
    steps = jnp.asarray(STEPS, problem.dtype)
    points = start[:, None] + steps * (end - start)[:, None]
    weights = soft(points, kappa)
    if kappa is None:
        first, last = problem.rows.matvec(jnp.stack([start, end], axis=1)).T
        margins = first[:, None] + steps * (last - first)[:, None]
    else:
        margins = problem.rows.matvec(weights)
    losses = problem.loss.value(margins, problem.y[:, None])
    values = jnp.mean(problem.sample_weight[:, None] * losses, axis=0)
    values = values + jax.vmap(problem.penalty.value, in_axes=1)(weights)
    best = jnp.argmin(values)
    return points[:, best], values[best]


def cocoa(
    gamma: float | Literal["search"] | None = 1.0,
    sigma: float | Literal["measured"] | None = None,
    local: LocalSolver | None = None,
    codec: ErrorFeedback | None = None,
    topology: str | None = None,
    seed: int = 0,
) -> CoCoA:
    """CoCoA: ``α_k <- α_k + γ Δα_k`` on each of K workers, ``w <- w + γ Σ_k Δw_k``.

    ``Δα_k`` approximately maximizes the dual over the worker's own samples, with all others fixed.
    In this subproblem the quadratic term is multiplied by σ', to account for the simultaneous
    updates of the other workers. ``gamma=1`` with ``σ' = K`` adds the updates (CoCoA+).
    ``gamma=None`` is 1/K and averages them (CoCoA), which takes more rounds if there are many
    workers. With one worker this is SDCA.

    **Measured σ'.** ``σ' = K`` is safe even if all workers make the same change of w. The proof
    only requires ``γ |Σ_k Δw_k|² <= σ' Σ_k |Δw_k|²`` for the changes that are actually made. With
    ``sigma="measured"`` each round computes the ratio ``c = |Σ_k Δw_k|² / Σ_k |Δw_k|²``, which lies
    in [0, K], and sets ``γ = min(1, σ'/c)``. The dual then increases by at least γ times the gain
    of the workers' subproblems. The next round uses ``σ' = max(c, 1)``; the first one uses K. For
    sparse data, and once the direction common to all workers has been found, c is far below K, and
    the number of rounds depends less on K. ``benchmarks/linear_models/cocoa.py`` compares both.

    **Searched steps.** A large σ' also slows down updates that differ between workers, although
    these partly cancel. With ``gamma="search"`` σ' can be small, because the solution is a separate
    primal point v, which need not equal u, the point implied by the dual variables. Each worker
    optimizes from ``τ u + (1 - τ) v`` with ``τ = σ'/K``. After the exchange, every worker computes
    the same steps for α and v:

        γ = argmax_[0, 1] of a parabola below D(α + γ Δα),   exact for hinges,
        v <- argmin P(v + t (u + Σ_k Δu_k - v)),   t in {0, 2^-5, ..., 2}.

    As τ goes to 0, ``u + Σ Δu_k - v`` goes to ``-∇P(v) / λ``. D never decreases and P(v) never
    increases. If a round leaves more than 0.9 of the gap, σ' doubles, up to ``σ' = K``, which is
    CoCoA+; otherwise it halves. The number of rounds then hardly depends on K.

    Args:
      gamma: In (0, 1]; None for 1/K; "search" for searched steps, which need ``codec=None``.
      sigma: σ' > 0; by default γ K, which is safe. A smaller σ' may be faster, or diverge.
        "measured" needs ``gamma=1`` and ``codec=None``. With ``gamma="search"`` this is the
        smallest σ', by default 0.25.
      local: The local solver of a worker; by default ``LocalSDCA()``, one pass.
      codec: ``error_feedback(codec)`` to encode the ``Δw_k``; None sends them exactly.
      topology: See :func:`jdml.communicate.all_reduce_mean`.
      seed: Seed of the random order of samples.

    Supports the losses and penalties of ``sdca``, on data partitioned by sample
    (``jdml.models.linear.divide``), on a mesh axis or on simulated workers. Certificate: the
    duality gap; with a codec it is computed at the exact ``w(α)``. State: n numbers over all
    workers, and on each worker d numbers, or 2 d with a codec or searched steps.

    Bytes a worker sends per round: an all-reduce of d elements, ``2 (K-1)/K · d`` times their size;
    for codecs see ``all_reduce_mean``. "measured" adds one scalar. Searched steps add ten scalars,
    most of them after the exchange. A certificate adds two scalars, with a codec an all-reduce of d
    elements, and with searched steps nothing. Searched steps also cost a product of X with two
    columns, or with eight for an elastic net.

    References: Jaggi et al., "Communication-Efficient Distributed Dual Coordinate Ascent", 2014; Ma
    et al., "Adding vs. Averaging in Distributed Primal-Dual Optimization", 2015, whose bound
    ``σ'_min = γ max_α |Σ_k X_kᵀ α_k|² / Σ_k |X_kᵀ α_k|²`` is replaced by the ratio of the current
    round with "measured" (the maximum is K if each worker has d independent rows); Smith et al.,
    "CoCoA: A General Framework for Communication-Efficient Distributed Optimization", JMLR 2018.
    The searched steps are a method of this library, related to sharing ADMM (Boyd et al., 2011,
    §7.3), in which the penalty determines the step of the dual variable.
    """
    if gamma != "search":
        hint = 'None is 1/K, and "search" searches the steps'
        check_number("cocoa", "gamma", gamma, above=0, most=1, optional=True, hint=hint)
    elif codec is not None:
        raise ValueError(
            f'cocoa(gamma="search", codec={format_codec(codec)}): the search needs the exact '
            "sum of all updates; expected gamma=1 with a codec."
        )
    if sigma != "measured":
        hint = 'None is γ K, and "measured" measures it in each round'
        check_number("cocoa", "sigma", sigma, above=0, optional=True, hint=hint)
    elif gamma != 1 or codec is not None:
        raise ValueError(
            f'cocoa(gamma={gamma}, sigma="measured", codec={format_codec(codec)}): a measured σ\' '
            "determines γ after each exchange; expected gamma=1 and no codec."
        )
    if codec is not None and not keeps_errors(codec):
        raise ValueError(
            f"cocoa(codec={format_codec(codec)}): expected error_feedback(codec) or None. Without "
            "error feedback, compression errors accumulate in w, which then no longer matches "
            "the dual variables α."
        )
    local = LocalSDCA() if local is None else local
    check_int("cocoa", "seed", seed, 0, 2**32 - 1)
    return CoCoA(
        gamma if gamma is None or gamma == "search" else float(gamma),
        sigma if sigma is None or sigma == "measured" else float(sigma),
        local,
        codec,
        topology,
        int(seed),
    )
