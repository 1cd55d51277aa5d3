"""Reads a job of islands from its store, and replays its rounds. It needs no model code.

Any global model can be rebuilt by replaying rounds on an earlier anchor. :mod:`.keys` lists all
objects.

The *merged change* is the mean of a round's changes.
"""

import contextlib
import dataclasses
import math
import os
import re
from collections.abc import Callable, Mapping, Sequence, Sized
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from jdml.aggregate.outer_settings import LEAST_EVERY
from jdml.islands.encoding import stored_model
from jdml.islands.encoding.formats import RowFormat
from jdml.islands.encoding.layout import FlatVectorMap
from jdml.islands.encoding.rules import Rule
from jdml.islands.encoding.vectors import Scratch, Vector, patched
from jdml.islands.hosts.partition import ParamPartition
from jdml.islands.hosts.rpc import LocalGroup
from jdml.islands.job import keys, outer
from jdml.islands.job.fields import check_spec
from jdml.islands.job.outer import ChangeParts, GlobalModel, OuterStep, digest_of
from jdml.islands.job.records import ChangeKey, Heartbeat, PseudoGradient, Record, create, read
from jdml.islands.store import DamagedError, MissingError, Store, open_store
from jdml.islands.store.encryption import with_key
from jdml.migrations import islands as migrations

FORMAT = "jdml.islands.3"
FORMATS = (*migrations.EARLIER_FORMATS, FORMAT)

MOST_ROUNDS = 2000
"""The limit on a job's rounds with ``every="auto"``, because records are never deleted."""

SMALL_AT_ONCE = 16
"""The number of concurrent requests for small objects."""

# Caps the load in is_sharded: with many islands, a merge is sharded even if one does all of it.
_MOST_LOAD = 8
_FIRST_FRAGMENTS = 8
_CHECKSUM_BYTES = 32
_LARGE_FILE = 1 << 25  # the assumed size of a tokenizer file, which sets the download's timeout


class MergedPart(NamedTuple):
    """A part of a merged change, and the islands whose damaged parts it lacks."""

    data: bytes
    left_out: Sequence[str]


def with_checksum(key: str, data: bytes) -> bytes:
    """Appends a checksum of the key and the data, so that each part can be checked by itself."""
    return data + digest_of([key.encode(), data]).encode()


