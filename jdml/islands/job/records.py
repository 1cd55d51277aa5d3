"""The JSON metadata that islands exchange through their store.

``PseudoGradient`` describes an island's change, ``Record`` a committed round, and ``Heartbeat`` an
island's state. The weights themselves are stored separately, in parts.

The field names are the stored keys; ``jdml.migrations.islands`` fills in those that are missing.
Wall times are only for display, and never decide a round.
"""

import dataclasses
import json
import math
import statistics
from collections.abc import Callable, Container, Sequence
from typing import Any, Literal, NamedTuple

from jdml.islands.data.division import Readings, Report
from jdml.islands.job.fields import check_fields
from jdml.islands.store import DamagedError, Store
from jdml.runtime import bounded_json

State = Literal["joining", "training", "waiting", "slow", "stalled", "left", "finished"]

ChangeKey = tuple[str, int, int]
"""The island's name, its incarnation and the round; together they identify a change."""

Outcome = Literal["accepted", "refused", "missed"]
"""A round's decision on a change. The work in a change that missed its round is sent again."""


class PartOfChange(NamedTuple):
    """A part's number, the first step whose work it holds, and its Euclidean norm."""

    number: int
    first: int
    norm: float = 0.0


@dataclasses.dataclass(frozen=True)
class PseudoGradient:
    """Describes a *change*: how far an island has moved some parts since it last sent them.

    A change that covers only one round's parts (a fragment) is valid only for that round. A change
    of the whole model stays on offer until rounds have taken all of its parts; each record lists it
    with the parts that the round takes.

    Attributes:
      name: The island.
      life: The incarnation, which counts the starts of an island of this name from 1.
      round: The first round that can accept it. An incarnation makes at most one change for it.
      base: The value of ``Record.sweeps`` when the work in its parts began.
      first: The number of the first step since the island's last change, within this incarnation.
      last: The number of its last step.
      steps: The number of these steps; 0 in a record if an earlier one has counted them.
      tokens: The number of tokens or samples in them.
      loss: The mean training loss of its steps; None if that is not finite.
      val_loss: The island's newest validation loss of the global model, if any.
      began: Wall time at which the work began.
      ended: Wall time at which it was submitted for upload.
      digest: The digest of its parts; empty if they carry checksums.
      norm: Its Euclidean norm; None if it is not finite, and then no round reads it.
      weight: Its factor in the merged change, which the record's author sets.
      clip: A further factor that limits its norm.
      step: The island's step number after it.
      pooled_steps: The job steps that it contributes if the job is pooled (adds up the steps of the
        islands that share its corpus) and the island has that corpus; otherwise None.
      worth: The weight multiplier: the factor by which its tokens count.
      delay: How many of its steps were taken before the last round arrived.
      is_full: Whether it has all steps of a round.
      expires: ``(sweeps, step)``; the change is too stale when the job is past both.
      least_steps: The fewest steps per sweep that amortize the island's copying and merging.
      step_seconds: The usual duration of the island's steps; 0 if it is not known yet.
      upload_seconds: The island's time for the uploads of a sweep.
      fetch_seconds: Its time for downloading and applying the rounds of a sweep.
      report: The samples that it has read. Only offers have this; a record sums the reports up.
      parts: Its parts.
      is_fragment: Whether it was made of fewer than all parts.
      latency: The seconds of a small request of the island; 0 if that is not known yet.
    """

    name: str
    life: int
    round: int
    base: float
    first: int
    last: int
    steps: int
    tokens: int
    loss: float | None
    val_loss: float | None
    began: float
    ended: float
    digest: str = ""
    norm: float | None = 0.0
    weight: float = 0.0
    clip: float = 1.0
    step: int = 0
    pooled_steps: int | None = None
    worth: float = 1.0
    delay: int = 0
    is_full: bool = True
    expires: tuple[float, int] = (0, 0)
    least_steps: int = 1
    step_seconds: float = 0.0
    upload_seconds: float = 0.0
    fetch_seconds: float = 0.0
    report: Report | None = None
    parts: tuple[PartOfChange, ...] = ()
    is_fragment: bool = False
    latency: float = 0.0

    @property
    def key(self) -> ChangeKey:
        return self.name, self.life, self.round

    @property
    def numbers(self) -> list[int]:
        """The numbers of its parts."""
        return [x.number for x in self.parts]

    @property
    def length(self) -> float:
        """The number of steps whose work its parts hold, on average."""
        return self.last + 1 - statistics.fmean(x.first for x in self.parts)

    def only(self, numbers: Container[int]) -> PseudoGradient:
        """Returns the change restricted to these parts."""
        parts = tuple(x for x in self.parts if x.number in numbers)
        norm = self.norm and math.hypot(*(x.norm for x in parts))
        return dataclasses.replace(self, parts=parts, norm=norm)

    @classmethod
    def parse(cls, fields: dict[str, Any]) -> PseudoGradient:
        """The change of a JSON object."""
        parts = tuple(PartOfChange(*x) for x in fields["parts"])
        nested: dict[str, Any] = {"expires": tuple(fields["expires"]), "parts": parts}
        return cls(**fields | nested)


