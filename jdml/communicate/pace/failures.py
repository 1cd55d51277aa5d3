"""Handles a failed worker in asynchronous training: ends the run, or evicts or restarts it."""

import math
from collections import Counter
from typing import Literal, get_args

from jdml._checks import check_choice, check_number
from jdml.communicate.pace.errors import PaceError

OnFailure = Literal["end", "evict", "restart"]
"""Policy for a failed worker: end the run, continue without the worker, or restart it."""


class FailurePolicy:
    """The policy for failed workers, shared by the thread and Ray backends.

    Args:
      caller: The function that runs the workers, for error messages.
      on_failure: Policy for workers that fail.
      max_restarts: Largest number of restarts of each worker; one more failure ends the run.

    Attributes:
      restarts: Number of restarts after failures, by worker id.
      gone: Maps each permanently removed worker to the reason; the backend adds the entries.

    Raises:
      ValueError: the policy is unknown, or the number of restarts is negative.
    """

    def __init__(self, caller: str, on_failure: OnFailure, max_restarts: int) -> None:
        check_choice(caller, "on_failure", on_failure, get_args(OnFailure))
        check_number(caller, "max_restarts", max_restarts, most=math.inf)
        self.on_failure = on_failure
        self.max_restarts = max_restarts
        self.restarts: Counter[int] = Counter()
        self.gone: dict[int, str] = {}

    def grant_restart(self, worker: int, why: str, cause: BaseException | None) -> bool:
        """Counts a restart and returns True, or returns False to continue without the worker.

        Raises:
          PaceError: the run must end; the message begins with ``why``.
        """
        if self.on_failure == "end":
            raise PaceError(
                f"{why}. With on_failure='evict' the run continues without failed workers, and "
                "with on_failure='restart' they are restarted."
            ) from cause
        if self.on_failure == "evict":
            return False
        if self.restarts[worker] >= self.max_restarts:
            raise PaceError(
                f"{why}. It has already been restarted {self.max_restarts} times (max_restarts)."
            ) from cause
        self.restarts[worker] += 1
        return True

    def check_workers_left(self, num_workers: int) -> None:
        """Raises ``PaceError`` if all workers are gone."""
        if len(self.gone) == num_workers:
            raise PaceError(f"no worker is left: {'; '.join(self.gone.values())}.")
