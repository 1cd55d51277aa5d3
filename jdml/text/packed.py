"""Mini-batches of documents, shuffled and mixed by Grain, packed, and placed on the mesh.

Every process assigns all documents to rows by their lengths, and fills only the rows of its own
devices. The position in the data is therefore the same on all processes, and a run can be resumed
exactly with another number of processes.

A *row* is one sequence of the batch, with one or more documents. ``parts`` are the datasets that
are mixed. An ``Entry`` identifies a document and gives its length, without its tokens.
"""

import datetime
import itertools
import math
import warnings
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

import jax
import numpy as np

from jdml.migrations.text import has_new_tokens, migrate_position
from jdml.partition.samples import check_state
from jdml.runtime.extras import import_optional
from jdml.text.batches import Batch, BatchPlacement, Order
from jdml.text.encoded import TokenizedDocuments
from jdml.text.first_fit import Entry, FirstFit, FirstFitDecreasing, first_rows
from jdml.text.summary import DataWarning

BINS = 32
"""Minimum number of rows that are filled at the same time; more rows mean less padding."""

VERSION = 6
"""The version of the iterator state. Increase it when the same input gives different tokens, and
mark such input with ``Summary.note_new_rule``; see ``jdml.migrations.text``.
"""

TIGHT = "tight.1"
"""The versioned ``packing`` entry of the iterator state; it exists only with ``tight=True``."""


