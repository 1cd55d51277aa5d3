"""Tokenizes texts and conversations into memory, and checks them before anything is compiled.

A long text may be split into chunks, each of which is then a document.
"""

import abc
import dataclasses
import datetime
import hashlib
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Self

import numpy as np
import numpy.typing as npt

from jdml.text.contents import Document
from jdml.text.documents import Documents
from jdml.text.summary import Summary
from jdml.text.tokenizing import COUNTS, BatchEncoder, tokenize
from jdml.text.windows import LongDocuments, Windows

Sample = tuple[npt.NDArray[np.int32], npt.NDArray[np.bool_]]
Mask = npt.NDArray[np.bool_]


@dataclasses.dataclass(frozen=True)
class TemplateDate:
    """The date that a chat template has written, and how to get the documents of another date."""

    date: datetime.date
    on: Callable[[datetime.date], Any]


class TokenizedDocuments(abc.ABC):
    """Documents as token ids, in memory or in files.

    If none was too long, the documents and their fingerprint do not depend on ``seq_len``. One can
    therefore tokenize for the model's largest window, look at ``lengths``, and pack into rows of
    any ``seq_len`` of at least ``lengths.max() - 1``.

    Attributes:
      name: Name of the documents in messages.
      starts: int64 [num_documents + 1], index of each document's first token, then ``num_tokens``.
      summary: What was read and left out; a subset keeps the summary of the full dataset.
      dated: None unless the chat template writes the date.
      is_continued: bool [num_documents], whether a document comes from the same row or file as the
        one before it; None if that is not known.
    """

    name: str
    starts: npt.NDArray[np.int64]
    summary: Summary | None
    dated: TemplateDate | None
    is_continued: Mask | None

    def __len__(self) -> int:
        return len(self.starts) - 1

    @abc.abstractmethod
    def __getitem__(self, number: int) -> Sample:
        """The ids of one document, and whether each contributes to the loss."""

    @abc.abstractmethod
    def num_counted(self) -> npt.NDArray[np.integer[Any]]:
        """For each document, the number of tokens that contribute to the loss."""

    @abc.abstractmethod
    def fingerprint(self) -> str:
        """Hash of the documents' contents, as 16 hex digits."""

    @abc.abstractmethod
    def in_memory(self) -> EncodedDocuments:
        """The same documents in the host's memory."""

    @abc.abstractmethod
    def _with_only(self, is_kept: Mask, **fields: Any) -> Self:
        """A copy with only the kept documents, and with these fields replaced."""

    @property
    def lengths(self) -> npt.NDArray[np.int64]:
        """Number of tokens of each document; no token is read for it."""
        return np.diff(self.starts)

    @property
    def num_tokens(self) -> int:
        """Number of tokens of all documents."""
        return int(self.starts[-1] - self.starts[0])

    def read(self, numbers: Sequence[int]) -> list[Sample]:
        """The ids and loss masks of several documents."""
        return [self[number] for number in numbers]

    def most_counted(self) -> int:
        """Largest number of tokens in one document that contribute to the loss."""
        return int(np.max(self.num_counted()))

    def split(
        self, holdout: float = 0.05, *, count: int | None = None, seed: int | None = None
    ) -> tuple[Self, Self]:
        """``(train, validation)``, each with its documents in their order.

        Args:
          holdout: Fraction of the documents that is held out.
          count: Number of documents that are held out, instead of a fraction.
          seed: None holds out the last documents. A seed draws them at random, equally on all
            machines. Documents that come from one dataset row then stay together, so a few more or
            fewer may be held out; only a text with more chunks than are held out is split between
            the two sets.

        Raises:
          ValueError: one part would be empty.
        """
        wanted = max(1, round(len(self) * holdout)) if count is None else count
        is_held_out = np.zeros(len(self), np.bool_)
        if 0 < wanted < len(self) and 0 < holdout < 1:
            is_held_out[slice(-wanted, None) if seed is None else self._drawn(wanted, seed)] = True
        if not is_held_out.any():
            raise ValueError(
                f"a holdout of {holdout if count is None else count} of {self.name} ({len(self)} "
                "documents) leaves none for training or none for validation; use more documents, "
                "or another holdout (--holdout)."
            )

        def part(side: int, is_kept: Mask, title: str) -> Any:
            whole = self.dated
            dated = whole and TemplateDate(
                whole.date, lambda day: whole.on(day).split(holdout, count=count, seed=seed)[side]
            )
            return self.subset(is_kept, title, dated)

        return part(0, ~is_held_out, "training"), part(1, is_held_out, "validation")

    def subset(self, is_kept: Mask, title: str, dated: TemplateDate | None = None) -> Self:
        """The documents for which ``is_kept`` holds, named as the ``title`` part of these."""
        is_continued = self.is_continued
        if is_continued is not None:
            # A document remains a continuation only if its predecessor is kept too.
            is_continued = (is_continued & np.append(False, is_kept[:-1]))[is_kept]
        return self._with_only(
            is_kept,
            name=f"{self.name} ({title} part)",
            starts=np.append(0, np.cumsum(self.lengths[is_kept])),
            dated=dated,
            is_continued=is_continued,
        )

    def _drawn(self, count: int, seed: int) -> npt.NDArray[Any]:
        """Draws about ``count`` documents, as indices or a mask.

        Documents from one dataset row are drawn together, and at least one row is left.
        """
        random = np.random.RandomState(seed % 2**32)  # a Generator may change with NumPy's version
        if self.is_continued is None or not self.is_continued.any():
            return random.permutation(len(self))[:count]
        # Group the documents by dataset row; ``sizes`` counts the documents in each group.
        sizes = np.diff(np.flatnonzero(~self.is_continued), append=len(self))
        # In plain text, unlike in a conversation, every token but the first is counted.
        is_text = (self.num_counted() == self.lengths - 1)[~self.is_continued]
        # A text with more chunks than are held out, such as a book, is drawn chunk by chunk.
        starts_group = ~self.is_continued | np.repeat(is_text & (sizes > count), sizes)
        sizes = np.diff(np.flatnonzero(starts_group), append=len(self))
        candidates = random.permutation(len(sizes))[: min(count, len(sizes) - 1)]
        # Take the shuffled groups until they hold at least ``count`` documents.
        is_drawn = np.zeros(len(sizes), np.bool_)
        is_drawn[candidates[: np.searchsorted(np.cumsum(sizes[candidates]), count) + 1]] = True
        return np.repeat(is_drawn, sizes)


