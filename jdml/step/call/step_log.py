"""Prints each message of a step once, although the step may be planned many times."""

import contextlib
from collections.abc import Callable, Iterator


class StepLog:
    """A function that prints the lines that it has not printed before."""

    def __init__(self, print_line: Callable[[str], None]) -> None:
        self._print_line = print_line
        self._logged: set[str] = set()
        self._is_muted = False

    def __call__(self, *lines: str) -> None:
        if self._is_muted:
            self._logged.update(lines)
        self.announce(*lines)

    @contextlib.contextmanager
    def muted(self) -> Iterator[None]:
        """Drops the messages on a plan, because a report is about to show them."""
        self._is_muted = True
        try:
            yield
        finally:
            self._is_muted = False

    def announce(self, *lines: str) -> None:
        """Prints lines that no report has, such as on progress, even while the log is muted."""
        for line in lines:
            if line not in self._logged:
                self._logged.add(line)
                self._print_line(line)

    def repeat(self, line: str) -> None:
        """Prints a line, even if it has been printed before."""
        self._logged.discard(line)
        self(line)
