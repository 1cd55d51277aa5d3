"""The data of the planner's loop: candidates, their estimates, and their measurements."""

import abc
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import NamedTuple, Self

from jdml.compiler.costs import factors
from jdml.compiler.costs.chips.device_memory import MemoryBudget
from jdml.compiler.step_plan import MemoryPolicy
from jdml.runtime.wording import format_bytes


class Candidate(NamedTuple):
    """One way to build a step. What the user has given is the same in all candidates.

    Attributes:
      policy: The micro-batches, recomputation, chunks, form of attention and optimizations.
      mesh: The name and the size of each mesh axis.
      variant: The name of its :class:`SearchSpace`.
    """

    policy: MemoryPolicy
    mesh: tuple[tuple[str, int], ...] = ()
    variant: str = ""


class Estimate(NamedTuple):
    """What the cost formulas say of a candidate, per device.

    Attributes:
      fixed_bytes: The state and the gradients, whose sizes follow from their shapes.
      activation_bytes: The rest of the peak, which can be wrong by a factor of ten.
      seconds: The step time. Only its ratio to that of other candidates matters.
    """

    fixed_bytes: float
    activation_bytes: float
    seconds: float

    @property
    def peak_bytes(self) -> float:
        return self.fixed_bytes + self.activation_bytes


class Measurement(NamedTuple):
    """The result of compiling a candidate, per device. It is the same in all processes.

    Attributes:
      peak_bytes: The size. After a ``rejection`` it is a lower bound, or infinite if unknown.
      argument_bytes: The part of it that the arguments and results take, or 0 if unknown.
      seconds: The time by a replay of the compiled schedule; None if there was no replay.
      rejection: The compiler's message, if it has refused the program as too large.
      failure: The message of any other error in tracing or compiling.
      is_estimated: Whether the compiler has reported no size, so that the estimate stands in.
      is_within_chip: Whether the compiler has proved that the program fits the default limit.
      waiting_seconds: The part of ``seconds`` in which the kernels wait for collectives.
      sent_bytes: The bytes of all collectives; 0 if they were not read.
      flops: The operations of all matmuls, if there was no replay.
    """

    peak_bytes: float = math.inf
    argument_bytes: float = 0
    seconds: float | None = None
    rejection: str = ""
    failure: str = ""
    is_estimated: bool = False
    is_within_chip: bool = False
    waiting_seconds: float = 0
    sent_bytes: float = 0
    flops: float = 0

    @property
    def has_compiled(self) -> bool:
        return not (self.rejection or self.failure)

    def fits(self, budget: MemoryBudget) -> bool:
        """Checks that the step leaves the budget's safety margin free."""
        return self.has_compiled and self.peak_bytes <= budget.usable

    def can_run(self, budget: MemoryBudget) -> bool:
        """Checks that the step is within the limit, even if it takes the safety margin."""
        return self.has_compiled and (self.peak_bytes <= budget.limit or self.is_within_chip)

    def describe(self) -> str:
        """Returns a predicate for the subject "the step", such as ``needs 3.2 GB``."""
        if self.failure:
            return f"does not compile ({self.failure})"
        if self.rejection:
            return f"is rejected by the compiler ({self.rejection})"
        return f"needs {'about ' if self.is_estimated else ''}{format_bytes(self.peak_bytes)}"

    def describe_use(self, budget: MemoryBudget) -> str:
        """Returns a clause on the memory of a step that runs, with the limit that errors name."""
        limit = format_bytes(budget.limit)
        if self.is_estimated:
            return f"the compiler does not report how much of the {limit} of memory a step needs"
        clause = f"a step {self.describe()} of the {limit} of memory on a device"
        if self.is_within_chip and self.peak_bytes > budget.limit:
            clause += " by the sum of its arrays, but the compiler has accepted it"
        return clause


Measurements = Mapping[Candidate, Measurement]
"""All measurements so far, in the order of their compilations."""


class Tier(NamedTuple):
    """Candidates that are listed together, because listing them may take a trace of the loss.

    Attributes:
      min_seconds: A lower bound for their times. With infinity, they are listed only if no
        candidate of an earlier tier is expected to fit.
      list_candidates: Returns them. The last one has the most memory savings.
      list_bounds: Returns a lower bound for each candidate's estimate, and takes no such trace.
    """

    min_seconds: float
    list_candidates: Callable[[], Sequence[Candidate]]
    list_bounds: Callable[[], Sequence[Estimate]] | None = None


class SearchSpace(abc.ABC):
    """The candidates for one variant of a step, with their estimates. No method compiles.

    Most steps have one variant. Others, such as a second reading of the batch, are searched only
    if no candidate of the first can run.

    Attributes:
      variant: The name of the variant; that of the first is empty.
      budget: The memory per device.
      is_optimized: Whether the candidates have jdml's XLA options, kernels and overlap.
      hope_factor: The whole step is compiled if it would fit with this multiple of its activations.
    """

    variant: str = ""
    budget: MemoryBudget
    is_optimized: bool = True
    hope_factor: float = factors.HOPE

    @property
    def unoptimized(self) -> Self | None:
        """The same candidates without optimizations, or None if these have none."""
        return None

    def contains(self, candidate: Candidate) -> bool:
        is_optimized = candidate.policy.is_optimized
        return candidate.variant == self.variant and is_optimized == self.is_optimized

    @property
    @abc.abstractmethod
    def safety_factor(self) -> float:
        """A candidate is *safe* if it would fit with this multiple of its activations."""

    @abc.abstractmethod
    def list_whole_steps(self) -> Sequence[Candidate]:
        """Returns the steps without memory savings, the fastest first.

        One is on the planned mesh. Another precedes it if data parallelism or FSDP would be faster.
        The result is empty if the step's state alone exceeds the limit.
        """

    @abc.abstractmethod
    def iter_tiers(self, activation_scale: float) -> Iterator[Tier]:
        """Yields the tiers by ``min_seconds``. An open mesh is planned for this scale."""

    @abc.abstractmethod
    def estimate(self, candidate: Candidate) -> Estimate:
        """Returns the estimate of the cost formulas, without any correction."""

    def count_weight_bytes(self, candidate: Candidate) -> float:
        """Returns the bytes of the weights and gradients that a candidate must send.

        With infinity, the candidate has no plain rival.
        """
        return math.inf

    def pads_batch(self, candidate: Candidate) -> bool:
        """Checks whether a candidate's devices do not divide the batch."""
        return False

    def recompute_most(self, candidate: Candidate) -> Candidate:
        """Returns the candidate with as much recomputation as the user allows."""
        return candidate

    def list_rival_meshes(self) -> Sequence[Candidate]:
        """Returns whole steps on other meshes, which may wait less than the planned one."""
        return []

    def is_exact(self, candidate: Candidate) -> bool:
        """Checks that a candidate preserves the step's result. This may take a trace."""
        return True
