"""Decides when an island trains, sends its weight update, waits, or adopts a new global model.

The island's weights ``x`` are ``base`` plus the work that it has not sent. When it sends the change
``base - x``, ``x`` becomes the base. When a global model ``a`` arrives, ``x <- x + (a - base)`` and
``a`` becomes the base, so that the steps taken meanwhile are carried into the next round.

Those steps ``w = x - base`` keep the islands apart, as a longer round would. So only ``c w``
stays in the weights: ``x <- a + c w``. The base becomes ``a + (c - 1) w``, so the next
change still has all of ``w``.

This applies separately to each part. An island sends the next round's fragment, and adopts the
parts that rounds have updated. If its change misses the round, that work counts as unsent again.
After many misses it sends a change of the whole model, which the rounds take fragment by fragment.
"""

import collections
import dataclasses
import math
import statistics
from typing import Any, Literal, NamedTuple

import numpy as np

from jdml.islands.data.division import Report
from jdml.islands.encoding.formats import Floats
from jdml.islands.encoding.vectors import Vector, patched, restricted
from jdml.islands.job.records import Outcome, PartOfChange, PseudoGradient, Record
from jdml.islands.protocol import Context
from jdml.islands.protocol.policy import allowed_lag, share_to_carry
from jdml.islands.protocol.round_sync import CommittedModel, RoundSync
from jdml.islands.protocol.sender import Sender, Update

Action = Literal["train", "wait", "send", "shift", "carry", "reset"]
"""The next action of training. The last three adopt a global model: ``shift`` adds ``a - base``,
``carry`` does so with a share c other than 1, and ``reset`` drops the island's unsent work."""

COPYING_SHARE = 0.05
"""Automatic rounds are long enough that copying weights takes at most this share of the time."""

MERGING_SHARE = 0.2
"""The limit on encoding, requests and merging, if they take cores from the training. Sweeps of
twice the length lose about a seventh of the islands' gain, so a smaller share would not pay."""

USUAL_ROUND = 30
"""When a change's age is measured, an automatic sweep counts as at least this many steps."""

MOST_MISSED = 0.25
"""An island sends a whole change when more than this share of the parts have missed their round."""

LATE_MARGIN = 1.05
"""An island counts as slower than another only beyond this factor, because steps vary."""


class StepSettings(NamedTuple):
    """The size and the weight of an island's steps.

    Attributes:
      tokens: Tokens or samples of a step.
      per_call: Steps per call of the train step; the step number is always a multiple of it.
      weight_multiplier: The factor by which its tokens count.
      pooled: Job steps per local step, if the job adds up the steps of the islands that share its
        corpus and this island is one of them; otherwise None.
      cores: The number of cores on which a process computes the steps; None on accelerators.
    """

    tokens: int
    per_call: int = 1
    weight_multiplier: float = 1.0
    pooled: float | None = None
    cores: int | None = None


class Shift(NamedTuple):
    """Adds ``target - base`` to the weights in some spans; without a base, resets them all."""

    target: Vector
    base: Vector | None
    spans: list[slice]


class _Start(NamedTuple):
    """When unsent work began: the incarnation's steps, the job's sweeps and the step number."""

    steps: int
    sweeps: float
    step: int


class _Unsent(NamedTuple):
    """The local steps that have not been sent in a change yet.

    Attributes:
      base: The weights without these steps.
      starts: For each part, when its unsent work began.
      steps, round, time: The incarnation's steps, the round and the wall time at the last change.
    """

    base: Vector
    starts: list[_Start]
    steps: int
    round: int
    time: float


@dataclasses.dataclass(frozen=True)
class _CarriedBase:
    """The vector ``model + factor (weights - base)``, computed when it is read."""

    model: Vector
    factor: float
    weights: Vector
    base: Vector

    @property
    def size(self) -> int:
        return self.model.size

    def __getitem__(self, where: slice, /) -> Floats:
        values = self.weights[where] - self.base[where]
        values *= np.float32(self.factor)
        values += self.model[where]
        return values

    def __setitem__(self, where: slice, values: Floats, /) -> None:
        raise TypeError("The base weights are read-only.")


