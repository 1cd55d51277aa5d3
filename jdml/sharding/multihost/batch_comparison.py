"""Checks that the processes of a multi-host job pass consistent batches.

Mismatched shapes, or a data loader that fails on one host, would otherwise hang the job. Each
process summarizes its batches (shapes, dtypes, checksums), and the processes compare the summaries
in a *vote*: a cheap check that all hold the same value (:mod:`jdml.runtime.vote`). One vote may
cover several batches. Only if it fails do they exchange the full summaries through the coordinator.
``BatchPlacer`` in :mod:`.batches` decides when to compare.

Local steps (as in local SGD) must not communicate, so their batches are used unchecked and included
in the next comparison. All comparisons are the same collective operation. A process whose loader
fails can therefore stop training and start a comparison, which the others join whenever they next
compare.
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
from jdml.runtime.vote import Attachment, vote


class BatchSummary(NamedTuple):
    """A description of one process's batch, keyed by leaf path; empty if it has no batch.

    Attributes:
      types: The dtype and shape of each leaf.
      shared: The checksum of each host array without a batch dim, which must be equal everywhere.
      examples: The checksum of each host array with a batch dim, if these are compared.
      error: The error message, if the process failed to read the batch.
    """

    types: dict[str, str]
    shared: dict[str, str]
    examples: dict[str, str]
    error: str = ""


ComparisonResult = Callable[[], list[BatchSummary] | None]
"""A blocking function that returns each process's summary of a batch, or None if all agree."""


class BatchComparison:
    """Compares the batches of one data source across processes.

    Args:
      caller: The function name that prefixes errors.
      is_declared_global: Whether the user has said that all processes pass the same examples.

    Attributes:
      unchecked: The batches that this process has used since the last comparison.
      num_invalid: After a failed comparison, the number of batches that this process has used,
        counting from the first mismatch. Their steps must be undone.
      attachment: Values that travel with every comparison. All processes set it at the same point.
    """

    def __init__(self, caller: str, is_declared_global: bool) -> None:
        self._is_declared_global = is_declared_global
        self._caller, self._description = caller, f"a batch of {caller}"
        self._host_names: list[str] = []
        self.unchecked: list[BatchSummary] = []
        self.num_invalid = 0
        self.attachment: Attachment | None = None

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
          votes: If False, skips the vote and exchanges the summaries through the coordinator. If
            the others never answer, :mod:`jdml.runtime.order` then ends the job.
          is_early: Whether another step is dispatched before the results are called.

        Returns:
          A result for each upcoming batch; call them in order. For a batch that a process failed
          to read, that process raises ``error``, and the others a ``JobError``.
        """
        wait = functools.cache(self._start(upcoming, error, votes, is_early))

        def result(index: int) -> list[BatchSummary] | None:
            if (by_process := wait()) is None:
                if error is not None and upcoming[index].error:  # all processes failed alike
                    raise error
                return None
            summaries = [batches[index] for batches in by_process]
            self._check_errors(summaries, error)
            return summaries

        return [functools.partial(result, index) for index in range(len(upcoming))]

    def check_used(self) -> None:
        """Compares the unchecked batches; raises ``JobError`` on a mismatch or a failed loader."""
        self._start((), None, votes=True, is_early=False)()

    def check_types(self, summaries: Sequence[BatchSummary]) -> None:
        """Raises ``JobError`` unless all processes have the same leaves, shapes and dtypes."""
        if differences := fingerprint.differences(dict(enumerate(x.types for x in summaries))):
            raise JobError(
                f"{self._caller}: the processes' batches differ in shape or dtype "
                f"({abridged(differences, 3, ' | ')}). Every process must pass the same shapes in "
                "a step, so pad them. Trainer.fit allows only the numbers of examples to differ."
            )

    def check_shared(self, summaries: Sequence[BatchSummary]) -> None:
        """Raises ``JobError`` unless arrays without a batch dim are equal in all processes."""
        present = {process: x.shared for process, x in enumerate(summaries) if x.types}
        if differences := fingerprint.differences(present):
            names = abridged([line.partition(": ")[0] for line in differences], 3)
            first = min(present)
            other = next(process for process, x in present.items() if x != present[first])
            raise JobError(
                f"{self._caller}: {names} holds no samples, but differs between the processes "
                f"{first} and {other}. Pass the same value in all; for random numbers, the same "
                "key. If it does hold samples, name their dim in sample_dims=."
            )

    def check_examples(self, summaries: Sequence[BatchSummary]) -> None:
        """Raises ``JobError`` unless the examples that were compared are equal in all processes."""
        differences = fingerprint.differences(dict(enumerate(x.examples for x in summaries)))
        if not differences:
            return
        names = abridged([line.partition(": ")[0] for line in differences], 3)
        names = names.replace("<root>", "the batch")
        problem = "although earlier batches were equal, and were counted only once"
        if self._is_declared_global:
            problem = "although host_batch='global'"
        raise JobError(
            f"{self._caller}: {names} differs between the processes, {problem}. Set "
            "host_batch='local' if each passes its own examples, or 'augmented' if all pass the "
            "same ones with their own noise."
        )

    def _start(
        self,
        upcoming: Sequence[BatchSummary],
        error: BaseException | None,
        votes: bool,
        is_early: bool,
    ) -> Callable[[], list[list[BatchSummary]] | None]:
        """Starts a comparison, and returns a function that waits for it.

        That function returns each process's upcoming summaries, or None if all are equal.
        """
        num_used = len(self.unchecked)
        local = [*self.unchecked, *upcoming]
        self.unchecked = []
        is_unanimous = (
            vote((num_used, local), self._description, not is_early, self.attachment)
            if votes
            else lambda: False
        )

        def wait() -> list[list[BatchSummary]] | None:
            if is_unanimous():
                return None
            reports = all_gather((socket.gethostname(), num_used, local), self._description)
            self._host_names = [name for name, _, _ in reports]
            by_process = [[BatchSummary(*x) for x in batches] for _, _, batches in reports]
            # The caller judges differences in upcoming batches. Any other difference is an error:
            # all processes must have used matching batches, and must have an upcoming one.
            are_in_sync = all(
                used == num_used and num_used < len(batches) for _, used, batches in reports
            )
            if not are_in_sync or any(x[:num_used] != local[:num_used] for x in by_process):
                self._raise_first_mismatch(by_process, num_used, error)
            return [batches[num_used:] for batches in by_process]

        return wait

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
            self.check_examples(summaries)
        counts = [len(batches) for batches in by_process]
        raise JobError(
            f"{self._caller}: process {counts.index(min(counts))} has passed fewer batches than "
            "another one. Every process must make the same calls, and have equally many batches."
        )

    def _check_errors(self, summaries: Sequence[BatchSummary], error: BaseException | None) -> None:
        """Raises an error that names the first process without a batch, if there is one."""
        failed = [process for process, x in enumerate(summaries) if x.error]
        # The process whose loader failed raises the original exception, with its traceback.
        if error and not isinstance(error, JobError) and jax.process_index() in failed:
            raise add_host_note(error)
        if failed:
            process = failed[0]
            raise JobError(
                f"The data of process {process} (host {self._host_names[process]}) failed: "
                f"{summaries[process].error}"
            )


def add_host_note(error: BaseException) -> BaseException:
    """Adds this process's index and host name to a data loading error, and returns the error."""
    error.add_note(
        f"This is the data of process {jax.process_index()} (host {socket.gethostname()})."
    )
    return error
