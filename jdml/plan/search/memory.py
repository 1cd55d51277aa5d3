"""The search for a memory policy: micro-batches, recomputation and pieces that make a program fit.

A cost model lists policies from the most preferred on, and estimates their memory. The search
measures the first that should fit. If that is too large, it corrects the estimates by the
measurement, and guesses again among the smaller policies. Each measurement costs a compilation.

The search is deterministic. So all processes of a job choose alike and make the same collective
calls, provided that their budgets and measurements agree.
"""

import dataclasses
import functools
import math
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from typing import Generic, Literal, NamedTuple, Protocol, TypeVar

from jdml.plan.chips.device_memory import MemoryBudget
from jdml.plan.memory import MeasuredMemory

Policy = TypeVar("Policy", bound=Hashable)

_FAR_TOO_LARGE = 3
"""The first cost model is passed over if its least estimate is so many times the limit."""

_WORTH_PASSING_OVER = 0.9
"""A model that seems too large is tried anyway, unless the next needs at most this share of it."""

_WORTH_COMPILING = 0.02
"""After a policy that fits, a faster one is measured only to save this share of a step's time."""

_HOPEFUL, _WARY = 0.9, 1.05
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

    def policies(self, room: float, after: Policy | None = None) -> Sequence[Policy]:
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

    in_order: Sequence[Policy]
    estimated: Callable[[Policy], PolicyEstimate]

    def default(self) -> Policy:
        return self.in_order[0]

    def policies(self, room: float, after: Policy | None = None) -> Sequence[Policy]:
        return self.in_order if after is None else ()

    def estimate(self, policy: Policy) -> PolicyEstimate:
        return self.estimated(policy)

    def slowdown(self, policy: Policy) -> float:
        return 0


@dataclasses.dataclass(frozen=True, kw_only=True)
class MemorySearchRules:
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

    trusted_share: float = 0
    caution: float = 1
    least_saving: float = 1
    most_guesses: float = math.inf
    in_sequence: bool = False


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
    verdict: Literal["trusted", "fits", "fills the margin", "too large"]
    refusal: str = ""


