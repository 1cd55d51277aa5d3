"""Splits a corpus among the islands that share it, without extra requests to the store.

The islands read one endless order of the samples (``jdml.text.batches.Order``); a *position* is an
index into that order. With each change that it uploads, an island reports the positions that it has
read and will read next. The record of each committed round accumulates these reports. From the
record, every island computes the same split of the unread positions, in proportion to the islands'
speeds.

Agreement on a round does not depend on this split: after a wrong prediction, some samples are only
read twice, or an epoch later.
"""

import itertools
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, TypedDict

from jdml.islands.data import ranges
from jdml.islands.data.ranges import Ranges
from jdml.text.batches import Order

MOST_PASSES = 4
"""Data that is read more often than this gets a lower merge weight. Up to four passes are nearly
as good as new data (Muennighoff et al., "Scaling Data-Constrained Language Models", 2023).
"""

# The ranges that a record stores per reader. Sequence packing leaves about ten gaps.
_RANGES_OF_A_READER = 64


class Report(TypedDict):
    """The samples that an island has read for a change, and those that it will read next.

    Attributes:
      corpus, order, num_samples: The digest of the data, the name of its order, and its size.
      seat: The island's data rank: its number among those with this order, from 0.
      has_weight: Whether the user set the island's weight, which disables ``weight_multiplier``.
      since: The round that the island knew when this work began.
      read: The positions in the order that the change has read.
      ahead: The positions that the island will read before it gets the next record; as many as in
        ``read``.
    """

    corpus: str
    order: str
    num_samples: int
    seat: int
    has_weight: bool
    since: int
    read: Ranges
    ahead: Ranges


class Reader(TypedDict):
    """An island that currently has a share of the data.

    Attributes:
      ahead: The positions that it will read next, by its last report.
      pace: The number of samples that it reads per round.
      round: The round of that report.
      until: The last round in which it keeps its share without a further report.
    """

    ahead: Ranges
    pace: int
    round: int
    until: int


class Reading(TypedDict):
    """The job's progress through one order of a corpus, as a record stores it.

    Attributes:
      corpus: The digest of its data.
      samples: The number of samples in all accepted changes.
      first_step: The job's step number before the first of them.
      read: Their positions.
      is_divided: Whether an island other than the first has read some.
      readers: The islands that read it, by their data ranks.
    """

    corpus: str
    samples: int
    first_step: int
    read: Ranges
    is_divided: bool
    readers: dict[str, Reader]


Readings = dict[str, Reading]
"""The progress through each order, by its name."""