@dataclasses.dataclass(frozen=True, eq=False)  # arrays do not compare to one bool
class EncodedDocuments(TokenizedDocuments):
    """The token ids of all documents, concatenated.

    Attributes:
      ids: int32 [num_tokens].
      counts: bool [num_tokens], True for tokens whose prediction contributes to the loss.
      starts, name, summary, dated, is_continued: As for ``TokenizedDocuments``.
    """

    ids: npt.NDArray[np.int32]
    counts: npt.NDArray[np.bool_]
    starts: npt.NDArray[np.int64]
    name: str
    summary: Summary | None = None
    dated: TemplateDate | None = None
    is_continued: Mask | None = None

    def __getitem__(self, number: int) -> Sample:
        """The entries of ``ids`` and ``counts`` for one document."""
        span = slice(self.starts[number], self.starts[number + 1])
        return self.ids[span], self.counts[span]

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"dated": None}  # its function cannot be pickled

    def num_counted(self) -> npt.NDArray[np.integer[Any]]:
        """For each document, the number of tokens that contribute to the loss."""
        return num_counted(self.counts, self.starts)

    def fingerprint(self) -> str:
        """Hash of the documents' contents, as 16 hex digits."""
        digest = hashlib.blake2b(digest_size=8)
        for array in (self.ids, self.counts, self.starts):
            digest.update(np.ascontiguousarray(array).data)
        return digest.hexdigest()

    def in_memory(self) -> EncodedDocuments:
        """Returns ``self``, because these documents are in memory already."""
        return self

    def _with_only(self, is_kept: Mask, **fields: Any) -> Self:
        first, end = np.flatnonzero(is_kept)[[0, -1]] + [0, 1]
        selection: Any = slice(self.starts[first], self.starts[end])  # a view needs no memory
        if not is_kept[first:end].all():
            selection = np.repeat(is_kept, self.lengths)
        return dataclasses.replace(
            self, ids=self.ids[selection], counts=self.counts[selection], **fields
        )