def search_memory(
    models: Iterable[MemoryCostModel[Policy]],
    budget: MemoryBudget,
    measure: Callable[[Policy], MeasuredMemory] | None,
    rules: MemorySearchRules,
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
    default = first.default()
    estimate = first.estimate(default)
    if estimate.size <= rules.trusted_share * budget.usable:
        return MemoryResult(default, estimate.size, False, "trusted")
    measure = measure and functools.cache(measure)
    if estimate.fixed > budget.limit:  # no fallback can help
        return _MemorySearch(first, budget, measure, rules).result()
    results = []
    for model in _worth_trying(first, fallbacks, budget):
        results.append(_MemorySearch(model, budget, measure, rules).result())
        if results[-1].verdict != "too large":
            break
    return _best_of(results, rules)


def _best_of(
    results: Sequence[MemoryResult[Policy]], rules: MemorySearchRules
) -> MemoryResult[Policy]:
    """The result that stays. Only the last can fit; of equal ones, the later saves more."""
    if rules.in_sequence:
        return results[-1]
    return min(reversed(results), key=lambda x: (x.verdict == "too large", x.size))


def _worth_trying(
    first: MemoryCostModel[Policy],
    fallbacks: Iterator[MemoryCostModel[Policy]],
    budget: MemoryBudget,
) -> Iterator[MemoryCostModel[Policy]]:
    """The models without those that seem too large and are followed by a much smaller one."""
    model: MemoryCostModel[Policy] | None = first
    room = _FAR_TOO_LARGE * budget.limit  # fallbacks cost time, so the first gets every chance
    while model is not None:
        least = _least_estimate(model, budget.usable, room)
        if least <= room:
            yield model
        following = next(fallbacks, None)  # only now, because it may take a trace
        if least > room:
            much_less = _WORTH_PASSING_OVER * least
            if not following or _least_estimate(following, budget.usable, much_less) > much_less:
                yield model
        model, room = following, budget.usable


def _least_estimate(model: MemoryCostModel[Policy], usable: float, enough: float) -> float:
    """The least size of the model's policies, or else the first one found that is ``enough``."""
    least = math.inf
    policies = model.policies(usable)
    while policies:
        for policy in policies:
            if (least := min(least, model.estimate(policy).size)) <= enough:
                return least
        policies = model.policies(0, after=policies[-1])
    return least


@dataclasses.dataclass(frozen=True)
class _MemorySearch(Generic[Policy]):
    """The search among the policies of one cost model."""

    model: MemoryCostModel[Policy]
    budget: MemoryBudget
    measure: Callable[[Policy], MeasuredMemory] | None
    rules: MemorySearchRules

    def result(self) -> MemoryResult[Policy]:
        policies = self.model.policies(self.budget.usable)
        if self.measure is None:
            return self._estimated(self._guess(policies))
        if self.model.estimate(policies[0]).fixed > self.budget.limit:  # not worth compiling
            return self._estimated(self._smallest(policies))
        results: list[MemoryResult[Policy]] = []
        while policies:
            results += self._descend(policies)
            if results[-1].verdict == "fits":
                return results[-1]
            policies = self._further_policies(results[-1])
        return _best_of(results, self.rules)

    def _descend(self, policies: Sequence[Policy]) -> list[MemoryResult[Policy]]:
        """Measures ever smaller policies of one list, until one fits or none is left."""
        result = self._measured(policies[0] if self.rules.in_sequence else self._guess(policies))
        if result.verdict == "fits":
            return [self._faster_than(result, policies)]
        results = [result]
        while result.verdict != "fits":
            failed = self._rank(result.policy)
            policies = [x for x in policies if self._rank(x) < failed]
            if not policies:
                break
            may_guess = len(results) < self.rules.most_guesses
            policy = self._guess(policies, result) if may_guess else self._smallest(policies)
            results.append(result := self._measured(policy))
        return results

    def _guess(
        self, policies: Sequence[Policy], failed: MemoryResult[Policy] | None = None
    ) -> Policy:
        """The first policy that should fit by the corrected estimates, or else the smallest."""
        scale, most = self.rules.caution, math.inf
        if failed is not None:
            scale *= self._correction(failed)
            most = self.model.estimate(failed.policy).variable / self.rules.least_saving
        for policy in policies:
            estimate = self.model.estimate(policy)
            should_fit = estimate.fixed + scale * estimate.variable <= self.budget.usable
            if should_fit and estimate.variable <= most:
                return policy
        return self._smallest(policies)

    def _faster_than(
        self, fitting: MemoryResult[Policy], policies: Sequence[Policy]
    ) -> MemoryResult[Policy]:
        """A second guess close to the limit; the first was cautious, and remains if this fails."""
        known = self.model.estimate(fitting.policy)
        # An estimate that was too high counts arrays that XLA fuses away, in every block. One that
        # was too low rather lacks something that exists once, such as a kernel's workspace.
        scale = min(self._correction(fitting), 1)
        for policy in policies[: policies.index(fitting.policy)]:
            estimate = self.model.estimate(policy)
            share = _HOPEFUL if estimate.recomputes == "none" else _WARY
            expected = fitting.size + share * scale * (estimate.size - known.size)
            gain = self.model.slowdown(fitting.policy) - self.model.slowdown(policy)
            if expected <= self.budget.usable and gain >= _WORTH_COMPILING:
                faster = self._measured(policy)
                return faster if faster.verdict == "fits" else fitting
        return fitting

    def _further_policies(self, failed: MemoryResult[Policy]) -> Sequence[Policy]:
        """The next list: for as much less room as the estimate was too low, or else for no room."""
        estimated = self.model.estimate(failed.policy).size
        shortfall = estimated / failed.size if math.isfinite(failed.size) else 1
        for room in (self.budget.usable * min(shortfall, 1), 0):
            policies = self.model.policies(room, after=failed.policy)
            # More micro-batches need not save, because they add a sum of the gradients.
            if policies and self.model.estimate(self._smallest(policies)).size < estimated:
                return policies
        return ()

    def _correction(self, result: MemoryResult[Policy]) -> float:
        """The measured variable bytes, as a multiple of their estimate."""
        estimate = self.model.estimate(result.policy)
        return (result.size - estimate.fixed) / max(estimate.variable, 1)

    def _smallest(self, policies: Sequence[Policy]) -> Policy:
        return min(policies, key=self._rank)

    def _rank(self, policy: Policy) -> tuple[bool, float]:
        estimate = self.model.estimate(policy)
        return estimate.recomputes != "all", estimate.size

    def _estimated(self, policy: Policy) -> MemoryResult[Policy]:
        return self._judged(policy, MeasuredMemory(self.model.estimate(policy).size), False)

    def _measured(self, policy: Policy) -> MemoryResult[Policy]:
        assert self.measure is not None
        return self._judged(policy, self.measure(policy), True)

    def _judged(
        self, policy: Policy, memory: MeasuredMemory, is_measured: bool
    ) -> MemoryResult[Policy]:
        if memory.refusal or memory.size > self.budget.limit:
            return MemoryResult(policy, memory.size, is_measured, "too large", memory.refusal)
        fits = memory.size <= self.budget.usable
        return MemoryResult(
            policy, memory.size, is_measured, "fits" if fits else "fills the margin"
        )
