"""Logs an island's progress: which islands contribute, and whether its own steps are accepted.

The messages are derived from the record of each round. They also warn of duplicate data, slow links
and lost work.
"""

import collections
import math

from jdml.islands.job.records import Record
from jdml.islands.protocol.member import Member

LINES = 10
"""The number of progress messages per job; one more is logged whenever a new island contributes."""

MOST_NAMES = 8

FEWEST_ROUNDS, LONG_DELAY = 30, 20
"""With fewer rounds that each arrive this many steps late, islands gain little over one machine."""


class ProgressLog:
    """The progress logger. ``RoundSync`` calls :meth:`on_model`, and training the rest."""

    def __init__(self, member: Member) -> None:
        self._member, self._log = member, member.context.log
        self._num_steps = member.context.num_steps
        self._tokens = collections.Counter[str]()  # per island, since the last progress message
        self._names: set[str] = set()  # contributors covered by earlier progress messages
        self._same_data: set[str] = set()  # peers already reported for duplicate data
        self._tenth = 0  # the tenth of the job in which progress was last logged
        # Whether the one-time messages about lengthened rounds and late rounds were logged.
        self._is_stretched = self._has_warned = False

    def on_model(self, record: Record, source: str) -> None:
        """Reports on a round."""
        if source == "mismatch":
            self._log(
                f"its model of round {record.round} differs from the others'; loading a stored "
                "model"
            )
            return
        for x in record.left_out:
            self._log(f"round {record.round} left out the change of {x.name}: it is {x.reason}")
        for change in record.changes:
            self._tokens[change.name] += change.tokens
            if change.clip < 1:
                self._log(
                    f"round {record.round} scaled the change of {change.name} by "
                    f"{change.clip:.2g}: it is much larger than the others"
                )
        self._report_contributors(record)
        self._report_round_length(record)
        stream = self._member.heartbeat.written.stream  # a digest of the first batch
        for peer in self._member.rounds.peers.living():
            if peer.stream and peer.stream == stream and peer.name not in self._same_data:
                self._same_data.add(peer.name)
                self._log(
                    f"has the same first batch as {peer.name}, so both do the same work; give "
                    "each its own data, or order the data with island.seed()"
                )

    def _report_contributors(self, record: Record) -> None:
        total, tokens = self._num_steps, self._tokens
        tenth = LINES * record.step // total
        if not tokens.total() or (tenth == self._tenth and tokens.keys() <= self._names):
            return
        shares = [f"{name} {n / tokens.total():.0%}" for name, n in tokens.most_common(MOST_NAMES)]
        who = ", ".join(sorted(shares)) if len(tokens) > 1 else f"{next(iter(tokens))} alone"
        more = f" and {len(tokens) - MOST_NAMES} more" if len(tokens) > MOST_NAMES else ""
        self._log(f"round {record.round}, step {record.step} of {total}: trained by {who}{more}")
        self._tenth, self._names = tenth, self._names | tokens.keys()
        tokens.clear()

    def _report_round_length(self, record: Record) -> None:
        """Reports, once each, that rounds were lengthened, or that they are too few and late."""
        job = self._member.job
        is_stretched = not job.is_automatic and record.every > job.least_every
        if is_stretched and not self._is_stretched:
            self._log(
                f"rounds now have {record.every} steps instead of {job.least_every}, so that an "
                "island on a slow link can keep up"
            )
            self._is_stretched = True
        is_whole = record.parts == record.next_parts == job.parts
        if len(record.changes) < 2 or not is_whole or self._has_warned:
            return
        steps, delay = max(x.length for x in record.changes), min(x.delay for x in record.changes)
        rounds = math.ceil(self._num_steps / steps)
        # Ten rounds that each arrived a whole round late ended worse than one machine.
        if delay >= max(LONG_DELAY, 0.75 * steps) and rounds < FEWEST_ROUNDS:
            self._has_warned = True
            self._log(
                f"a round arrives {delay} steps late, which leaves the job about {rounds} rounds. "
                "With so few, islands may end no better than one machine; send fewer bytes "
                "(--islands.codec int2), or use larger batches or more steps."
            )

    def on_reset(self) -> None:
        """Reports that the weights are about to be replaced by the global model."""
        scheduler, current = self._member.scheduler, self._member.rounds.current
        assert current is not None
        record = current.record
        if record.round and record.step < self._num_steps:
            sent = scheduler.sent
            is_refused = sent is not None and record.outcome(sent) != "accepted"
            dropped = scheduler.unsent + (sent.steps if sent and is_refused else 0)
            what = "continues" if scheduler.count else "begins"
            if dropped:
                what = f"drops its last {dropped} steps, which no round has accepted, and {what}"
            self._log(f"{what} after round {record.round}, at step {record.step}")

    def on_stop(self) -> None:
        """Reports the work that a stop loses."""
        if unsent := self._member.scheduler.unsent:
            self._log(
                f"loses its last {unsent} steps, which it has not sent; a restart loads the "
                "weights from the store, not from the checkpoint"
            )

    def on_end(self) -> None:
        """Reports how much of this launch's work is in the model."""
        scheduler = self._member.scheduler
        if scheduler.adopted is not None and scheduler.count and not scheduler.accepted:
            self._log(
                "the job has finished without any step from this launch, so its model may not have "
                "seen this island's data; --islands.min makes the others wait for an island"
            )
        elif scheduler.adopted is not None:
            self._log(
                f"the job is finished; it accepted {scheduler.accepted} of {scheduler.count} steps "
                "taken here"
            )
