"""First-fit sequence packing: assigns documents to fixed-length rows by their lengths alone.

Whether a document fits into a row depends on all earlier ones, so every process computes the whole
assignment. It needs a few integers for each document, whatever the length of the rows.

``FirstFit`` gives the same rows and iterator state as Grain's ``FirstFitPackIterDataset``, so
checkpoints that were saved with that class still resume. Grain's class is not used because it fills
arrays for every token of every row.
"""

from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import numpy as np


class Entry(NamedTuple):
    """The metadata of a document to pack.

    Attributes:
      part: The index of its dataset.
      number: Its index in that dataset.
      size: The number of positions that it takes in a row.
      counted: The number of its tokens that contribute to the loss.
      position: Its index in the reading order.
    """

    part: int
    number: int
    size: int
    counted: int
    position: int = 0


class _Group:
    """Rows that are being filled."""

    def __init__(self, num_rows: int, seq_len: int, max_counted: int) -> None:
        self.rows: list[list[Entry]] = [[] for _ in range(num_rows)]
        self._seq_len, self._max_counted = seq_len, max_counted
        self._room = np.full(num_rows, seq_len)
        self._room_for_counted = np.full(num_rows, max_counted)

    def add(self, entry: Entry) -> bool:
        """Puts a document into the first row that has room; returns whether there is one."""
        fits = (self._room >= entry.size) & (self._room_for_counted >= entry.counted)
        first = int(np.argmax(fits))
        if fits[first]:
            self.rows[first].append(entry)
            self._room[first] -= entry.size
            self._room_for_counted[first] -= entry.counted
        return bool(fits[first])

    def add_in_new_row(self, entry: Entry) -> None:
        self.rows.append([entry])
        self._room = np.append(self._room, self._seq_len - entry.size)
        self._room_for_counted = np.append(
            self._room_for_counted, self._max_counted - entry.counted
        )


class FirstFit(Iterator[list[Entry]]):
    """An iterator over rows, each a list of ``Entry``.

    Each document goes into the first row of a group that has room for it. A document that fits into
    none begins the next group.

    Args:
      entries: The documents in order, supporting ``len`` and indexing. Each must fit into an empty
        row.
      num_bins: Number of rows in a group.
      seq_len: Positions in a row.
      max_counted: Positions with a loss in a row.
      seed: Seed of the order of the rows within a group; None keeps their order.
    """

    def __init__(
        self, entries: Any, num_bins: int, seq_len: int, max_counted: int, seed: int | None
    ) -> None:
        self.entries, self._num_bins, self._seed = entries, num_bins, seed
        self._seq_len, self._max_counted = seq_len, max_counted
        self._group: list[list[Entry]] = []
        self._first_entry = 0  # of the current group
        self._next_row = 0  # within the current group
        self._num_rows = 0  # returned so far

    def __next__(self) -> list[Entry]:
        self._group = self._group or self._make_next_group()
        if not self._group:
            raise StopIteration
        row = self._group[self._next_row]
        self._next_row += 1
        self._num_rows += 1
        if self._next_row == len(self._group):
            self._first_entry += sum(map(len, self._group))
            self._group, self._next_row = [], 0
        return row

    def state(self) -> dict[str, Any]:
        """The position, as JSON."""
        parent = {"next_index": self._first_entry}
        return {"parent": parent, "next_row": self._next_row, "counter": self._num_rows}

    def restore(self, state: Mapping[str, Any]) -> None:
        """Continues from a position that :meth:`state` returned."""
        self._group, self._first_entry = [], state["parent"]["next_index"]
        self._next_row, self._num_rows = state["next_row"], state["counter"]

    @property
    def is_between_groups(self) -> bool:
        """Whether the rows so far hold exactly the first documents of the order."""
        return self._next_row == 0

    def _pack_group(self) -> list[list[Entry]]:
        """The rows of the next group."""
        group = _Group(self._num_bins, self._seq_len, self._max_counted)
        for entry in self._entries_in(self._first_entry, len(self.entries)):
            if not group.add(entry):
                break
        return group.rows

    def _entries_in(self, start: int, stop: int) -> Iterator[Entry]:
        return (self.entries[index]._replace(position=index) for index in range(start, stop))

    def _make_next_group(self) -> list[list[Entry]]:
        rows = [
            row for row in self._pack_group() if row
        ]  # an epoch's last group may have empty rows
        if self._seed is None:
            return rows
        # Seed by the index of the group's first row, so a restore within it gives the same order.
        random = np.random.default_rng(self._seed + self._num_rows - self._next_row)
        return [rows[number] for number in random.permuted(np.arange(len(rows)))]


class FirstFitDecreasing(FirstFit):
    """:class:`FirstFit` with less padding, for an endless order with ``epoch`` documents per epoch.

    A group takes the documents that would fill ``num_bins`` rows without any gap, places the
    longest first, and gets as many rows as they need. No group has documents of two epochs, so the
    shuffled rows of an epoch hold each document once.
    """

    def __init__(self, *arguments: Any, epoch: int) -> None:
        super().__init__(*arguments)
        self._epoch = epoch

    def _pack_group(self) -> list[list[Entry]]:
        first = self._first_entry
        epoch_end = first - first % self._epoch + self._epoch
        entries = self._entries_in(first, epoch_end)
        taken: list[Entry] = []
        size = counted = 0
        for entry in entries:
            taken.append(entry)
            size, counted = size + entry.size, counted + entry.counted
            if max(size / self._seq_len, counted / self._max_counted) >= self._num_bins:
                break
        group = _Group(self._num_bins, self._seq_len, self._max_counted)
        for entry in sorted(taken, key=lambda entry: -entry.size):
            if not group.add(entry):
                group.add_in_new_row(entry)
        for entry in entries:  # the next documents fill the last row
            if not group.add(entry):
                break
        return group.rows


def first_rows(
    entries: Iterator[Entry], num_rows: int, window: int, seq_len: int, max_counted: int, epoch: int
) -> list[list[Entry]]:
    """Packs the first documents of an endless order into rows, and fills gaps with later ones.

    Unlike the shuffled groups of :class:`FirstFit`, these rows skip few documents, so a reader can
    jump to another position in the order after any row.

    Args:
      entries: The documents in order. Each must fit into an empty row.
      num_rows: Number of rows to fill.
      window: A row chooses from the documents that would fill this many rows.
      seq_len, max_counted: See :class:`FirstFit`.
      epoch: The length of an epoch. No document overtakes one of an earlier epoch.
    """
    rows: list[list[Entry]] = []
    waiting: list[Entry] = []
    for _ in range(num_rows):
        size = sum(entry.size for entry in waiting)
        while size < window * seq_len:
            waiting.append(next(entries))
            size += waiting[-1].size
        row: list[Entry] = []
        skipped: list[Entry] = []
        room, room_for_counted = seq_len, max_counted
        for entry in waiting:
            fits = entry.size <= room and entry.counted <= room_for_counted
            # A document must not overtake one of an earlier epoch that has been left waiting.
            if fits and not (skipped and entry.position // epoch > skipped[0].position // epoch):
                row.append(entry)
                room, room_for_counted = room - entry.size, room_for_counted - entry.counted
            else:
                skipped.append(entry)
        rows.append(row)
        waiting = skipped
    return rows
