"""Searches for a memory policy that makes a program fit, with as few compilations as possible.

A *policy* is a combination of memory-saving settings: micro-batches, rematerialization and
chunking. A cost model lists policies in order of preference, and estimates their memory. The search
compiles the first policy that should fit, and measures it. If it is too large, the search rescales
the estimates by the measurement, and guesses again among the smaller policies.

The target is ``budget.usable``. The *margin* between that and ``budget.limit`` is a safety reserve.

The search is deterministic. All processes of a job therefore make the same choices and the same
collective calls, provided that their budgets and measurements agree.
"""

import dataclasses
import functools
import itertools
import math
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from typing import Generic, Literal, NamedTuple, Protocol, TypeVar

from jdml.compiler.costs.chips.device_memory import MemoryBudget
from jdml.compiler.costs.memory import MeasuredMemory

Policy = TypeVar("Policy", bound=Hashable)
Verdict = Literal["trusted", "fits", "fills the margin", "too large"]

_SKIP_FIRST_MODEL_FACTOR = 3
"""The first cost model may be skipped if all its estimates exceed this multiple of the limit."""

_SKIP_SIZE_RATIO = 0.9
"""A cost model is skipped only if the next one's smallest estimate is at most this share of its."""

_MIN_TIME_GAIN = 0.02
"""A policy that may not fit must save this fraction of the step time, to be worth the risk."""

_OPTIMISTIC_FACTOR, _PESSIMISTIC_FACTOR = 0.9, 1.05
"""Factors on a faster policy's estimated extra memory: optimistic only if it recomputes nothing."""


class PolicyEstimate(NamedTuple):
    """A cost model's memory estimate for one policy.

    Attributes:
      fixed_bytes: The portion of ``peak_bytes`` that is known exactly, and that no policy reduces.
      recomputes: The amount of the allowed rematerialization that the policy uses. ``"all"`` ranks
        as the smallest policy regardless of ``peak_bytes``, and ``"none"`` is estimated
        optimistically.
    """

    peak_bytes: float
    fixed_bytes: float = 0
    recomputes: Literal["none", "some", "all"] = "some"

    @property
    def variable_bytes(self) -> float:
        """The uncertain portion, which the search rescales after a measurement."""
        return self.peak_bytes - self.fixed_bytes


class MemoryCostModel(Protocol[Policy]):
    """The candidate policies of one program, with their estimated costs."""

    def default(self) -> Policy:
        """Returns the policy to use if memory is plentiful."""

    def policies(self, capacity_bytes: float, after: Policy | None = None) -> Sequence[Policy]:
        """Returns the policies to try for this capacity, most preferred first.

        If ``after`` is given, no policy in its list has fit. The result is then the next
        list, for example with more micro-batches, or is empty.
        """

    def estimate(self, policy: Policy) -> PolicyEstimate:
        """Estimates the memory that the policy needs."""

    def slowdown(self, policy: Policy) -> float:
        """Returns the time that the policy adds, as a fraction of the step time; 0 if unknown."""


@dataclasses.dataclass(frozen=True)
class ListedPolicies(Generic[Policy]):
    """A cost model for a fixed list of policies, the first of which is the default."""

    candidates: Sequence[Policy]
    estimate_fn: Callable[[Policy], PolicyEstimate]

    def default(self) -> Policy:
        return self.candidates[0]

    def policies(self, capacity_bytes: float, after: Policy | None = None) -> Sequence[Policy]:
        return self.candidates if after is None else ()

    def estimate(self, policy: Policy) -> PolicyEstimate:
        return self.estimate_fn(policy)

    def slowdown(self, policy: Policy) -> float:
        return 0


