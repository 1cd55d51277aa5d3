"""Recovers the layers of a model from a jaxpr in which a Python loop was unrolled.

Rematerialization and pipelining need layer boundaries, which a jaxpr does not record. This module
looks for periodic runs of equations that contain a matmul, where each copy feeds the next::

    gather, dot, tanh, dot, tanh, dot, tanh, reduce_sum
    # RepeatedLayers(start=1, period=2, count=3)

Equations are compared by primitive name and shapes, so unknown primitives need no rule.
"""

import collections
from collections.abc import Callable, Hashable, Sequence
from typing import NamedTuple

import numpy as np
from jax.extend.core import JaxprEqn, Var

from jdml.compiler.analysis.residuals import num_bytes, num_matmuls
from jdml.tracing.components import group_by
from jdml.tracing.dataflow import collect_inputs, filter_variables
from jdml.tracing.primitives import get_primitive_name
from jdml.tracing.walk import get_shape, get_size

# Only the _NUM_PERIODS most frequent distances between equal matmuls are tried as periods, which
# keeps the search linear in the number of layers. One layer may contain up to _MAX_EQUAL_MATMULS
# matmuls of equal shapes.
_NUM_PERIODS, _MAX_EQUAL_MATMULS = 64, 16

_MIN_MATMULS_IF_TWO_COPIES = 4
"""Two copies with fewer matmuls each are probably halves of one layer, as in a ResNet block."""


class RepeatedLayers(NamedTuple):
    """A run of ``count`` layers of ``period`` equations each, beginning at index ``start``."""

    start: int
    period: int
    count: int  # type: ignore[assignment]  # tuple has a method of this name

    @property
    def end(self) -> int:
        """The equation index just past the last layer."""
        return self.start + self.count * self.period

    @property
    def copies(self) -> list[range]:
        """The equation indices of each layer."""
        return [range(i, i + self.period) for i in range(self.start, self.end, self.period)]


def find_repeated_layers(
    equations: Sequence[JaxprEqn], min_matmuls_if_two_copies: int = _MIN_MATMULS_IF_TWO_COPIES
) -> list[RepeatedLayers]:
    """Returns non-overlapping runs of repeated layers, in program order.

    The search takes the longest run, and then recurses on the equations before and after it. Layers
    must agree in primitives and shapes, but their parameters and constants may differ. A run of
    only two layers counts if each has at least ``min_matmuls_if_two_copies`` matmuls.
    """
    ids: dict[Hashable, int] = {}
    keys = np.array([ids.setdefault(_get_shape_signature(x), len(ids)) for x in equations], int)
    matmuls = np.array([num_matmuls(x) for x in equations], int)
    repeats, unsearched = [], [(0, len(equations))]
    while unsearched:
        start, end = unsearched.pop()
        span = slice(start, end)
        if repeat := _find_longest_repeat(
            equations[span], keys[span], matmuls[span], min_matmuls_if_two_copies
        ):
            repeats.append(repeat._replace(start=start + repeat.start))
            unsearched += [(start, repeats[-1].start), (repeats[-1].end, end)]
    return sorted(repeats)


def compute_live_bytes(
    equations: Sequence[JaxprEqn],
    max_lifetime: int | None = None,
    size: Callable[[Var], int] = num_bytes,
) -> np.ndarray:
    """Returns the total size of the intermediate results that are live before each equation.

    Args:
      equations: The equations, in program order.
      max_lifetime: Results that stay live for more equations than this are ignored.
      size: Returns the size of a variable, by default in bytes.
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
    return (
        get_primitive_name(equation),
        *map(get_shape, equation.invars),
        *map(get_shape, equation.outvars),
    )


def _find_longest_repeat(
    equations: Sequence[JaxprEqn],
    keys: np.ndarray,
    matmuls: np.ndarray,
    min_matmuls_if_two_copies: int,
) -> RepeatedLayers | None:
    """Returns the run of layers that covers the most equations, or None.

    For each equation, ``keys`` identifies its primitive and shapes, and ``matmuls`` counts its
    matmuls.
    """
    runs, matmuls_before = [], np.r_[0, np.cumsum(matmuls)]
    for period in _find_likely_periods(keys, matmuls):
        # The edges delimit stretches in which each equation equals the one a period later.
        edges = np.flatnonzero(np.r_[True, keys[period:] != keys[:-period], True])
        # A run without matmuls, such as a sum of the layers' losses, must not hide the layers, so
        # its length counts as 0.
        has_matmuls = matmuls_before[edges[1:] - 1] > matmuls_before[edges[:-1]]
        longest = int(np.argmax(np.diff(edges) * has_matmuls))
        start, end = int(edges[longest]), int(edges[longest + 1]) - 1 + period
        count = (end - start) // period
        layer_matmuls = matmuls[start : start + period].sum()
        if layer_matmuls and count >= (2 if layer_matmuls >= min_matmuls_if_two_copies else 3):
            runs.append((-count * period, period, start, end))
    # Try the run that covers the most equations first, and on a tie the shortest period.
    for _, period, start, end in sorted(runs):
        repeat = _align_layer_boundaries(equations[start:end], period)
        if _is_sequential(equations[start + repeat.start :], period):
            return repeat._replace(start=start + repeat.start)
    return None


def _find_likely_periods(keys: np.ndarray, matmuls: np.ndarray) -> list[int]:
    """Returns the most frequent distances between matmuls with equal keys."""
    positions = group_by(np.flatnonzero(matmuls).tolist(), lambda position: keys[position])
    distances = collections.Counter(
        later - earlier
        for equal in positions.values()
        for i, earlier in enumerate(equal)
        for later in equal[i + 1 : i + 1 + _MAX_EQUAL_MATMULS]
    )
    return [distance for distance, _ in distances.most_common(_NUM_PERIODS)]


def _align_layer_boundaries(run: Sequence[JaxprEqn], period: int) -> RepeatedLayers:
    """Places the layer boundaries in a periodic run where the least data crosses them."""
    # Ignore long-lived arrays, such as skip connections and encoder outputs, which cross every
    # boundary. Count elements rather than bytes, so that a cast to 16 bits before a matmul does not
    # look like the end of a layer.
    live = compute_live_bytes(run, max_lifetime=period, size=get_size)
    # Measure in the middle, because the ends of the run lack producers or consumers.
    middle = (len(run) - period + 1) // 2
    widths = {i % period: live[i] for i in range(middle, middle + period)}
    # Among boundaries within 10% of the narrowest, prefer the one that yields the most layers.
    narrow = [shift for shift, width in widths.items() if width <= 1.1 * min(widths.values())]
    shift = min(narrow, key=lambda i: (-((len(run) - i) // period), widths[i], i))
    return RepeatedLayers(shift, period, (len(run) - shift) // period)


def _is_sequential(equations: Sequence[JaxprEqn], period: int) -> bool:
    """Checks whether the second copy reads the first, unlike parallel Q, K and V projections."""
    first = {x for equation in equations[:period] for x in equation.outvars}
    return not first.isdisjoint(collect_inputs(equations[period : 2 * period]))