class SyncScheduler:
    """The side of the protocol that the training's thread drives; only it writes the attributes.

    The training loop calls :meth:`next_action`, and then :meth:`trained`, :meth:`send` or
    :meth:`adopt` accordingly. An island starts with a reset to the global model. It then repeats a
    cycle: train, send a change, keep training (or wait) until a round has decided on the change,
    and adopt the new global model. At most one change is pending at a time.

    Attributes:
      adopted: The last global model that the weights have adopted.
      step: The step number, which follows the job's.
      count: The steps of this incarnation.
      accepted: How many of those steps rounds have accepted.
      sent: The change that is on its way.
      span: The elements of the weights that a ``"send"`` or a ``"carry"`` needs.
      step_seconds: The usual duration of a step; 0 until one was measured.
      step_began: The time at which the present step began; None between steps.
      validation: A round, and the validation loss of its global model.
    """

    def __init__(
        self, context: Context, steps: StepSettings, sender: Sender, rounds: RoundSync
    ) -> None:
        self._job, self._island, self._clock = context.job, context.island, context.clock
        self._incarnation, self._num_steps = context.incarnation, context.num_steps
        self.steps, self._sender, self._rounds = steps, sender, rounds
        self.adopted: CommittedModel | None = None
        self.step = self.count = self.accepted = 0
        self.sent: PseudoGradient | None = None
        self.step_seconds = 0.0
        self.step_began: float | None = None
        self.validation: tuple[int, float] | None = None
        self.span = slice(0, 0)
        # The unsent work. None means that the weights must first be reset to a global model.
        self._work: _Unsent | None = None
        # The value of _work before a fragment was sent; restored if the fragment misses its round.
        self._work_if_missed: _Unsent | None = None
        # The decision on the previous change, for the sender. A reset counts as "refused".
        self._last_outcome: Outcome = "refused"
        self._missed: set[int] = set()  # parts whose last round had no change of this island
        self._current: CommittedModel | None = None  # the newest model that _decide has seen
        self._carried = 0  # steps taken while the last round was in flight
        self._share = 1.0  # the fraction of the model in the last send or shift
        # Recent seconds per step.
        self._durations = collections.deque[float](maxlen=9)
        # Recent seconds per copy of the weights, extrapolated to the full model.
        self._copies = collections.deque[float](maxlen=6)
        self._spent = self._processor_seconds()  # CPU time at the last send

    @property
    def round(self) -> int:
        """The round of the last global model that the weights have adopted."""
        return self.adopted.record.round if self.adopted else 0

    @property
    def is_finished(self) -> bool:
        """Whether the weights are the global model of the last round."""
        is_last = self.adopted is not None and self.adopted.record.step >= self._num_steps
        return is_last and self._work is not None and not self.unsent

    @property
    def unsent(self) -> int:
        """The steps since the last change."""
        return self.count - self._work.steps if self._work else 0

    def trained(self) -> None:
        """Records that one call of the train step has finished."""
        steps = self.steps.per_call
        if self.step_began is not None and self.count:  # the first call includes the compilation
            self._durations.append((self._clock.now() - self.step_began) / steps)
            # The median leaves out evaluations and checkpoints.
            self.step_seconds = statistics.median_low(self._durations)
        self.step, self.count, self.step_began = self.step + steps, self.count + steps, None

    def copied(self, seconds: float) -> None:
        """Notes for how long a send, a shift or a reset has stopped the training."""
        self._copies.append(seconds / self._share)

    def forget(self) -> None:
        """Notes that the weights were replaced, so that they must be reset to a global model."""
        self._work = None

    def next_action(self) -> Action:
        """Returns the next action; see :meth:`send` and :meth:`adopt` for carrying it out."""
        action = self._decide()
        self.step_began = self._clock.now() if action == "train" else None
        return action

    def _decide(self) -> Action:
        """Returns the action of the first rule that applies.

        1. There is no global model yet: wait.
        2. The job has ended: reset to its final model, and from then on return ``"train"``.
        3. A change is pending: train for as long as allowed, then wait.
        4. The change was refused, or the weights have no base: reset.
        5. There is a new global model: shift or carry, or reset if the unsent work is too stale.
        6. Otherwise train until the next change is due, and send it.
        """
        current = self._current = self._rounds.current
        if current is None:
            return "wait"
        record, delay = current.record, self._island.delay
        if record.step >= self._num_steps:
            return "train" if self.is_finished else "reset"
        if self.sent is not None:
            # The change's round is due when the training may not continue without it.
            is_due = self._work is None or self.step >= self._num_steps
            is_due = is_due or self.unsent >= self._most_unsent()
            outcome = record.outcome(self.sent)
            # With a fixed delay, a round that arrives early is held back until its step.
            if outcome is None or (delay is not None and not is_due):
                return "wait" if is_due else "train"
            if outcome == "refused":
                return "reset"
        if self._work is None:
            return "reset"
        if current is not self.adopted:
            sweeps, step = self._expiry(self._job.parts)
            if record.sweeps >= sweeps and record.step > step:  # no round would accept the work
                return "reset"
            return "shift" if self._carried_share(record) == 1 else "carry"
        if not self.unsent or not (self._is_full() or self._must_send_early()):
            return "train"
        if self._last_outcome == "missed" and self._sender.is_busy:  # still uploading it
            return "wait" if self.step >= self._num_steps else "train"
        self.span = self._job.layout.span(self._parts_to_send())
        return "send"

    def _record(self) -> Record:
        assert self.adopted is not None
        return self.adopted.record

    def _parts_to_send(self) -> range:
        parts, whole = self._record().next_parts, self._job.parts
        is_late = len(self._missed) > max(len(parts), MOST_MISSED * len(whole))
        # If a step outlasts two rounds (of known duration), most fragments would miss their round.
        is_slow = self.step_seconds > 2 * self._rounds.round_seconds > 0
        return whole if is_late or is_slow or self.step >= self._num_steps else parts

    def _carried_share(self, record: Record) -> float:
        """The share c, for the round that has accepted this island's change; otherwise 1."""
        rule, sent = self._job.rule, self.sent
        if (
            not (sent and self.unsent and record.outcome(sent) == "accepted")
            or rule.kind == "sparse"
        ):
            return 1.0
        share = share_to_carry(record, self.unsent)
        if rule.rate is None:
            return share
        # With a fixed outer rate and delay, islands match the single-mesh algorithm exactly.
        return min(share, 1.0) if self._island.delay is None else 1.0

    def _most_unsent(self) -> int:
        """The most steps that the island takes while its change is on the way."""
        if self._island.delay is not None:
            return self._island.delay
        if not self._job.is_automatic or self._rounds.committer.lacks_islands:
            return self._record().every
        # An automatic round lasts as long as the link takes, so this only bounds a stuck one.
        return max(self._record().every, USUAL_ROUND, self._num_steps // 4)

    def _is_full(self) -> bool:
        """Checks whether the island has taken a round's steps, or reached the round's last step."""
        record = self._record()
        end = min(record.step + record.every, self._num_steps)
        return self.unsent >= record.every or self.step >= end

    def _must_send_early(self) -> bool:
        """Whether a further call of the step would keep a faster island waiting."""
        record = self._record()
        if self._island.delay is not None:
            return False
        if record.round == 0:
            return self._rounds.committer.first_full_change is not None
        if record.leader is None or record.leader.name == self._island.name:
            return False
        if not self.step_seconds:
            # Its first step has outlasted a round.
            return self._work is not None and record.round > self._work.round
        seconds = (self.unsent + self.steps.per_call) * self.step_seconds
        return seconds > LATE_MARGIN * record.work_seconds

    def _shortest_sweep(self) -> int:
        """Returns the fewest steps per sweep that keep copying and merging within their budgets."""
        # A round has two copies. The low median of six ignores the first three, which compile.
        copying = 2 * statistics.median_low(self._copies) if len(self._copies) == 6 else 0.0
        merging = (self._processor_seconds() - self._spent) / self._share
        merging /= self.steps.cores or math.inf
        # A busy machine slows copies and steps alike. Merging is in processor time, and itself
        # slows the usual step, so it is compared with the shortest one.
        median_step = self.step_seconds or math.inf
        fastest_step = min(self._durations, default=0.0) or math.inf
        return math.ceil(
            copying / median_step / COPYING_SHARE + merging / fastest_step / MERGING_SHARE
        )

    def _processor_seconds(self) -> float:
        """Returns the CPU time that this process has spent on encoding, merging and requests."""
        return self._job.partition.processor_seconds + self._job.store.processor_seconds

    def _expiry(self, parts: range) -> tuple[float, int]:
        """Returns the job's ``(sweeps, step)`` past which these parts' unsent work is too stale."""
        assert self._work is not None
        _, sweeps, step = min(self._work.starts[part] for part in parts)
        age = self._island.max_age
        return sweeps + 1 + age, step + USUAL_ROUND * age if self._job.is_automatic else -1

    def _pooled_steps(self) -> int | None:
        """Converts the unsent steps to job steps; the next change gets the rounding remainder."""
        if (factor := self.steps.pooled) is None:
            return None
        return int(self.count * factor) - int((self.count - self.unsent) * factor)

    def send(
        self,
        weights: Vector,
        loss: float | None = None,
        report: Report | None = None,
        position: Any = None,
        model_state: dict[str, Any] | None = None,
    ) -> None:
        """Submits the unsent work in ``span``; ``weights`` must not be modified afterwards."""
        work, parts = self._work, self._parts_to_send()
        assert work is not None
        self.sent = PseudoGradient(
            self._island.name,
            self._incarnation,
            self.round + 1,
            base=statistics.fmean(work.starts[part].sweeps for part in parts),
            first=self.count - self.unsent + 1,
            last=self.count,
            steps=self.unsent,
            tokens=self.unsent * self.steps.tokens,
            loss=loss,
            val_loss=self.validation and self.validation[1],
            began=work.time,
            ended=self._clock.wall(),
            step=self.step,
            pooled_steps=self._pooled_steps(),
            worth=self.steps.weight_multiplier,
            delay=self._carried,
            is_full=self._is_full(),
            expires=self._expiry(parts),
            least_steps=self._shortest_sweep(),
            step_seconds=self.step_seconds,
            fetch_seconds=self._rounds.fetch_seconds,
            report=report,
            parts=tuple(PartOfChange(part, work.starts[part].steps + 1) for part in parts),
            is_fragment=parts != self._job.parts,
        )
        old_base = restricted(work.base, [self.span])
        self._sender.hand_in(
            Update(self.sent, old_base, weights, self._last_outcome, position, model_state)
        )
        self._share, self._carried = self._job.share(parts), 0
        self._spent = self._processor_seconds()
        record = self._record()  # work ages by the job's step, which this island's may trail
        new_start = _Start(self.count, record.sweeps + self._share, max(self.step, record.step))
        starts = [new_start if part in parts else x for part, x in enumerate(work.starts)]
        base = patched(work.base, weights, [self.span])
        self._work = _Unsent(base, starts, self.count, self.round + 1, self._clock.wall())
        self._work_if_missed = work if self.sent.is_fragment else None

    def adopt(self, action: Action, weights: Vector | None = None) -> Shift:
        """Adopts the new global model, and returns the shift to apply to the weights.

        ``"carry"`` needs the current ``weights`` in ``span``.
        """
        assert self._current is not None
        (model, record), sent = self._current, self.sent
        outcome = record.outcome(sent) if sent else None
        self.accepted += sent.steps if sent and outcome == "accepted" else 0
        if action == "reset":
            shift = self._reset(model.values[0], record)
        else:
            shift = self._shift(model.values[0], record, outcome, weights)
        self.adopted, self.sent, self._work_if_missed = self._current, None, None
        return shift

    def _reset(self, model: Vector, record: Record) -> Shift:
        self._set_step(record.step)
        starts = [_Start(self.count, record.sweeps, self.step)] * len(self._job.parts)
        self._work = _Unsent(model, starts, self.count, record.round, self._clock.wall())
        self._last_outcome, self._missed, self._carried, self._share = "refused", set(), 0, 1.0
        return Shift(model, None, [slice(0, model.size)])

    def _shift(
        self, model: Vector, record: Record, outcome: Outcome | None, weights: Vector | None
    ) -> Shift:
        """Rebases the unsent work on ``model``; ``weights`` is given only for a ``"carry"``."""
        work = self._work_if_missed if outcome == "missed" else self._work
        assert work is not None
        updated = self._updated_since(self._record(), record)
        spans = [self._job.layout.span(parts) for parts in updated]
        target = restricted(model, spans)
        if weights is not None:
            # Each keeps only the span, so that the base does not hold on to earlier models.
            new, old = (restricted(x, [self.span]) for x in (model, work.base))
            carried = _CarriedBase(new, self._carried_share(record) - 1, weights, old)
            target = patched(target, carried, [self.span])
        # Every updated part counts as missed, unless this island's accepted change covered it.
        self._missed.update(*updated)
        if self.sent is not None and outcome == "accepted":
            self._missed -= {*self.sent.numbers}
        self._last_outcome, self._carried = outcome or self._last_outcome, self.unsent
        self._work = work._replace(base=patched(work.base, target, spans))
        self._share = sum(map(self._job.share, updated))
        # Align the local step number with the job's.
        step = record.step - allowed_lag(self._job, record.step)
        factor = min(self.steps.pooled or 1, 1)
        # In a pooled job, the carried steps are added to the job's step number.
        if self.steps.pooled and record.round == work.round:
            step += int(self.unsent * factor)
        # If a local step is worth less than a job step, the number has run ahead and is set back.
        self._set_step(max(self.step, step) if factor == 1 else step)
        return Shift(target, restricted(work.base, spans), spans)

    def _updated_since(self, old: Record, new: Record) -> list[range]:
        """The parts that the rounds after ``old`` have updated, up to ``new``."""
        total = len(self._job.parts)
        start, count = old.parts.stop % total, round((new.sweeps - old.sweeps) * total)
        if count >= total:
            return [self._job.parts]
        stop = start + count
        # The second range holds the parts after wrapping around the end of the model.
        return [x for x in (range(start, min(stop, total)), range(stop - total)) if x]

    def _set_step(self, step: int) -> None:
        self.step = min(step - step % self.steps.per_call, self._num_steps)
