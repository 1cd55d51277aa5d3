"""Finds the k elements of largest magnitude in each row, exactly and without sorting.

The top-k and threshold codecs use this module. Selected elements are returned as a packed bit mask,
or as places, which ``BitPacking.elements`` converts to indices. The mask is stored as uint32
*words*. An element *reaches* a threshold if it is at least as large.

Magnitudes are compared by the integer value of the bits of ``|x|``. This order also includes
subnormal numbers, which XLA's float arithmetic treats as zero. Infinity is larger than all finite
numbers, and NaN is larger than infinity, so elements that are not finite are always selected.

On CPUs and TPUs the search ends as soon as it can. On GPUs, where the host would wait for the
device in every loop iteration, the search takes a fixed number of passes (``_by_digits``). Both
select the same elements.
"""

from collections.abc import Callable

import jax
import jax.numpy as jnp

from jdml.communicate.codecs.bit_words import BitPacking, first, places
from jdml.sharding.platforms import on_gpus

_TOP = 0x7FFFFFFF  # all bits except the sign; also the largest int32
_SAMPLE = 1 << 16  # approximate number of elements per row from which a threshold is estimated
_RUN = 16  # consecutive elements that are sampled together: one cache line
_DIGIT = 3  # bits that a pass finds on a GPU; each further bit doubles its comparisons
Bounds = tuple[jax.Array, jax.Array, jax.Array]  # per row: low, high, number of elements >= low


def magnitude_bits(x: jax.Array) -> jax.Array:
    """The bits of ``|x|`` of an f32 array as int32, which have the order of the magnitudes.

    All results are below ``_TOP``; the largest NaN is mapped to the one before it.
    """
    return jnp.minimum(jax.lax.bitcast_convert_type(x, jnp.int32) & _TOP, _TOP - 1)


def largest(rows: jax.Array, layout: BitPacking, k: int, floor: int = 1) -> jax.Array:
    """Places of the ``k`` largest magnitudes of each row, ascending, int32 ``[num_rows, k]``.

    First it estimates from a sample a threshold that k to 1.5 k elements reach. If the estimate is
    bad, a bisection over the range of the bits finds a threshold in about ten passes that only
    count elements. Then the k largest of these candidates are selected. Of equal magnitudes, those
    at the lowest places are taken. GPUs always take eleven passes that count elements.

    Args:
      rows: f32 ``[num_rows, length]``, with ``length <= layout.num_places``.
      layout: The mapping between elements and bits.
      k: At most ``layout.num_places``.
      floor: Smallest :func:`magnitude_bits` that may be selected, at least 1, so that zeros are
        never selected.

    Returns:
      The places. If a row has fewer than k such elements, the remaining entries are ``num_places``.
    """
    if rows.shape[1] < layout.num_places:
        # The rows are written into an array of zeros. On CPU, XLA would fuse a concatenation into
        # every pass over the rows, which doubles the total time.
        zeros = jnp.zeros((rows.shape[0], layout.num_places), rows.dtype)
        rows = jax.lax.dynamic_update_slice(zeros, rows, (0, 0))
    return on_gpus(
        lambda rows: places(_by_digits(rows, layout, k, floor), k),
        rows,
        elsewhere=lambda rows: _by_candidates(rows, layout, k, floor),
    )


def largest_words(rows: jax.Array, layout: BitPacking, k: int) -> jax.Array:
    """A bit mask of the elements that :func:`largest` selects, as words in ``layout``."""
    return on_gpus(
        lambda rows: _by_digits(rows, layout, k, 1),
        rows,
        elsewhere=lambda rows: _by_bisection(rows, layout, k, k, 1),
    )