def encode_documents(
    documents: Iterable[Document],
    tokenizer: BatchEncoder,
    seq_len: int,
    *,
    vocab_size: int | None = None,
    long: LongDocuments = "refuse",
    name: str = "the documents",
    processes: int | None = None,
) -> EncodedDocuments:
    """Tokenizes all documents; they take 5 bytes per token in the host's memory.

    ``prepare_documents`` does the same into files. A text ends with the tokenizer's first ``stop``
    id. All tokens of a text contribute to the loss, but only the answers of a conversation. An
    earlier answer whose prompt or reasoning the template rewrites gets a sample of its own. One
    ``DataWarning`` names whatever was left out without an argument that asks for it.

    Args:
      documents: Texts and conversations.
      tokenizer: The result of ``load_tokenizer``. Without a ``date``, its template writes today's.
      seq_len: Length of the context window, in tokens.
      vocab_size: Number of rows of the model's embedding.
      long: How documents of more than ``seq_len + 1`` tokens are handled: an error (``"refuse"``),
        chunks that do not attend to each other (``"split"``), truncation (``"cut"``), or left out
        (``"drop"``). Chunks without a token that contributes to the loss are left out.
      name: Name of the documents in messages.
      processes: Number of processes that apply the chat template after the first 8 MB of
        conversations; by default one for each core if there are more than two. 0 uses threads.

    Raises:
      ValueError: a document is longer than the window, has no answer, its chat template fails, or
        an id has no row in the embedding (the message names the document); or no token contributes
        to the loss.
    """
    reader_summary = documents.summary if isinstance(documents, Documents) else Summary()
    stream = documents.stream if isinstance(documents, Documents) else documents

    def encoded(tokenizer: BatchEncoder, dated: TemplateDate | None) -> EncodedDocuments:
        windows = Windows(seq_len, long, vocab_size)
        results = tokenize(stream, tokenizer, processes=processes, enough=windows.enough)
        chunks = [chunk for chunk, _ in windows.chunks(results)]
        windows.summary.update(reader_summary)
        lengths = np.concatenate([[0], *(chunk.lengths for chunk in chunks)])
        check_not_empty(len(lengths) - 1, name, windows.summary)
        tokens = np.concatenate([chunk.tokens for chunk in chunks])
        is_continued = np.concatenate([chunk.is_continued for chunk in chunks])
        del chunks
        # ``COUNTS`` is the highest bit, which holds the loss mask. Separate it from the ids.
        counts = tokens >= COUNTS
        tokens &= ~COUNTS
        starts = np.cumsum(lengths, dtype=np.int64)
        return EncodedDocuments(
            tokens.view(np.int32), counts, starts, name, windows.summary, dated, is_continued
        )

    if isinstance(tokenizer, BatchEncoder) and tokenizer.writes_date:
        stream = list(stream)  # a run that began on another day needs them again
    result = with_template_date(tokenizer, encoded)
    result.summary.warn(name)
    return result


def with_template_date(tokenizer: Any, make: Callable[[Any, TemplateDate | None], Any]) -> Any:
    """Calls ``make(tokenizer, dated)``, fixing the date if the chat template writes one.

    The date is the tokenizer's, or else today's. ``dated`` lets a resumed run tokenize again with
    its original date; it is None if the template writes no date.
    """
    if not isinstance(tokenizer, BatchEncoder):
        raise ValueError(f"expected the result of load_tokenizer, got {type(tokenizer).__name__}.")
    if not tokenizer.writes_date:
        return make(tokenizer, None)

    def on(date: datetime.date) -> Any:
        return make(tokenizer.on(date), TemplateDate(date, on))

    return on(tokenizer.date or datetime.date.today())


def check_not_empty(num_documents: int, name: str, summary: Summary) -> None:
    """Raises a ``ValueError`` that says what became of the documents, if none is left."""
    if not num_documents:
        found = "; ".join(line.strip() for line in str(summary).splitlines())
        raise ValueError(
            f"{name}: there are no tokens to train on{f' ({found})' if found else ''}; pass text, "
            "or conversations with answers."
        )


def num_counted(
    counts: npt.NDArray[np.bool_], starts: npt.NDArray[np.int64]
) -> npt.NDArray[np.integer[Any]]:
    """The sum of ``counts`` for each document, without its first token, which is not predicted."""
    sums = np.empty(len(starts) - 1, np.int32)
    step = 1024  # documents per call, because reduceat copies all of its input to int32
    for first in range(0, len(sums), step):
        bounds = starts[first : first + step + 1]
        part = counts[bounds[0] : bounds[-1]]
        sums[first : first + step] = np.add.reduceat(part, bounds[:-1] - bounds[0], dtype=np.int32)
    return sums - counts[starts[:-1]]
