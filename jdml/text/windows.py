"""Checks tokenized documents, and fits those that are too long into the context window.

The input comes from ``tokenize``, one job at a time; a long text arrives in several fragments. A
document of more than ``seq_len + 1`` tokens is rejected, split into window-sized *pieces*,
truncated or dropped.

A job's ``Result`` is ``(documents, summary)``. The highest bit of a token, ``COUNTS``, is set if
the token contributes to the loss. ``token >= COUNTS`` tests that bit, and ``token & ~COUNTS`` is
the token's id.
"""

import dataclasses
import itertools
from collections.abc import Iterable, Iterator
from typing import Literal, NamedTuple, NoReturn, get_args

import numpy as np
import numpy.typing as npt

from jdml.text.summary import Summary
from jdml.text.tokenizing import COUNTS, MaskedTokens, Result, TokenizedText

LongDocuments = Literal["refuse", "split", "cut", "drop"]
"""The policy for documents that are longer than the context window."""

_DONE = {"split": "split", "cut": "cut", "drop": "left out"}

MOST_MEASURED = 1 << 20
"""The error for a long document counts its tokens only up to this number."""

_MAX_READ_ON = 1 << 25  # tokens read after the first rejected document, to find the longest


class Chunk(NamedTuple):
    """Documents that fit the window: all their tokens, and the number of tokens of each.

    ``is_continued`` says of each whether it comes from the same row or file as the one before it.
    """

    tokens: MaskedTokens
    lengths: npt.NDArray[np.int64]
    is_continued: npt.NDArray[np.bool_]


@dataclasses.dataclass
class Windows:
    """Converts the results of jobs to chunks; the arguments are those of ``encode_documents``.

    Attributes:
      max_seq_len: The model's context length, if it is known.
      summary: What the jobs have found, and what has been split, cut or left out.
      rest: The tokens of a long text that wait for its next fragment.
      num_seen: The number of tokens of that text so far.
      has_piece: Whether the current row or file has already produced an output document.
    """

    seq_len: int
    long: LongDocuments
    vocab_size: int | None
    max_seq_len: int | None = None
    summary: Summary = dataclasses.field(default_factory=Summary)
    rest: MaskedTokens = dataclasses.field(default_factory=lambda: np.zeros(0, np.uint32))
    num_seen: int = 0
    has_piece: bool = False

    def __post_init__(self) -> None:
        if self.long not in get_args(LongDocuments) or self.seq_len < 1:
            raise ValueError(
                f"seq_len must be positive, and long one of {', '.join(get_args(LongDocuments))}; "
                f"got {self.seq_len} and {self.long!r}."
            )

    @property
    def enough(self) -> int | None:
        """The maximum number of tokens that are needed from a document; None if all are."""
        size = self.seq_len + 1
        return {"split": None, "refuse": max(size, MOST_MEASURED)}.get(self.long, size)

    def chunks(self, results: Iterable[Result]) -> Iterator[tuple[Chunk, str]]:
        """The chunk of each job, and the name of its last document.

        Raises:
          ValueError: documents are too long. The jobs after the first of them are read, so that the
            message can name the longest.
        """
        results = iter(results)
        for result in results:
            if self.long == "refuse" and any(
                n > self.seq_len + 1 for n, _ in self._totals(result[0])
            ):
                self._refuse_long(itertools.chain([result], results))
            yield self._chunk(result), result[0][-1].where

    def _chunk(self, result: Result) -> Chunk:
        """The pieces of a job's documents that have a token with a loss."""
        documents, summary = result
        self.summary.update(summary)
        pieces, is_continued = [], []
        for document in documents:
            # A new row begins, unless this is a later fragment or sample of the last one.
            self.has_piece &= self.num_seen > 0 or document.is_further
            for piece in self._pieces(document):
                # The first token is never predicted. Testing the last one first spares the scan.
                if piece.size > 1 and (piece[-1] >= COUNTS or np.max(piece[1:]) >= COUNTS):
                    pieces.append(piece)
                    is_continued.append(self.has_piece)
                    self.has_piece = True
                else:
                    what = "documents or pieces without a token to learn, left out"
                    self.summary.note(what, document.where, expected=self.long in ("split", "cut"))
        tokens = np.concatenate([np.zeros(0, np.uint32), *pieces])
        if self.vocab_size is not None and np.max(tokens & ~COUNTS, initial=0) >= self.vocab_size:
            self._refuse_ids(documents, int(np.max(tokens & ~COUNTS)))
        lengths = np.array([piece.size for piece in pieces], np.int64)
        return Chunk(tokens, lengths, np.array(is_continued, np.bool_))

    def _pieces(self, document: TokenizedText) -> Iterator[MaskedTokens]:
        """Yields a document's pieces; consecutive pieces overlap by one token.

        Unless this is the last fragment, the remainder is saved in ``rest`` for the next call.
        """
        size = self.seq_len + 1
        tokens = np.concatenate([self.rest, document.tokens]) if self.num_seen else document.tokens
        total = self.num_seen + document.tokens.size
        while tokens.size > size and self.long == "split":
            yield tokens[:size]
            tokens = tokens[self.seq_len :]
        if not document.is_last:
            self.rest, self.num_seen = tokens[:size], total
            return
        self.num_seen = 0
        if total > size:
            what = f"documents of more than {size:,} tokens, {_DONE[self.long]}"
            self.summary.note(what, document.where, expected=True)
        if total <= size or self.long != "drop":
            yield tokens[:size]

    def _totals(self, documents: Iterable[TokenizedText]) -> Iterator[tuple[int, TokenizedText]]:
        """Pairs each document or fragment with the running token count of its document."""
        total = self.num_seen
        for document in documents:
            total += document.tokens.size
            yield total, document
            total = 0 if document.is_last else total

    def _refuse_long(self, results: Iterable[Result]) -> NoReturn:
        size, enough = self.seq_len + 1, self.enough or 0
        num_long = num_tokens = longest = 0
        where, at_least = "", ""
        for total, document in self._totals(x for documents, _ in results for x in documents):
            num_tokens += document.tokens.size
            # Count each long document once, at the fragment that first exceeds the window.
            num_long += total - document.tokens.size <= size < total
            if total > longest:
                longest, where = total, document.where
            if total > enough or (num_long and num_tokens > _MAX_READ_ON):
                at_least = "at least "
                break
        others = (
            f"; it is the longest of {at_least}{num_long:,} such documents" if num_long > 1 else ""
        )
        remedy = "long documents be split, cut or dropped (--long split, cut or drop)."
        if self.max_seq_len is not None and longest - 1 > self.max_seq_len:
            remedy = f"The model has {self.max_seq_len:,} positions, so let {remedy}"
        elif longest > enough:
            remedy = f"Let {remedy}"
        else:
            more = " or more" if at_least else ""
            remedy = f"Lengthen the window (--seq-len {longest - 1}{more}), or let {remedy}"
        raise ValueError(
            f"{where}: the document has {at_least}{longest:,} tokens, but a window has only "
            f"{size:,}{others}. {remedy}"
        )

    def _refuse_ids(self, documents: list[TokenizedText], largest: int) -> None:
        where = next((x.where for x in documents if largest in x.tokens & ~COUNTS), None)
        raise ValueError(
            f"{where or documents[0].where}: the tokenizer returns the id {largest}, but the "
            f"model's embedding has only {self.vocab_size} rows; use the tokenizer of this model."
        )