@dataclasses.dataclass(frozen=True, kw_only=True)
class MemorySearchOptions:
    """Settings that trade the number of compilations against trust in the estimates.

    Attributes:
      trusted_fraction: The default policy is accepted without compiling if its estimate is at most
        this fraction of the usable memory.
      measures_trusted_default: Whether it is compiled anyway; if it is too large, the search runs.
      safety_factor: A guess must still fit after its variable bytes are multiplied by this factor.
      risks_first_guess: Whether the first guess may ignore that factor for a faster policy, which
        would otherwise be compiled second. This suits accurate estimates.
      min_recompile_gain: Once a policy fits, another is compiled only if it saves this fraction of
        the step time.
      refuted_share: No faster policy is tried if the first that fits has less than this share of
        its estimated variable bytes, because the caller then plans again.
      min_shrink_factor: After a failure, the next guess must reduce the variable bytes by at least
        this factor.
      max_guesses: After this many failures in one list, the search jumps to its smallest policy.
      try_in_order: If True, the first policy is measured first regardless of its estimate, and the
        last measured policy is returned if none fits. If False, the smallest is returned.
    """

    trusted_fraction: float = 0
    measures_trusted_default: bool = False
    safety_factor: float = 1
    risks_first_guess: bool = False
    min_recompile_gain: float = _MIN_TIME_GAIN
    refuted_share: float = -math.inf
    min_shrink_factor: float = 1
    max_guesses: float = math.inf
    try_in_order: bool = False


@dataclasses.dataclass(frozen=True)
class MemoryResult(Generic[Policy]):
    """The result of :func:`search_memory`. The caller decides whether to reject a program.

    Attributes:
      policy: The chosen policy, or the last resort if none fits.
      is_measured: Whether ``peak_bytes`` is the compiler's; otherwise it is estimated.
      verdict: ``"trusted"`` if the estimate was low enough to skip compiling; ``"fits"`` within the
        usable memory; ``"fills the margin"`` between that and the limit; or ``"too large"``.
      compiler_error: The compiler's message, if it rejected the program as too large.
    """

    policy: Policy
    peak_bytes: float
    is_measured: bool
    verdict: Verdict
    compiler_error: str = ""


def search_memory(
    models: Iterable[MemoryCostModel[Policy]],
    budget: MemoryBudget,
    measure: Callable[[Policy], MeasuredMemory] | None,
    options: MemorySearchOptions,
) -> MemoryResult[Policy]:
    """Finds the most preferred policy that a few compilations can show to fit.

    Args:
      models: The cost model of the program, followed by fallbacks, such as the same program with
        increasingly many chunks. Using the safety margin is preferred to the next fallback.
      measure: Compiles the program with a policy, and is called at most once per policy. With None,
        the estimates alone decide.
    """
    measure = measure and functools.cache(measure)
    fallbacks = iter(models)
    first = next(fallbacks)
    default = first.default()
    estimate = first.estimate(default)
    if estimate.peak_bytes <= options.trusted_fraction * budget.usable:
        if not options.measures_trusted_default:
            return MemoryResult(default, estimate.peak_bytes, is_measured=False, verdict="trusted")
        checked = _MemorySearch(first, budget, measure, options).attempt(default)
        if checked.verdict == "fits":
            return checked
    no_policy_can_fit = estimate.fixed_bytes > budget.limit
    if measure is None or no_policy_can_fit:
        search = _MemorySearch(first, budget, None, options)
        return search.attempt(search.guess(first.policies(budget.usable)))
    results: list[MemoryResult[Policy]] = []
    for model in _select_promising_models(first, fallbacks, budget):
        results += _MemorySearch(model, budget, measure, options).attempts()
        if any(x.verdict != "too large" for x in results):
            break
    if results[-1].verdict == "fits" or options.try_in_order:
        return results[-1]
    # Sizes can tie, for example if the compiler rejects programs without reporting a size. The
    # later policy wins a tie, because it saves more memory.
    return min(reversed(results), key=lambda x: (x.verdict == "too large", x.peak_bytes))


