"""Dual coordinate ascent: stochastic (SDCA), cyclic, and as the local solver of CoCoA.

Each of the n samples has a dual variable ``α_i`` and a weight ``s_i``. With the l2 strength λ, they
determine ``u = (1/λn) Σ_i s_i α_i x_i``, from which the model's weights w follow. P is the primal
objective and D the dual objective.

Matmuls with a sparse X are faster after its rows have been packed, but packing takes as long as
several passes of coordinate ascent. On a CPU these methods therefore loop over the rows as they are
stored, with a single kernel per matmul.
"""

import dataclasses
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax import lax

from jdml._checks import check_int, check_number
from jdml.optimize.base import Stochastic
from jdml.optimize.dual.ascent import (
    Active,
    Samples,
    Sampling,
    ascend,
    everyone,
    samples_of,
    seed_of_pass,
)
from jdml.optimize.dual.gap import DualMethod, dual_to_primal, first_alpha, seed_of
from jdml.optimize.one_kernel import element, one_kernel, put

PASSES = 10
"""Number of steps after which u is recomputed. Also the largest number of steps between two passes
over all samples if shrinking is used."""

CHECK_EVERY = 4
"""Number of steps between certificates; a certificate costs half as much as a step."""

FALL = 0.1
"""With shrinking, passes over the active samples are repeated until their largest slope has fallen
to this share of the largest slope in the last pass over all samples."""


class AscentState(NamedTuple):
    """State of dual coordinate ascent.

    Attributes:
      alpha: ``[n]``.
      u: ``[d]``, ``(1/λn) Σ s_i α_i x_i``; recomputed every ``PASSES`` steps.
      active: The samples that shrinking has not removed.
      largest: The largest slope in the last pass over all samples.
      next_whole: int32, the next step that visits all samples.
      num_passes: int32, the number of steps taken.
      squared_norms: ``|x_i|²``, ``[n]``, a constant of the problem.
      key: Random key.
    """

    alpha: jax.Array
    u: jax.Array
    active: Active
    largest: jax.Array
    next_whole: jax.Array
    num_passes: jax.Array
    squared_norms: jax.Array
    key: jax.Array


@dataclasses.dataclass(frozen=True)
class CoordinateAscent(DualMethod):
    """Base class of the dual coordinate ascent methods.

    A step of ``solve`` is a pass over all samples. With shrinking it can also be several passes
    over the active samples, with up to n coordinate steps in total.
    """

    shrink: bool
    draw: Sampling

    def check_every(self, problem):
        return CHECK_EVERY

    def prepare(self, problem):
        """The problem with rows that need no packing, if they are sparse and on a CPU."""
        stored = problem.rows.in_turn()
        if stored is problem.rows or next(iter(stored.values.devices())).platform != "cpu":
            return problem
        return problem.replace(rows=RowAfterRow(stored, problem.rows.shape[1]))

    def init(self, problem, params):
        n, d = problem.rows.shape

        def from_params():
            alpha = first_alpha(problem, params)
            return alpha, dual_to_primal(problem, alpha)

        def from_zero():
            return jnp.zeros(n, problem.dtype), jnp.zeros(d, problem.dtype)

        alpha, u = lax.cond(jnp.any(params.w != 0), from_params, from_zero)
        active, zero = everyone(n, problem.dtype), jnp.zeros((), jnp.int32)
        norms = problem.rows.squared_norms()
        return AscentState(alpha, u, active, active.threshold, zero, zero, norms, jax.random.key(0))

    def step(self, problem, state):
        """Takes up to n coordinate steps.

        With shrinking, a full pass reactivates all samples and records their largest slope. The
        following steps visit only the active samples. The next full pass comes after ``PASSES``
        steps, or as soon as their largest slope has fallen to ``FALL`` times the recorded one.
        """
        number = state.num_passes
        recomputes_u = (number > 0) & (number % PASSES == 0)
        u = lax.cond(recomputes_u, lambda: dual_to_primal(problem, state.alpha), lambda: state.u)
        is_full_pass = number == state.next_whole
        active = state.active
        if self.shrink:
            all_samples = everyone(problem.num_samples, problem.dtype)._replace(
                threshold=state.largest
            )
            still_active = active._replace(enough=FALL * state.largest)
            active = jax.tree.map(
                lambda a, b: jnp.where(is_full_pass, a, b), all_samples, still_active
            )
        alpha, u, active = ascend(
            problem.loss,
            self.draw,
            self.shrink,
            samples_of(problem, state.squared_norms),
            state.alpha,
            u,
            active,
            jnp.uint32(problem.num_samples),
            seed_of(state.key, number),
        )
        # ascend returns the largest slope of its last pass as active.threshold.
        largest = jnp.where(is_full_pass, active.threshold, state.largest)
        settled = ~is_full_pass & (active.threshold <= FALL * largest)
        scheduled_full_pass = jnp.where(is_full_pass, number + PASSES, state.next_whole)
        return state._replace(
            alpha=alpha,
            u=u,
            active=active,
            largest=largest,
            next_whole=jnp.where(settled, number + 1, scheduled_full_pass),
            num_passes=number + 1,
        )