def after_round(before: Readings, round: int, step: int, reports: Iterable[Report]) -> Readings:
    """Returns the readings after a round that began at job step ``step`` and accepted reports."""
    readings: Readings = {}
    for name, reading in before.items():
        readers = {
            data_rank: x for data_rank, x in reading["readers"].items() if round <= x["until"]
        }
        readings[name] = {**reading, "readers": readers}
    for report in reports:
        reading = readings.setdefault(report["order"], _unread(report["corpus"], step))
        data_rank, samples = str(report["seat"]), ranges.size(report["read"])
        # An island works on a change while the one before is on its way, which takes a round.
        last = reading["readers"].get(data_rank)
        rounds = max(1, round - (last["round"] if last else report["since"] + 1))
        until = round + rounds + rounds // 2  # its next report may be half an interval late
        pace = max(1, samples // rounds)
        reading["readers"][data_rank] = Reader(
            ahead=report["ahead"], pace=pace, round=round, until=until
        )
        reading["samples"] += samples
        reading["is_divided"] |= report["seat"] > 0
        reading["read"] = ranges.union(reading["read"], report["read"])
    for reading in readings.values():
        most = _RANGES_OF_A_READER * (len(reading["readers"]) + 4)
        reading["read"] = ranges.coarsened(reading["read"], most)
    return readings


def _unread(corpus: str, step: int) -> Reading:
    return Reading(corpus=corpus, samples=0, first_step=step, read=[], is_divided=False, readers={})


def weight_multiplier(
    readings: Readings, report: Report | None, step: int, num_steps: int
) -> float:
    """Returns the factor that down-weights a change whose corpus is repeated too often.

    ``step`` is the job's step after the round. The factor is ``MOST_PASSES / passes``, at most 1,
    where the passes over the corpus are extrapolated to the end of the job. It is the same for all
    islands with that corpus, so it cancels if the job has only one corpus.
    """
    if report is None or report["has_weight"]:
        return 1.0
    orders = _get_corpus_readings(readings, report["corpus"])
    first = min(x["first_step"] for x in orders)
    samples = sum(x["samples"] for x in orders) * (num_steps - first) / max(step - first, 1)
    return min(1.0, MOST_PASSES * report["num_samples"] / samples)


def _get_corpus_readings(readings: Readings, corpus: str) -> list[Reading]:
    return [x for x in readings.values() if x["corpus"] == corpus]


def share_of(data_rank: int, reading: Reading, epoch: int) -> Iterator[Ranges]:
    """Yields an island's assigned positions endlessly, one window of whole epochs at a time.

    In each window, an island first gets the positions that it has reserved (``Reader.ahead``); the
    lower data rank wins an overlap. The remaining unread positions are split by pace. ``epoch`` is
    the number of positions in an epoch.
    """
    readers = {int(number): reader for number, reader in reading["readers"].items()}
    paces = {number: readers[number]["pace"] for number in sorted(readers)}
    # If a round reads more than an epoch, several are split at once, so each island gets some.
    epochs_per_round = -(-sum(paces.values()) // epoch)  # rounded up
    window = epoch * max(1, epochs_per_round)
    taken, ahead = reading["read"], {}
    for number in paces:
        ahead[number] = ranges.without(readers[number]["ahead"], taken)
        taken = ranges.union(taken, ahead[number])
    first_unread = next((stop for start, stop in reading["read"][:1] if start == 0), 0)
    for first in itertools.count(first_unread // epoch * epoch, window):
        reserved = {
            n: ranges.between(next_up, first, first + window) for n, next_up in ahead.items()
        }
        free = ranges.without([[first, first + window]], taken)
        assigned = _assign_free_positions(free, reserved, paces)
        # Islands that are not in the record yet take the second half of the largest share, in the
        # order of their data ranks. In a new job they start at 0, 1/2, 1/4, 3/4, 1/8, … of the
        # epoch.
        for new_rank in range(0 if data_rank in paces else data_rank + 1):
            if not assigned:
                assigned[new_rank] = free
            elif new_rank not in assigned:
                largest = max(assigned, key=lambda n: ranges.size(assigned[n]))
                half = ranges.size(assigned[largest]) // 2
                assigned[largest], assigned[new_rank] = ranges.split(assigned[largest], half)
        yield reserved.get(data_rank, []) + assigned[data_rank]


def _assign_free_positions(
    free: Ranges, kept: dict[int, Ranges], paces: dict[int, int]
) -> dict[int, Ranges]:
    """Assigns the ``free`` positions so that all islands finish reading at the same time.

    ``kept`` has the positions that each island has already reserved, and ``paces`` its samples per
    round. Both, and the result, are keyed by data rank.
    """
    total, pace = ranges.size(free) + sum(map(ranges.size, kept.values())), sum(paces.values())
    # Each island's share minus its reserved positions, times `pace` to stay in integers. An island
    # that has reserved more than its share gets nothing, and the others get less.
    wanted = {n: max(total * paces[n] - ranges.size(kept[n]) * pace, 0) for n in paces}
    counts, left = {}, ranges.size(free)
    for n in paces:
        counts[n] = left * wanted[n] // (sum(wanted.values()) or 1)
        left = left - counts[n]
        wanted[n] = 0  # the remaining islands share what is left, so rounding loses nothing
    dealt: dict[int, Ranges] = {}
    for n in paces:  # Each island continues where it is, so a new record changes little.
        follows = [gap for gap in free if kept[n] and gap[0] == kept[n][-1][1]]
        dealt[n] = ranges.split(follows, counts[n])[0]
    free = ranges.without(free, ranges.union(*dealt.values()))
    for n in paces:
        more, free = ranges.split(free, counts[n] - ranges.size(dealt[n]))
        dealt[n] += more
    return dealt


class DividedBatches:
    """An island's share of batches that have ``order`` and ``read``, such as ``Batches``.

    The first island reads in the usual order, until a record shows a second island with its data.
    Every process of an island has such an object, and makes the same calls.

    The island reads batches with ``next``, calls :meth:`report` for each change that it uploads,
    and :meth:`follow` for each new record. A position thus goes from ``_queue`` to ``_unsent``,
    ``_sent`` and finally ``_trained``.

    Args:
      batches: The batches.
      data_rank, has_weight: See :class:`Report`.
    """

    def __init__(self, batches: Any, data_rank: int, has_weight: bool = False) -> None:
        self._batches, self._data_rank, self._has_weight = batches, data_rank, has_weight
        self.order: Order = batches.order()
        self.tokens_per_batch = batches.tokens_per_batch
        self._readings: Readings = {}
        self._samples = 0  # read since this launch
        self._is_alone = data_rank == 0
        # The newest known round, and the round known when the unsent work began.
        self._round = self._since = 0
        self._trained: Ranges = []  # accepted from any island, by the newest record
        self._sent: Ranges = []  # in the last report; reported again unless accepted
        self._unsent: Ranges = []  # read since the last report
        # _queue has the next positions of this island's share, and _later yields the rest.
        self._queue: Ranges = []
        self._later = share_of(data_rank, _unread(self.order.corpus, 0), self.order.epoch)

    def __next__(self) -> Any:
        batch, positions = self._batches.read(None if self._is_alone else self._positions())
        read = ranges.union([n, n + 1] for n in positions)
        # After a restart with another batch size, the iterator may return samples that the job has
        # already trained on. The island then reads by position instead.
        self._is_alone &= ranges.without(read, self._trained) == read
        self._unsent = ranges.union(self._unsent, read)
        self._queue = ranges.without(self._queue, read)
        self._samples += len(positions)
        return batch

    def state(self) -> dict[str, Any]:
        """The position of the batches, which matters while the island is alone."""
        return self._batches.state()

    def restore(self, state: Mapping[str, Any]) -> None:
        """Continues from a position that :meth:`state` returned."""
        self._batches.restore(state)

    def follow(self, readings: Readings, round: int, *, is_reset: bool) -> None:
        """Adopts the split of a new record. A reset forgets the work that no round has accepted."""
        self._readings, self._round = readings, round
        if is_reset:
            self._sent, self._unsent, self._since = [], [], round
        reading = readings.get(self.order.name) or _unread(self.order.corpus, 0)
        self._is_alone &= not reading["is_divided"]
        self._trained = reading["read"]
        if str(self._data_rank) in reading["readers"] or not (self._sent or self._unsent):
            self._queue, self._later = [], share_of(self._data_rank, reading, self.order.epoch)
        else:  # An island that is not in the record yet continues where it started.
            self._queue = ranges.without(self._queue, self._trained)

    def report(self) -> Report:
        """Returns the report for all samples read since the last accepted change."""
        self._unsent = ranges.union(self._unsent, ranges.without(self._sent, self._trained))
        count = ranges.size(self._unsent)
        while ranges.size(self._queue) < count:
            self._extend()
        report = Report(
            corpus=self.order.corpus,
            order=self.order.name,
            num_samples=self.order.num_samples,
            seat=self._data_rank,
            has_weight=self._has_weight,
            since=self._since,
            read=self._unsent,
            ahead=ranges.split(self._queue, count)[0],
        )
        self._sent, self._unsent, self._since = self._unsent, [], self._round
        return report

    def forecast(self, num_steps: float) -> str:
        """Returns a log message with the passes over the data after ``num_steps`` more steps."""
        further = num_steps * self._batches.samples_per_batch()
        passes = self._passes() + further / self.order.num_samples
        line = (
            f"expects its data to be read {_times(passes)}; islands with the same data split it "
            "between them"
        )
        if passes > MOST_PASSES and not self._has_weight:
            line += (
                ". Relative to islands with more data, its tokens count "
                f"{MOST_PASSES / passes:.2g} times as much, so that the model does not memorize "
                "its data; --islands.weight replaces this factor"
            )
        return line

    def summary(self) -> str:
        """Returns a log message with the passes over the data that the job has made."""
        here = self._samples / self.order.num_samples
        return (
            f"the job has read its data {_times(self._passes())}; since this launch, the island "
            f"has read it {_times(here)}"
        )

    def _passes(self) -> float:
        orders = _get_corpus_readings(self._readings, self.order.corpus)
        return sum(x["samples"] for x in orders) / self.order.num_samples

    def _positions(self) -> Iterator[int]:
        for number in itertools.count():
            while number == len(self._queue):
                self._extend()
            yield from range(*self._queue[number])

    def _extend(self) -> None:
        """Queues the next window of this island's share, without positions already read."""
        known = ranges.union(self._trained, self._sent, self._unsent)
        self._queue += ranges.without(next(self._later), known)


def _times(passes: float) -> str:
    return f"{passes:.2f} times" if passes > 0.1 else f"{passes:.2g} times"
