"""Corrects the estimated sizes of candidates by the measurements of others.

Each measurement gives a point: (estimated activations, measured activations). The activations of
another candidate are read off the line through the points of the most similar candidates.

For example, a step with 4 micro-batches is estimated at 8 GB of activations, and compiles to 2 GB.
The whole step is estimated at 32 GB, so it is now expected to need 8 GB.
"""

import math
from collections.abc import Hashable

import numpy as np

from jdml.compiler.costs import factors
from jdml.compiler.planning.loop.candidates import Candidate, Estimate, Measurements, SearchSpace

Point = tuple[float, float]

_MIN_BYTES = 1e-9  # Estimates are divisors.


class Correction:
    """The sizes that are expected in a search space, after some measurements in it."""

    def __init__(self, space: SearchSpace, measurements: Measurements) -> None:
        self._space = space
        self._measurements = measurements
        self._points: dict[Candidate, Point] = {}
        for candidate, measurement in measurements.items():
            if not (measurement.failure or candidate.policy.is_plain):  # XLA's arrays may be any.
                self._points[candidate] = self._make_point(candidate)

    def _make_point(self, candidate: Candidate) -> Point:
        estimated_bytes = self._estimate_activations(candidate)
        fixed_bytes = self._count_fixed_bytes(candidate)
        peak_bytes = self._measurements[candidate].peak_bytes
        if math.isfinite(peak_bytes):
            return estimated_bytes, max(peak_bytes - fixed_bytes, 0)
        # The compiler has rejected it without a size. The smallest such step is assumed to exceed
        # the limit by a fixed factor, and the others to be as much larger as their estimates.
        rejected = [key for key, value in self._measurements.items() if value.rejection]
        growth = estimated_bytes / min(map(self._estimate_activations, rejected))
        assumed_bytes = factors.REJECTED_SIZE * self._space.budget.limit
        return estimated_bytes, growth * max(assumed_bytes - fixed_bytes, 0)

    @property
    def activation_scale(self) -> float:
        """The newest measurement's activations as a multiple of their estimate, or else 1."""
        estimated_bytes, measured_bytes = next(reversed(self._points.values()), (1, 1))
        return measured_bytes / estimated_bytes

    def expect_bytes(self, candidate: Candidate, factor: float = 1) -> float:
        """Returns a candidate's expected size, with this factor on its activations."""
        points = self._find_similar_points(candidate)
        activation_bytes = _read_off(points, self._estimate_activations(candidate))
        return self._count_fixed_bytes(candidate) + factor * activation_bytes

    def bound_bytes(self, estimate: Estimate, factor: float = 1) -> float:
        """Returns the least that :meth:`expect_bytes` gives for any candidate of this estimate."""
        scales = [measured / estimated for estimated, measured in self._points.values()]
        return estimate.fixed_bytes + factor * min([1, *scales]) * estimate.activation_bytes

    def _estimate_activations(self, candidate: Candidate) -> float:
        return max(self._space.estimate(candidate).activation_bytes, _MIN_BYTES)

    def _count_fixed_bytes(self, candidate: Candidate) -> float:
        fixed_bytes = self._space.estimate(candidate).fixed_bytes
        for other, measurement in self._measurements.items():
            if other.mesh == candidate.mesh:  # No policy shrinks the arguments and the results.
                fixed_bytes = max(fixed_bytes, measurement.argument_bytes)
        return fixed_bytes

    def _find_similar_points(self, candidate: Candidate) -> list[Point]:
        """Returns the points of candidates with the same arrays, or else the newest point."""
        points = []
        for other, point in self._points.items():
            if _identify_arrays(other) == _identify_arrays(candidate):
                points.append(point)
        return sorted(points) or list(self._points.values())[-1:]


def _identify_arrays(candidate: Candidate) -> Hashable:
    """Micro-batches and recomputation only scale a step's arrays; these settings replace them."""
    return candidate.mesh, candidate.policy.num_chunks, candidate.policy.stores_scores


def _read_off(points: list[Point], estimated_bytes: float) -> float:
    """Returns the activations to expect for an estimate, given points in ascending order."""
    if not points:
        return estimated_bytes
    estimates, measured = zip(*points, strict=True)
    if estimated_bytes > estimates[-1]:
        # An overestimate counts arrays that XLA fuses away in every layer, so it is proportional.
        # An underestimate more likely misses a constant, such as a kernel's workspace.
        slope = min(measured[-1] / estimates[-1], 1)
        return measured[-1] + slope * (estimated_bytes - estimates[-1])
    if estimated_bytes < estimates[0]:
        slope = measured[0] / estimates[0]
        # Two points can reveal a part that does not shrink, but between close ones that is noise.
        if estimates[-1] >= factors.MIN_POINT_DISTANCE * estimates[0]:
            slope = min(slope, max(measured[-1] - measured[0], 0) / (estimates[-1] - estimates[0]))
        return measured[0] - slope * (estimates[0] - estimated_bytes)
    return float(np.interp(estimated_bytes, estimates, measured))
