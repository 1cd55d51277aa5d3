"""A console that prints under any locale and on a full disk, without changing its stream."""

from collections.abc import Iterable
from typing import IO, cast

from rich.console import Console, ConsoleOptions, RenderableType
from rich.segment import Segment

from jdml.runtime.full_disk import TolerantStream
from jdml.runtime.printable import encodable


class PortableConsole(Console):
    """Replaces the characters that its stream cannot encode, where rich would raise an error."""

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
            yield segment._replace(text=encodable(segment.text, encoding))
