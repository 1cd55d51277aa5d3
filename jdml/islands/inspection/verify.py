"""Checks the integrity of a job's store, for ``jdml islands verify``.

This module checks that the records are consistent, and that replaying the changes on an anchor
reproduces the digest of each round's model.
"""

import dataclasses
import math
from collections.abc import Callable, Iterator, Sequence

from jdml.islands.job import GlobalModel, Job, keys
from jdml.islands.job.outer import digest_of
from jdml.islands.job.reader import SMALL_AT_ONCE, replay_checked
from jdml.islands.job.records import Heartbeat, PseudoGradient, Record, read
from jdml.islands.store import DamagedError, MissingError
from jdml.migrations.islands import hashes_all_elements, is_weighted_by_tokens


@dataclasses.dataclass(frozen=True)
class Verdict:
    """The result of :func:`verify`; ``str`` gives the lines that ``jdml islands verify`` prints.

    Attributes:
      rounds: The number of committed rounds, whose records were checked.
      replayed: The rounds whose changes gave the recorded digest.
      anchors: The rounds whose stored models have the recorded digest.
      problems: One line for each thing that is wrong.
    """

    rounds: int
    replayed: list[int]
    anchors: list[int]
    problems: list[str]

    def __str__(self) -> str:
        counts = (
            f"{self.rounds} records checked; {len(self.replayed)} rounds replayed and "
            f"{len(self.anchors)} stored models read with the recorded digests."
        )
        if self.problems:
            return "\n".join([*self.problems, f"Problems: {len(self.problems)}. {counts}"])
        lines = [f"The store is intact: {counts}"]
        if self.anchors and self.anchors[0]:
            lines.append(
                f"The replay began after round {self.anchors[0]}, the oldest stored model; "
                "--islands.keep-all keeps all rounds."
            )
        return "\n".join(lines)


def verify(job: Job, progress: Callable[[int, int], object] = lambda done, total: None) -> Verdict:
    """Checks all records, and replays the rounds after the oldest stored model. Writes nothing.

    The job may be running. After a damaged round, the replay resumes from the next stored model.

    Args:
      job: The job.
      progress: Called with the number of rounds done and the total number to replay.

    Raises:
      DamagedError: a record is missing or cannot be read.
      OSError: the store cannot be read.
    """
    # A running job keeps adding rounds, so the objects that imply a round are read before the
    # records. Otherwise a new round would seem to lack its record.
    anchor_rounds, heartbeats = job.anchors(), job.members()
    # Find the last round that an island has provably applied, and the last provably committed.
    applied = max([0, *anchor_rounds, *job.numbers("digests"), *(x.round for x in heartbeats)])
    applied = max([applied, *(round - 1 for _, _, round in job.offers())])
    committed, records = max([applied, *job.numbers("merged")]), job.records(digests=False)
    problems = list(contradictions(records))
    if committed > len(records):
        problems.append(f"round {committed} has left objects in the store, but has no record")
    problems += _check_small_objects(job, _required_keys(job, records, heartbeats, applied))
    if records and not anchor_rounds:
        problems.append("no model is stored, so only a running island has it")
    for record in records[: anchor_rounds[0]] if anchor_rounds and job.spec.get("keep_all") else ():
        try:  # These rounds cannot be replayed, but keep_all retains their changes.
            _check_changes(job, record.changes)
        except DamagedError as error:
            problems.append(str(error))
    # Replay the rounds. `model` is None until an anchor loads, and again after a failed replay.
    replayed, intact_anchors = [], []
    damage: list[tuple[int, DamagedError]] = []  # each with the round of a model that needs it
    model: GlobalModel | None = None
    rounds = range(anchor_rounds[0], len(records) + 1) if anchor_rounds else range(0)
    for done, round in enumerate(rounds):
        progress(done, len(rounds) - 1)
        if model is not None:
            record = dataclasses.replace(records[round - 1], round=round)
            try:
                _check_changes(job, [x for x in record.changes if x.digest])
                model = replay_checked(job, model, record)
                replayed.append(round)
                _check_merge(job, record)
            except DamagedError as error:
                damage.append((round - 1, error))
                model = model if model.round == round else None
        if round in anchor_rounds:
            try:
                model = job.load(round)
                intact_anchors.append(round)
            except DamagedError as error:
                damage.append((round, error))
    # Meanwhile, running islands may have removed old anchors and the changes that follow them.
    oldest = min(job.anchors(), default=0) if damage else 0
    problems += [str(error) for round, error in damage if round >= oldest]
    return Verdict(len(records), replayed, intact_anchors, problems)


