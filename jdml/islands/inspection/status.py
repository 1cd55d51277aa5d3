"""The state of a job and of its islands, read from the store.

``jdml islands status`` prints the result. It is built from the islands' heartbeats and the records
of the committed rounds.
"""

import dataclasses
import time
from collections.abc import Sequence

from jdml._checks import abridged
from jdml.islands.job import Job
from jdml.islands.job.records import Heartbeat, PseudoGradient, Record
from jdml.islands.protocol.heartbeats import SILENT_BEATS
from jdml.runtime.wording import format_bytes

RECENT = 5
"""The number of recent accepted changes over which an island's throughput is measured."""


@dataclasses.dataclass(frozen=True)
class IslandStatus:
    """The state and the contribution of one island, over all its launches.

    Attributes:
      name: The island.
      state: The state in its last heartbeat, or ``"silent"`` if the next is overdue.
      note: What it waits for.
      seen: Seconds since its last heartbeat, by its clock and ours; None if it has none.
      starts: How often it was started.
      rounds: The number of rounds that accepted one of its changes.
      tokens: Its accepted tokens.
      share: Their share of all accepted tokens.
      rate: Accepted tokens per second while it last worked. None before its first change, and for a
        private island, whose tokens are nominal.
      version: The version of jdml at its last start; None if that did not record it.
      val_loss: Its newest loss of the global model on its own validation data.
      val_round: The round after which that model was evaluated.
    """

    name: str
    state: str
    note: str
    seen: float | None
    starts: int
    rounds: int
    tokens: int
    share: float
    rate: float | None
    version: str | None = None
    val_loss: float | None = None
    val_round: int | None = None


@dataclasses.dataclass(frozen=True)
class Status:
    """A job at one moment; ``str`` gives the table that ``jdml islands status`` prints.

    Attributes:
      store: The job's store.
      round: The last committed round.
      num_rounds: The round with which the job ends, by an estimate if rounds are automatic.
      committed: Seconds since the last round was committed; None before the first.
      tokens: All accepted tokens.
      bytes: The size of all accepted changes.
      loss: The training loss of the last round.
      val_loss: The loss of the newest evaluated global model; islands are weighted by tokens.
      anchors: The rounds whose global models are stored.
      islands: All islands that have ever joined.
      left_out: One line for each change that was rejected as damaged or not finite.
      version: The version of jdml that created the job; None if that did not record it.
      step: The job's step number.
      num_steps: Its length.
    """

    store: str
    round: int
    num_rounds: int
    committed: float | None
    tokens: int
    bytes: int
    loss: float | None
    val_loss: float | None
    anchors: list[int]
    islands: list[IslandStatus]
    left_out: list[str]
    version: str | None = None
    step: int = 0
    num_steps: int = 0

    def __str__(self) -> str:
        head = f"{self.store}: round {self.round}, step {self.step} of {self.num_steps}"
        if self.committed is not None:
            head += f", committed {_ago(self.committed)}"
        facts = [f"{self.tokens:,} tokens accepted in {format_bytes(self.bytes)} of changes"]
        for name, loss in [("loss", self.loss), ("validation loss", self.val_loss)]:
            facts += [] if loss is None else [f"{name} {loss:.4f}"]
        stored = abridged([f"round {x}" for x in reversed(self.anchors)], 4)
        facts.append(f"stored models: {stored or 'none yet'}")
        facts += [f"created by jdml {self.version}"] if self.version else []
        titles = ("island", "state", "last seen", "starts", "rounds", "tokens/s", "share")
        rows = [(*titles, "validation (round)", "jdml", "")]
        for x in self.islands:
            rate = "-" if x.rate is None else f"{x.rate:,.0f}"
            own = "-" if x.val_loss is None else f"{x.val_loss:.4f} ({x.val_round})"
            numbers = (str(x.starts), str(x.rounds), rate, f"{x.share:.1%}", own)
            rows.append((x.name, x.state, _ago(x.seen), *numbers, str(x.version or "-"), x.note))
        widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
        # Each "<" or ">" aligns one column to the left or to the right.
        table = [
            "  ".join(f"{x:{to}{n}}" for x, to, n in zip(row, "<<>>>>>><<", widths, strict=True))
            for row in rows
        ]
        lines = [head, "; ".join(facts), "", *(line.rstrip() for line in table)]
        if self.left_out:
            lines += ["", f"Changes left out: {len(self.left_out)}", *self.left_out[-3:]]
        return "\n".join(lines)