class PackedBatches(Iterator[Batch]):
    """Endless batches ``{"inputs", "targets", "weights", "segment_ids"}``, each [batch, seq_len].

    ``inputs`` and ``targets`` are int32, and the targets are the inputs shifted by one token.
    ``weights`` are float32: 1 for targets that contribute to the loss, 0 for others.
    ``segment_ids``, int32, number the documents of a row from 1; tokens attend only to tokens of
    the same document, and 0 marks padding.

    In conversations only few tokens contribute to the loss, and an output layer with a large
    vocabulary costs as much as several layers. ``max_counted`` limits the number of contributing
    positions in a row, and documents are packed accordingly. ``places``, int32 [batch,
    max_counted], then holds these positions; ``targets`` and ``weights`` have the same shape, and
    ``training_loss`` computes the output layer only there.

    Args:
      documents: The result of ``encode_documents`` or ``prepare_documents``, or several of them
        to be mixed.
      batch: Number of rows of the global batch.
      seq_len: Length of a row in tokens; the longest document may have one token more.
      seed: Seed of the random order, which differs between epochs.
      mix: Relative frequencies with which documents of each dataset are drawn; None draws from all
        datasets equally.
      sharding: Sharding of the global arrays, such as ``NamedSharding(mesh,
        PartitionSpec("data"))``. Without it, batches are NumPy arrays with all rows.
      shuffle: Whether to shuffle the documents.
      max_counted: Maximum number of positions in a row that contribute to the loss; None for no
        limit.
      tight: Whether the longest documents of a group of rows are packed first, which leaves less
        padding, and keeps epochs from overlapping. It supports only one dataset. :meth:`restore`
        continues with the packing of the saved state.

    Raises:
      ValueError: a number is below 1, a document is longer than a row, or ``mix`` does not match
        the documents; or ``tight`` is given with several datasets.
      ImportError: the package ``grain`` is not installed.
    """

    def __init__(
        self,
        documents: TokenizedDocuments | Sequence[TokenizedDocuments],
        batch: int,
        seq_len: int,
        seed: int = 0,
        *,
        mix: Sequence[float] | None = None,
        sharding: jax.sharding.Sharding | None = None,
        shuffle: bool = True,
        max_counted: int | None = None,
        tight: bool = False,
    ) -> None:
        if batch < 1 or seq_len < 1:
            raise ValueError(f"batch and seq_len must be at least 1, got {batch} and {seq_len}.")
        parts = [documents] if isinstance(documents, TokenizedDocuments) else list(documents)
        mix = [1.0] * len(parts) if mix is None else list(mix)
        if len(mix) != len(parts) or not all(0 < weight < np.inf for weight in mix):
            raise ValueError(
                f"mix: expected {len(parts)} positive numbers, one for each dataset; got {mix}."
            )
        if tight and len(parts) > 1:
            raise ValueError(
                f"tight=True takes one dataset, but got {len(parts)}, whose epochs end at "
                "different rows; leave it out."
            )
        self._is_tight = tight
        self.max_counted = max_counted
        self.seq_len = seq_len
        self.step = 0
        self._version = VERSION  # A restored run may keep its older version.
        # The documents that the last read(positions) looked at, by position.
        self._looked_up: dict[int, Entry] = {}
        self._placement = BatchPlacement(sharding, (batch, seq_len))
        # The settings that are saved with the state, and must match when it is restored.
        self._about: dict[str, Any] = {
            "seed": seed,
            "batch": batch,
            "seq_len": seq_len,
            "shuffle": shuffle,
            "mix": mix,
            "max_counted": max_counted,
        }
        self._use(parts)

    @property
    def tokens_per_batch(self) -> int:
        """Number of positions of a global batch, including padding."""
        return self._placement.shape[0] * self.seq_len

    def __next__(self) -> Batch:
        return self.read()[0]

    def order(self) -> Order:
        """Returns the order of the documents, which islands split among themselves."""
        sizes, mix = [len(part) for part in self.parts], self._about["mix"]
        shares = np.divide(mix, sum(mix))
        shuffling = [self._about["seed"], self._about["shuffle"], shares.tolist()]
        epoch = round(max(sizes / shares))
        return Order.of(self._fingerprints, shuffling, sum(sizes), epoch)

    def samples_per_batch(self) -> float:
        """Estimates the number of documents per batch from at most the first 1,024 rows."""
        enough = min(sum(map(len, self.parts)), 4096)
        return self._placement.shape[0] * self.documents_per_row(1024, enough)

    def read(self, positions: Iterable[int] | None = None) -> tuple[Batch, list[int]]:
        """Returns a batch, and the positions of :meth:`order` that it consumed.

        Args:
          positions: An endless iterable. The batch takes its first positions, and later ones that
            fill gaps; :meth:`state` does not advance. By default the next batch is read.
        """
        size = self._placement.shape[0]
        if positions is None:
            rows = list(itertools.islice(self._iterator, size))
            self.step += 1
        else:
            entries = self._entries_at(positions)
            max_counted = self.max_counted or self.seq_len
            rows = first_rows(entries, size, BINS, self.seq_len, max_counted, self.order().epoch)
        return self._batch(rows), [entry.position for row in rows for entry in row]

    def _entries_at(self, positions: Iterable[int]) -> Iterator[Entry]:
        """The documents at these positions, cached because consecutive batches share most."""
        known, self._looked_up = self._looked_up, {}
        for n in positions:
            self._looked_up[n] = known.get(n) or self._iterator.entries[n]._replace(position=n)
            yield self._looked_up[n]

    def one_epoch(self, max_batches: int | None = None) -> Iterator[Batch]:
        """Every document once, or the first ``max_batches`` batches of such an epoch.

        The batches are always the same, and the position does not change. The last batch is padded
        with empty rows, whose weights are 0.
        """
        size = self._placement.shape[0]
        rows = self._rows(None, None)
        for _ in itertools.count() if max_batches is None else range(max_batches):
            batch_rows = list(itertools.islice(rows, size))
            if not batch_rows:
                return
            yield self._batch(batch_rows)

    def documents_per_row(self, num_rows: int, enough: float = math.inf) -> float:
        """The mean number of documents in the first rows; the position does not change.

        Counting ends early with the first group of rows by which there are ``enough`` documents.
        """
        rows = self._endless_rows()
        rows_seen = documents = 0
        for row in itertools.islice(rows, num_rows):
            rows_seen += 1
            documents += len(row)
            if documents >= enough and rows.is_between_groups:
                break
        return documents / rows_seen

    def rows_of_epochs(self, epochs: float) -> int:
        """Returns the number of rows in the first ``epochs`` epochs; exact only with ``tight``."""
        wanted = epochs * sum(map(len, self.parts))
        totals = itertools.accumulate(map(len, self._endless_rows()))
        return next(number for number, total in enumerate(totals, 1) if total >= wanted)

    def state(self) -> dict[str, Any]:
        """The position, with the settings that it depends on; JSON, equal on all processes."""
        return {
            **self._about,
            "documents": self._fingerprints,
            "step": self.step,
            "version": self._version,
            "dates": [part.dated and part.dated.date.isoformat() for part in self.parts],
            "grain": self._iterator.state(),
            **({"packing": TIGHT} if self._is_tight else {}),
        }

    def restore(self, state: Mapping[str, Any]) -> None:
        """Continues from a position that :meth:`state` returned.

        If the chat template has written another date than when the position was saved, the
        documents are tokenized again with the saved date.

        Raises:
          ValueError: the state belongs to other documents, or to another seed, batch size or
            sequence length. The message names each difference, and the position stays unchanged.
        """
        names = " and ".join(part.name for part in self.parts)
        parts = _retokenize_with_dates(self.parts, state.get("dates", ()))
        state = migrate_position(state, parts)
        version = state["version"]
        if version not in range(1, VERSION + 1):
            raise ValueError(f"the saved state of the data has version {version}; update jdml.")
        saved = {k: x for k, x in state.items() if k not in ("grain", "version", "dates")}
        # check_state reports any other packing as a difference.
        if is_tight := saved.get("packing") == TIGHT:
            del saved["packing"]
        hashes = self._fingerprints if parts == self.parts else [x.fingerprint() for x in parts]
        current = {**self._about, "documents": hashes, "step": self.step}
        accepts_new_tokens = has_new_tokens(saved.get("documents", []), hashes, version, parts)
        if accepts_new_tokens:
            current |= {name: saved.get(name) for name in ("documents", "max_counted")}
        step = check_state(
            saved,
            current,
            hint=(
                f"This run reads {names}. Resume with the saved values and the same text in the "
                "same order, or start a new run in another folder."
            ),
        )
        if accepts_new_tokens:
            warn_of_new_tokens(parts)
        if parts != self.parts or is_tight != self._is_tight:
            self._is_tight = is_tight
            self._use(parts)
        self.step = step
        # Tokens that still match may come from the shards of the saved version, and a later resume
        # must accept that they are prepared again.
        self._version = VERSION if accepts_new_tokens else version
        self._iterator.restore(state["grain"])

    def _use(self, parts: list[TokenizedDocuments]) -> None:
        """Checks that all documents fit in a row, and starts a new iterator over these datasets."""
        for part in parts:
            longest = int(np.max(part.lengths)) - 1
            if longest > self.seq_len:
                raise ValueError(
                    f"{part.name} has a document of {longest} positions, but a row has only "
                    f"{self.seq_len}; encode the documents for this seq_len."
                )
            most = part.most_counted()
            if self.max_counted is not None and most > self.max_counted:
                raise ValueError(
                    f"{part.name} has a document with {most} trained tokens, but max_counted is "
                    f"{self.max_counted}; increase it."
                )
        self.parts = parts
        self._fingerprints = [part.fingerprint() for part in parts]
        self._sources = [_Source(part, number) for number, part in enumerate(parts)]
        self._iterator = self._endless_rows()
        self._looked_up = {}

    def _endless_rows(self) -> FirstFit:
        settings = self._about
        return self._rows(settings["mix"], settings["seed"] if settings["shuffle"] else None)

    def _rows(self, mix: Sequence[float] | None, seed: int | None) -> FirstFit:
        """The rows of all processes: endless with ``mix``, else one epoch."""
        grain = import_optional("grain", "packing documents")
        sources = [grain.MapDataset.source(source) for source in self._sources]
        if seed is not None:
            sources = [source.seed(seed + n).shuffle() for n, source in enumerate(sources)]
        if mix is None:
            entries = grain.MapDataset.concatenate(sources)
        else:
            entries = grain.MapDataset.mix([source.repeat() for source in sources], mix)
        num_bins = max(self._placement.shape[0], BINS)
        arguments = entries, num_bins, self.seq_len, self.max_counted or self.seq_len, seed
        if self._is_tight and mix is not None:
            return FirstFitDecreasing(*arguments, epoch=len(self.parts[0]))
        return FirstFit(*arguments)

    def _batch(self, rows: list[list[Entry]]) -> Batch:
        documents = [[(entry.part, entry.number) for entry in row] for row in rows]
        return fill_rows(documents, self.parts, self._placement, self.max_counted)