def _required_keys(
    job: Job, records: Sequence[Record], heartbeats: Sequence[Heartbeat], applied: int
) -> set[str]:
    """Returns the keys that must exist: other objects imply them, and they are never deleted."""
    proven = {f"files/{name}" for name in job.file_names()}
    starts = {(x.name, x.life) for x in heartbeats}
    for round, record in enumerate(records, 1):
        starts |= {(x.name, x.life) for x in record.changes}
        if not hashes_all_elements(record.format) and (round <= applied or round < len(records)):
            proven.add(keys.digest_key(round))
        if record.num_steps > job.spec["num_steps"]:
            proven.add(f"lengths/{record.num_steps}")
        for order, x in record.readings.items():
            salt = job.spec.get("seat_salt")
            proven |= {keys.seat_key(order, int(rank), salt) for rank in x["readers"]}
    return proven | {keys.incarnation_key(x, n + 1) for x, life in starts for n in range(life)}


def _check_small_objects(job: Job, proven: set[str]) -> list[str]:
    """Returns a message for each ``proven`` key that is missing, and for each damaged object.

    In an encrypted store, all listed small objects are authenticated too.
    """
    store, listed = job.store, set[str]()
    if store.cipher is not None:
        folders = ["digests", "files", "lengths", "members", "offers", "states"]
        folders += [f"{x}/{name}" for x in ("lives", "seats") for name in store.names(x)]
        listed = {f"{folder}/{name}" for folder in folders for name in store.names(folder)}
        listed |= set(map(keys.anchor_key, job.numbers("anchors")))

    def check(key: str) -> str:
        try:
            found = read(store, key, dict) if key.startswith("lives/") else store.get(key)
        except DamagedError as error:
            return str(error)
        return f"{store.name}/{key} is missing" if found is None and key in proven else ""

    return list(filter(None, store.map(check, sorted(proven | listed), SMALL_AT_ONCE)))


def _check_changes(job: Job, changes: Sequence[PseudoGradient]) -> None:
    """Reads and checks all parts, and the digest of each change that has one."""
    for x in changes:
        digest = digest_of(digest_of([job.change_part(x, part)]).encode() for part in x.numbers)
        if x.digest not in ("", digest):
            folder = f"changes/{x.round:08d}/{x.name}.{x.life}"
            raise DamagedError(f"{job.store.name}/{folder} is damaged (its digest does not match)")


def _check_merge(job: Job, record: Record) -> None:
    """Compares a sharded merge with the changes; a replay trusts it."""

    def check(part: int) -> None:
        changes = [(x, job.change_part(x, part)) for x in record.changes_of(part)]
        try:
            merged = job.merged_part(record.round, part)
        except MissingError:
            if job.digest(record):
                raise
            return  # nobody has applied the round yet
        if merged.data != job.merge(part, [x for x in changes if x[0].name not in merged.left_out]):
            key = keys.merged_key(record.round, part)
            raise DamagedError(f"{job.store.name}/{key} is not the merge of its changes")

    if record.mergers:
        job.store.map(check, record.parts)


def contradictions(records: Sequence[Record]) -> Iterator[str]:
    """Yields messages for steps merged twice, changes in the wrong round, and invalid weights."""
    # Maps (island, incarnation, part of the weights) to (last merged step, round that merged it).
    latest: dict[tuple[str, int, int], tuple[int, int]] = {}
    for round, record in enumerate(records, 1):
        if record.round != round:
            yield f"round {round}: its record has the number {record.round}"
        total = sum(x.tokens for x in record.changes)
        for x in record.changes:
            where = f"round {round}: the change of {x.name}"
            earlier = [(p, *latest.get((x.name, x.life, p.number), (0, 0))) for p in x.parts]
            if again := [(p.first, before) for p, last, before in earlier if p.first <= last]:
                yield (
                    f"{where} repeats its step {again[0][0]}, already merged in round {again[0][1]}"
                )
            elif x.round > round or (x.is_fragment and x.round < round):
                yield f"{where} was made for round {x.round}"
            elif not 0 <= x.weight <= 1:
                yield f"{where} has the weight {x.weight:g}"
            elif is_weighted_by_tokens(record.format) and not math.isclose(
                x.weight, x.tokens / (total or 1), rel_tol=1e-6
            ):
                yield f"{where} has the weight {x.weight:g}, but {x.tokens} of {total} tokens"
            latest |= {(x.name, x.life, part): (x.last, round) for part in x.numbers}
