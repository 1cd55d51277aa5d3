"""Makes users' text safe to print: a terminal obeys control characters instead of showing them."""

import contextlib
import re
import sys
from collections.abc import Iterator

# C0 without tab and newline, DEL, C1, the embeddings, overrides and isolates of bidirectional
# text, and halves of surrogate pairs, which no encoding can write.
_CONTROL = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069\ud800-\udfff]")


def printable(text: str) -> str:
    r"""The text with its control characters as escapes, except for newline and tab.

    Examples:
      >>> from jdml.runtime.printable import printable
      >>> print(printable("hidden\r\x1b[2Kshown"))
      hidden\r\x1b[2Kshown
    """
    return _CONTROL.sub(lambda found: ascii(found[0])[1:-1], text)


@contextlib.contextmanager
def printable_errors() -> Iterator[None]:
    """Escapes the message of a ``ValueError``, which may quote names from somebody else's file."""
    try:
        yield
    except ValueError as error:
        error.args = tuple(printable(x) if isinstance(x, str) else x for x in error.args)
        raise


def encodable(text: str, encoding: str | None) -> str:
    r"""The text with escapes for the characters that an encoding lacks; None is UTF-8.

    Examples:
      >>> from jdml.runtime.printable import encodable
      >>> print(encodable("café", "ascii"))
      caf\xe9
    """
    encoding = encoding or "utf-8"
    return text.encode(encoding, "backslashreplace").decode(encoding)


def for_print(text: str) -> str:
    """Replaces the characters that ``sys.stdout`` cannot encode."""
    return encodable(text, getattr(sys.stdout, "encoding", None))
