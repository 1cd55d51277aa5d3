"""A console that prints under any locale and on a full disk, without changing its stream."""

from collections.abc import Iterable
from typing import IO, cast

import jax
from rich.console import Console, ConsoleOptions, RenderableType
from rich.segment import Segment

from jdml.runtime.full_disk import TolerantStream
from jdml.runtime.printable import encodable, printable


class PortableConsole(Console):
    """Escapes control characters, and replaces the characters that its stream cannot encode."""

    @property
    def file(self) -> IO[str]:
        stream = super().file
        return stream if self._file else cast(IO[str], TolerantStream(stream))

    @file.setter
    def file(self, new_file: IO[str]) -> None:
        self._file = new_file

    def render(
        self, renderable: RenderableType, options: ConsoleOptions | None = None
    ) -> Iterable[Segment]:
        encoding = self.encoding
        for segment in super().render(renderable, options):
            text = segment.text if segment.control else printable(segment.text)
            yield segment._replace(text=encodable(text, encoding))


def default_console() -> Console:
    """Returns a console that prints to standard output in process 0, and is quiet elsewhere."""
    return PortableConsole(quiet=jax.process_index() != 0, highlight=False)


def print_message(console: Console | None, message: str, name: str = "jdml") -> None:
    """Prints ``name: message`` on one line, by default to :func:`default_console`."""
    line = printable(f"{name}: {message}")
    (console or default_console()).print(line, markup=False, soft_wrap=True)