@dataclasses.dataclass(frozen=True)
class LeftOut:
    """A change that a round did not accept because it is damaged or not finite."""

    name: str
    life: int
    tokens: int
    reason: str


class Settled(NamedTuple):
    """The last change of an island that a round has seen, and the parts that are still on offer.

    ``settled[:2]`` is the change's ``(life, round)``, which orders an island's changes in time.
    ``rest`` has the numbers of the parts that no round has taken yet.
    """

    life: int
    round: int
    outcome: Outcome
    rest: Sequence[int] = ()


@dataclasses.dataclass(frozen=True)
class Record:
    """A committed round; it is created once and never deleted.

    A round updates one *fragment* of the model: a range of parts, or all of them. Each begins where
    the last has ended, and a *sweep* is one pass of the rounds over the model.

    Attributes:
      round: Its number, from 1.
      author: The island that created the record.
      time: The author's wall time.
      digest: The digest of the global model after the round. If it is stored apart from the
        record, ``Job.record`` fills it in.
      changes: The accepted changes, in the order in which they are added.
      left_out: The rejected changes.
      bytes: The size of the accepted changes, before all-zero rows are dropped.
      format: The number of the store's format in which it was written.
      step: The job's step number after the round.
      num_steps: The job's length, as the author knows it.
      every: The steps of the next round.
      rate: The outer learning rate of this round.
      momentum: Its outer momentum.
      mergers: The islands that each merge a share of the parts; empty if all merge all of them.
      settled: For each island that has ever sent a change, the last one that a round has seen.
        Later rounds accept only its remaining parts or newer changes, so no step counts twice in a
        part.
      readings: What the job has read of each corpus, and who reads it.
      fragment: ``(start, stop)`` of the parts that the round updates.
      next_fragment: The fragment of the next round.
      sweeps: The job's sweeps after the round; the fraction tells where the fragment ends.
      norms: For each part, the median norm per step in its last round; 0 if it is not known.
    """

    round: int
    author: str
    time: float
    digest: str = ""
    changes: tuple[PseudoGradient, ...] = ()
    left_out: tuple[LeftOut, ...] = ()
    bytes: int = 0
    format: int = 3
    step: int = 0
    num_steps: int = 0
    every: int = 0
    rate: float = 1.0
    momentum: float = 0.0
    mergers: tuple[str, ...] = ()
    settled: dict[str, Settled] = dataclasses.field(default_factory=dict)
    readings: Readings = dataclasses.field(default_factory=dict)
    fragment: Sequence[int] = (0, 0)
    next_fragment: Sequence[int] = (0, 0)
    sweeps: float = 0.0
    norms: Sequence[float] = ()

    @classmethod
    def parse(cls, fields: dict[str, Any]) -> Record:
        """The record of a JSON object."""
        nested: dict[str, Any] = {
            "changes": tuple(map(PseudoGradient.parse, fields["changes"])),
            "left_out": tuple(LeftOut(**x) for x in fields["left_out"]),
            "mergers": tuple(fields["mergers"]),
            "settled": {name: Settled(*x) for name, x in fields["settled"].items()},
        }
        return cls(**fields | nested)

    @property
    def parts(self) -> range:
        """The parts that the round updates."""
        return range(*self.fragment)

    @property
    def next_parts(self) -> range:
        """The parts that the next round updates."""
        return range(*self.next_fragment)

    def changes_of(self, part: int) -> list[PseudoGradient]:
        """The accepted changes that have this part."""
        return [x for x in self.changes if part in x.numbers]

    def rest_of(self, name: str, life: int, round: int) -> Sequence[int]:
        """Returns the remaining parts of a change that rounds have only partly merged."""
        last = self.settled.get(name)
        return last.rest if last and last[:2] == (life, round) else ()

    def is_settled(self, name: str, life: int, round: int) -> bool:
        """Whether the rounds up to this one are done with a change, or have seen a later one."""
        is_seen = name in self.settled and (life, round) <= self.settled[name][:2]
        return is_seen and not self.rest_of(name, life, round)

    def outcome(self, change: PseudoGradient) -> Outcome | None:
        """Returns the decision on an island's last change, or None if it is pending."""
        if self.is_settled(*change.key):
            last = self.settled[change.name]
            # A change that a later change of the same island has superseded counts as refused.
            return last.outcome if last[:2] == change.key[1:] else "refused"
        return "missed" if change.is_fragment and change.round <= self.round else None

    @property
    def leader(self) -> PseudoGradient | None:
        """The change of the island with the shortest steps, which sets the pace of the rounds."""
        measured = [x for x in self.changes if x.step_seconds]
        return min(measured, key=lambda x: x.step_seconds, default=None)

    @property
    def work_seconds(self) -> float:
        """The leader's time for the steps of the next round; 0 if it is not known."""
        return self.every * self.leader.step_seconds if self.leader else 0.0


