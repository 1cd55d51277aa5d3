"""The search for a memory policy: micro-batches, recomputation and pieces that make a program fit.

A cost model lists policies from the most preferred on, and estimates their memory. The search
measures the first that should fit. If that is too large, it corrects the estimates by the
measurement, and guesses again among the smaller policies. Each measurement costs a compilation.

The search is deterministic. So all processes of a job choose alike and make the same collective
calls, provided that their budgets and measurements agree.
"""

import dataclasses
import itertools
import math
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from typing import Generic, Literal, NamedTuple, Protocol, TypeVar

from jdml.plan.chips.device_memory import MemoryBudget
from jdml.plan.memory import MeasuredMemory

Policy = TypeVar("Policy", bound=Hashable)
Verdict = Literal["trusted", "fits", "fills the margin", "too large"]

_SKIP_FIRST_MODEL_FACTOR = 3
"""The first cost model is passed over if its least estimate is so many times the limit."""

_SKIP_SIZE_RATIO = 0.9
"""A model that seems too large is tried anyway, unless the next needs at most this share of it."""

_MIN_TIME_GAIN = 0.02
"""After a policy that fits, a faster one is measured only to save this share of a step's time."""

_OPTIMISTIC_FACTOR, _PESSIMISTIC_FACTOR = 0.9, 1.05
"""The memory that a faster policy adds, as shares of its corrected estimate."""


class PolicyEstimate(NamedTuple):
    """What a cost model expects of a policy.

    Attributes:
      size: The bytes on a device.
      fixed: The part of them that is known exactly, and that no policy saves.
      recomputes: How much of what it may. ``"all"`` counts as the smallest policy, whatever its
        size; ``"none"`` gets the benefit of the doubt.
    """

    size: float
    fixed: float = 0
    recomputes: Literal["none", "some", "all"] = "some"

    @property
    def variable(self) -> float:
        """The bytes that a measurement corrects."""
        return self.size - self.fixed


class MemoryCostModel(Protocol[Policy]):
    """Lists the policies of one program, and estimates them."""

    def default(self) -> Policy:
        """The policy that is taken if memory is plentiful."""

    def policies(self, capacity: float, after: Policy | None = None) -> Sequence[Policy]:
        """The policies to try for so many bytes, from the most preferred on.

        With ``after``, the policies listed with that one were too large. The result then has
        further ones, such as those with more micro-batches, or is empty.
        """

    def estimate(self, policy: Policy) -> PolicyEstimate:
        """The memory that the policy needs."""

    def slowdown(self, policy: Policy) -> float:
        """The time that the policy adds, as a share of a step's; 0 if that is not known."""


@dataclasses.dataclass(frozen=True)
class ListedPolicies(Generic[Policy]):
    """The cost model for policies that are all known beforehand; the first is the default."""

    candidates: Sequence[Policy]
    estimate_fn: Callable[[Policy], PolicyEstimate]

    def default(self) -> Policy:
        return self.candidates[0]

    def policies(self, capacity: float, after: Policy | None = None) -> Sequence[Policy]:
        return self.candidates if after is None else ()

    def estimate(self, policy: Policy) -> PolicyEstimate:
        return self.estimate_fn(policy)

    def slowdown(self, policy: Policy) -> float:
        return 0


@dataclasses.dataclass(frozen=True, kw_only=True)
class MemorySearchOptions:
    """How far a caller trusts its estimates, and how many compilations it will wait for.

    Attributes:
      trusted_share: The default policy is taken without a measurement if its estimate is at most
        this share of the usable memory.
      caution: A guess must still fit if its variable bytes are so many times their estimate.
      least_saving: After a failure, the next guess divides these bytes by at least this factor.
      most_guesses: After so many failures in one list of policies, its smallest is measured.
      in_sequence: Whether the first policy is measured first whatever its estimate, and the last
        measured one stays if none fits. Otherwise the one that has measured least stays.
    """

    trusted_fraction: float = 0
    safety_factor: float = 1
    min_shrink_factor: float = 1
    max_guesses: float = math.inf
    try_in_order: bool = False


