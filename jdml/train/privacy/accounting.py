"""Computes the ε of DP-SGD with Poisson sampling, using the ``dp-accounting`` package.

Neighboring datasets differ by adding or removing one example. Privacy loss distributions give a
tight upper bound (Doroshenko et al., "Connect the Dots", 2022).

Batches have a fixed size, so a Poisson sample that exceeds it is truncated (``cut_probability``).
If that happens in a run with probability p, the run is within total variation distance p of an
untruncated one, which adds ``(1 + e^ε) p`` to δ (Chua et al., "Scalable DP-SGD", 2024).
"""

import dataclasses
import functools
import math
from collections.abc import Callable, Iterable
from typing import Any

import numpy as np

from jdml._checks import check_number
from jdml.runtime.extras import require

_TRUNCATION_FRACTIONS = (1e-3, 1e-2, 0.1, 0.5)
"""Candidate fractions of δ to reserve for truncation. The smallest that suffices is used."""

# The range of the search for a noise multiplier, and the ratio of bounds at which it stops.
_MIN_NOISE, _MAX_NOISE, _PRECISION = 0.3, 1000.0, 1.002
_FINE, _COARSE = 1e-4, 2e-3
"""Discretization intervals of the privacy loss. The coarse one is faster, with a looser bound."""


@dataclasses.dataclass(frozen=True)
class PrivateSteps:
    """Steps of DP-SGD with the same settings; :meth:`PoissonSampler.steps` creates them.

    Attributes:
      sampling_rate: The probability with which a step uses a given example.
      noise_multiplier: As in :class:`Privacy`.
      num_steps: Includes steps that were later repeated, if anybody may have seen their results.
      cut_probability: The probability that a step's sample exceeds the batch's fixed size.
    """

    sampling_rate: float
    noise_multiplier: float
    num_steps: int
    cut_probability: float = 0.0

    def __post_init__(self) -> None:
        check_number("", "sampling_rate", self.sampling_rate, above=0, most=1)
        check_number("", "noise_multiplier", self.noise_multiplier)
        check_number("", "cut_probability", self.cut_probability, most=1)
        if not isinstance(self.num_steps, int | np.integer) or self.num_steps < 0:
            raise ValueError(f"num_steps={self.num_steps!r}; expected an int >= 0.")


def epsilon_of(steps: Iterable[PrivateSteps], delta: float) -> float:
    """Returns the total ε of these steps at ``delta``, or infinity if there is no guarantee.

    Examples:
      >>> from jdml.train import PrivateSteps, epsilon_of
      >>> print(f"{epsilon_of([PrivateSteps(0.01, 1.0, 1000)], delta=1e-5):.2f}")
      1.83

    Raises:
      ImportError: the extra ``privacy`` is missing.
    """
    return _epsilon(steps, delta, _FINE)


def _epsilon(steps: Iterable[PrivateSteps], delta: float, grid: float) -> float:
    check_number("", "delta", delta, above=0, most=0.5)
    taken = tuple(x for x in steps if x.num_steps)
    if not taken:
        return 0.0
    if any(x.noise_multiplier == 0 for x in taken):
        return math.inf
    distribution = _compose_distributions(taken, grid)
    p_truncated = sum(x.num_steps * x.cut_probability for x in taken)
    if not p_truncated:
        return float(distribution.get_epsilon_for_delta(delta))
    for fraction in _TRUNCATION_FRACTIONS:
        epsilon = float(distribution.get_epsilon_for_delta((1 - fraction) * delta))
        # Check (1 + e^ε) · p_truncated <= fraction · δ in log space.
        if np.logaddexp(0, epsilon) + math.log(p_truncated) <= math.log(fraction * delta):
            return epsilon
    return math.inf


def epsilon_curve(
    planned: PrivateSteps, delta: float, spent: Iterable[PrivateSteps] = ()
) -> Callable[[int], float]:
    """Returns a fast function from n to the ε of ``spent`` plus n steps like ``planned``.

    The function is meant for logging. It rounds n up by at most 1/16, but not past the planned
    number, and caches its results. It is therefore never below :func:`epsilon_of`, and equal at
    the end of the plan.
    """
    before = tuple(spent)

    @functools.cache
    def exact(num_steps: int) -> float:
        return epsilon_of([*before, dataclasses.replace(planned, num_steps=num_steps)], delta)

    def bound(num_steps: int) -> float:
        unit = 1 << max(int(num_steps).bit_length() - 5, 0)  # keeps the five leading bits
        rounded = -(-num_steps // unit) * unit
        return exact(min(rounded, planned.num_steps) if num_steps <= planned.num_steps else rounded)

    return bound


def noise_for(
    epsilon: float,
    delta: float,
    sampling_rate: float,
    num_steps: int,
    *,
    cut_probability: float = 0.0,
    spent: Iterable[PrivateSteps] = (),
) -> float:
    """Returns the smallest noise multiplier, to 0.2 %, with which a run stays within (ε, δ).

    It is at least 0.3, below which the guarantee means little and takes long to compute.

    Args:
      epsilon, delta: The budget.
      sampling_rate, num_steps, cut_probability: The planned :class:`PrivateSteps`.
      spent: Earlier steps on the same data, which count towards the budget.

    Raises:
      ValueError: no amount of noise meets the budget.
    """
    check_number("", "epsilon", epsilon, above=0)
    before = tuple(spent)

    def is_enough(noise: float, grid: float = _FINE) -> bool:
        planned = PrivateSteps(sampling_rate, noise, num_steps, cut_probability)
        return _epsilon([*before, planned], delta, grid) <= epsilon

    def bisect(low: float, high: float, grid: float) -> float:
        while high > _PRECISION * low:
            middle = math.sqrt(low * high)
            low, high = (low, middle) if is_enough(middle, grid) else (middle, high)
        return high

    if not is_enough(_MAX_NOISE):
        raise ValueError(
            f"no noise keeps {num_steps} steps within epsilon={epsilon:g} and delta={delta:g}; "
            f"{epsilon_of(before, delta):.3g} is spent already. Raise epsilon or delta, or take "
            "fewer steps."
        )
    # A fast bisection on the coarse grid gives enough noise, usually near the minimum. Step down
    # from there by growing factors until the noise is too small, then bisect on the fine grid.
    high, factor = bisect(_MIN_NOISE, _MAX_NOISE, _COARSE), _PRECISION
    while (low := high / factor) > _MIN_NOISE and is_enough(low):
        high, factor = low, factor**4
    return bisect(max(low, _MIN_NOISE), high, _FINE)


@functools.lru_cache(maxsize=4)
def _compose_distributions(steps: tuple[PrivateSteps, ...], grid: float) -> Any:
    """Returns the privacy loss distribution of all steps."""
    *before, last = steps
    single_step = _make_step_distribution(last.sampling_rate, last.noise_multiplier, grid)
    losses = single_step.self_compose(int(last.num_steps))
    return _compose_distributions(tuple(before), grid).compose(losses) if before else losses


@functools.lru_cache(maxsize=4)
def _make_step_distribution(sampling_rate: float, noise_multiplier: float, grid: float) -> Any:
    require("accounting of privacy", ["dp_accounting"], "privacy")
    from dp_accounting.pld import privacy_loss_distribution

    return privacy_loss_distribution.from_gaussian_mechanism(
        noise_multiplier, sampling_prob=sampling_rate, value_discretization_interval=grid
    )