def guess_first_policy(
    model: MemoryCostModel[Policy], budget: MemoryBudget, options: MemorySearchOptions
) -> Policy:
    """Returns the policy that a search among this model's policies would compile first."""
    search = _MemorySearch(model, budget, None, options)
    return search.choose_first_policy(model.policies(budget.usable))


def _select_promising_models(
    first: MemoryCostModel[Policy],
    fallbacks: Iterator[MemoryCostModel[Policy]],
    budget: MemoryBudget,
) -> Iterator[MemoryCostModel[Policy]]:
    """Yields the models, skipping any that seems too large if the next one is much smaller."""
    model: MemoryCostModel[Policy] | None = first
    # Fallbacks are slower, so the first model gets a generous threshold.
    threshold_bytes = _SKIP_FIRST_MODEL_FACTOR * budget.limit
    while model is not None:
        min_bytes = _find_min_estimate(model, budget.usable, threshold_bytes)
        if min_bytes <= threshold_bytes:
            yield model
        # Fetch the next model as late as possible, because creating it may trace the program.
        next_model = next(fallbacks, None)
        if min_bytes > threshold_bytes:
            target = _SKIP_SIZE_RATIO * min_bytes
            if not next_model or _find_min_estimate(next_model, budget.usable, target) > target:
                yield model
        model, threshold_bytes = next_model, budget.usable


def _find_min_estimate(model: MemoryCostModel[Policy], usable: float, stop_at: float) -> float:
    """Returns the model's smallest estimate, stopping early once one is at most ``stop_at``."""
    min_bytes = math.inf
    policies = model.policies(usable)
    while policies:
        for policy in policies:
            min_bytes = min(min_bytes, model.estimate(policy).peak_bytes)
            if min_bytes <= stop_at:
                return min_bytes
        policies = model.policies(capacity_bytes=0, after=policies[-1])
    return min_bytes