@dataclasses.dataclass(frozen=True)
class MemoryResult(Generic[Policy]):
    """The result of :func:`search_memory`. The caller decides whether to refuse a program.

    Attributes:
      policy: The chosen policy, or the last resort if none fits.
      size: Its bytes on a device.
      is_measured: Whether ``size`` is the compiler's; otherwise it is estimated.
      verdict: ``"trusted"`` if the estimate left no doubt; ``"fits"`` within the usable memory;
        ``"fills the margin"`` between that and the limit; or ``"too large"``.
      refusal: The compiler's message, if it has refused the program.
    """

    policy: Policy
    size: float
    is_measured: bool
    verdict: Verdict
    compiler_error: str = ""


def search_memory(
    models: Iterable[MemoryCostModel[Policy]],
    budget: MemoryBudget,
    measure: Callable[[Policy], MeasuredMemory] | None,
    options: MemorySearchOptions,
) -> MemoryResult[Policy]:
    """The most preferred policy that few measurements can show to fit.

    Args:
      models: The program, and then its fallbacks, such as the program in ever more pieces. A step
        that fills the margin is preferred to the next fallback.
      budget: The memory of a device.
      measure: Compiles the program with a policy; it is asked at most once about each. With None
        the estimates decide.
      rules: How the search guesses.
    """
    fallbacks = iter(models)
    first = next(fallbacks)
    estimate = first.estimate(default := first.default())
    if estimate.size <= options.trusted_fraction * budget.usable:
        return MemoryResult(default, estimate.size, False, "trusted")
    if measure is None or estimate.fixed > budget.limit:  # in the latter case no policy can help
        search = _MemorySearch(first, budget, None, options)
        return search.attempt(search.guess(first.policies(budget.usable)))
    results: list[MemoryResult[Policy]] = []
    for model in _select_promising_models(first, fallbacks, budget):
        results += _MemorySearch(model, budget, measure, options).attempts()
        if any(x.verdict != "too large" for x in results):
            break
    if results[-1].verdict == "fits" or options.try_in_order:
        return results[-1]
    # Of equal sizes, as after refusals without a figure, the later policy saves more.
    return min(reversed(results), key=lambda x: (x.verdict == "too large", x.size))


def _select_promising_models(
    first: MemoryCostModel[Policy],
    fallbacks: Iterator[MemoryCostModel[Policy]],
    budget: MemoryBudget,
) -> Iterator[MemoryCostModel[Policy]]:
    """The models without those that seem too large and are followed by a much smaller one."""
    model: MemoryCostModel[Policy] | None = first
    room = (
        _SKIP_FIRST_MODEL_FACTOR * budget.limit
    )  # fallbacks cost time, so the first gets every chance
    while model is not None:
        least = _find_min_estimate(model, budget.usable, room)
        if least <= room:
            yield model
        following = next(fallbacks, None)  # only now, because it may take a trace
        if least > room:
            much_less = _SKIP_SIZE_RATIO * least
            if not following or _find_min_estimate(following, budget.usable, much_less) > much_less:
                yield model
        model, room = following, budget.usable


def _find_min_estimate(model: MemoryCostModel[Policy], usable: float, stop_at: float) -> float:
    """The least size of the model's policies, or else the first one found that is ``enough``."""
    least = math.inf
    policies = model.policies(usable)
    while policies:
        for policy in policies:
            if (least := min(least, model.estimate(policy).size)) <= stop_at:
                return least
        policies = model.policies(0, after=policies[-1])
    return least