def _by_digits(rows: jax.Array, layout: BitPacking, k: int, floor: int) -> jax.Array:
    """Returns the top-k bit mask by radix selection, starting at the most significant bits.

    The k-th largest magnitude is built ``_DIGIT`` bits at a time: each pass adds the largest digit
    with which k elements still reach the threshold. The mask has all elements above the final
    threshold, and the first of those equal to it, up to a total of k.
    """

    def bits_with(bound: jax.Array) -> tuple[jax.Array, jax.Array]:
        # The barrier keeps XLA from hoisting the bits out of the loop. They are unsigned because
        # the last trial thresholds can exceed ``_TOP``.
        again, bound = jax.lax.optimization_barrier((rows, bound))
        return magnitude_bits(again).astype(jnp.uint32), bound[:, None]

    def add_digit(number: jax.Array, bound: jax.Array) -> jax.Array:
        unit = jnp.uint32(1) << jnp.maximum(31 - _DIGIT * (number + 1), 0).astype(jnp.uint32)
        bits, low = bits_with(bound)
        trials = [low + digit * unit for digit in range(1, 1 << _DIGIT)]
        counts = [jnp.sum(bits >= trial, axis=1, dtype=jnp.int32) for trial in trials]
        # Counts fall as digits grow, so the number of successful trials is the largest such digit.
        return bound + unit * sum((count >= k).astype(jnp.uint32) for count in counts)

    # Computed from data, so that the loop's state varies over the same mesh axes as the rows.
    zero = magnitude_bits(rows[:, 0]).astype(jnp.uint32) & 0
    num_passes = (31 + _DIGIT - 1) // _DIGIT  # a magnitude has 31 bits
    kth = jax.lax.fori_loop(0, num_passes, add_digit, zero)
    bits, bound = bits_with(jnp.maximum(kth, floor))
    above = layout.words(bits > bound)
    return above | first(layout.words(bits == bound), k - _num_set(above))


def _by_candidates(rows: jax.Array, layout: BitPacking, k: int, floor: int) -> jax.Array:
    """Returns the top-k places, first narrowing rows to about 1.5 k candidates if k is small."""
    num_candidates = k + k // 2 + 32
    if 4 * num_candidates > layout.num_places:
        return places(_by_bisection(rows, layout, k, k, floor), k)
    coarse = _by_bisection(rows, layout, k, num_candidates, floor)
    candidate_places = places(coarse, num_candidates)
    candidates = take(rows, layout.elements(candidate_places))
    return _select_from_candidates(
        magnitude_bits(candidates), candidate_places, k, layout.num_places
    )


