"""The types of a document and of its contents: text, conversation, prompt pair or token ids."""

import dataclasses
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from jdml.runtime.decoding import text_blocks


class Pair(NamedTuple):
    """A prompt and its completion, which are joined without a chat template."""

    prompt: str
    completion: str


class Tokenized(NamedTuple):
    """Token ids, and for each whether its prediction contributes to the loss."""

    ids: Sequence[int]
    counts: Sequence[bool]


class Messages(list[dict[str, Any]]):
    """A conversation: a list of messages, with the other fields of its dataset row.

    Attributes:
      variables: Additional inputs of the chat template, such as ``tools``.
      pair: The fallback for a model without a template; set only for one question and its answer.
    """

    def __init__(
        self,
        messages: Iterable[dict[str, Any]] = (),
        variables: Mapping[str, Any] | None = None,
        pair: Pair | None = None,
    ) -> None:
        super().__init__(messages)
        self.variables = dict(variables or {})
        self.pair = pair


@dataclasses.dataclass(frozen=True)
class LongText:
    """A text file that is read in blocks, without the spaces at its beginning and end."""

    path: str
    encoding: str | None
    is_in_folder: bool

    def __iter__(self) -> Iterator[str]:
        spaces = None
        for block in text_blocks(self.path, self.encoding):
            block = block.lstrip() if spaces is None else spaces + block
            if text := block.rstrip():
                yield text
            if block:
                spaces = block[len(text) :]


class Document(NamedTuple):
    """A text, or a conversation (``messages``, each with ``role`` and ``content``).

    ``where`` is its name in error messages, such as ``"notes.jsonl, line 3"``.
    """

    content: str | Sequence[Mapping[str, Any]] | Pair | Tokenized | LongText
    where: str
