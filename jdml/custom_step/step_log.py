"""Prints each message of a custom step once, although the step may be planned many times."""

from rich.console import Console

from jdml.runtime.console import print_message


class StepLog:
    """A function that prints the lines that it has not printed before."""

    def __init__(self, console: Console | None) -> None:
        self._console = console
        self._logged: set[str] = set()

    def __call__(self, *lines: str) -> None:
        for line in lines:
            if line not in self._logged:
                self._logged.add(line)
                print_message(self._console, line)

    def repeat(self, line: str) -> None:
        """Prints a line, even if it has been printed before."""
        self._logged.discard(line)
        self(line)
