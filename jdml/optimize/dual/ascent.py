"""Dual coordinate ascent, one sample at a time.

SDCA, cyclic ascent and the local solvers of distributed methods use this loop. For each sample i it
updates the dual variable ``β_i``, which is feasible for the loss without the sample weight ``s_i``:

    w = soft(u, κ),   u = (1/λn) Σ_i s_i β_i x_i,   a = x_iᵀ w,   q_i = s_i |x_i|² / λn,
    Δ = dual_step(a, q_i, β_i, y_i),   β_i <- β_i + Δ,   u <- u + s_i Δ x_i / λn.

λ is the l2 strength, ``soft`` is soft thresholding, and κ is ``l1 / l2`` for an elastic net.
Without an l1 penalty, w equals u. ``dual_step`` is a function of the loss. The code calls β
``alpha``, and a the margin.

GPUs use a separate loop with a fixed number of iterations and no branches (``_without_branches``).
"""

import functools
from typing import Any, Literal, NamedTuple

import jax
import jax.numpy as jnp
from jax import lax

from jdml.optimize.one_kernel import element, one_kernel, put
from jdml.sharding.platforms import on_gpus

Sampling = Literal["permutation", "replacement", "cyclic"]


NEIGHBOURS = 16
"""Number of consecutive samples that a permutation keeps together if there are many samples.

Consecutive samples share cache lines and memory pages."""

MANY = 2048
"""Smallest number of samples for which a permutation keeps consecutive samples together."""

CAUTION = 0.1
"""Safety margin of shrinking. A sample at a bound is skipped only if its dual variable would stay
there even if its margin changed by this share of the largest slope of the last pass. A small share
is enough, because all samples are visited again from time to time."""


class Samples(NamedTuple):
    """The data of the coordinate steps.

    Attributes:
      rows: X ``[n, d]``.
      y: Labels ``[n]``.
      scale: ``s_i / λn``, ``[n]``, the factor of ``Δ x_i`` in the update of u.
      q: ``scale |x_i|²``, ``[n]``, at least the smallest positive number of the dtype.
      kappa: κ, a scalar; None if there is no l1 penalty.
    """

    rows: Any
    y: jax.Array
    scale: jax.Array
    q: jax.Array
    kappa: jax.Array | None


class Active(NamedTuple):
    """The active samples: those that shrinking has not removed.

    Attributes:
      order: uint32 ``[n]``; the first ``size`` entries are the indices of the active samples.
      size: uint32, the number of active samples.
      threshold: The largest slope of the last pass, which sets the safety margin of shrinking (see
        ``CAUTION``). With inf no sample is removed.
      enough: Passes over the active samples are repeated until no slope is larger than this.
    """

    order: jax.Array
    size: jax.Array
    threshold: Any
    enough: Any


def samples_of(problem: Any, squared_norms: jax.Array | None = None) -> Samples:
    """The samples of a problem with an l2 or elastic-net penalty.

    Pass ``squared_norms`` if they are known, to avoid a pass over the data.
    """
    if squared_norms is None:
        squared_norms = problem.rows.squared_norms()
    scale = problem.sample_weight / (problem.penalty.l2 * problem.num_samples)
    q = jnp.maximum(scale * squared_norms, jnp.finfo(problem.dtype).tiny)
    return Samples(problem.rows, problem.y, scale.astype(problem.dtype), q, kappa_of(problem))


def kappa_of(problem: Any) -> jax.Array | None:
    """Returns the soft threshold ``κ = l1 / l2``, or None for a pure l2 penalty."""
    penalty = problem.penalty
    return None if penalty.name == "l2" else jnp.asarray(penalty.l1 / penalty.l2, problem.dtype)


def everyone(n: int, dtype: Any) -> Active:
    """Returns an active set of all n samples in order, with no shrinking or stopping threshold."""
    order = jnp.arange(n, dtype=jnp.uint32)
    return Active(order, jnp.uint32(n), jnp.full((), jnp.inf, dtype), jnp.full((), -1, dtype))