def _by_bisection(rows: jax.Array, layout: BitPacking, k: int, limit: int, floor: int) -> jax.Array:
    """A bit mask of each row's largest magnitudes, as words in ``layout``.

    It has the k largest elements and at most ``limit`` elements in total, or fewer if fewer reach
    ``floor``. The other arguments are those of :func:`largest`.
    """

    def at_least(bound: jax.Array) -> jax.Array:
        # The barrier keeps XLA from hoisting the bits out of the loop, which would take another
        # array.
        again, bound = jax.lax.optimization_barrier((rows, bound))
        return magnitude_bits(again) >= bound[:, None]

    def count_from(bound: jax.Array) -> jax.Array:
        return layout.count(at_least(bound))

    def search(tried: tuple[jax.Array, jax.Array] | None) -> jax.Array:
        like = magnitude_bits(rows[:, 0])
        low, high, num_low = _bisect(count_from, like, k, limit, floor, tried)

        def cut() -> jax.Array:
            """Drops elements that are tied at the threshold, until at most ``limit`` remain."""
            low_words, above = layout.words(at_least(low)), layout.words(at_least(high))
            some = above | first(low_words & ~above, limit - count_from(high))
            return jnp.where((num_low > limit)[:, None], some, low_words)

        return jax.lax.cond(jnp.any(num_low > limit), cut, lambda: layout.words(at_least(low)))

    guess = _sampled_bound(rows, (k + limit) // 2, floor) if limit > k else None
    if guess is None:
        return search(None)
    # The mask for the estimated threshold also gives the number of elements, so that one pass is
    # usually enough.
    words = layout.words(at_least(guess))
    num = _num_set(words)
    is_good = jnp.all((k <= num) & (num <= limit))
    return jax.lax.cond(is_good, lambda: words, lambda: search((guess, num)))


def take(rows: jax.Array, elements: jax.Array) -> jax.Array:
    """``rows[r, elements[r]]``, with zeros for indices past the end of a row."""
    return jnp.take_along_axis(rows, elements, axis=1, mode="fill", fill_value=0)


def _num_set(words: jax.Array) -> jax.Array:
    return jnp.sum(jax.lax.population_count(words), axis=1, dtype=jnp.uint32).astype(jnp.int32)


def _sampled_bound(rows: jax.Array, wanted: int, floor: int) -> jax.Array | None:
    """Estimates a threshold that about ``wanted`` elements of each row reach, from a sample.

    Returns ``None`` if the rows are too short, or if too few elements of the sample would reach it.
    """
    stride = rows.shape[1] // _SAMPLE
    in_sample = wanted // max(stride, 1)
    if stride < 4 or in_sample < 32:
        return None
    # Sample the first of every `stride` runs of _RUN elements.
    usable_length = rows.shape[1] // (stride * _RUN) * stride * _RUN
    runs = rows[:, :usable_length].reshape(-1, stride, _RUN)[:, 0]
    bits = magnitude_bits(runs.reshape(rows.shape[0], -1))

    return _bisect_bits(bits, in_sample, in_sample + in_sample // 64, floor)[0]


def _bisect_bits(bits: jax.Array, k: int, limit: int, floor: int) -> Bounds:
    """Runs :func:`_bisect` on a small array of precomputed magnitude bits."""
    return _bisect(
        lambda x: jnp.sum(bits >= x[:, None], axis=1, dtype=jnp.int32), bits[:, 0], k, limit, floor
    )


def _bisect(
    count_from: Callable[[jax.Array], jax.Array],
    like: jax.Array,
    k: int,
    limit: int,
    floor: int,
    tried: tuple[jax.Array, jax.Array] | None = None,
) -> Bounds:
    """Finds a threshold by bisection: ``(low, high, count)`` of each row, int32 ``[num_rows]``.

    ``count`` is the number of elements that reach ``low``. It is at least k, unless fewer than k
    elements reach ``floor``. It is at most ``limit``, unless ``high`` is ``low + 1`` and fewer than
    k elements reach ``high``.

    ``count_from`` maps a threshold per row to the number of elements that reach it. ``like`` is an
    int32 ``[num_rows]`` whose values are ignored. ``tried`` is a known ``(thresholds, counts)``,
    which narrows the first interval.
    """
    # Computed from data, so that the loop's state varies over the same mesh axes as the rows.
    zero = like & 0
    low, high = zero + floor, zero + _TOP

    def unsettled(low: jax.Array, high: jax.Array, num_low: jax.Array) -> jax.Array:
        return (num_low > limit) & (high - low > 1)

    def halve(state: Bounds) -> Bounds:
        middle = state[0] + (state[1] - state[0]) // 2
        return narrowed(state, middle, count_from(middle))

    def narrowed(state: Bounds, middle: jax.Array, num: jax.Array) -> Bounds:
        low, high, num_low = state
        is_searching = unsettled(*state)
        up, down = is_searching & (num >= k), is_searching & (num < k)
        return (
            jnp.where(up, middle, low),
            jnp.where(down, middle, high),
            jnp.where(up, num, num_low),
        )

    state = (low, high, count_from(low))
    if tried is not None:
        state = narrowed(state, *tried)
    return jax.lax.while_loop(lambda s: jnp.any(unsettled(*s)), halve, state)


def _select_from_candidates(bits: jax.Array, places: jax.Array, k: int, absent: int) -> jax.Array:
    """Selects the places of the k largest candidates, in order, padded with ``absent``."""

    low, high, num_low = _bisect_bits(bits, k, k, 1)
    above = bits >= jnp.where(num_low > k, high, low)[:, None]
    equal = (bits >= low[:, None]) & ~above
    missing = k - jnp.sum(above, axis=1, keepdims=True, dtype=jnp.int32)
    chosen = above | (equal & (jnp.cumsum(equal, axis=1, dtype=jnp.int32) <= missing))
    # Move the chosen places to the front. The others get slot k, which the scatter drops.
    slot = jnp.where(chosen, jnp.cumsum(chosen, axis=1, dtype=jnp.int32) - 1, k)
    padding = jnp.full((bits.shape[0], k), absent, jnp.int32)
    return jax.vmap(lambda r, s, p: r.at[s].set(p, mode="drop"))(padding, slot, places)
