"""The objects of a job in its store, and the arithmetic of a round. It needs no model and no mesh.

::

    run.json                     created once: format, leaves, rule, digest of the first weights
    files/NAME                   what an export needs besides the weights
    lives/NAME/LIFE.json         created once by each start of an island; claims the name
    members/NAME.json            the island's beacon
    changes/R/NAME.LIFE/part-N   its change for round R
    rounds/R.json                created once: the accepted changes, the digest of the new anchor
    anchors/R/part-N, done.json  the anchor after round R
"""

import contextlib
import hashlib
import itertools
import json
import os
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple, TypeVar

import numpy as np
import numpy.typing as npt

from jdml.islands.encrypted import with_key
from jdml.islands.formats import Floats
from jdml.islands.layout import Layout
from jdml.islands.records import Beacon, Change, Record
from jdml.islands.rules import Rule
from jdml.islands.store import DamagedError as DamagedError
from jdml.islands.store import Store, open_store

T = TypeVar("T")

FORMAT = "jdml.islands.1"

ANCHOR_PART = 1 << 20
"""Elements in one object of an anchor."""


class Anchor(NamedTuple):
    """The model on which all islands agree after a round. Its array is never modified.

    Attributes:
      round: The number of the round; 0 for the first weights.
      values: f32 ``[1, size]``, the vector of :class:`Layout`; a second row is the outer momentum.
      digest: Of the values.
    """

    round: int
    values: Floats
    digest: str


def digest_of(data: Any) -> str:
    """128 bits of the SHA-256 of bytes, or of a contiguous array."""
    return hashlib.sha256(data).hexdigest()[:32]


def digest_of_parts(digests: Iterable[str]) -> str:
    """The digest of a change."""
    return digest_of("".join(digests).encode())


def record_key(round: int) -> str:
    return f"rounds/{round:08d}.json"


def change_key(round: int, name: str, life: int, part: int) -> str:
    return f"changes/{round:08d}/{name}.{life}/part-{part:05d}"


def anchor_key(round: int, part: int | None = None) -> str:
    return f"anchors/{round:08d}/" + ("done.json" if part is None else f"part-{part:05d}")


def life_key(name: str, life: int) -> str:
    return f"lives/{name}/{life}.json"


def member_key(name: str) -> str:
    return f"members/{name}.json"


def parse(store: Store, key: str, data: bytes, make: Callable[[Any], T]) -> T:
    """``make`` of a JSON object that was read from this key.

    Raises:
      DamagedError: the object has other contents.
    """
    try:
        return make(json.loads(data))
    except (ValueError, TypeError, KeyError, AttributeError) as error:
        raise DamagedError(f"{store.name}/{key} is damaged ({error})") from error


def read(store: Store, key: str, make: Callable[[Any], T]) -> T | None:
    """:func:`parse` of the object with this key; None if there is none."""
    data = store.get(key)
    return None if data is None else parse(store, key, data, make)