def soft(u: jax.Array, kappa: jax.Array | None) -> jax.Array:
    """``sign(u) max(|u| - κ, 0)``."""
    return u if kappa is None else jnp.sign(u) * jnp.maximum(jnp.abs(u) - kappa, 0)


def ascend(
    loss: Any,
    sampling: Sampling,
    shrink: bool,
    samples: Samples,
    alpha: jax.Array,
    u: jax.Array,
    active: Active,
    num_steps: jax.Array,
    seed: jax.Array,
    most_steps: int | None = None,
) -> tuple[jax.Array, jax.Array, Active]:
    """Takes ``num_steps`` coordinate steps, but at most ``active.size``, one after the other.

    With ``shrink`` it makes whole passes over the active samples, as many as fit into
    ``num_steps``. It stops early once no slope is above ``active.enough``.

    Args:
      loss: The loss; static, like the next two arguments.
      sampling: The order of the samples: a new permutation, random with replacement, or unchanged.
      shrink: Whether to remove samples for later passes. This follows Hsieh et al. 2008, §3.2, but
        tests the size of the step instead of the gradient, which works for every loss.
      samples: The data.
      alpha: β, ``[n]``.
      u: ``[d]``.
      active: The samples to visit.
      num_steps: uint32.
      seed: uint32, a different one for each pass.
      most_steps: A static bound on ``num_steps``, n by default; a GPU runs this many iterations.

    Returns:
      β, u and ``active``, whose threshold is now the largest slope of this pass.
    """
    # The kernel must use all of its arguments: see one_kernel.
    parts = (
        samples._replace(rows=samples.rows.in_turn()),
        alpha,
        u,
        active if shrink else active._replace(threshold=None, enough=None),
        num_steps,
        None if sampling == "cyclic" else seed,
    )
    turns = len(alpha) if most_steps is None else most_steps
    for_gpus = functools.partial(_without_branches, loss, sampling, shrink, turns)
    for_cpus = one_kernel(_passes if shrink else _pass, loss, sampling)
    alpha, u, largest, *new = on_gpus(for_gpus, *parts, elsewhere=for_cpus)
    order, size = new if shrink else (active.order, active.size)
    return alpha, u, Active(order, size, largest, active.enough)


def _passes(loss, sampling, samples, alpha, u, active, num_steps, seed):
    """Repeated passes over the active samples; each pass may remove more of them."""

    def more(carry):
        _, _, (_, size, largest, enough), steps_left, _ = carry
        return (size > 0) & (size <= steps_left) & (largest > enough)

    def once(carry):
        alpha, u, active, steps_left, number = carry
        pass_seed = None if seed is None else seed_of_pass(seed, number)
        alpha, u, largest, order, size = _pass(
            loss, sampling, samples, alpha, u, active, active.size, pass_seed
        )
        new = Active(order, size, largest, active.enough)
        return alpha, u, new, steps_left - active.size, number + 1

    first = alpha, u, active, num_steps, jnp.uint32(0)
    alpha, u, active, _, _ = lax.while_loop(more, once, first)
    return alpha, u, active.threshold, active.order, active.size


