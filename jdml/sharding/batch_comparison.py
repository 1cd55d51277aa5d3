"""Compares the batches of several processes, either before a step or some steps later.

The processes compare digests of shapes, dtypes and values in one vote (:mod:`jdml.runtime.vote`),
which may cover several batches. Only if it fails do they tell each other what they have, through
the coordinator.

Local steps must not communicate, so their batches are used unchecked, and the next comparison
covers them too. All comparisons are the same operation. A process whose data fails therefore stops
training and starts one, and the others join it whenever they next compare.
"""

import functools
import itertools
import socket
from collections.abc import Callable, Sequence
from typing import NamedTuple, NoReturn

import jax

from jdml._checks import abridged
from jdml.runtime import fingerprint
from jdml.runtime.exit_on_failure import JobError
from jdml.runtime.messages import all_gather
from jdml.runtime.vote import vote


class BatchSummary(NamedTuple):
    """What a process tells the others about its batch; all is empty if it has none.

    Attributes:
      types: The dtype and shape of each leaf.
      shared: The digest of each host array without samples, which must be equal everywhere.
      rows: The digest of each host array with samples, if these are compared.
      error: Why the process has no batch, if it has failed.
    """

    types: dict[str, str]
    shared: dict[str, str]
    examples: dict[str, str]
    error: str = ""


ComparisonResult = Callable[[], list[BatchSummary] | None]
"""Waits, and returns the summaries of one batch in all processes, or None if they are equal."""


class BatchComparison:
    """Compares the batches of one source. ``caller`` is the function that messages name.

    Attributes:
      unchecked: The batches that this process has used since the last comparison.
      num_invalid: After a comparison has failed, the number of batches that this process has used
        from the first faulty one on. Their steps must be undone.
    """

    def __init__(self, caller: str) -> None:
        self._caller, self._description = caller, f"a batch of {caller}"
        self._host_names: list[str] = []
        self.unchecked: list[BatchSummary] = []
        self.num_invalid = 0

    def start(
        self,
        upcoming: Sequence[BatchSummary],
        error: BaseException | None,
        *,
        votes: bool = True,
        is_early: bool = False,
    ) -> list[ComparisonResult]:
        """Starts to compare the unchecked batches and the upcoming ones.

        Args:
          upcoming: The batches that no step has used yet.
          error: The exception that the last of these summaries describes, if any.
          votes: If False, the summaries go through the coordinator at once. If the others never
            answer, :mod:`jdml.runtime.order` then ends the job.
          is_early: Whether another step is dispatched before the results are called.

        Returns:
          A result for each upcoming batch; call them in order. For a batch that a process failed
          to read, that process raises ``error``, and the others a ``JobError``.
        """
        gathered = functools.cache(self._start(upcoming, error, votes, is_early))

        def result(index: int) -> list[BatchSummary] | None:
            if (by_process := gathered()) is None:
                if error is not None and upcoming[index].error:  # the same in all processes
                    raise error
                return None
            summaries = [batches[index] for batches in by_process]
            self._check_errors(summaries, error)
            return summaries

        return [functools.partial(result, index) for index in range(len(upcoming))]

    def check_used(self) -> None:
        """Compares the unchecked batches; raises ``JobError`` if any process has a fault."""
        self._start((), None, votes=True, is_early=False)()

    def check_types(self, summaries: Sequence[BatchSummary]) -> None:
        """Raises ``JobError`` unless all processes have the same leaves, shapes and dtypes."""
        if lines := fingerprint.differences(dict(enumerate(x.types for x in summaries))):
            raise JobError(
                f"{self._caller}: the processes' batches differ in shape or dtype "
                f"({abridged(lines, 3, ' | ')}). Every process must pass the same shapes in a "
                "step: pad to a common length, and leave out a short last batch."
            )

    def check_shared(self, summaries: Sequence[BatchSummary]) -> None:
        """Raises ``JobError`` unless the arrays without samples are equal in all processes."""
        present = {number: x.shared for number, x in enumerate(summaries) if x.types}
        if lines := fingerprint.differences(present):
            names = abridged([line.partition(": ")[0] for line in lines], 3)
            first = min(present)
            other = next(number for number, x in present.items() if x != present[first])
            raise JobError(
                f"{self._caller}: {names} holds no samples, but differs between the processes "
                f"{first} and {other}. Pass the same value in all; for random numbers, the same "
                "key."
            )

    def _start(
        self,
        upcoming: Sequence[BatchSummary],
        error: BaseException | None,
        votes: bool,
        is_early: bool,
    ) -> Callable[[], list[list[BatchSummary]] | None]:
        """The result returns the upcoming batches of each process, or None if they are equal."""
        num_used, own, self.unchecked = len(self.unchecked), [*self.unchecked, *upcoming], []
        is_unanimous = (
            vote((num_used, own), self._description, not is_early) if votes else lambda: False
        )

        def gathered() -> list[list[BatchSummary]] | None:
            if is_unanimous():
                return None
            reports = all_gather((socket.gethostname(), num_used, own), self._description)
            self._host_names = [name for name, _, _ in reports]
            by_process = [[BatchSummary(*x) for x in batches] for _, _, batches in reports]
            are_in_step = all(used == num_used < len(batches) for _, used, batches in reports)
            if not are_in_step or any(x[:num_used] != own[:num_used] for x in by_process):
                self._raise_first_mismatch(by_process, num_used, error)
            return [batches[num_used:] for batches in by_process]

        return gathered

    def _raise_first_mismatch(
        self, by_process: list[list[BatchSummary]], num_used: int, error: BaseException | None
    ) -> NoReturn:
        """Raises the error for the first batch in which the processes differ."""
        missing = BatchSummary({}, {}, {})
        for index, summaries in enumerate(itertools.zip_longest(*by_process, fillvalue=missing)):
            self.num_invalid = max(num_used - index, 0)
            self._check_errors(summaries, error)
            if missing in summaries:
                break
            self.check_types(summaries)
            self.check_shared(summaries)
            if any(x.examples != summaries[0].examples for x in summaries):
                raise JobError(
                    f"{self._caller}: the processes' first batches were equal, but later ones were "
                    "not, so rows were left out. If each process passes its own rows, say so with "
                    "host_batch='local'."
                )
        counts = [len(batches) for batches in by_process]
        raise JobError(
            f"{self._caller}: process {counts.index(min(counts))} has passed fewer batches than "
            "another one. Every process must make the same calls, and have equally many batches."
        )

    def _check_errors(self, summaries: Sequence[BatchSummary], error: BaseException | None) -> None:
        """Raises an error that names the first process without a batch, if there is one."""
        failed = [number for number, x in enumerate(summaries) if x.error]
        # An error of the user's loader keeps its type and its traceback in its own process.
        if error and not isinstance(error, JobError) and jax.process_index() in failed:
            raise add_host_note(error)
        if failed:
            number = failed[0]
            raise JobError(
                f"The data of process {number} (host {self._host_names[number]}) failed: "
                f"{summaries[number].error}"
            )


def add_host_note(error: BaseException) -> BaseException:
    """Adds a note with this process's number and host name to an error of its data."""
    error.add_note(
        f"This is the data of process {jax.process_index()} (host {socket.gethostname()})."
    )
    return error