class Job:
    """Reads a job's store, and replays its rounds.

    Attributes:
      store: The store.
      spec: The contents of ``run.json``.
      rule: The compression of changes, and the outer learning rate and momentum.
      layout: The positions of the weights in a flat vector.
      parts: The indices of all parts.
      scratch: The allocator of this process's file-backed vectors.
      partition: Allocates the vectors, and shards the parts across an island's processes.
      model_ranges: For each object of a stored model, its ``(vector index, slice)`` pairs.
      change_bytes: The size of a change.
      merged_bytes: The size of a merged change.

    Raises:
      ValueError: the job has another format.
    """

    def __init__(self, store: Store, spec: dict[str, Any], scratch: Scratch | None = None) -> None:
        if spec.get("format") not in FORMATS:
            raise ValueError(
                f"{store.name}/run.json has the format {spec.get('format')!r}, but this version of "
                f"jdml reads up to {FORMAT!r}; use another store, or the version that wrote it."
            )
        spec = migrations.migrate_spec(spec)
        self.store, self.spec, self.scratch = store, spec, scratch or Scratch(None)
        self.rule = Rule(**spec["rule"])
        shapes = [tuple(shape) for _, shape, _ in spec["leaves"]]
        self.layout = FlatVectorMap(
            shapes, self.rule, part_bytes=spec["part_bytes"], even_parts=spec["even_parts"]
        )
        self.parts = range(len(self.layout.parts))
        self.partition = ParamPartition(self.layout, self.scratch, store, LocalGroup())
        self.model_ranges = stored_model.ranges_of_objects(
            self.rule.num_vectors, self.layout.size, spec["object_size"]
        )
        self.change_bytes = self.layout.num_bytes(self.rule.format)
        self.merged_bytes = self.layout.num_bytes(self.rule.merged)
        # {model digest: {part: checksum}} for the last model only, so that a round hashes just the
        # parts that it changes.
        self._checksums: dict[str, Mapping[int, str]] = {}

    @classmethod
    def open(
        cls, path: str | os.PathLike[str], *, key: str | os.PathLike[str] | None = None
    ) -> Job:
        """The job in a folder or a bucket; nothing is written.

        Args:
          path: The store.
          key: The file with the job's key, if the store is encrypted.

        Raises:
          ValueError: there is no job of islands; the key is missing or wrong, or the job has none.
          OSError: the store cannot be read.
        """
        store = with_key(open_store(path), key)
        if (job := find_job(store)) is None:
            raise ValueError(
                f"{store.name} has no run.json; expected the --islands.store of a job that has "
                "started."
            )
        return job

    @property
    def num_steps(self) -> int:
        """The job's length, with any extension; it asks the store."""
        return max([int(self.spec["num_steps"]), *_numbers(self.store.authentic_names("lengths"))])

    @property
    def is_automatic(self) -> bool:
        """Whether rounds are as short as the links allow."""
        return bool(self.spec["every"] == "auto")

    @property
    def least_every(self) -> int:
        """The steps of a round, unless a link makes it longer."""
        if self.is_automatic:
            return max(LEAST_EVERY, math.ceil(int(self.spec["num_steps"]) / MOST_ROUNDS))
        return int(self.spec["every"])

    def expected_rounds(self, last: Record) -> int:
        """The number of rounds in the job, if those after ``last`` have the usual length."""
        round_steps = last.step / last.round if self.is_automatic and last.step else last.every
        return last.round + math.ceil((self.num_steps - last.step) / (round_steps or 1))

    def is_sharded(self, num_changes: int, num_parts: float = math.inf) -> bool:
        """Checks whether a sharded merge moves fewer bytes than every island merging everything.

        In a sharded merge, each island merges some parts and downloads the other merged parts.
        """
        # With fewer parts than changes, a merger downloads more than one change's bytes.
        load = min(max(1, num_changes / num_parts), _MOST_LOAD)
        return (num_changes - 1 - load) * self.change_bytes > self.merged_bytes

    def share(self, parts: Sized) -> float:
        """Returns the fraction of the model that these parts cover."""
        return len(parts) / len(self.parts)

    def record(self, round: int) -> Record | None:
        """The record of a round, with its model's digest; None if the round is not committed."""
        record = self.read_record(round) if round else None
        return record and dataclasses.replace(record, digest=self.digest(record))

    def read_record(self, round: int) -> Record | None:
        """:meth:`record` in one request, without the digest. Round 0 is the job's start."""
        if round:
            return read(self.store, keys.record_key(round), self.parse_record)
        spec, num_parts = self.spec, len(self.parts)
        # Nobody knows the links yet, so a job of many parts begins with a small fragment.
        is_staggered = self.is_automatic and num_parts > _FIRST_FRAGMENTS
        first_fragment = (0, (num_parts // _FIRST_FRAGMENTS if is_staggered else num_parts))
        start = Record(0, spec["creator"], spec["time"], spec["digest"], every=self.least_every)
        return dataclasses.replace(
            start, format=spec["digest_format"], next_fragment=first_fragment
        )

    def parse_record(self, fields: dict[str, Any]) -> Record:
        """The record of a JSON object in any format."""
        return Record.parse(migrations.migrate_record(fields, self.spec, len(self.parts)))

    def offer(self, key: ChangeKey) -> PseudoGradient | None:
        """The change that an offer announces; None if the offer has been removed."""

        def parse(fields: dict[str, Any]) -> PseudoGradient:
            return PseudoGradient.parse(
                migrations.migrate_change(fields["change"], len(self.parts))
            )

        return read(self.store, keys.offer_key(*key), parse)

    def committed(self, round: int) -> Record:
        """The record of a round that is known to be committed."""
        if (record := self.read_record(round)) is None:
            raise MissingError(f"{self.store.name}/{keys.record_key(round)} is missing")
        return record

    def digest(self, record: Record) -> str:
        """The digest of the global model after a round; empty until an island has applied it."""
        return record.digest or read(self.store, keys.digest_key(record.round), str) or ""

    def newest_record(self) -> Record:
        """The record of the last committed round."""
        record = self.committed(max(self.numbers("rounds"), default=0))
        while later := self.read_record(record.round + 1):  # the listing may be stale
            record = later
        return record

    def record_unless_lost(self, round: int) -> Record | None:
        """:meth:`read_record`, or ``MissingError`` if other objects prove that there was one."""
        if record := self.read_record(round):
            return record
        traces = keys.digest_key(round), keys.record_key(round + 1)
        # It is read again, because a running job may have committed the round meanwhile.
        return self.committed(round) if any(map(self.store.get_lenient, traces)) else None

    def records(self, digests: bool = True) -> list[Record]:
        """The records of all committed rounds; without ``digests`` in half as many requests.

        Raises:
          DamagedError: one is missing although a later one exists.
        """

        def get(round: int) -> Record:
            record = self.committed(round)
            return dataclasses.replace(record, digest=self.digest(record)) if digests else record

        return self.store.map(get, range(1, self.newest_record().round + 1), SMALL_AT_ONCE)

    def offers(self) -> list[ChangeKey]:
        """Returns the sorted ``(name, life, round)`` of announced changes, even decided ones."""
        return change_keys(self.store.authentic_names("offers"))

    def member(self, name: str) -> Heartbeat | None:
        """An island's heartbeat; None if it has none that can be read."""
        with contextlib.suppress(DamagedError):  # the next one replaces it
            return read(
                self.store,
                keys.member_key(name),
                lambda x: Heartbeat(**migrations.migrate_heartbeat(x)),
            )
        return None

    def member_names(self) -> list[str]:
        """The names of all islands that have ever joined."""
        return [name.removesuffix(".json") for name in self.store.authentic_names("members")]

    def members(self, names: Sequence[str] | None = None) -> list[Heartbeat]:
        """The last heartbeats of these islands, or of all."""
        names = self.member_names() if names is None else names
        return [x for x in self.store.map(self.member, names, SMALL_AT_ONCE) if x]

    def lives(self) -> list[dict[str, Any]]:
        """``name``, ``life``, ``host``, ``pid``, ``time``, ``devices``, ``jdml`` of each start."""
        starts = [
            self.life(name, number)
            for name in self.store.names("lives")
            for number in self.numbers(f"lives/{name}")
        ]
        return list(filter(None, starts))

    def life(self, name: str, number: int) -> dict[str, Any]:
        """The record of one start of an island; empty if it is missing or damaged."""
        with contextlib.suppress(DamagedError):
            return read(self.store, keys.incarnation_key(name, number), dict) or {}
        return {}

    def file_names(self) -> list[str]:
        """The files for the export: the first island's, or else those that a later one added."""
        if names := self.spec.get("files"):
            return list(names)
        return read(self.store, keys.ADDED_FILES, lambda x: list(x["files"])) or []

    def file(self, name: str) -> bytes:
        """One of the files in :meth:`file_names`."""
        return self._required(f"files/{name}", _LARGE_FILE)

    def add_files(self, files: Mapping[str, bytes]) -> None:
        """Stores files for the export of a job that began without any.

        Raises:
          ValueError: another island has added other files.
        """
        is_same = all(self.store.create(f"files/{name}", x) == x for name, x in files.items())
        listed = {"version": 1, "files": sorted(files)}
        if not is_same or create(self.store, keys.ADDED_FILES, listed, dict) != listed:
            raise ValueError(
                "Another island has just stored a different version of "
                f"{' and '.join(sorted(files))} in {self.store.name}; start this island again."
            )

    def numbers(self, folder: str) -> list[int]:
        """The rounds or incarnations that are listed below a key, in rising order."""
        return _numbers(self.store.names(folder))

    def anchors(self) -> list[int]:
        """The rounds whose global models are stored completely."""
        return [r for r in self.numbers("anchors") if self.store.get_lenient(keys.anchor_key(r))]

    def load(self, round: int) -> GlobalModel:
        """Downloads a stored global model.

        Raises:
          DamagedError: it is incomplete, or does not have the digest of its round.
        """
        partition, holders = self.partition, self.model_holders()
        values = partition.vectors(self.rule.num_vectors)

        def get(index: int) -> None:
            for rank in holders[index]:
                partition.group.call(rank, self._load_object, round, index, values)

        partition.map(get, range(len(holders)), holder=lambda index: holders[index][0])
        record = self.committed(round)
        anchor = self.anchor_after(record, values, {})
        if anchor.digest != self.digest(record):
            raise self._damaged(f"anchors/{round:08d}", "digest")
        return anchor

    def model_holders(self) -> list[list[int]]:
        """For each object of a stored model, the processes that have some of its elements."""
        return [self.partition.holders([x for _, x in ranges]) for ranges in self.model_ranges]

    def _checksum(self, part: int, values: Sequence[Vector]) -> str:
        return outer.checksum_of_part(part, self.layout, values)

    def _load_object(self, round: int, part: int, values: Sequence[Vector]) -> None:
        key, ranges = keys.anchor_key(round, part), self.model_ranges[part]
        size = sum(x.stop - x.start for _, x in ranges)
        if (rest := stored_model.unpack(self._required(key, 4 * size), size)) is None:
            raise self._damaged(key, "size")
        for row, x in ranges:
            values[row][x], rest = np.split(rest, [x.stop - x.start])

    def anchor_after(
        self, record: Record, values: Sequence[Vector], checksums: Mapping[int, str]
    ) -> GlobalModel:
        """The global model with these values; the ``checksums`` that are not given are computed."""
        partition = self.partition
        if migrations.hashes_all_elements(record.format):
            digest = outer.digest_of_model(values, self.layout, record.format, partition.gather)
            return GlobalModel(record.round, values, digest)
        unknown = [part for part in self.parts if part not in checksums]
        computed = partition.map(lambda i: partition.call(i, self._checksum, values), unknown, 1)
        checksums = {**checksums, **dict(zip(unknown, computed, strict=True))}
        digest = digest_of(checksums[part].encode() for part in self.parts)
        self._checksums = {digest: checksums}
        return GlobalModel(record.round, values, digest)

    def outer_step(self, before: GlobalModel, record: Record) -> OuterStep:
        """Allocates vectors for a round's fragment, and returns the step that fills them."""
        assert record.round == before.round + 1
        new = self.partition.vectors(len(before.values), self.layout.span(record.parts))
        return OuterStep(self.layout, record, before.values, new)

    def model_after(
        self, before: GlobalModel, step: OuterStep, checksums: Mapping[int, str]
    ) -> GlobalModel:
        """The global model once the outer step has written the parts with these checksums."""
        values, span = step.new, self.layout.span(step.record.parts)
        if step.record.parts != self.parts:
            values = [patched(*pair, [span]) for pair in zip(step.old, values, strict=True)]
        known = self._checksums.get(before.digest, {})
        return self.anchor_after(step.record, values, {**known, **checksums})

    def change_part(self, change: PseudoGradient, part: int) -> bytes:
        """Downloads a part of a change.

        Raises:
          DamagedError: it is missing or damaged.
        """
        key = keys.change_key(change.round, change.name, change.life, part)
        size = self.layout.part_bytes(part)
        data = self._required(key, size)
        if not change.digest:  # otherwise its parts have no checksums
            data = self._with_zeros(key, part, self.rule.format, self._checked(key, data))
        if len(data) != size:
            raise self._damaged(key, "size")
        return data

    def download(self, change: PseudoGradient) -> list[bytes]:
        """All parts of a change; see :meth:`change_part`."""
        return self.store.map(lambda part: self.change_part(change, part), change.numbers)

    def merged_part(self, round: int, part: int, stored: bytes | None = None) -> MergedPart:
        """Downloads a part of a merged change, or checks its ``stored`` bytes.

        Raises:
          DamagedError: it is missing or damaged.
        """
        key, size = keys.merged_key(round, part), self.merged_bytes // len(self.parts)
        stored = self._required(key, size) if stored is None else stored
        names, _, data = self._checked(key, stored).partition(b"\n")
        return MergedPart(
            self._with_zeros(key, part, self.rule.merged, data), names.decode().split()
        )

    @outer.keeping_subnormals()
    def merge(self, part: int, changes: ChangeParts) -> bytes:
        """A part of the merged change, from the changes' bytes of that part."""
        means = zip(
            self.layout.parts[part], outer.mean_of_part(self.layout, part, changes), strict=True
        )
        return b"".join(piece.encode(self.rule.merged, mean) for piece, mean in means)

    def advance(
        self,
        anchor: GlobalModel,
        changes: Sequence[PseudoGradient],
        parts: Sequence[Sequence[bytes]],
    ) -> GlobalModel:
        """The global model after a round with these changes; ``parts`` has the bytes of each.

        The outer rate and momentum come from the round's record, or from the rule if the round is
        not committed yet.
        """
        rate, momentum = self.rule.rate or 1.0, self.rule.momentum or 0.0
        whole = 0, len(self.parts)
        default_record = Record(
            anchor.round + 1, "", 0.0, format=1, rate=rate, momentum=momentum, fragment=whole
        )
        record = dataclasses.replace(
            self.read_record(default_record.round) or default_record, changes=tuple(changes)
        )
        parts_by_change = {
            x.key: dict(zip(x.numbers, data, strict=True))
            for x, data in zip(changes, parts, strict=True)
        }
        return self._apply(
            anchor, record, lambda x, part: parts_by_change[x.key][part], reads_merged=False
        )

    def replay(self, anchor: GlobalModel, record: Record) -> GlobalModel:
        """The global model after the next round; the caller compares its digest.

        Raises:
          DamagedError: something that the round needs is missing or damaged.
        """
        return self._apply(anchor, record, self.change_part, reads_merged=True)

    def _apply(
        self,
        anchor: GlobalModel,
        record: Record,
        change_part: Callable[[PseudoGradient, int], bytes],
        reads_merged: bool,
    ) -> GlobalModel:
        """Returns the model after applying one round to ``anchor``, part by part.

        ``change_part(change, part)`` supplies the changes' bytes. If the round's merge was sharded
        and ``reads_merged`` is True, stored merged parts are preferred to merging again.
        """
        step = self.outer_step(anchor, record)

        def apply(part: int) -> str:
            if record.mergers and reads_merged:
                with contextlib.suppress(DamagedError):  # its merger is still at work, or has died
                    return step.from_merged(part, self.merged_part(record.round, part).data)
            changes = [(x, change_part(x, part)) for x in record.changes_of(part)]
            if record.mergers:  # all islands have applied the merged change as it was encoded
                return step.from_merged(part, self.merge(part, changes))
            return step.from_changes(part, changes)

        checksums = zip(record.parts, self.store.map(apply, record.parts), strict=True)
        return self.model_after(anchor, step, dict(checksums))

    def newest(self, round: int | None = None) -> GlobalModel:
        """The global model after the last committed round, or after the given one.

        Loads the latest anchor up to that round, and replays the rounds after it. If that meets a
        damaged object, it tries again from the next older anchor.

        Raises:
          ValueError: no model is stored yet, or the store does not have that round.
          DamagedError: no stored model leads to it. The message names the last intact round.
        """
        if round is not None and self.read_record(round) is None:
            raise ValueError(f"{self.store.name} has no round {round}; give an earlier one.")
        next_record = self.record_unless_lost if round is None else self.committed
        errors, intact_rounds = [], []
        for anchor_round in reversed(
            [r for r in self.numbers("anchors") if round is None or r <= round]
        ):
            if self.store.get_lenient(keys.anchor_key(anchor_round)) is None:  # is being uploaded
                continue
            try:
                model = self.load(anchor_round)
                while model.round != round:
                    intact_rounds.append(model.round)
                    if (record := next_record(model.round + 1)) is None:
                        break
                    model = replay_checked(self, model, record)
                return model
            except DamagedError as error:  # an older model may still lead there
                errors.append(error)
        if errors:
            hint = (
                f"; --round {max(intact_rounds)} gives the last intact model"
                if intact_rounds
                else ""
            )
            raise type(errors[0])(f"{errors[0]}{hint}")
        why = "yet; the islands upload one as they train"
        if round is not None and (stored := self.anchors()):
            why = f"up to round {round}; give round {stored[0]} or a later one"
        raise ValueError(f"{self.store.name} has no complete model {why}.")

    def arrays(self, anchor: GlobalModel) -> dict[str, npt.NDArray[np.float32]]:
        """The trained weights by their paths."""
        leaves = enumerate(self.spec["leaves"])
        # Copies, because slices of a file are read-only and each keeps a descriptor open.
        return {path: self.layout.read(anchor.values[0], i).copy() for i, (path, _, _) in leaves}

    def _required(self, key: str, size: int = 0) -> bytes:
        if (data := self.store.get(key, size)) is None:
            raise MissingError(f"{self.store.name}/{key} is missing")
        return data

    def _checked(self, key: str, stored: bytes) -> bytes:
        """Verifies and strips the checksum that :func:`with_checksum` appended."""
        data = stored[:-_CHECKSUM_BYTES]
        if digest_of([key.encode(), data]).encode() != stored[-_CHECKSUM_BYTES:]:
            raise self._damaged(key, "checksum")
        return data

    def _with_zeros(self, key: str, part: int, format: RowFormat, data: bytes) -> bytes:
        try:
            return self.layout.restore_zero_rows(part, format, data)
        except ValueError:
            raise self._damaged(key, "size") from None

    def _damaged(self, key: str, other: str) -> DamagedError:
        return DamagedError(f"{self.store.name}/{key} is damaged (its {other} does not match)")


def _numbers(names: Sequence[str]) -> list[int]:
    return sorted(int(x) for name in names if (x := name.removesuffix(".json")).isdecimal())


def change_keys(names: Sequence[str]) -> list[ChangeKey]:
    """Parses the names of the form ``NAME.LIFE.R``, and returns them sorted."""
    matches = (re.fullmatch(r"([^.]+)\.(\d+)\.(\d+)", name) for name in names)
    return sorted((x[1], int(x[2]), int(x[3])) for x in matches if x)


def find_job(store: Store, scratch: Scratch | None = None) -> Job | None:
    """The job in a store; None if no island has created one."""
    spec = read(store, "run.json", _parse_spec)
    return None if spec is None else Job(store, spec, scratch)


def _parse_spec(fields: dict[str, Any]) -> dict[str, Any]:
    if fields.get("format") in FORMATS:  # Job explains any other
        check_spec(migrations.migrate_spec(fields))
    return fields


def replay_checked(job: Job, model: GlobalModel, record: Record) -> GlobalModel:
    """``job.replay``; it raises ``DamagedError`` if the store has another digest for the result."""
    new = job.replay(model, record)
    if (digest := job.digest(record)) not in ("", new.digest):
        raise DamagedError(
            f"round {record.round}: its changes give the model {new.digest}, but the store has the "
            f"digest {digest}"
        )
    return new