def _pass(loss, sampling, samples, alpha, u, active, num_steps, seed):
    """Runs one pass; returns ``(alpha, u, largest slope)``, plus order and size if shrinking."""
    rows, y, scale, q, kappa = samples
    order, count, threshold, _ = active
    shrink = threshold is not None
    num_steps = jnp.minimum(num_steps, count)
    # The order is known before the first step, so that the CPU can prefetch rows.
    if sampling == "permutation":
        order = shuffled(order, count, num_steps, seed)

    def step(at, carry):
        alpha, u, largest, *kept = carry
        drawn = lax.rem(_bits(at, seed), count) if sampling == "replacement" else at
        i = element(kept[0] if shrink else order, drawn)
        y_i, q_i, alpha_i, scale_i = (element(v, i) for v in (y, q, alpha, scale))
        margin = rows.dot(i, u, lambda u: soft(u, kappa))
        if sampling != "replacement" and hasattr(rows, "touch"):
            # Prefetch the next sparse row while computing with this one. The result must formally
            # depend on it, or the compiler would remove the read.
            next_sample = element(kept[0] if shrink else order, at + 1)
            largest = jnp.maximum(largest, 0 * rows.touch(next_sample))
        change = loss.dual_step(margin, q_i, alpha_i, y_i)

        def move(alpha, u, largest):
            slope = jnp.abs(loss.dual_slope(alpha_i, y_i) - margin)
            alpha, u = put(alpha, i, alpha_i + change), rows.add(u, i, scale_i * change)
            return alpha, u, jnp.maximum(largest, slope), jnp.bool_(False)

        def stay(alpha, u, largest):
            settled = jnp.bool_(False)
            if shrink:
                settled = _stays_nearby(loss, threshold, margin, q_i, alpha_i, y_i)
            return alpha, u, largest, settled

        alpha, u, largest, settled = lax.cond(change != 0, move, stay, alpha, u, largest)
        if shrink:
            # The order is compacted in place: active samples move to the front, to entries that
            # were read before. The written value depends on the branch above, so that XLA orders
            # the write after all reads. For a removed sample, the next one overwrites the entry.
            next_order, size = kept
            next_order = put(next_order, size, jnp.where(settled, jnp.uint32(0), i))
            kept = next_order, jnp.where(settled, size, size + 1)
        return alpha, u, largest, *kept

    # With shrinking, the carry also holds the next pass's order and its length so far.
    kept = (order, jnp.uint32(0)) if shrink else ()
    first = alpha, u, jnp.zeros((), u.dtype), *kept
    # No result may be an unchanged argument or a constant: XLA would abort.
    return lax.fori_loop(jnp.uint32(0), num_steps, step, first)


def _stays_nearby(loss, threshold, margin, *sample):
    """Checks whether the dual step is zero for all margins within ``CAUTION * threshold``."""
    near = CAUTION * threshold
    below, above = loss.dual_step(margin - near, *sample), loss.dual_step(margin + near, *sample)
    return (below == 0) & (above == 0)


class _Progress(NamedTuple):
    """Loop state of the current pass in ``_without_branches``.

    Attributes:
      number: The index of the pass.
      at: The position in the sample order.
      kept: The number of samples retained for the next pass.
      largest: The largest slope so far.
      left: The number of steps that remained when the pass started.
    """

    number: jax.Array
    at: jax.Array
    kept: jax.Array
    largest: jax.Array
    left: jax.Array


