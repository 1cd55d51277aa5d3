"""The planner's loop: propose a candidate, compile it, and finally choose among the compiled ones.

Its objective is the shortest estimated step time within the memory limit. ``compile_step`` runs it,
for training and for evaluation. Every process must make the same calls.
"""

import abc
import functools
from collections.abc import Callable, Iterator, Mapping
from typing import NamedTuple

import jax
from jax.sharding import Mesh

from jdml.compiler.fallback import warn_of_fallback
from jdml.compiler.options import PlanOptions
from jdml.compiler.planning.loop.candidates import Candidate, Measurement, Measurements, SearchSpace
from jdml.compiler.planning.loop.losers import record_loser
from jdml.compiler.planning.loop.measure import FATAL_ERRORS, Outcome, measure
from jdml.compiler.planning.loop.propose import choose, propose, select_measurements, select_space
from jdml.compiler.planning.memory_errors import StepTooLargeError
from jdml.compiler.planning.planned_step import LowerableStep
from jdml.compiler.step_plan import LosingCandidate, MemoryPolicy
from jdml.runtime.deep_calls import with_stack_room
from jdml.runtime.messages import PeerError
from jdml.runtime.warn import warn_once_per_job
from jdml.runtime.warning_categories import PerformanceWarning


class StepSpace(SearchSpace):
    """A search space that can also build and describe its candidates.

    Attributes:
      options: The user's options.
      subject: What a warning calls the program.
      has_rivals: Whether even a first candidate that fits may be compared with others.
    """

    options: PlanOptions
    subject = "the step"
    has_rivals = False

    @abc.abstractmethod
    def build(self, candidate: Candidate) -> LowerableStep:
        """Returns a candidate's program; always the same one, so that it compiles once."""

    @abc.abstractmethod
    def get_mesh(self, candidate: Candidate) -> Mesh:
        """Returns a candidate's mesh."""

    def make_candidate(self, policy: MemoryPolicy) -> Candidate:
        """Returns the candidate with this policy on the planned mesh."""
        return Candidate(policy._replace(is_optimized=self.is_optimized), variant=self.variant)

    def guess_bytes(self, candidate: Candidate) -> float:
        """Returns the size to assume if the compiler reports none; 0 counts as fitting."""
        return 0

    def announce(self, candidate: Candidate, measurements: Measurements) -> list[str]:
        """Returns the messages to log before a candidate is compiled."""
        return []

    @abc.abstractmethod
    def explain_refusal(self, measurements: Measurements) -> str:
        """Returns the message for a step of which no candidate is within the limit."""

    @property
    def runs_if_too_large(self) -> bool:
        """Whether a step above the limit gets a warning instead of an error."""
        return False


class Remembered(NamedTuple):
    """The winner of an earlier search. It wins again if it compiles to at most ``max_bytes``."""

    variant: str
    policy: MemoryPolicy
    max_bytes: float


class Choice(NamedTuple):
    """The result of the loop.

    Attributes:
      num_compilations: The number of candidates tried; 0 if the remembered one has won.
      fallback_reason: The error with optimizations, if the candidate has none.
      executable: The candidate's compiled program, if it is the one that would run.
      losers: The other candidates that were compiled.
    """

    space: StepSpace
    candidate: Candidate
    measurement: Measurement
    num_compilations: int
    fallback_reason: str
    executable: jax.stages.Compiled | None
    losers: tuple[LosingCandidate, ...]


@with_stack_room
def find_fastest_step(
    first: StepSpace,
    log: Callable[[str], None],
    variants: Mapping[str, Callable[[], StepSpace]] | None = None,
    remembered: Remembered | None = None,
    fallback_reason: str = "",
) -> Choice:
    """Returns the fastest candidate that fits, which has been compiled.

    Args:
      first: The candidates of the step's first variant.
      log: Logs a message.
      variants: Creates the search space of each other variant, or raises ``ValueError``.
      remembered: A candidate to compile before any other.
      fallback_reason: If not empty, optimizations are off from the start, because of this error.

    Raises:
      StepTooLargeError: no candidate is within the memory limit.
      Exception: the whole step does not compile; the error is the one that JAX has raised.
    """
    loop = _Loop(first, variants or {}, log, fallback_reason)
    if remembered and (choice := loop.confirm(remembered)):
        return choice
    while candidate := loop.propose():
        loop.announce(candidate)
        loop.measure(candidate)
    return loop.choose()