class _Source:
    """Data source for Grain, with the lengths of the documents instead of their tokens."""

    def __init__(self, documents: TokenizedDocuments, part: int) -> None:
        self._starts, self._counted, self._part = documents.starts, documents.num_counted(), part

    def __len__(self) -> int:
        return len(self._counted)

    def __getitem__(self, number: int) -> Entry:
        size = self._starts[number + 1] - self._starts[number] - 1
        return Entry(self._part, int(number), int(size), int(self._counted[number]))


def warn_of_new_tokens(parts: Sequence[TokenizedDocuments]) -> None:
    """Warns that a run resumes on other tokens than it began with."""
    names = " and ".join(part.name for part in parts)
    warnings.warn(
        f"{names}: the tokens differ from those with which this run began. Either the files have "
        "changed, or jdml now reads them differently, for example more of their fields and marks. "
        "The run resumes after the same number of documents.",
        DataWarning,
        stacklevel=3,
    )


def _retokenize_with_dates(
    parts: list[TokenizedDocuments], dates: Sequence[str | None]
) -> list[TokenizedDocuments]:
    """Returns the datasets, tokenized again where the chat template wrote a different date."""
    datasets = list(parts)
    for number, (part, date) in enumerate(zip(parts, dates, strict=False)):
        if date and part.dated and date != part.dated.date.isoformat():
            datasets[number] = part.dated.on(datetime.date.fromisoformat(date))
    return datasets