def _without_branches(loss, sampling, shrink, turns, samples, alpha, u, active, num_steps, seed):
    """Runs ``_passes`` or ``_pass`` as one branch-free loop of ``turns`` iterations, for GPUs.

    Iterations after the last step do nothing. Each iteration also performs one swap of the shuffle,
    always of single samples. With fewer than ``MANY`` samples, the order matches ``shuffled``.
    """
    rows, y, scale, q, kappa = samples
    rows, zero = rows.at_once(), jnp.uint32(0)

    def turn(_, carry):
        alpha, u, (order, count, threshold, enough), (number, at, kept, largest, left) = carry
        if shrink:
            is_running = (count > 0) & (count <= left) & (threshold > enough)
        else:
            is_running = at < jnp.minimum(left, count)
        # Draw a sample. For a permutation, this is one step of a Fisher-Yates shuffle.
        drawn = at
        if sampling != "cyclic":
            low = at if sampling == "permutation" else zero
            offset = lax.rem(_bits(at, seed_of_pass(seed, number)), jnp.maximum(count - low, 1))
            drawn = jnp.where(is_running, low + offset, at)
        i = element(order, drawn)
        if sampling == "permutation":
            order = put(order, drawn, element(order, at))

        y_i, q_i, alpha_i, scale_i = (element(v, i) for v in (y, q, alpha, scale))
        margin = rows.dot(i, u, lambda u: soft(u, kappa))
        change = jnp.where(is_running, loss.dual_step(margin, q_i, alpha_i, y_i), 0)
        alpha, u = put(alpha, i, alpha_i + change), rows.add(u, i, scale_i * change)
        slope = jnp.abs(loss.dual_slope(alpha_i, y_i) - margin)
        largest = jnp.where(change != 0, jnp.maximum(largest, slope), largest)
        progress = _Progress(number, at + is_running.astype(jnp.uint32), kept, largest, left)
        if not shrink:
            return alpha, u, Active(order, count, threshold, enough), progress

        # Shrink: unless the sample has settled at a bound, retain it at the front of the order.
        settled = (change == 0) & _stays_nearby(loss, threshold, margin, q_i, alpha_i, y_i)
        order, kept = put(order, kept, i), kept + (is_running & ~settled).astype(jnp.uint32)
        # After a pass, the retained samples are the active set, and the largest slope is the new
        # threshold.
        next_pass = (
            kept,
            largest,
            _Progress(number + 1, zero, zero, jnp.zeros_like(largest), left - count),
        )
        same_pass = count, threshold, progress._replace(kept=kept)
        select_if_pass_ends = functools.partial(jnp.where, is_running & (progress.at == count))
        count, threshold, progress = jax.tree.map(select_if_pass_ends, next_pass, same_pass)
        return alpha, u, Active(order, count, threshold, enough), progress

    first = alpha, u, active, _Progress(zero, zero, zero, jnp.zeros((), u.dtype), num_steps)
    alpha, u, active, progress = lax.fori_loop(0, turns, turn, first)
    if shrink:
        return alpha, u, active.threshold, active.order, active.size
    return alpha, u, progress.largest


def seed_of_pass(seed: jax.Array, number: jax.Array) -> jax.Array:
    """The seed of one of several passes; both arguments are uint32."""
    # The constant is 2^32 divided by the golden ratio, which spreads the seeds evenly.
    return seed + number * jnp.uint32(0x9E3779B9)


def shuffled(order, count, num_steps, seed):
    """Shuffles the first ``count`` entries of ``order``, as far as ``num_steps`` steps need it.

    If there are many samples, runs of ``NEIGHBOURS`` consecutive ones are moved together.
    """

    def by_runs(length, order):
        runs = count // length

        def swap(at, order):
            other = at + lax.rem(_bits(at, seed), runs - at)
            current_run, other_run = (
                lax.dynamic_slice(order, (run * length,), (length,)) for run in (at, other)
            )

            def exchange(order):
                order = lax.dynamic_update_slice(order, current_run, (other * length,))
                return lax.dynamic_update_slice(order, other_run, (at * length,))

            return lax.cond(at != other, exchange, lambda order: order, order)

        num_swaps = jnp.minimum(runs, (num_steps + length - 1) // length)
        return lax.fori_loop(jnp.uint32(0), num_swaps, swap, order)

    one, several = (functools.partial(by_runs, length) for length in (1, NEIGHBOURS))
    if order.shape[0] < MANY:
        return one(order)
    return lax.cond(count < MANY, one, several, order)


def _bits(at: jax.Array, seed: jax.Array) -> jax.Array:
    """Hashes a position and a seed to 32 random bits (Wellons' "lowbias32", applied twice)."""

    def mixed(x):
        x = (x ^ (x >> 16)) * jnp.uint32(0x7FEB352D)
        x = (x ^ (x >> 15)) * jnp.uint32(0x846CA68B)
        return x ^ (x >> 16)

    return mixed(mixed(at) + seed)