class Job:
    """Reads a job's store, and replays its rounds.

    Attributes:
      store: The store.
      spec: The contents of ``run.json``.
      rule: The job's rule.
      layout: The places of the weights in an anchor.

    Raises:
      ValueError: the job has another format.
    """

    def __init__(self, store: Store, spec: dict[str, Any]) -> None:
        if spec.get("format") != FORMAT:
            raise ValueError(
                f"{store.name}/run.json has the format {spec.get('format')!r}, but this version of "
                f"jdml reads {FORMAT!r}; use another store, or the version that wrote it."
            )
        self.store, self.spec = store, spec
        self.rule = Rule(**spec["rule"])
        self.layout = Layout([tuple(shape) for _, shape, _ in spec["leaves"]], self.rule)
        self.anchor_shape = (2 if self.rule.momentum else 1, self.layout.size)

    @classmethod
    def open(
        cls, path: str | os.PathLike[str], *, key: str | os.PathLike[str] | None = None
    ) -> "Job":
        """The job in a folder or a bucket; nothing is written.

        Args:
          path: The store.
          key: The file with the job's key, if the store is encrypted.

        Raises:
          ValueError: there is no job of islands; the key is missing or wrong, or the job has none.
          OSError: the store cannot be read.
        """
        store = with_key(open_store(path), key)
        if (spec := read(store, "run.json", dict)) is None:
            raise ValueError(
                f"{store.name} has no run.json; expected the --islands.store of a job that has "
                "started."
            )
        return cls(store, spec)

    def record(self, round: int) -> Record | None:
        """The record of a round; None if the round is not committed."""
        return read(self.store, record_key(round), Record.parse)

    def records(self) -> list[Record]:
        """The records of all committed rounds.

        Raises:
          DamagedError: one is missing although a later one exists.
        """
        found: dict[int, Record | None] = {}
        listed = max(self.numbers("rounds"), default=0)
        self.store.each(lambda r: found.update({r: self.record(r)}), range(1, listed + 1))
        if missing := [r for r in sorted(found) if found[r] is None]:
            raise DamagedError(f"{self.store.name}/{record_key(missing[0])} is missing")
        later = itertools.takewhile(bool, map(self.record, itertools.count(listed + 1)))
        return [x for x in (*(found[r] for r in sorted(found)), *later) if x]

    def member(self, name: str) -> Beacon | None:
        """An island's beacon; None if it has none that can be read."""
        with contextlib.suppress(DamagedError):  # the next one replaces it
            return read(self.store, member_key(name), Beacon.parse)
        return None

    def member_names(self) -> list[str]:
        """The names of all islands that have ever joined."""
        return [name.removesuffix(".json") for name in self.store.names("members")]

    def members(self) -> list[Beacon]:
        """The last beacons of all islands."""
        return [x for x in map(self.member, self.member_names()) if x]

    def lives(self) -> list[dict[str, Any]]:
        """``name``, ``life``, ``host``, ``pid``, ``time``, ``devices``, ``jdml`` of each start."""
        names = self.store.names("lives")
        keys = [life_key(name, life) for name in names for life in self.numbers(f"lives/{name}")]
        return [x for key in keys if (x := read(self.store, key, dict))]

    def file(self, name: str) -> bytes:
        """One of the files in ``spec["files"]``."""
        return self._required(f"files/{name}")

    def numbers(self, folder: str) -> list[int]:
        """The rounds or lives that are listed below a key, in rising order."""
        names = [name.removesuffix(".json") for name in self.store.names(folder)]
        return sorted(int(name) for name in names if name.isdigit())

    def anchors(self) -> list[int]:
        """The rounds whose anchors are stored completely."""
        listed = self.numbers("anchors")
        return [r for r in listed if self.store.get_lenient(anchor_key(r)) is not None]

    def load(self, round: int) -> Anchor:
        """Downloads a stored anchor.

        Raises:
          DamagedError: it is incomplete, or does not have the digest of its round.
        """
        values = np.empty(self.anchor_shape, np.float32)
        flat = values.reshape(-1)

        def get(start: int) -> None:
            key, place = anchor_key(round, start // ANCHOR_PART), flat[start : start + ANCHOR_PART]
            data = self._required(key)
            if len(data) == 2 * place.size:  # all of its elements are bfloat16
                place.view(np.uint32)[:] = np.frombuffer(data, "<u2").astype(np.uint32) << 16
            elif len(data) == 4 * place.size:
                place[:] = np.frombuffer(data, "<f4")
            else:
                raise DamagedError(f"{self.store.name}/{key} is damaged (it has another size)")

        self.store.each(get, range(0, flat.size, ANCHOR_PART))
        anchor, record = Anchor(round, values, digest_of(values)), self.record(round)
        if anchor.digest != (record.digest if record else self.spec["digest"]):
            raise DamagedError(
                f"{self.store.name}/anchors/{round:08d} is damaged (it has another digest)"
            )
        return anchor

    def download(self, change: Change) -> list[bytes]:
        """The parts of a change.

        Raises:
          DamagedError: a part is missing, or the digest differs.
        """
        keys = [
            change_key(change.round, change.name, change.life, part)
            for part in range(len(self.layout.parts))
        ]
        found: dict[str, bytes] = {}
        self.store.each(lambda key: found.update({key: self._required(key)}), keys)
        if digest_of_parts(digest_of(found[key]) for key in keys) != change.digest:
            folder = keys[0].rpartition("/")[0]
            raise DamagedError(f"{self.store.name}/{folder} is damaged (it has another digest)")
        return [found[key] for key in keys]

    def advance(
        self, anchor: Anchor, changes: Sequence[Change], parts: Sequence[Sequence[bytes]]
    ) -> Anchor:
        """The anchor after a round with these changes; ``parts`` has the bytes of each."""
        if not changes:
            return anchor._replace(round=anchor.round + 1)
        values = np.empty_like(anchor.values)

        def compute(i: int) -> None:
            for piece in self.layout.parts[i]:
                decoded = (
                    (self.layout.decode(piece, memoryview(own[i])[piece.data]), x.weight, x.clip)
                    for x, own in zip(changes, parts, strict=True)
                )
                before = anchor.values[:, piece.elements]
                values[:, piece.elements] = self.rule.step(before, decoded)

        self.store.each(compute, range(len(self.layout.parts)))
        return Anchor(anchor.round + 1, values, digest_of(values))

    def replay(self, anchor: Anchor, record: Record) -> Anchor:
        """The anchor after the next round; the caller compares its digest with the record's."""
        assert record.round == anchor.round + 1
        return self.advance(anchor, record.changes, [self.download(x) for x in record.changes])

    def newest(self) -> Anchor:
        """The anchor after the last committed round.

        Raises:
          ValueError: no anchor is stored yet.
          DamagedError: no stored anchor leads to it.
        """
        error = ValueError(
            f"{self.store.name} has no complete anchor yet; the islands upload one as they train."
        )
        for round in reversed(self.anchors()):
            try:
                anchor = self.load(round)
                while record := self.record(anchor.round + 1):
                    anchor = self.replay(anchor, record)
                    if anchor.digest != record.digest:
                        raise DamagedError(
                            f"{self.store.name}/{record_key(record.round)} has another digest "
                            "than its changes give"
                        )
                return anchor
            except DamagedError as damage:
                error = error if isinstance(error, DamagedError) else damage
        raise error

    def arrays(self, anchor: Anchor) -> dict[str, npt.NDArray[np.float32]]:
        """The trained weights by their paths."""
        leaves = enumerate(self.spec["leaves"])
        return {path: self.layout.read(anchor.values[0], i) for i, (path, _, _) in leaves}

    def _required(self, key: str) -> bytes:
        if (data := self.store.get(key)) is None:
            raise DamagedError(f"{self.store.name}/{key} is missing")
        return data