def fill_rows(
    rows: Sequence[Sequence[tuple[int, int]]],
    parts: Sequence[TokenizedDocuments],
    placement: BatchPlacement,
    max_counted: int | None,
) -> Batch:
    """A batch as :class:`PackedBatches` describes it; only this process's rows are read.

    ``rows`` lists the documents of each global row as ``(index in parts, index in that dataset)``.
    Further rows are empty.
    """
    local_rows = [rows[number] if number < len(rows) else () for number in placement.rows]
    inputs, targets, segment_ids = np.zeros((3, len(local_rows), placement.shape[1]), np.int32)
    weights = np.zeros(inputs.shape, np.float32)
    # One call per dataset, so that the requests to a bucket run at the same time.
    readers = [
        iter(
            documents.read([number for row in local_rows for part, number in row if part == index])
        )
        for index, documents in enumerate(parts)
    ]
    for row_index, row in enumerate(local_rows):
        start = 0
        for segment, (part, _) in enumerate(row, 1):
            ids, has_loss = next(readers[part])
            span = row_index, slice(start, start + len(ids) - 1)
            inputs[span], targets[span], weights[span] = ids[:-1], ids[1:], has_loss[1:]
            segment_ids[span] = segment
            start += len(ids) - 1
    batch: Batch = dict(inputs=inputs, targets=targets, weights=weights, segment_ids=segment_ids)
    if max_counted is not None:  # the positions with a loss, padded with some of weight 0
        places = np.argsort(weights == 0, axis=1, kind="stable")[:, :max_counted].astype(np.int32)
        batch |= {x: np.take_along_axis(batch[x], places, axis=1) for x in ("targets", "weights")}
        batch["places"] = places
    return {name: placement.place(column) for name, column in batch.items()}