@dataclasses.dataclass(frozen=True)
class SDCA(CoordinateAscent, Stochastic):
    seed: int = dataclasses.field(compare=False)
    name = "sdca"


def sdca(replace: bool = False, shrink: bool | None = None, seed: int = 0) -> SDCA:
    """SDCA: ``α_i <- α_i + Δ_i``, ``w <- w + s_i Δ_i x_i / λn`` for random samples i.

    The loss has a closed form for ``Δ_i``. With ``a = x_iᵀ w`` and ``q = s_i |x_i|² / λn``, it
    maximizes the dual objective along ``α_i``; for the logistic loss, it does not decrease it. A
    step of ``solve`` takes up to n coordinate steps: one pass over all samples, or with shrinking
    several passes over the active ones.

    For losses with curvature up to 1/γ, the gap is ε after ``O((n + 1/λγ) log 1/ε)`` coordinate
    steps, and for Lipschitz losses after ``O(n + 1/λε)``. These bounds hold in expectation, for
    sampling with replacement and ``|x_i| <= 1``.

    Args:
      replace: Whether to draw samples with replacement; by default each pass is a permutation.
      shrink: Whether to skip samples whose dual variable stays at a bound, for at most ten steps.
        This only affects hinge losses, because the variables of other losses do not stay at bounds.
        It is on by default for permutations, and not possible with replacement.
      seed: Seed of the random order.

    Supports the squared, logistic, hinge, squared hinge and smoothed hinge losses, with an l2
    penalty or an elastic net (Prox-SDCA: ``w = soft(u, l1/l2)``), without an intercept.
    Certificate: the duality gap, ``P(w) - D(α) >= P(w) - P*``. State: ``3n + d`` numbers. On a CPU
    a pass is a single kernel; a GPU launches several for each sample, without waiting for them.

    References: Shalev-Shwartz & Zhang, "Stochastic Dual Coordinate Ascent Methods for Regularized
    Loss Minimization", JMLR 2013, and "Accelerated Proximal Stochastic Dual Coordinate Ascent for
    Regularized Loss Minimization", 2014; Hsieh et al., "A Dual Coordinate Descent Method for
    Large-scale Linear SVM", ICML 2008 (permutations, shrinking).
    """
    if replace and shrink:
        raise ValueError(
            "sdca(replace=True, shrink=True): shrinking needs passes without replacement; leave "
            "out one of the two."
        )
    shrink = not replace if shrink is None else bool(shrink)
    check_int("sdca", "seed", seed, 0, 2**32 - 1)
    return SDCA(shrink, "replacement" if replace else "permutation", int(seed))