class _Loop:
    """The state of one search.

    Each variant has a search space, and on accelerators a twin of it without optimizations.
    """

    def __init__(
        self,
        first: StepSpace,
        variants: Mapping[str, Callable[[], StepSpace]],
        log: Callable[[str], None],
        fallback_reason: str,
    ) -> None:
        self.measurements: dict[Candidate, Measurement] = {}
        self._variants = {first.variant: lambda: first, **variants}
        self._get_space = functools.cache(self._make_space)
        self._outcomes: dict[Candidate, Outcome] = {}
        self._log = log
        self._fallback_reason = fallback_reason
        self._first = first

    def iter_spaces(self) -> Iterator[StepSpace]:
        """Yields the search spaces. Each is created when it is needed, since that takes traces."""
        return filter(None, map(self._get_space, self._variants))

    def propose(self) -> Candidate | None:
        try:
            return propose(self.iter_spaces(), self.measurements)
        except FATAL_ERRORS:
            raise
        except Exception:  # Listing candidates traces rewrites of the loss, which may fail.
            if any(x.can_run(self._first.budget) for x in self.measurements.values()):
                return None
            raise

    def confirm(self, remembered: Remembered) -> Choice | None:
        """Measures an earlier winner, and returns its choice if it wins again."""
        space = self._get_space(remembered.variant)
        if space is None:
            return None
        candidate = space.make_candidate(remembered.policy)
        measurement = self.measure(candidate, is_remembered=True)
        if measurement.failure and not space.is_exact(candidate):
            del self.measurements[candidate]  # Other numbers of micro-batches may still be exact.
        if not measurement.has_compiled or measurement.peak_bytes > remembered.max_bytes:
            return None
        return self._accept(space, candidate, num_compilations=0)

    def announce(self, candidate: Candidate) -> None:
        space = self._find_space(candidate)
        for line in space.announce(candidate, select_measurements(space, self.measurements)):
            self._log(line)

    def measure(self, candidate: Candidate, is_remembered: bool = False) -> Measurement:
        space = self._find_space(candidate)
        build = functools.partial(space.build, candidate)
        mesh = space.get_mesh(candidate)
        is_contested = space.has_rivals or bool(candidate.policy.savings)
        # Reading a schedule takes time, and serves only to compare with a rival.
        may_have_rival = bool(self.measurements) or (is_contested and not is_remembered)
        outcome = measure(build, mesh, space.options, space.budget.limit, may_have_rival)
        measurement = outcome.measurement
        if measurement.is_estimated:
            measurement = measurement._replace(peak_bytes=space.guess_bytes(candidate))
        self._outcomes[candidate] = outcome
        self.measurements[candidate] = measurement
        return measurement

    def choose(self) -> Choice:
        """Returns the winner of the first variant that can run, or else the smallest step."""
        winners = []
        for variant_space in self.iter_spaces():
            space = select_space(variant_space, self.measurements)
            if candidate := choose(space, select_measurements(space, self.measurements)):
                if self.measurements[candidate].can_run(space.budget):
                    return self._accept(space, candidate, len(self.measurements))
                winners.append((space, candidate))
        if winners:
            return self._accept(*winners[0], len(self.measurements))
        self._raise_failure()
        first = select_space(next(self.iter_spaces()), self.measurements)
        raise StepTooLargeError(self._explain_refusal(first))

    def _accept(self, space: StepSpace, candidate: Candidate, num_compilations: int) -> Choice:
        """Returns the choice of a winner after any warnings, or raises if it must not run."""
        measurement = self.measurements[candidate]
        if not measurement.can_run(space.budget):
            message = self._explain_refusal(space)
            # An estimate alone never causes a refusal.
            if not (measurement.is_estimated or self._first.runs_if_too_large):
                raise StepTooLargeError(message)
            warn_once_per_job(f"{message} The step runs anyway.", PerformanceWarning)
        reason = "" if space.is_optimized else self._fallback_reason
        if not space.is_optimized and not reason:
            # The newest failure with optimizations is the one that was retried without them.
            failed = [key for key, value in self.measurements.items() if value.failure]
            optimized = [key for key in failed if key.policy.is_optimized]
            reason = self.measurements[optimized[-1]].failure
            warn_of_fallback(space.options.caller, reason, space.subject)
        executable = self._outcomes[candidate].executable
        losers = tuple(self._iter_losers(candidate))
        return Choice(space, candidate, measurement, num_compilations, reason, executable, losers)

    def _iter_losers(self, winner: Candidate) -> Iterator[LosingCandidate]:
        for candidate, measurement in self.measurements.items():
            if candidate != winner:
                mesh = self._find_space(candidate).get_mesh(candidate)
                yield record_loser(candidate, mesh, measurement, winner)

    def _raise_failure(self) -> None:
        """Raises the error of the simplest candidate, if all have failed."""
        failed = [key for key, value in self.measurements.items() if value.failure]
        if not failed or len(failed) < len(self.measurements):
            return
        simplest = min(failed, key=lambda x: (len(x.policy.savings), x.policy.is_optimized))
        if (error := self._outcomes[simplest].error) is not None:
            raise error
        failure = self.measurements[simplest].failure
        raise ValueError(f"{self._first.options.caller}: the step does not compile: {failure}")

    def _explain_refusal(self, space: StepSpace) -> str:
        return space.explain_refusal(select_measurements(space, self.measurements))

    def _find_space(self, candidate: Candidate) -> StepSpace:
        space = self._get_space(candidate.variant)
        assert space is not None
        if not space.contains(candidate):
            space = space.unoptimized
            assert space is not None
        return space

    def _make_space(self, variant: str) -> StepSpace | None:
        if variant not in self._variants:
            return None
        try:
            space = self._variants[variant]()
        except PeerError:
            raise
        except ValueError:  # The variant does not suit the user's options.
            return None
        if self._fallback_reason and space.unoptimized:
            return space.unoptimized
        return space
