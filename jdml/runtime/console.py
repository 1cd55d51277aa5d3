"""A console that prints under any locale, without changing the stream to which it writes."""

from collections.abc import Iterable

from rich.console import Console, ConsoleOptions, RenderableType
from rich.segment import Segment

from jdml.runtime.printable import encodable


class PortableConsole(Console):
    """Replaces the characters that its stream cannot encode, where rich would raise an error."""

    def render(
        self, renderable: RenderableType, options: ConsoleOptions | None = None
    ) -> Iterable[Segment]:
        encoding = self.encoding
        for segment in super().render(renderable, options):
            yield segment._replace(text=encodable(segment.text, encoding))
