"""Finds the layers of a Python loop: runs of equations that repeat, with the same shapes."""

import collections
from collections.abc import Callable, Hashable, Sequence
from typing import NamedTuple

import numpy as np
from jax.extend.core import JaxprEqn, Var

from jdml.tracing.dataflow import collect_inputs, filter_variables
from jdml.tracing.primitives import name_of
from jdml.tracing.residuals import num_bytes, num_matmuls
from jdml.tracing.walk import get_shape, get_size

# Only the most frequent distances between equal matmuls are tried as periods, so that the search is
# linear in the number of layers. A period may hold an equal matmul this many times.
_NUM_PERIODS, _MAX_EQUAL_MATMULS = 64, 16

_MIN_MATMULS_IF_TWO_COPIES = 4
"""Two copies with fewer matmuls each are rather the halves of one layer, as in a ResNet's block."""


class RepeatedLayers(NamedTuple):
    """``count`` copies of ``period`` equations, the first at ``start``; each feeds the next."""

    start: int
    period: int
    count: int  # type: ignore[assignment]  # tuple has a method of this name

    @property
    def end(self) -> int:
        """The position after the last copy."""
        return self.start + self.count * self.period

    @property
    def copies(self) -> list[range]:
        """The positions of each copy."""
        return [range(i, i + self.period) for i in range(self.start, self.end, self.period)]


def find_repeated_layers(
    equations: Sequence[JaxprEqn], min_matmuls_if_two_copies: int = _MIN_MATMULS_IF_TWO_COPIES
) -> list[RepeatedLayers]:
    """The longest repeat, and then those before and after it, in their order.

    Copies agree in their primitives and shapes. Their parameters and constants may differ. Two
    copies count only if each has ``matmuls_of_a_pair`` matmuls.
    """
    numbers: dict[Hashable, int] = {}
    keys = np.array(
        [numbers.setdefault(_get_shape_signature(x), len(numbers)) for x in equations], int
    )
    matmuls = np.array([num_matmuls(x) for x in equations], int)
    found, waiting = [], [(0, len(equations))]
    while waiting:
        start, end = waiting.pop()
        span = slice(start, end)
        if repeat := _find_longest_repeat(
            equations[span], keys[span], matmuls[span], min_matmuls_if_two_copies
        ):
            found.append(repeat._replace(start=start + repeat.start))
            waiting += [(start, found[-1].start), (found[-1].end, end)]
    return sorted(found)


def compute_live_bytes(
    equations: Sequence[JaxprEqn],
    max_lifetime: int | None = None,
    size: Callable[[Var], int] = num_bytes,
) -> np.ndarray:
    """For each position, the bytes of earlier results that this equation or a later one reads.

    Results that live through more than ``longest_life`` equations are left out.
    """
    last_read = {
        x: i for i, equation in enumerate(equations) for x in filter_variables(equation.invars)
    }
    changes = np.zeros(len(equations) + 1)
    for i, equation in enumerate(equations):
        for x in equation.outvars:
            if x in last_read and last_read[x] - i <= (max_lifetime or len(equations)):
                changes[i + 1] += size(x)
                changes[last_read[x] + 1] -= size(x)
    return np.cumsum(changes)


def _get_shape_signature(equation: JaxprEqn) -> Hashable:
    return name_of(equation), *map(get_shape, equation.invars), *map(get_shape, equation.outvars)


def _find_longest_repeat(
    equations: Sequence[JaxprEqn],
    keys: np.ndarray,
    matmuls: np.ndarray,
    min_matmuls_if_two_copies: int,
) -> RepeatedLayers | None:
    runs, matmuls_before = [], np.r_[0, np.cumsum(matmuls)]
    for period in _find_likely_periods(keys, matmuls):
        # Between two edges, each equation equals the one that comes a period later.
        edges = np.flatnonzero(np.r_[True, keys[period:] != keys[:-period], True])
        # A run without matmuls, such as a sum of the layers' losses, must not hide the layers.
        has_matmuls = matmuls_before[edges[1:] - 1] > matmuls_before[edges[:-1]]
        widest = int(np.argmax(np.diff(edges) * has_matmuls))
        start, end = int(edges[widest]), int(edges[widest + 1]) - 1 + period
        count, each = (end - start) // period, matmuls[start : start + period].sum()
        if each and count >= (2 if each >= min_matmuls_if_two_copies else 3):
            runs.append((-count * period, period, start, end))
    for _, period, start, end in sorted(runs):
        repeat = _align_layer_boundaries(equations[start:end], period)
        if _is_sequential(equations[start + repeat.start :], period):
            return repeat._replace(start=start + repeat.start)
    return None


def _find_likely_periods(keys: np.ndarray, matmuls: np.ndarray) -> list[int]:
    positions = collections.defaultdict(list)
    for position in np.flatnonzero(matmuls).tolist():
        positions[keys[position]].append(position)
    distances = collections.Counter(
        later - earlier
        for equal in positions.values()
        for i, earlier in enumerate(equal)
        for later in equal[i + 1 : i + 1 + _MAX_EQUAL_MATMULS]
    )
    return [distance for distance, _ in distances.most_common(_NUM_PERIODS)]


def _align_layer_boundaries(run: Sequence[JaxprEqn], period: int) -> RepeatedLayers:
    """Shifts the copies within a periodic run, so that they pass the least to each other."""
    # Skip connections and an encoder's output pass by the layers, wherever these are cut.
    # Elements and not bytes, because a cast to 16 bits for a matmul does not end a layer.
    live = compute_live_bytes(run, max_lifetime=period, size=get_size)
    middle = (len(run) - period + 1) // 2  # the ends of the run lack their neighbors
    widths = {i % period: live[i] for i in range(middle, middle + period)}
    # A cut that is only a little narrower is not worth the loss of a copy.
    narrow = [shift for shift, width in widths.items() if width <= 1.1 * min(widths.values())]
    shift = min(narrow, key=lambda i: (-((len(run) - i) // period), widths[i], i))
    return RepeatedLayers(shift, period, (len(run) - shift) // period)


def _is_sequential(equations: Sequence[JaxprEqn], period: int) -> bool:
    """Whether the second copy reads the first, unlike the matmuls for queries, keys and values."""
    first = {x for equation in equations[:period] for x in equation.outvars}
    return not first.isdisjoint(collect_inputs(equations[period : 2 * period]))
