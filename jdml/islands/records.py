"""The small JSON objects of a store. Wall times in them are for display, and decide no round."""

import dataclasses
import json
from typing import Any, Literal

State = Literal["joining", "training", "waiting", "stalled", "left", "finished"]


@dataclasses.dataclass(frozen=True)
class Change:
    """Describes what an island has uploaded for a round.

    Attributes:
      name: The island.
      life: Which start of an island of this name it is, from 1.
      round: The only round that can accept it.
      base: The round after which its oldest work began.
      first: The number of its first step, among those of this life.
      last: The number of its last step.
      steps: The number of steps in it.
      tokens: The number of tokens or samples in it.
      loss: The mean training loss of its new steps; None if that is not finite.
      val_loss: The island's newest validation loss, if any.
      began: Wall time at which the work began.
      ended: Wall time at which it was handed in.
      digest: Of the digests of its parts.
      norm: Its Euclidean norm, which the author of the record computes.
      weight: Its share of the round's tokens.
      clip: The factor by which it was scaled down for its norm.
    """

    name: str
    life: int
    round: int
    base: int
    first: int
    last: int
    steps: int
    tokens: int
    loss: float | None
    val_loss: float | None
    began: float
    ended: float
    digest: str = ""
    norm: float = 0.0
    weight: float = 0.0
    clip: float = 1.0


@dataclasses.dataclass(frozen=True)
class LeftOut:
    """A change that a round did not accept because it is damaged or not finite."""

    name: str
    life: int
    tokens: int
    reason: str


@dataclasses.dataclass(frozen=True)
class Record:
    """A committed round; it is created once and never deleted.

    Attributes:
      round: Its number, from 1.
      author: The island that created the record.
      time: The author's wall time.
      digest: Of the anchor after the round.
      changes: The accepted changes, in the order in which they are added.
      left_out: The refused changes. Late ones are in no record.
      bytes: The size of the accepted changes.
    """

    round: int
    author: str
    time: float
    digest: str
    changes: tuple[Change, ...]
    left_out: tuple[LeftOut, ...]
    bytes: int

    @classmethod
    def parse(cls, fields: dict[str, Any]) -> "Record":
        """The record of a JSON object."""
        changes = tuple(Change(**x) for x in fields.pop("changes"))
        left_out = tuple(LeftOut(**x) for x in fields.pop("left_out"))
        return cls(changes=changes, left_out=left_out, **fields)


@dataclasses.dataclass(frozen=True)
class Beacon:
    """An island's sign of life, which it rewrites regularly.

    Attributes:
      name: The island.
      life: Which start of an island of this name it is.
      count: Rises with every writing.
      time: The island's wall time.
      beat: The most seconds between two writings.
      state: Only islands that are training or waiting are waited for.
      note: What it waits for, or why it has left.
      round: The round of its anchor.
      step: Its step number.
      tokens: The tokens that it has computed in this life.
      sending: The round for which it uploads a change or has done so; 0 if none.
      calls: Whether that change has all steps of a round, so that slower islands send theirs.
      change: That change, once it is uploaded.
      needs: It cannot go on without a stored anchor of this round or a later one.
      archiving: Whether it uploads an anchor.
      position: That of its data after its last change, from which its next life goes on.
      stream: A digest of its first batch.
      requests: Its requests to the store in this life.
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
    sending: int = 0
    calls: bool = False
    change: Change | None = None
    needs: int | None = None
    archiving: bool = False
    position: Any = None
    stream: str = ""
    requests: int = 0
    bytes_up: int = 0
    bytes_down: int = 0

    @property
    def gone(self) -> bool:
        """Whether the island has said that it ends."""
        return self.state in ("left", "finished")

    @classmethod
    def parse(cls, fields: dict[str, Any]) -> "Beacon":
        """The beacon of a JSON object."""
        change = fields.pop("change")
        return cls(change=change and Change(**change), **fields)


def to_json(value: Any) -> bytes:
    """JSON for dataclasses, NumPy's numbers and plain values; anything else becomes its text."""

    def plain(x: Any) -> Any:
        if dataclasses.is_dataclass(x) and not isinstance(x, type):
            return dataclasses.asdict(x)
        return x.tolist() if hasattr(x, "tolist") else str(x)

    return json.dumps(value, default=plain).encode()
