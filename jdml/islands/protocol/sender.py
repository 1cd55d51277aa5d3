"""Encodes, uploads and announces an island's weight updates, with error feedback.

A change is ``before - after`` plus the residual of earlier compression. The sender uploads its
parts first, and then the offer.

A round then decides on the change, and its outcome selects the residual for the next one: the new
residual if ``"accepted"``; the old one if ``"missed"``, because that work is sent again; and zeros
if ``"refused"``.
"""

import collections
import dataclasses
import io
import math
import statistics
from typing import Any, NamedTuple

import numpy as np

from jdml.islands.encoding.vectors import Patchwork, Vector, patched
from jdml.islands.job import Job
from jdml.islands.job.keys import change_key, offer_key
from jdml.islands.job.reader import with_checksum
from jdml.islands.job.records import Outcome, PseudoGradient, to_json
from jdml.islands.protocol import Context, per_sweep
from jdml.islands.protocol.inbox import Spool


class Update(NamedTuple):
    """The local work that the training thread submits for upload.

    Attributes:
      change: Its description; the upload adds the norms and its own duration.
      before: The weights before the work.
      after: The weights after it.
      last_outcome: The outcome of the previous change, which selects the error-feedback residual. A
        reset of the weights counts as ``"refused"``.
      position: The position of the data, where the next launch resumes.
      model_state: The model's state, by its paths.
    """

    change: PseudoGradient
    before: Vector
    after: Vector
    last_outcome: Outcome = "refused"
    position: Any = None
    model_state: dict[str, Any] | None = None


class Offer(NamedTuple):
    """An announced change, when it was announced, and its parts unless the store is local."""

    change: PseudoGradient
    time: float
    parts: Spool | None


@dataclasses.dataclass
class _Upload:
    """Encodes and uploads the parts of one process.

    It survives a failed request, so that no part is uploaded twice: ``squares`` maps each finished
    part to its squared norm. ``parts``, if given, retains a local copy of the encoded bytes.
    """

    job: Job
    update: Update
    residual: Vector
    new_residual: Vector
    parts: Spool | None
    squares: dict[int, float] = dataclasses.field(default_factory=dict)

    def send(self, part: int) -> float:
        """Returns the part's squared norm; a part that is not finite is not uploaded."""
        if part not in self.squares:
            job, change = self.job, self.update.change
            data, square = self._encode(part)
            if math.isfinite(square):
                key = change_key(change.round, change.name, change.life, part)
                stored = job.layout.drop_zero_rows(part, job.rule.format, data)
                job.store.put(key, with_checksum(key, stored))
            if self.parts is not None:
                self.parts.put(part, data)
            self.squares[part] = square
        return self.squares[part]

    def _encode(self, part: int) -> tuple[bytes, float]:
        """Returns a part's bytes and squared norm, and writes its error to ``new_residual``."""
        layout, update, span = self.job.layout, self.update, self.job.layout.span(part)
        pieces, square = [], 0.0
        with np.errstate(all="ignore"):  # non-finite values show in the norm
            errors = np.float32(self.job.rule.decay) * self.residual[span]
            for piece in layout.parts[part]:
                # This is a view, so the in-place operations below update `errors`.
                error = errors[piece.elements.start - span.start : piece.elements.stop - span.start]
                error += update.before[piece.elements] - update.after[piece.elements]
                pieces.append(piece.encode(layout.rule.format, error))
                sent = piece.decode(layout.rule.format, pieces[-1])
                error -= sent
                square += float(np.einsum("i,i", sent, sent))  # overflows if it is absurdly large
        self.new_residual[span] = errors
        return b"".join(pieces), square


class Sender:
    """Sends one change at a time. The training calls :meth:`hand_in`, one thread :meth:`send`.

    Args:
      context: The island.
      stale: The keys of the offers of its earlier launches, to be deleted.

    Attributes:
      offer: The last announced change.
    """

    def __init__(self, context: Context, stale: list[str]) -> None:
        self._job, self._clock, self._wake = context.job, context.clock, context.wake
        self._stale = stale
        self._handed_in: list[Update] = []  # the queue; an update stays until it is announced
        self._upload: _Upload | None = None  # the upload in progress, kept for a retry
        # The error-feedback residual for each possible outcome of the last change.
        self._residuals: dict[Outcome, Vector] = {}
        self._latencies = collections.deque[float](maxlen=8)  # seconds to write recent offers
        self.offer: Offer | None = None

    @property
    def is_busy(self) -> bool:
        """Whether a change is waiting for the link."""
        return bool(self._handed_in)

    def sent_parts(self, change: PseudoGradient) -> Spool | None:
        """The parts of an announced change, if it is this island's last and they were kept."""
        # The store can show an offer before its writing has returned. The upload is read first,
        # because it ends only after ``offer`` is set.
        upload, offer = self._upload, self.offer
        if upload is not None and upload.update.change.key == change.key:
            return upload.parts
        return offer.parts if offer and offer.change.key == change.key else None

    def hand_in(self, update: Update) -> None:
        """Queues the next change. Call it after a round has decided on the previous one."""
        self._handed_in.append(update)
        self._wake()

    def send(self) -> float:
        """Uploads the queued change, and returns the seconds until the next call.

        After an ``OSError``, call it again to resume the upload.
        """
        if self._handed_in:
            self._send(self._handed_in[0])
            self._upload = None
            del self._handed_in[0]
            self._wake()
        while len(self._stale) > 1:  # the last offer stays, because it has the data's position
            self._job.store.delete(self._stale[0])
            del self._stale[0]
        return 0.0 if self._handed_in else math.inf

    def _send(self, update: Update) -> None:
        """Starts or resumes uploading the parts, then writes any model state, then the offer."""
        job, change, began = self._job, update.change, self._clock.now()
        partition, create = job.partition, job.partition.group.create
        if self._upload is None:
            # An empty Patchwork reads as zeros.
            residual = self._residuals.get(update.last_outcome, Patchwork(job.layout.size))
            self._residuals = {update.last_outcome: residual}  # frees a file for the new one
            span = job.layout.span(change.numbers)
            new_residual = partition.vector(span)
            parts = None if job.store.is_local else create(Spool, job)
            weights = Update(change, update.before, update.after)  # all that other processes need
            self._upload = create(_Upload, job, weights, residual, new_residual, parts)
            self._residuals = {
                "missed": residual,
                "accepted": patched(residual, new_residual, [span]),
            }
        upload, share = self._upload, job.share(change.parts)
        squares = partition.map(lambda part: partition.call(part, upload.send), change.numbers)
        norm = math.sqrt(sum(squares))
        if update.model_state and math.isfinite(norm):
            np.savez(file := io.BytesIO(), **update.model_state)
            job.store.put(f"states/{change.name}", file.getvalue())
        norms = [float(f"{x**0.5:.4g}") if math.isfinite(norm) else 0.0 for x in squares]
        previous_estimate = self.offer.change.upload_seconds if self.offer else 0.0
        uploaded = self._clock.now()
        change = dataclasses.replace(
            change,
            norm=norm if math.isfinite(norm) else None,
            parts=tuple(x._replace(norm=n) for x, n in zip(change.parts, norms, strict=True)),
            # A moving average, scaled to an upload of the whole model.
            upload_seconds=per_sweep(previous_estimate, uploaded - began, share),
            latency=statistics.median_low(self._latencies or [0.0]),
        )
        key = offer_key(*change.key)
        job.store.put(key, to_json({"change": change, "position": update.position}))
        self._latencies.append(self._clock.now() - uploaded)
        self._stale.append(key)
        self.offer = Offer(change, self._clock.now(), upload.parts)
