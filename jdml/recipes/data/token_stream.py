"""Pre-training data that is one continuous stream of bytes or token ids.

``TokenStream`` has the same batching methods as ``TokenizedDataset``, which holds separate
documents, so that the training commands can use either. A stream ignores their argument ``mix``,
which weights several data sources.
"""

import math
from collections.abc import Iterator
from typing import Any, NamedTuple

import numpy as np

from jdml.recipes.data.documents import DataOptions, TokenizedDataset
from jdml.runtime.printable import printable
from jdml.text import Batches, Corpus, show_documents
from jdml.text.corpus import join_corpora


class TokenStream(NamedTuple):
    """A token stream with its training and validation splits.

    Attributes:
      tokenizer: The tokenizer; may be None for a token file.
      read: Every training source, before any holdout.
      trained: The training split.
      held_out: The validation split of each source that has one.
      seq_len: Tokens per sequence.
    """

    tokenizer: Any
    read: list[Corpus]
    trained: Corpus
    held_out: list[Corpus]
    seq_len: int

    def __str__(self) -> str:
        return "\n".join(f"{source.name}: {source.tokens.size:,} tokens" for source in self.read)

    def with_holdout(self, options: DataOptions) -> TokenStream:
        """Holds out the end of each source, so that a short last one is trained on too."""
        if self.held_out or not options.holdout:
            return self
        trained, held_out = zip(*(x.split(options.holdout) for x in self.read), strict=True)
        return self._replace(trained=join_corpora(trained), held_out=list(held_out))

    def batches(self, batch: int, seed: int, mix: Any, sharding: Any = None) -> Batches:
        return Batches(self.trained, batch, self.seq_len, seed, sharding=sharding)

    def eval_batches(self, batch: int, sharding: Any = None) -> Batches:
        corpus = join_corpora(self.held_out or [self.trained])
        shuffle = len(self.held_out) > 1  # An evaluation may read only the first batches.
        return _Padded(corpus, batch, self.seq_len, shuffle=shuffle, sharding=sharding, repeat=True)

    def steps_per_epoch(self, batch: int, mix: Any) -> float:
        return self.batches(batch, 0, mix).batches_per_epoch

    def steps_of(self, epochs: float, batch: int, mix: Any, seed: int = 0) -> int:
        return math.ceil(epochs * self.steps_per_epoch(batch, mix))


class _Padded(Batches):
    """Evaluation batches that are padded, so that each sequence counts exactly once."""

    def one_epoch(self, *args: Any, **options: Any) -> Iterator[Any]:
        return super().one_epoch(*args, **options, padded=True)


Dataset = TokenizedDataset | TokenStream


def passes_per_step(data: Dataset, batch: int, mix: Any) -> list[float]:
    """Returns the fraction of each source that one step reads; an estimate for documents."""
    if isinstance(data, TokenStream):
        return [1 / data.steps_per_epoch(batch, mix)]
    return data.passes(batch * data.documents_per_row(batch, mix), mix)


def validation_fingerprint(data: Dataset) -> str:
    """A text that changes with the validation data."""
    if isinstance(data, TokenStream):
        return " ".join(x.short_fingerprint() for x in data.held_out)
    return " ".join(x.fingerprint() for x in data.held_out)


def preview(data: Dataset, num_documents: int) -> str:
    """The beginning of each source, as the model gets it."""
    if isinstance(data, TokenizedDataset):
        return "\n\n".join(show_documents(x, data.tokenizer, num_documents) for x in data.read)
    length = min(data.seq_len, data.trained.tokens.size)
    return printable(decode(data, data.trained.windows(np.zeros(1, np.int64), length)[0]))


def decode(data: Dataset, ids: Any) -> str:
    """The text of ids, or their numbers if there is no tokenizer."""
    return " ".join(map(str, ids)) if data.tokenizer is None else data.tokenizer.decode(ids)