@dataclasses.dataclass(frozen=True)
class _MemorySearch(Generic[Policy]):
    """The search among the policies of one cost model."""

    model: MemoryCostModel[Policy]
    budget: MemoryBudget
    measure: Callable[[Policy], MeasuredMemory] | None
    options: MemorySearchOptions

    def attempts(self) -> Iterator[MemoryResult[Policy]]:
        """Measures ever smaller policies, until one fits or none is left."""
        rules, policies = self.options, self.model.policies(self.budget.usable)
        while policies:
            result = self.attempt(policies[0] if rules.try_in_order else self.guess(policies))
            if result.verdict == "fits":
                result = self._try_faster_policy(result, policies)
            for failures in itertools.count(1):
                yield result
                if result.verdict == "fits":
                    return
                policies = [x for x in policies if self._rank(x) < self._rank(result.policy)]
                if not policies:
                    break
                if failures < rules.max_guesses:
                    result = self.attempt(self.guess(policies, result))
                else:
                    result = self.attempt(self._smallest(policies))
            policies = self._get_next_policies(result)

    def attempt(self, policy: Policy) -> MemoryResult[Policy]:
        """Measures a policy, or takes its estimate if nothing may be measured."""
        estimated = MeasuredMemory(self.model.estimate(policy).size)
        size, refusal, _ = self.measure(policy) if self.measure else estimated
        verdict: Verdict = "fits" if size <= self.budget.usable else "fills the margin"
        if refusal or size > self.budget.limit:
            verdict = "too large"
        return MemoryResult(policy, size, self.measure is not None, verdict, refusal)

    def guess(
        self, policies: Sequence[Policy], failed: MemoryResult[Policy] | None = None
    ) -> Policy:
        """The first policy that should fit by the corrected estimates, or else the smallest."""
        scale, most = self.options.safety_factor, math.inf
        if failed is not None:
            scale *= self._correction_factor(failed)
            most = self.model.estimate(failed.policy).variable / self.options.min_shrink_factor
        for policy in policies:
            estimate = self.model.estimate(policy)
            should_fit = estimate.fixed + scale * estimate.variable <= self.budget.usable
            if should_fit and estimate.variable <= most:
                return policy
        return self._smallest(policies)

    def _try_faster_policy(
        self, fitting: MemoryResult[Policy], policies: Sequence[Policy]
    ) -> MemoryResult[Policy]:
        """A second guess close to the limit; the first was cautious, and remains if this fails."""
        known = self.model.estimate(fitting.policy)
        # An estimate that was too high counts arrays that XLA fuses away, in every block. One that
        # was too low rather lacks something that exists once, such as a kernel's workspace.
        scale = min(self._correction_factor(fitting), 1)
        for policy in policies[: policies.index(fitting.policy)]:
            estimate = self.model.estimate(policy)
            share = _OPTIMISTIC_FACTOR if estimate.recomputes == "none" else _PESSIMISTIC_FACTOR
            expected = fitting.size + share * scale * (estimate.size - known.size)
            gain = self.model.slowdown(fitting.policy) - self.model.slowdown(policy)
            if expected <= self.budget.usable and gain >= _MIN_TIME_GAIN:
                faster = self.attempt(policy)
                return faster if faster.verdict == "fits" else fitting
        return fitting

    def _get_next_policies(self, failed: MemoryResult[Policy]) -> Sequence[Policy]:
        """The next list: for as much less room as the estimate was too low, or else for no room."""
        estimated = self.model.estimate(failed.policy).size
        shortfall = estimated / failed.size if math.isfinite(failed.size) else 1
        for room in (self.budget.usable * min(shortfall, 1), 0):
            policies = self.model.policies(room, after=failed.policy)
            # More micro-batches need not save, because they add a sum of the gradients.
            if policies and self.model.estimate(self._smallest(policies)).size < estimated:
                return policies
        return ()

    def _correction_factor(self, result: MemoryResult[Policy]) -> float:
        """The measured variable bytes, as a multiple of their estimate."""
        estimate = self.model.estimate(result.policy)
        return (result.size - estimate.fixed) / max(estimate.variable, 1)

    def _smallest(self, policies: Sequence[Policy]) -> Policy:
        return min(policies, key=self._rank)

    def _rank(self, policy: Policy) -> tuple[bool, float]:
        estimate = self.model.estimate(policy)
        return estimate.recomputes != "all", estimate.size