def local_sdca(
    loss: Any,
    samples: Samples,
    alpha: jax.Array,
    u: jax.Array,
    num_steps: int,
    seed: jax.Array,
    sigma: jax.Array | float = 1.0,
    draw: Sampling = "permutation",
) -> tuple[jax.Array, jax.Array]:
    """The local solver of a distributed dual method, on the samples of one worker.

    It approximately solves the local subproblem of CoCoA+, by coordinate steps with
    ``a = xᵀ(w + σ' Δw)`` and with ``σ' q`` instead of q. With ``sigma=1`` and all samples it equals
    ``sdca``. It does not communicate.

    Args:
      loss: The loss of the problem.
      samples: ``samples_of`` this worker's problem, with the λn of all workers together.
      alpha: This worker's dual variables, ``[n_k]``.
      u: ``[d]``, the sum over all workers.
      num_steps: Number of coordinate steps; more than ``n_k`` take several passes.
      seed: uint32; use a different one for each call and each worker.
      sigma: σ' > 0.
      draw: "permutation", "replacement" or "cyclic".

    Returns:
      ``(Δα [n_k], Δu [d])`` with ``Δu = Σ_i scale_i Δα_i x_i``, without the factor σ'.

    Reference: Ma et al., "Adding vs. Averaging in Distributed Primal-Dual Optimization", ICML 2015.
    """
    check_number("local_sdca", "num_steps", num_steps)
    n = alpha.shape[0]
    active = everyone(n, u.dtype)
    scaled = samples._replace(scale=sigma * samples.scale, q=sigma * samples.q)

    def some(number, carry):
        steps = jnp.minimum(n, num_steps - number * n).astype(jnp.uint32)
        pass_seed, max_steps = seed_of_pass(seed, number.astype(jnp.uint32)), min(n, num_steps)
        duals, primal = carry
        return ascend(
            loss, draw, False, scaled, duals, primal, active, steps, pass_seed, max_steps
        )[:2]

    # Run ceil(num_steps / n) passes, of which the last may be partial.
    new_alpha, new_u = lax.fori_loop(jnp.int32(0), -(-num_steps // n), some, (alpha, u))
    return new_alpha - alpha, (new_u - u) / sigma


class CyclicAscent(CoordinateAscent):
    name = "cyclic_dual_ascent"


def cyclic_dual_ascent(shrink: bool = False) -> CyclicAscent:
    """Dual coordinate ascent that visits the samples in the order of the data.

    The coordinate steps are those of ``sdca``, so the dual objective never decreases. It supports
    the same losses and penalties, with linear convergence. Convergence is slow if the data are
    sorted by label.

    Args:
      shrink: As for ``sdca``.

    Reference: Luo & Tseng, "On the Convergence of the Coordinate Descent Method for Convex
    Differentiable Minimization", JOTA 1992.
    """
    return CyclicAscent(bool(shrink), "cyclic")


@jax.tree_util.register_dataclass
@dataclasses.dataclass(frozen=True)
class RowAfterRow:
    """A sparse data matrix ``X [n, d]`` that is read row after row.

    Attributes:
      rows: Packed rows without groups, as ``in_turn`` of a sparse data matrix returns them.
      num_columns: d.
    """

    rows: Any
    num_columns: int = dataclasses.field(metadata={"static": True})

    @property
    def shape(self) -> tuple[int, int]:
        return self.rows.starts.shape[0], self.num_columns

    @property
    def dtype(self) -> Any:
        return self.rows.values.dtype

    def in_turn(self) -> Any:
        return self.rows

    def matvec(self, w: jax.Array) -> jax.Array:
        """``X w``; w is ``[d]``."""
        return one_kernel(_products)(self.rows, w)

    def rmatvec(self, v: jax.Array) -> jax.Array:
        """``Xᵀ v``; v is ``[n]``."""
        return one_kernel(_sum_of_rows)(self.rows, v, jnp.zeros(self.num_columns, self.dtype))

    def squared_norms(self) -> jax.Array:
        """``|x_i|²``, ``[n]``."""
        return one_kernel(_squared_norms)(dataclasses.replace(self.rows, columns=None))


def _for_each_row(rows: Any, of_row: Callable[[jax.Array], jax.Array]) -> jax.Array:
    n = rows.starts.shape[0]
    zeros = jnp.zeros(n, rows.values.dtype)
    return lax.fori_loop(jnp.uint32(0), jnp.uint32(n), lambda i, v: put(v, i, of_row(i)), zeros)


def _products(rows: Any, w: jax.Array) -> jax.Array:
    return _for_each_row(rows, lambda i: rows.dot(i, w))


def _squared_norms(rows: Any) -> jax.Array:
    return _for_each_row(rows, rows.squared_norm)


def _sum_of_rows(rows: Any, v: jax.Array, total: jax.Array) -> jax.Array:
    def add(i: jax.Array, total: jax.Array) -> jax.Array:
        return rows.add(total, i, element(v, i))

    return lax.fori_loop(jnp.uint32(0), jnp.uint32(rows.starts.shape[0]), add, total)