@dataclasses.dataclass(frozen=True)
class _MemorySearch(Generic[Policy]):
    """The search among the policies of one cost model."""

    model: MemoryCostModel[Policy]
    budget: MemoryBudget
    measure: Callable[[Policy], MeasuredMemory] | None
    options: MemorySearchOptions

    def attempts(self) -> Iterator[MemoryResult[Policy]]:
        """Yields measurements of successively smaller policies, until one fits or none is left.

        The outer loop runs over the model's lists of policies. Within a list, each failure discards
        all policies that are not smaller, and the next guess is made among the rest. A policy that
        only fits by using the margin counts as a failure here.
        """
        options, policies = self.options, self.model.policies(self.budget.usable)
        while policies:
            result = self.attempt(self.choose_first_policy(policies))
            is_refuted = self._correction_factor(result) < options.refuted_share
            if result.verdict == "fits" and not is_refuted:
                policy = self._find_faster_policy(result, policies, options.min_recompile_gain)
                faster = self.attempt(policy)  # For the same policy, the measurement is cached.
                if faster.verdict == "fits":
                    result = faster
            for num_failures in itertools.count(1):
                yield result
                if result.verdict == "fits":
                    return
                policies = [x for x in policies if self._rank(x) < self._rank(result.policy)]
                if not policies:
                    break
                if num_failures < options.max_guesses:
                    result = self.attempt(self.guess(policies, result))
                else:
                    result = self.attempt(self._smallest(policies))
            policies = self._get_next_policies(result)

    def attempt(self, policy: Policy) -> MemoryResult[Policy]:
        """Measures a policy, or uses its estimate if ``measure`` is None."""
        estimated = MeasuredMemory(self.model.estimate(policy).peak_bytes)
        memory = self.measure(policy) if self.measure else estimated
        peak_bytes, error = memory.peak_bytes, memory.compiler_error
        verdict: Verdict = "fits" if peak_bytes <= self.budget.usable else "fills the margin"
        if error or peak_bytes > self.budget.limit:
            verdict = "too large"
        return MemoryResult(policy, peak_bytes, self.measure is not None, verdict, error)

    def guess(
        self, policies: Sequence[Policy], failed: MemoryResult[Policy] | None = None
    ) -> Policy:
        """Returns the first policy that should fit, or else the smallest.

        If a previous attempt ``failed``, the estimates are rescaled by its measurement.
        """
        scale, max_variable_bytes = self.options.safety_factor, math.inf
        if failed is not None:
            scale *= self._correction_factor(failed)
            failed_estimate = self.model.estimate(failed.policy)
            max_variable_bytes = failed_estimate.variable_bytes / self.options.min_shrink_factor
        for policy in policies:
            estimate = self.model.estimate(policy)
            expected_bytes = estimate.fixed_bytes + scale * estimate.variable_bytes
            shrinks_enough = estimate.variable_bytes <= max_variable_bytes
            if expected_bytes <= self.budget.usable and shrinks_enough:
                return policy
        return self._smallest(policies)

    def choose_first_policy(self, policies: Sequence[Policy]) -> Policy:
        if self.options.try_in_order:
            return policies[0]
        cautious = self.guess(policies)
        if not self.options.risks_first_guess:
            return cautious
        as_estimated = dataclasses.replace(self, measure=None).attempt(cautious)
        return self._find_faster_policy(as_estimated, policies, _MIN_TIME_GAIN)

    def _find_faster_policy(
        self, fitting: MemoryResult[Policy], policies: Sequence[Policy], min_gain: float
    ) -> Policy:
        """Returns a much faster policy that should fit too, or else the policy of ``fitting``."""
        baseline = self.model.estimate(fitting.policy)
        # Only scale down. An overestimate counts arrays that XLA fuses away in every block, so it
        # is proportional. An underestimate more likely misses a constant, such as a kernel's
        # workspace.
        scale = min(self._correction_factor(fitting), 1)
        for policy in policies[: policies.index(fitting.policy)]:
            estimate = self.model.estimate(policy)
            factor = _OPTIMISTIC_FACTOR if estimate.recomputes == "none" else _PESSIMISTIC_FACTOR
            extra_bytes = factor * scale * (estimate.peak_bytes - baseline.peak_bytes)
            should_fit = fitting.peak_bytes + extra_bytes <= self.budget.usable
            time_gain = self.model.slowdown(fitting.policy) - self.model.slowdown(policy)
            if should_fit and time_gain >= min_gain:
                return policy
        return fitting.policy

    def _get_next_policies(self, failed: MemoryResult[Policy]) -> Sequence[Policy]:
        """Returns the next list of policies after ``failed``, or nothing if none saves memory.

        The model is first asked for a capacity that is reduced by the observed underestimate, and
        then for a capacity of 0, which gives its smallest policies.
        """
        estimated_bytes = self.model.estimate(failed.policy).peak_bytes
        ratio = estimated_bytes / failed.peak_bytes if math.isfinite(failed.peak_bytes) else 1
        for capacity_bytes in (self.budget.usable * min(ratio, 1), 0):
            policies = self.model.policies(capacity_bytes, after=failed.policy)
            # More micro-batches do not always save memory, because they add a gradient accumulator.
            smallest = self.model.estimate(self._smallest(policies)) if policies else None
            if smallest and smallest.peak_bytes < estimated_bytes:
                return policies
        return ()

    def _correction_factor(self, result: MemoryResult[Policy]) -> float:
        """Returns the measured variable bytes, as a multiple of their estimate."""
        estimate = self.model.estimate(result.policy)
        return (result.peak_bytes - estimate.fixed_bytes) / max(estimate.variable_bytes, 1)

    def _smallest(self, policies: Sequence[Policy]) -> Policy:
        return min(policies, key=self._rank)

    def _rank(self, policy: Policy) -> tuple[bool, float]:
        """Returns a sort key by memory: full rematerialization first, then by estimated size."""
        estimate = self.model.estimate(policy)
        return estimate.recomputes != "all", estimate.peak_bytes
