"""Splits a long text into fragments whose concatenated tokens equal those of the whole text.

A tokenizer needs about a hundred bytes of memory per token, and uses only one thread per text.
Fragments bound the memory and can be tokenized in parallel.
"""

import itertools
import re
from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

SIZE = 1 << 15
"""Characters in a fragment, roughly."""

_CONTEXT = 256
_SEARCHED = 2048
_WORD_END = re.compile(r"(?<=\S)\s")


class Fragment(NamedTuple):
    """A chunk of a text, prefixed with the last characters of the previous chunk.

    The overlap keeps the tokenizer from treating the chunk as the start of a text, where some
    tokenizers add a space.

    Attributes:
      text: the chunk, including the overlap.
      num_repeated: the number of tokens in the overlap, which are dropped after tokenizing.
      is_first: whether the chunk starts the full text.
      is_last: whether the chunk ends the full text.
      start: the offset of ``text`` in the full text.
    """

    text: str
    num_repeated: int = 0
    is_first: bool = True
    is_last: bool = True
    start: int = 0


def fragments(blocks: Iterable[str], encode: Callable[[str], list[int]]) -> Iterator[Fragment]:
    """The fragments of a text that comes in blocks; ``encode`` adds no special tokens."""
    text, passed, start, num_repeated, is_first = "", 0, 0, 0, True
    for block in blocks:
        text, passed, start = text[start:] + block, passed + start, 0
        while len(text) - start > SIZE + _SEARCHED + _CONTEXT:
            end, repeated = _boundary(text, start + SIZE, encode)
            yield Fragment(text[start:end], num_repeated, is_first, False, passed + start)
            start, num_repeated, is_first = end - _CONTEXT * bool(repeated), repeated, False
    yield Fragment(text[start:], num_repeated, is_first, True, passed + start)


def _boundary(text: str, first: int, encode: Callable[[str], list[int]]) -> tuple[int, int]:
    """Returns a token boundary at or after ``first``, and the number of tokens in its overlap."""
    word_ends = (found.start() for found in _WORD_END.finditer(text, first, first + _SEARCHED))
    for place in itertools.chain(word_ends, range(first, first + _CONTEXT)):
        before = encode(text[place - _CONTEXT : place])
        if encode(text[place - _CONTEXT : place + _CONTEXT])[: len(before)] == before:
            return place, len(before)
    return first, 0  # within a token of hundreds of characters