@dataclasses.dataclass(frozen=True)
class Heartbeat:
    """The state of an island, which it rewrites regularly.

    Attributes:
      name: The island.
      life: Its incarnation.
      count: A counter that increases with every write.
      time: The island's wall time.
      beat: The maximum number of seconds until the next write.
      state: Only islands that are training or waiting are waited for. A slow one trains, but a
        step takes it longer than a round takes the others.
      note: What it waits for.
      round: The last round that it has applied.
      step: Its step number.
      tokens: The tokens that it has computed in this incarnation.
      is_behind: Whether it is replaying rounds to catch up.
      upload_seconds, fetch_seconds: As in :class:`PseudoGradient`.
      needs: If set, it cannot continue without a stored model of this round or a later one.
      archiving: Whether it uploads a model.
      val_loss: Its newest validation loss of the global model.
      val_round: The round after which the model was evaluated.
      position: The position of its data, unless its offers have it.
      stream: A digest of its first batch.
      requests: Its requests to the store in this incarnation.
      bytes_up: The bytes that it has written.
      bytes_down: The bytes that it has read.
    """

    name: str
    life: int
    count: int = 0
    time: float = 0.0
    beat: float = 0.0
    state: State = "joining"
    note: str = ""
    round: int = 0
    step: int = 0
    tokens: int = 0
    is_behind: bool = False
    upload_seconds: float = 0.0
    fetch_seconds: float = 0.0
    needs: int | None = None
    archiving: bool = False
    val_loss: float | None = None
    val_round: int | None = None
    position: Any = None
    stream: str = ""
    requests: int = 0
    bytes_up: int = 0
    bytes_down: int = 0

    @property
    def gone(self) -> bool:
        """Whether the island has announced that it left or finished."""
        return self.state in ("left", "finished")

    @property
    def is_working(self) -> bool:
        """Whether its next change can be waited for."""
        return self.state in ("training", "waiting") and not self.is_behind


def to_json(value: Any) -> bytes:
    """JSON for dataclasses, NumPy's numbers and plain values; anything else becomes its text."""

    def plain(x: Any) -> Any:
        if dataclasses.is_dataclass(x) and not isinstance(x, type):
            return {field.name: getattr(x, field.name) for field in dataclasses.fields(x)}
        return x.tolist() if hasattr(x, "tolist") else str(x)

    return json.dumps(value, default=plain).encode()


def read[T](store: Store, key: str, parse: Callable[[Any], T]) -> T | None:
    """Reads and parses a JSON object; None if there is none.

    Raises:
      DamagedError: the object has other contents.
    """
    data = store.get(key)
    return None if data is None else _parsed(store, key, data, parse)


def create[T](store: Store, key: str, value: Any, parse: Callable[[Any], T]) -> T:
    """Writes a JSON object unless the key exists, and returns the one that the store then has."""
    return _parsed(store, key, store.create(key, to_json(value)), parse)


def _parsed[T](store: Store, key: str, data: bytes, parse: Callable[[Any], T]) -> T:
    try:
        value = parse(bounded_json.parse(data, "its content"))
        if dataclasses.is_dataclass(value):
            check_fields(value)
    except (ValueError, TypeError, LookupError, AttributeError, ArithmeticError) as error:
        raise DamagedError(f"{store.name}/{key} is damaged ({error})") from error
    return value