def status(job: Job, now: float | None = None) -> Status:
    """Reads the job's records, and its islands' heartbeats and last starts; one request each.

    Args:
      job: The job.
      now: The wall time; by default this machine's.
    """
    records, heartbeats = job.records(digests=False), {x.name: x for x in job.members()}
    job.record_unless_lost(len(records) + 1)  # a lost last record must not look like the end
    now = time.time() if now is None else now
    changes = [x for record in records for x in record.changes]
    total = sum(x.tokens for x in changes)
    islands = [
        _island(job, name, heartbeats.get(name), [x for x in changes if x.name == name], total, now)
        for name in sorted({*heartbeats, *(x.name for x in changes)})
    ]
    last, num_steps = records[-1] if records else job.committed(0), job.num_steps
    newest_val_round = max((x.val_round for x in islands if x.val_round is not None), default=None)
    losses = [
        (x.val_loss, x.tokens or 1)
        for x in islands
        if x.val_round == newest_val_round and x.val_loss is not None
    ]
    return Status(
        store=job.store.name,
        round=len(records),
        num_rounds=job.expected_rounds(last),
        committed=max(0.0, now - records[-1].time) if records else None,
        tokens=total,
        bytes=sum(record.bytes for record in records),
        loss=mean_loss(records[-1]) if records else None,
        val_loss=_weighted_mean(losses),
        anchors=job.anchors(),
        islands=islands,
        left_out=[
            f"round {record.round}: the change of {x.name} is {x.reason}"
            for record in records
            for x in record.left_out
        ],
        version=job.spec.get("jdml"),
        step=last.step,
        num_steps=num_steps,
    )


def mean_loss(record: Record) -> float | None:
    """The training loss of a round's changes, weighted by their tokens; None if it has none."""
    known = [(x.loss, x.tokens) for x in record.changes if x.loss is not None and x.tokens]
    return _weighted_mean(known)


def _weighted_mean(losses: Sequence[tuple[float, int]]) -> float | None:
    return sum(loss * n for loss, n in losses) / sum(n for _, n in losses) if losses else None


def _island(
    job: Job,
    name: str,
    heartbeat: Heartbeat | None,
    changes: Sequence[PseudoGradient],
    total: int,
    now: float,
) -> IslandStatus:
    state, note, seen = "silent", "", None
    if heartbeat is not None:
        seen = max(0.0, now - heartbeat.time)
        if heartbeat.gone or seen <= SILENT_BEATS * heartbeat.beat:
            state, note = heartbeat.state, heartbeat.note
    # ``life`` numbers an island's launches. Measure within one launch, to exclude downtime.
    recent = [x for x in changes if x.steps and x.life == changes[-1].life][-RECENT:]
    seconds = recent[-1].ended - recent[0].began if recent else 0.0
    tokens = sum(x.tokens for x in changes)
    life = heartbeat.life if heartbeat else changes[-1].life
    start = job.life(name, life)
    is_measured = seconds > 0 and not start.get("privacy")
    return IslandStatus(
        name=name,
        state=state,
        note=note,
        seen=seen,
        starts=life,
        rounds=len(changes),
        tokens=tokens,
        share=tokens / total if total else 0.0,
        rate=sum(x.tokens for x in recent) / seconds if is_measured else None,
        version=start.get("jdml"),
        val_loss=heartbeat.val_loss if heartbeat else None,
        val_round=heartbeat.val_round if heartbeat else None,
    )


def _ago(seconds: float | None) -> str:
    if seconds is None:
        return "-"
    for unit, length in [("d", 86400), ("h", 3600), ("min", 60)]:
        if seconds >= 2 * length:
            return f"{seconds / length:.0f} {unit} ago"
    return f"{seconds:.0f} s ago"
