"""The settings of a DP-SGD privacy budget, and the number of steps that they allow."""

import bisect
import dataclasses
import functools
import math

from jdml.train.privacy.accounting import PrivateSteps, epsilon_of

_MAX_EXACT_EPSILON = 1000
"""An ε above this is only bounded roughly."""


@dataclasses.dataclass(frozen=True)
class DPConfig:
    """The budget of a private run, and the settings of its steps.

    The run's privacy ledger stores the field names as JSON keys.

    Attributes:
      epsilon, delta: The privacy budget.
      clip_norm: The maximum norm of an example's gradient.
      batch: The expected batch size.
      num_documents: The number of examples in the dataset.
      noise_multiplier: The standard deviation of the noise, divided by ``clip_norm``.
      cut_probability: The probability that a Poisson sample is truncated to the fixed batch size.
    """

    epsilon: float
    delta: float
    clip_norm: float
    batch: float
    num_documents: int
    noise_multiplier: float
    cut_probability: float

    def steps(self, number: int) -> PrivateSteps:
        """Describes ``number`` steps with these settings for the accountant."""
        rate = self.batch / self.num_documents
        return PrivateSteps(rate, self.noise_multiplier, number, self.cut_probability)

    def epsilon_after(self, number: int, before: tuple[PrivateSteps, ...] = ()) -> float:
        """Returns the ε that ``number`` steps spend, together with the steps ``before``."""
        steps = self.steps(number)
        rate, noise = steps.sampling_rate, self.noise_multiplier
        # If ε is far above any budget, the accountant would need gigabytes. Use the cheaper bound
        # from the Rényi divergence of order 2 (Mironov, "Rényi Differential Privacy", 2017).
        if number * (rate / noise) ** 2 > max(_MAX_EXACT_EPSILON, 10 * self.epsilon):
            return number * math.log1p(rate**2 * math.expm1(noise**-2)) - math.log(self.delta)
        return _cached_epsilon((*before, steps), self.delta)

    def most_steps(self, guess: int, before: tuple[PrivateSteps, ...] = ()) -> int:
        """Returns the largest number of steps within the budget, searching from ``guess``."""
        epsilon_after = functools.partial(self.epsilon_after, before=before)
        low, high = 0, guess
        # Each try takes the accountant some time, so the distance from the guess doubles from 1.
        while epsilon_after(high) <= self.epsilon:
            low, high = high, high + max(1, high - guess)
        return low + bisect.bisect_right(range(low + 1, high), self.epsilon, key=epsilon_after)


@functools.lru_cache(maxsize=64)
def _cached_epsilon(steps: tuple[PrivateSteps, ...], delta: float) -> float:
    """Returns ε, cached because a run needs it for its checks, at its start and in its report."""
    return epsilon_of(steps, delta)
